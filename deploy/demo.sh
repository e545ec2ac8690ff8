#!/bin/sh
# Starts three nodes, builds a Python template with a dataset in memory on one of them, and runs 300 tasks across the cluster,
# each summing one shard. The total is checked against a direct computation. The cluster keeps running, with its data and logs
# in target/demo. A second run reuses the cluster and the template.
set -eu
cd "$(dirname "$0")/.."
here=$PWD/target/demo
farfork=${CARGO_TARGET_DIR:-target}/quick/farfork
numbers=2000000
# Only this many numbers are computed, then repeated: a guest without KVM would take seconds for all.
computed=100000
tasks=300

guests=${FARFORK_GUESTS:-${FARFORK_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/farfork}/guest/current}

say() { printf '%-9s %s\n' "$1" "$2"; }

# Where KVM emulates guest kernels, Linux guests are faster on the software CPU.
cpu=${FARFORK_CPU:-}
if [ -d /sys/module/kvm_pvm ] && [ -z "$cpu" ]; then
    cpu=soft
fi
if ! report=$($farfork doctor --cpu "${cpu:-auto}" 2>&1); then
    echo "$report"
    echo "error: this host cannot run machines yet: see the report above" >&2
    exit 4
fi
mkdir -p "$here"
# The dataset that the tasks share: 16 MB, loaded before the fork.
cat >"$here/dataset.new" <<END
from array import array
NUMBERS = array("Q", ((i * 7919 + 12345) % 1000003 for i in range($computed))) * ($numbers // $computed)
def shard(index, of):
    return sum(NUMBERS[index::of])
END

# An existing cluster keeps its CPU setting.
if [ -n "$cpu" ] && [ ! -e "$here/nodes/up.json" ]; then
    export FARFORK_CPU="$cpu"
fi
say nodes "starting three"
$farfork up --nodes 3 --data "$here/nodes" >"$here/up"
sed -n '/./{/now try/q;s/^/          /p}' "$here/up"
# `up` prints this line unless its cluster has become the current context. Use eval, because the path may be quoted.
socket=$(sed -n 's/^ *\(export FARFORK_SOCKET=.*\)/\1/p' "$here/up")
eval "$socket"

# Sourcing this file makes `farfork` in a shell use the demo's program and cluster.
programs=$(cd "$(dirname "$farfork")" && pwd | sed "s/'/'\\\\''/g")
cat >"$here/env" <<END
export PATH='$programs':"\$PATH"
$socket
END

# Rebuild the template if the dataset has changed.
if ! cmp -s "$here/dataset.new" "$here/dataset.py"; then
    if $farfork template show demo >/dev/null 2>&1; then
        $farfork template rm demo >/dev/null
    fi
    mv "$here/dataset.new" "$here/dataset.py"
fi
if $farfork template show demo >/dev/null 2>&1; then
    say template "demo already exists"
else
    say template "a Linux guest boots, starts Python and fills an array with $numbers numbers"
    dataset=$(base64 -w 0 "$here/dataset.py")
    # This case uses Debian's kernel. Guests on the software CPU run without CPU mitigations (docs/security.md).
    if [ ! -e "$guests/vmlinux" ] && { [ "$cpu" = soft ] || [ ! -e /dev/kvm ]; }; then
        set -- --kernel-arguments mitigations=off
    fi
    $farfork template build demo --rootfs python --ram 192MiB "$@" \
        --warm "echo $dataset | base64 -d > /usr/lib/farfork/dataset.py" \
        --main 'python3 /usr/lib/farfork/main.py dataset' >"$here/template"
    sed 's/^/          /' "$here/template"
fi

say run "$tasks tasks, each a child of that interpreter; each node runs 20 at a time here, so that all nodes get some"
$farfork run demo -n $tasks --cpus 0.1 --name demo --eval "dataset.shard(INDEX, $tasks)" \
    --results "$here/results.jsonl" 2>"$here/summary" || { cat "$here/summary" >&2; exit 5; }
sed 's/^/          /' "$here/summary"

sum=$(sed -n 's/.*"value":"\([0-9]*\)".*/\1/p' "$here/results.jsonl" | awk '{ s += $1 } END { printf "%.0f", s }')
direct=$(awk -v n=$numbers -v computed=$computed 'BEGIN { for (i = 0; i < n; i++) s += (i % computed * 7919 + 12345) % 1000003; printf "%.0f", s }')
if [ "$sum" != "$direct" ]; then
    echo "error: the tasks' sum is $sum, but the direct sum is $direct: see $here/results.jsonl" >&2
    exit 1
fi
say sum "$sum, as computed directly"

say stages "of $tasks children, in ms (since their node was told to fork):"
for stage in first ready done; do
    sed -n "s/.*\"${stage}_us\":\([0-9]*\).*/\1/p" "$here/results.jsonl" | sort -n | awk -v stage=$stage '
        { us[NR] = $1 }
        END { printf "          %-6s p50 %9.2f   p99 %9.2f\n", stage, us[int((NR + 1) / 2)] / 1000, us[int(NR * 0.99 + 0.5)] / 1000 }'
done

cat <<END

Three nodes are running. Try next:

  . target/demo/env                        # put farfork on the PATH
  farfork top                              # nodes, templates and jobs, live
  farfork job ls                           # what was just run
  farfork explain demo -n 100              # where 100 more would go, and why
  farfork run demo -n 3 --eval 'dataset.shard(INDEX, 3)'
  farfork down --data target/demo/nodes    # stop them; make demo starts them again
END

#!/bin/sh
# Installs a release on a bare Debian 13 without a network, and runs the README's job and a sandbox on three nodes there.
# The host is an overlay on the root file system of `make setup-trixie`, in its own namespaces. Needs root.
# usage: deploy/package/test.sh RELEASE      the directory that `make release` writes
set -eu
hosts=${XDG_CACHE_HOME:-${HOME:-}/.cache}/farfork/hosts

case ${1:-} in
--enter)
    release=$2 work=$3 root=$3/root
    mkdir "$work/upper" "$work/work" "$root"
    mount -t overlay -o "lowerdir=$hosts/trixie,upperdir=$work/upper,workdir=$work/work" overlay "$root"
    mkdir "$root/release" "$root/.old"
    mount --bind -o ro "$release" "$root/release"
    mount --rbind /dev "$root/dev"
    mount --rbind /sys "$root/sys"
    mount -t proc proc "$root/proc"
    # Installing packages applies their kernel settings, which are shared with the real host.
    mount --bind -o ro "$root/proc/sys" "$root/proc/sys"
    mount -t tmpfs tmpfs "$root/run"
    cp "$0" "$root/test.sh"
    cd "$root"
    pivot_root . .old
    umount -l /.old
    exec env -i container=farfork-test HOME=/root PATH=/usr/sbin:/usr/bin sh -c '/test.sh --inside; exit'
    ;;
--inside)
    set -x
    [ ! -w /proc/sys/vm/max_map_count ]
    (cd /release && sha256sum --check --quiet SHA256SUMS)
    apt-get install -qq -y /release/farfork_*.deb /release/farfork-guests_*.deb /release/farfork-sandboxes_*.deb
    ip link set lo up
    trap 'farfork down' EXIT
    # Some hosts' KVM runs Linux guests too slowly.
    farfork up --cpu soft
    export FARFORK_SOCKET=/var/lib/farfork-local/node-1/farfork.sock
    farfork template build py --rootfs python --main 'python3 /usr/lib/farfork/main.py json'
    farfork run py -n 300 --quiet --eval 'INDEX ** 2' >/results.jsonl
    farfork template build sandbox --rootfs sandbox
    PYTHONPATH=$(echo /release/*-any.whl) python3 - <<'END'
import json
import farfork

results = map(json.loads, open("/results.jsonl"))
assert sorted((result["task"], result["value"]) for result in results) == [(task, str(task**2)) for task in range(300)]
with farfork.Client().fork("sandbox") as (machine,):
    assert machine.run("whoami").stdout == "user\n"
print("300 tasks and a sandbox have run")
END
    ;;
*)
    [ $# -eq 1 ] || {
        sed -n 's/^# usage: /usage: /p' "$0" >&2
        exit 2
    }
    [ "$(id -u)" -eq 0 ] && [ -d "$hosts/trixie" ] || {
        echo "error: this needs root, and the Debian that \`make setup-trixie\` installs" >&2
        exit 1
    }
    release=$(realpath -e "$1")
    # Next to the lower layer, since other file systems may not support an upper one.
    work=$(mktemp --directory "$hosts/release-XXXXXX")
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' INT TERM
    unshare --mount --net --uts --ipc --pid --fork --kill-child --propagation private "$0" --enter "$release" "$work"
    ;;
esac

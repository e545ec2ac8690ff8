#!/bin/sh
# Runs the README's first commands as an ordinary user on the emulated host: the demo's job, and a branch to another node.
# usage: cargo xtask host --linux 6.1 -- xtask/host/first-steps.sh PROGRAM GUESTS soft|kvm TASKS
set -eu
program=$1
guests=$2
cpu=$3
tasks=$4
root=$(dirname "$0")/../..
home=/srv/first-steps

if [ ! -e /run/systemd/system/command.service ]; then
    echo 'error: this script changes its host: run it with cargo xtask host' >&2
    exit 2
fi

# Shows a file to the user, who may not enter the directories above it. usage: provide FILE PATH_IN_HOME
provide() {
    touch "$home/$2"
    mount --bind "$1" "$home/$2"
}

mkdir -p "$home/deploy" "$home/guests" "$home/target/quick"
sed "s/^tasks=.*/tasks=$tasks/" "$root/deploy/demo.sh" >"$home/deploy/demo.sh"
chown -R nobody:nogroup "$home"
provide "$program" target/quick/farfork
for file in vmlinux initrd python.ext4; do
    provide "$guests/$file" "guests/$file"
done
if [ "$cpu" = kvm ]; then
    chown nobody /dev/kvm /dev/userfaultfd
fi
trap '[ $? -eq 0 ] || find "$home" -type f -name "*log" -exec grep -I -E "WARN|ERROR" {} + | tail -n 40' EXIT

# The README's first block, without the compilation.
awk '/^```/ { if (inside) exit; inside = 1; next } inside' "$root/README.md" | sed 's|^make demo|sh deploy/demo.sh|' >"$home/steps"
cat >>"$home/steps" <<'END'
farfork ls
farfork pause b
farfork resume b
test "$(farfork exec b cat note)" = hello
farfork down --data target/demo/nodes
END

setpriv --reuid nobody --regid nogroup --clear-groups env --ignore-environment --chdir "$home" \
    HOME="$home" PATH=/usr/bin:/bin FARFORK_GUESTS="$home/guests" FARFORK_CPU="$cpu" sh -ex steps
echo "passed on Linux $(uname -r) with --cpu $cpu"

#!/bin/sh
# Runs a command, by default `transcript.sh`, against Docker's own engine in new namespaces. Needs root, `make guest`, and Debian's
# dockerd, containerd, runc and docker-init on the PATH.
# usage: record.sh [COMMAND...] >expected.txt
set -eu
here=$(cd "$(dirname "$0")" && pwd)
if [ $$ -ne 1 ]; then
    exec unshare --pid --fork --kill-child --mount --mount-proc --net --uts --ipc --cgroup "$0" "$@"
fi
# New mounts show only the caller's control groups, so that its limits still hold.
controllers=$(awk -F: '$2 != "" && $2 !~ /=/ { print $2 }' /proc/self/cgroup)
umount -R /sys/fs/cgroup
if [ -z "$controllers" ]; then mount -t cgroup2 none /sys/fs/cgroup; else mount -t tmpfs none /sys/fs/cgroup; fi
for controller in $controllers; do
    mkdir "/sys/fs/cgroup/$controller"
    mount -t cgroup -o "$controller" none "/sys/fs/cgroup/$controller"
done
mount -t tmpfs tmpfs /run
mkdir /run/docker-test /run/docker-test/tree
cd /run/docker-test
echo '{}' >daemon.json
export DOCKER_HOST=unix://$PWD/socket DOCKER_BUILDKIT=0 DOCKER_CONFIG=$PWD/config
dockerd --host "$DOCKER_HOST" --config-file daemon.json --data-root "$PWD/data" --cgroup-parent farfork-docker-test \
    --iptables=false --bridge none >log 2>&1 &
timeout 60 sh -c 'until docker version >/dev/null 2>&1; do sleep 0.2; done' || { cat log >&2; exit 1; }
debugfs -R 'rdump / tree' "${XDG_CACHE_HOME:-$HOME/.cache}/farfork/guest/current/base.ext4" 2>/dev/null
tar -c -C tree . | docker import - box >/dev/null
[ $# -gt 0 ] || set -- "$here/transcript.sh"
status=0
"$@" || status=$?
find /sys/fs/cgroup -depth -maxdepth 3 -type d -path '*/farfork-docker-test*' -exec rmdir {} + 2>/dev/null || true
exit "$status"

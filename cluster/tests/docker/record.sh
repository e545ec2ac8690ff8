#!/bin/sh
# Runs a command, by default `transcript.sh`, against Docker's own engine in new namespaces. Needs root, `make guest`, and Debian's
# dockerd, containerd, runc, docker-init and iptables on the PATH, with the clients of `make setup-sdks`. Its bridges and
# packet filters exist only in the new network namespace, which has no way out.
# usage: record.sh >expected.txt
#        record.sh "$PWD/transcript.sh" commands-volumes.txt >expected-volumes.txt
set -eu
here=$(cd "$(dirname "$0")" && pwd)
if [ $$ -ne 1 ]; then
    exec unshare --pid --fork --kill-child --mount --mount-proc --net --uts --ipc --cgroup "$0" "$@"
fi
# New mounts show only the caller's control groups, so that its limits still hold.
controllers=$(awk -F: '$2 != "" { print $2 }' /proc/self/cgroup)
umount -R /sys/fs/cgroup
if [ -z "$controllers" ]; then mount -t cgroup2 none /sys/fs/cgroup; else mount -t tmpfs none /sys/fs/cgroup; fi
for controller in $controllers; do
    # containerd reports no usage unless the named hierarchies are mounted too.
    mkdir "/sys/fs/cgroup/${controller#name=}"
    mount -t cgroup -o "$controller" none "/sys/fs/cgroup/${controller#name=}"
done
mount -t tmpfs tmpfs /run
ip link set lo up
mkdir -p /run/docker-test/tree /run/docker-test/config/cli-plugins
cd /run/docker-test
echo '{}' >daemon.json
export DOCKER_HOST=unix://$PWD/socket DOCKER_BUILDKIT=0 DOCKER_CONFIG=$PWD/config
ln -s "$(command -v docker-compose)" config/cli-plugins/docker-compose
dockerd --host "$DOCKER_HOST" --config-file daemon.json --data-root "$PWD/data" --cgroup-parent farfork-docker-test >log 2>&1 &
timeout 60 sh -c 'until docker version >/dev/null 2>&1; do sleep 0.2; done' || { cat log >&2; exit 1; }
debugfs -R 'rdump / tree' "${XDG_CACHE_HOME:-$HOME/.cache}/farfork/guest/current/base.ext4" 2>/dev/null
tar -c -C tree . | docker import --change 'CMD ["sh"]' - box >/dev/null
[ $# -gt 0 ] || set -- "$here/transcript.sh"
status=0
"$@" || status=$?
find /sys/fs/cgroup -depth -maxdepth 3 -type d -path '*/farfork-docker-test*' -exec rmdir {} + 2>/dev/null || true
exit "$status"

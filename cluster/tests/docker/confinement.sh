#!/bin/sh
# Checks Docker's options that confine a container. The engine must have a BusyBox image named `box`.
set -eux

# Prints one word for each limit. The program, its health check and an exec must all find the same.
probe='
echo $(grep -e CapBnd -e NoNewPrivs /proc/self/status | cut -f 2) $(ulimit -n) $(cd /sys/fs/cgroup; cat pids.max memory.max cpu.max)
for attempt in "mount -o remount,rw /" "touch /file" "head -c 1 /dev/vda" "echo 99 >/sys/fs/cgroup/pids.max" "ulimit -n 101" \
    "echo 9 >/proc/sys/kernel/msgmax" "echo >/t/p; chmod +x /t/p; /t/p" "head -c 99999 /dev/zero >/t/big" \
    "head -c 99999 /dev/zero >/dev/shm/big"; do
    if sh -c "$attempt" >/dev/null 2>&1; then echo "allowed: $attempt"; fi
done
rm /t/big /dev/shm/big'
expected='0000000000000001 1 100 20 67108864 100000 100000'

docker run -d --name confined --cap-drop ALL --cap-add CHOWN --read-only --security-opt no-new-privileges --ulimit nofile=100 \
    --pids-limit 20 -m 64m --cpus 1 --tmpfs /t:size=64k --shm-size 64k -e "PROBE=$probe" \
    --health-cmd 'test -e /t/go && rm /t/go && sh -c "$PROBE" >/t/health && touch /t/checked' \
    box sh -c 'sh -c "$PROBE"; touch /t/go; exec sleep 999'
docker exec confined sh -c 'until test -e /t/checked; do sleep 0.1; done'
test "$(docker logs confined)" = "$expected"
test "$(docker exec confined cat /t/health)" = "$expected"
test "$(docker exec confined sh -c "$probe")" = "$expected"
docker exec --privileged confined grep 'CapBnd.*ffffffff' /proc/self/status
docker exec confined sh -c 'for i in $(seq 30); do sleep 9 >/dev/null 2>&1 & done' 2>&1 | grep fork
docker rm -f confined

# Without such options, root has all privileges, and may manage cgroups in each run.
docker run --name free --init box sh -ec 'mount -t tmpfs none /tmp; cd /sys/fs/cgroup; test $(cat memory.max) = max
    mkdir inner; echo 0 >inner/cgroup.procs; echo +pids >cgroup.subtree_control'
docker start -a free
docker rm free

docker network create -o com.docker.network.bridge.enable_icc=false apart 2>&1 | grep 'does not support'
echo 'FROM box' | docker build --memory 64m - 2>&1 | grep 'does not support'

#!/bin/bash
# Boots a lab host: Debian with systemd as PID 1.
# Runs in new namespaces, which (except the network namespace) disappear when it exits.
# usage: host.sh BASE HOME NAME
#   BASE  a Debian root file system, which is not modified
#   HOME  a directory for this host's changes
set -eu
base=$1 home=$2 name=$3
root=$home/root
mkdir -p "$home"/{upper,work,root}
mount -t overlay -o "lowerdir=$base,upperdir=$home/upper,workdir=$home/work" overlay "$root"
hostname "$name"
echo "$name" >"$root/etc/hostname"
mount -t proc proc "$root/proc"
# Kernel settings are shared with the real host, so make them read-only.
mount --bind "$root/proc/sys" "$root/proc/sys"
mount -o remount,bind,ro "$root/proc/sys"
mount -t sysfs -o ro sysfs "$root/sys"

# Mount cgroup v2 alone, or mirror the real host's v1 hierarchies.
if [ "$(wc -l </proc/self/cgroup)" -eq 1 ]; then
    mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
else
    mount -t tmpfs tmpfs "$root/sys/fs/cgroup"
    while IFS=: read -r _ controllers _; do
        at=$root/sys/fs/cgroup/${controllers#name=}
        [ -n "$controllers" ] || at=$root/sys/fs/cgroup/unified
        mkdir "$at"
        case $controllers in
        '') mount -t cgroup2 cgroup2 "$at" ;;
        name=*) mount -t cgroup -o "none,$controllers" cgroup "$at" ;;
        *) mount -t cgroup -o "$controllers" cgroup "$at" ;;
        esac
    done </proc/self/cgroup
fi

mount -t tmpfs -o mode=755 tmpfs "$root/dev"
mkdir "$root"/dev/{pts,shm,net}
for device in null zero full random urandom tty kvm userfaultfd net/tun; do
    if [ -e "/dev/$device" ]; then
        touch "$root/dev/$device"
        mount --bind "/dev/$device" "$root/dev/$device"
    fi
done
mount -t devpts -o newinstance,ptmxmode=666,mode=620,gid=5 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
for directory in dev/shm run tmp; do
    mount -t tmpfs tmpfs "$root/$directory"
done
cd "$root"
mkdir -p .old
pivot_root . .old
umount -l /.old
cd /
exec env -i container=lab PATH=/usr/sbin:/usr/bin:/sbin:/bin /sbin/init

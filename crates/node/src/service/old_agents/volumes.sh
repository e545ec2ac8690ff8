# Runs after the mounts in a guest whose agent predates revision 9. Arguments: the mount points of its persistent volumes.
# Exits with 3 if a process has its working directory beneath one of them.
echo 500 >/proc/sys/vm/dirty_writeback_centisecs || exit 1
for process in /proc/[0-9]*; do
    cd -P "$process/cwd" 2>/dev/null || continue
    for volume; do
        case $PWD/ in "$volume"/*) [ . -ef "$PWD" ] || exit 3 ;; esac
    done
done
exit 0

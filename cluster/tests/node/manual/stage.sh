# A fresh host for the commands of one page: an isolated network, processes that exit with this script, and empty directories
# for farfork's state. Reads names of command files from stdin, runs each file, and prints its exit code.
# usage: stage.sh DIRECTORY
set -eu
cd "$1"
mkdir -p root run lib etc
# Keep all of the host's /etc except farfork's configuration.
mkdir host-etc
mount --bind /etc host-etc
ln -s "$PWD"/host-etc/* etc
rm -f etc/farfork
mount --bind etc /etc
mount --bind lib /var/lib
mount -t tmpfs tmpfs /run
case $PWD in /tmp/*) ;; *) mount -t tmpfs tmpfs /tmp ;; esac
ip link set lo up
commands=$PWD
cd root
set +eu
while IFS= read -r number; do
    eval "$(cat "$commands/$number")" </dev/null >"$commands/$number.out" 2>&1
    echo $?
done

# Stop only the nodes: they kill their own machines.
nodes() {
    for process in /proc/[0-9]*; do
        case $(tr '\0' ' ' <"$process/cmdline") in *"farfork node "*) echo "${process#/proc/}" ;; esac
    done 2>/dev/null
}
for node in $(nodes); do kill "$node"; done
for _ in $(seq 100); do
    [ -n "$(nodes)" ] || break
    sleep 0.1
done

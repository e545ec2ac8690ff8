# A fresh host for the commands of one page: an isolated network, processes that exit with this script, and empty directories
# for farfork's state. Reads names of command files from stdin, runs each file, and prints its exit code.
# usage: stage.sh DIRECTORY [UID PROGRAM]      With UID, the commands run as that user.
set -eu
cd "$1"
mount -t tmpfs tmpfs /run
if [ $# -eq 3 ]; then
    # The user may be unable to reach the checkout and the cache.
    mkdir /run/session guests root
    mount --bind . /run/session
    cd /run/session
    rm bin/farfork
    touch bin/farfork
    mount --bind "$3" bin/farfork
    (cd "$FARFORK_GUESTS" && cp --dereference --sparse=always vmlinux initrd base.ext4 python.ext4 /run/session/guests)
    chown -R "$2:$2" guests root
    chown "$2:$2" .
    # By default only root may open this device, but some hosts allow every user.
    if [ -e /dev/userfaultfd ]; then
        install -m 600 /dev/null /run/userfaultfd
        mount --bind /run/userfaultfd /dev/userfaultfd
    fi
    export PATH=/run/session/bin:$PATH HOME=/run/session/root FARFORK_GUESTS=/run/session/guests
fi
mkdir -p root run lib etc
# Keep all of the host's /etc except farfork's configuration.
mkdir host-etc
mount --bind /etc host-etc
ln -s "$PWD"/host-etc/* etc
rm -f etc/farfork
mount --bind etc /etc
mount --bind lib /var/lib
case $1 in /tmp/*) ;; *) mount -t tmpfs tmpfs /tmp ;; esac
ip link set lo up
export commands=$PWD
cd root
set +eu
serve() {
    while IFS= read -r number; do
        eval "$(cat "$commands/$number")" </dev/null >"$commands/$number.out" 2>&1
        echo $?
    done
}
if [ $# -eq 3 ]; then
    export -f serve
    setpriv --reuid "$2" --regid "$2" --clear-groups bash --noprofile --norc -c serve
else
    serve
fi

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

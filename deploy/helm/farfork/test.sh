# Runs in a voter: forks a machine there, and branches it to another node, if there is one.
set -eu
own=$(uname -n)
other=$(farfork node ls | grep -E '^[^ ]+ +[^ ]+ +up +' | cut -d' ' -f1 | grep -vxF "$own" | tail -n 1)
child=
parent=$(farfork fork base --on "$own" --lifetime 10m --quiet)
trap 'farfork kill $parent $child >/dev/null' EXIT
farfork exec "$parent" sh -c "echo $parent >/tmp/note"
child=$(farfork branch "$parent" --on "${other:-$own}" --lifetime 10m --quiet)
[ "$(farfork exec "$child" cat /tmp/note)" = "$parent" ]
echo "a branch on ${other:-$own} has the memory of its parent on $own"

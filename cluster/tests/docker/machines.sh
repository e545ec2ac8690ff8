#!/bin/sh
# Uses farfork's own commands on the machines of containers. The engine must have a BusyBox image named `box`.
set -eux
machine() { docker inspect -f '{{.GraphDriver.Data.Machine}}' "$1"; }
state() { docker inspect -f '{{.State.Status}}' "$1"; }
writers() { farfork volume ls --output json | grep -c '"machine"' || true; }

# The container has a volume, as it would from an image's VOLUME.
docker run -d --name web --init -v /data -v "$PWD/host:/host" box sh -c 'echo start >>/data/starts; echo up; exec sleep 999'
web=$(machine web)
test "$(docker inspect -f '{{.State.Pid}}' web)" -gt 4194304
docker top web -o pid | awk 'NR > 1 && $1 <= 4194304 { exit 1 }'
until docker logs web | grep up; do sleep 0.1; done

# A pause lasts until the container is unpaused.
farfork pause "$web"
test "$(state web)" = paused
docker ps --format '{{.State}}' | grep paused
docker logs web 2>&1 | grep 'docker unpause'
farfork ls -q --paused | grep "$web"
docker unpause web
test "$(docker exec web cat /data/starts)" = start
farfork pause "$web"
test "$(state web)" = paused
farfork resume "$web"
test "$(state web)" = running
farfork pause "$web"
docker start web
test "$(state web) $(docker exec web cat /data/starts)" = 'running start'

# A branch has its own copy of the volume.
branch=$(farfork branch -q "$web")
test "$(farfork exec "$branch" -- sh -c 'echo branch >>/data/starts; cat /data/starts' | xargs)" = 'start branch'
farfork rm "$branch"
test "$(docker exec web cat /data/starts)" = start

# After a rollback to an earlier run, a client that is attached to the later one returns, and the container stops.
farfork checkpoint "$web"
docker restart web
docker logs -f web >/dev/null &
farfork rollback "$web"
test "$(state web)" = running
docker stop -t 2 web
wait
test "$(state web) $(writers)" = 'exited 0'

# A rollback brings a stopped container back.
farfork rollback "$web"
until state web | grep running; do sleep 0.1; done
docker exec web cp /data/starts /host
grep start host/starts
farfork pause "$web"
docker stop web
test "$(docker inspect -f '{{.State.Status}} {{.State.ExitCode}}' web)" = 'exited 143'

# A container whose machine has been killed does not start with the files of its image, but its volume is kept.
docker start web
docker exec web sh -c 'echo kept >/data/file'
farfork rm "$web"
until state web | grep exited; do sleep 0.1; done
test "$(docker inspect -f '{{.State.ExitCode}}' web)" = 137
docker start web 2>&1 | grep 'has lost its files'
docker rename web lost
docker run -d --name web --init --volumes-from lost box sleep 999
test "$(docker exec web cat /data/file)" = kept

# Only one running container writes to a volume, but others can be created and copied from.
docker create --name second --volumes-from web box true
docker start second 2>&1 | grep 'stop the container web'
docker exec web sync
test "$(docker cp second:/data/file - | tar -xO)" = kept
docker cp host second:/data 2>&1 | grep 'another container is writing'
docker rm -f second web
docker rm -v lost

# Not even the free blocks of a committed image hold a bind mount, of this run or of an earlier one.
mkdir keys
echo made-up-token-of-the-host >keys/token
docker run --name keyed -v "$PWD/keys:/keys:ro" box sh -c 'sync; echo own >/own'
docker start -a keyed
farfork template ls | awk '{ print $1 }' >templates
docker commit keyed committed
template=$(farfork template ls | awk '{ print $1 }' | grep -vxFf templates)
farfork template export "$template" exported
test "$(tr -d '\0' <exported | grep -ac made-up-token)" = 0
test "$(docker run --rm committed sh -c 'cat /own; ls /keys 2>/dev/null')" = own
docker rm keyed
docker rmi committed

# A log that exceeds its memory is kept on the disk. If that fails, so does reading the whole log.
chatter='echo first; head -c 5000000 /dev/zero | tr "\0" x | fold -w 9999; echo; echo last'
docker run -d --name chatty box sh -c "$chatter"
docker wait chatty
docker logs chatty >log
test "$(head -n 1 log) $(wc -l <log) $(tail -n 1 log)" = 'first 503 last'
docker run -d --name full box sh -c "mount -o remount,ro /; $chatter"
docker wait full
if docker logs full >log 2>error; then exit 1; fi
grep incomplete error
test "$(docker logs --tail 1 full)" = last
docker rm chatty full

# An empty volume gets the image's files even for a reader.
docker volume create empty
docker run --rm -v empty:/etc:ro box test -s /etc/passwd
docker volume rm empty
test "$(docker volume ls -q)" = ''

#!/bin/sh
# Uses Compose as Inspect and Harbor do, with several services. The engine must have a BusyBox image named `box`.
set -eux
mkdir project
cd project
printf 'FROM box\nRUN echo built >/built\n' >Dockerfile
cat >compose.yaml <<'END'
services:
  store:
    image: box
    init: true
    restart: unless-stopped
    environment: {VERSION: "${VERSION:-1}"}
    command: sh -c 'echo $$VERSION >>/named/starts; echo $$VERSION >>/anonymous/starts; exec httpd -f -h /'
    healthcheck: {test: "wget -qO- http://127.0.0.1/named/starts", interval: 500ms, retries: 100}
    volumes: [data:/named, /anonymous]
    networks: {back: {aliases: [db]}}
  migrate:
    image: box
    command: wget -qO- http://db/named/starts
    depends_on: {store: {condition: service_healthy}}
    networks: [back]
  main:
    build: .
    init: true
    command: sh -c 'echo started; exec httpd -f -h /'
    healthcheck: {test: "wget -qO- http://127.0.0.1/built", interval: 500ms, retries: 100}
    depends_on: {migrate: {condition: service_completed_successfully}}
    networks: [default, back]
  visitor:
    image: box
    init: true
    command: sleep 999
networks:
  back: {internal: true}
volumes:
  data:
END

states() { docker compose ps --all --format '{{.Service}} {{.State}} {{.Health}}' | sort | xargs; }
fetch() { docker compose exec -T "$1" timeout 5 wget -qO- "http://$2" | xargs; }
started='main running healthy migrate exited store running healthy visitor running'

docker compose build
docker compose up --detach --wait
test "$(states)" = "$started"
test "$(docker compose logs --no-log-prefix migrate)" = 1
docker compose cp Dockerfile main:/tmp/copied
test "$(echo input | docker compose exec -T -w /tmp -e A=b main sh -c 'echo $A $(cat - /built) $(ls)')" = 'b input built copied'
docker compose logs | grep started
docker compose ls | grep project

# Only services that share a network reach each other.
test "$(fetch main store/named/starts) $(fetch main db/named/starts)" = '1 1'
test "$(fetch visitor main/built) $(fetch store main/built)" = 'built built'
test "$(fetch visitor store/named/starts)" = ''

# A changed service is replaced, and keeps both kinds of volume.
old=$(docker compose ps --quiet store)
export VERSION=2
docker compose up --detach --wait
test "$(docker compose ps --quiet store)" != "$old"
test "$(fetch main db/named/starts), $(fetch main db/anonymous/starts)" = '1 2, 1 2'

# The restart policy applies to an exit, but not to `stop`. The signal may end the `exec` too.
docker compose exec -T store killall httpd || true
timeout 60 sh -c 'until docker compose exec -T main wget -qO- http://db/named/starts | xargs | grep -x "1 2 2"; do sleep 0.1; done'
docker compose stop
test "$(docker compose ps --all --format '{{.State}}' | xargs)" = 'exited exited exited exited'
docker compose start
test "$(fetch main db/anonymous/starts)" = '1 2 2 2'

docker compose down --rmi local --volumes
test "$(docker ps -aq)$(docker images -q project-main)$(docker network ls -q --filter type=custom)" = ''

# Compose gave the anonymous volume to the new container by name, so `down` has left it.
test "$(docker volume ls -q | wc -l)" = 1
docker volume rm "$(docker volume ls -q)"

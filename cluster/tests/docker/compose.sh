#!/bin/sh
# Uses Compose as Inspect and Harbor do. The engine must have a BusyBox image named `box`.
set -eux
mkdir project
cd project
printf 'FROM box\nRUN echo built >/built\n' >Dockerfile
cat >compose.yaml <<END
services:
  main:
    build: .
    init: true
    command: sh -c 'echo started; touch /up; sleep 999'
    healthcheck: {test: test -e /up, interval: 1s}
END
docker compose build
docker compose up --detach --wait
test "$(docker compose ps --format '{{.Service}} {{.Health}}')" = 'main healthy'
docker compose cp Dockerfile main:/tmp/copied
test "$(echo input | docker compose exec -T -w /tmp -e A=b main sh -c 'echo $A $(cat - /built) $(ls)')" = 'b input built copied'
docker compose logs | grep started
docker compose ls | grep project

echo '  other: {image: box}' >>compose.yaml
docker compose up --detach 2>&1 | grep recipes/docker
docker compose down --rmi local --volumes
test "$(docker ps -aq)$(docker images -q project-main)$(docker network ls -q --filter type=custom)" = ''

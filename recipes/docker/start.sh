#!/bin/sh
# Starts the Docker daemon and the stack in compose.yaml.
set -eu
dockerd >/var/log/dockerd.log 2>&1 &
daemon=$!
until docker version >/dev/null 2>&1; do
    kill -0 "$daemon" || { cat /var/log/dockerd.log; exit 1; }
    sleep 1
done
# The example's image needs no registry. With internet access, compose.yaml can name any image.
tar -C /usr -c bin/busybox | docker import - busybox-local
docker compose up --wait
touch /run/stack-is-healthy
wait "$daemon"

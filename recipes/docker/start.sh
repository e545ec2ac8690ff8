#!/bin/sh
# Starts the Docker daemon and the stack in compose.yaml.
set -eu

# Starts a daemon, and waits until a command succeeds. usage: start DAEMON COMMAND...
start() {
    name=$1
    shift
    "$name" >"/var/log/$name.log" 2>&1 &
    daemon=$!
    until "$@" >/dev/null 2>&1; do
        kill -0 "$daemon" || { cat "/var/log/$name.log"; exit 1; }
        sleep 1
    done
}
# dockerd would start containerd itself, but gives up after 15 s, which a busy host without KVM can exceed.
start containerd test -S /run/containerd/containerd.sock
start dockerd docker version
# The example's image needs no registry. With internet access, compose.yaml can name any image.
tar -C /usr -c bin/busybox | docker import - busybox-local
docker compose up --wait
touch /run/stack-is-healthy
wait "$daemon"

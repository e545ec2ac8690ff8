#!/bin/sh
# Runs each line of commands.txt with the engine at DOCKER_HOST, which must have a BusyBox image named `box`, and prints its
# standard output and exit code. `record.sh` has recorded expected.txt from Docker's own engine.
set -eu
commands=$(cd "$(dirname "$0")" && pwd)/commands.txt
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
while IFS= read -r line; do
    printf '$ %s\n' "$line"
    printf '$ %s\n' "$line" >&2
    timeout 300 sh -c "$line" </dev/null || echo "[exit code $?]"
done <"$commands"

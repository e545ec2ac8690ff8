#!/bin/sh
# Runs each line of a file in this directory with the engine at DOCKER_HOST, which must have a BusyBox image named `box`, and
# prints its standard output and exit code. `record.sh` has recorded each expected*.txt from Docker's own engine.
# usage: transcript.sh [commands-SUBJECT.txt]
set -eu
commands=$(cd "$(dirname "$0")" && pwd)/${1:-commands.txt}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
while IFS= read -r line; do
    printf '$ %s\n' "$line"
    printf '$ %s\n' "$line" >&2
    timeout 300 sh -c "$line" </dev/null || echo "[exit code $?]"
done <"$commands"

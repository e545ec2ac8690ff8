#!/bin/sh
# Keeps vendor/ equal to the releases of xterm.js that the Makefile pins, and that `make setup-web` installs.
# The copy is in the repository, so that building farfork needs no npm.
# usage: vendor.sh check|update
set -eu
vendor=$(dirname "$0")/vendor
packages=${XDG_CACHE_HOME:-$HOME/.cache}/farfork/node/node_modules/@xterm

if [ ! -d "$packages" ]; then
    echo "error: xterm.js is not installed: run make setup-web" >&2
    exit 1
fi

expected=$(mktemp --directory)
trap 'rm -rf "$expected"' EXIT

cp "$packages/xterm/css/xterm.css" "$expected"
for name in xterm addon-fit addon-unicode11; do
    cp "$packages/$name/lib/$name.mjs" "$expected"

    version=$(node --print 'require(process.argv[1]).version' "$packages/$name/package.json")
    printf '@xterm/%s %s\n\n%s\n\n' "$name" "$version" "$(cat "$packages/$name/LICENSE")" >>"$expected/LICENSE.txt"
done

case ${1:-} in
check)
    if ! diff --recursive --brief "$expected" "$vendor" >&2; then
        echo "error: $vendor differs from the pinned releases of xterm.js: run $0 update" >&2
        exit 1
    fi
    ;;
update)
    rm -rf "$vendor"
    mkdir "$vendor"
    cp "$expected"/* "$vendor"
    ;;
*)
    echo "usage: $0 check|update" >&2
    exit 2
    ;;
esac

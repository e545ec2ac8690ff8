#!/bin/sh
# Builds farfork as of the previous release, for the upgrade test, and prints the program's path. The result is cached.
set -eu
commit=1edf0eb
cache=${XDG_CACHE_HOME:-$HOME/.cache}/farfork/released
program=$cache/farfork-$commit
if [ ! -x "$program" ]; then
    mkdir -p "$cache"
    work=$(mktemp -d "$cache/build.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    git -C "$(dirname "$0")/../.." archive --output "$work/source.tar" "$commit"
    tar -xf "$work/source.tar" --directory "$work"
    (cd "$work" && CARGO_TARGET_DIR=$work/target cargo build --locked --profile quick --package farfork >&2)
    mv "$work/target/quick/farfork" "$program"
fi
echo "$program"

#!/bin/sh
# Builds the image localhost/farfork:test from a development build, without the sandboxes. Debian's part is cached.
# usage: image.sh PROGRAM OUT.tar
set -eu
deploy=$(cd "$(dirname "$0")/../../../deploy" && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/farfork
base=$cache/image/base-$(sha256sum <"$deploy/image/build.sh" | cut -c1-16).tar
work=$(mktemp --directory)
trap 'rm -rf "$work"' EXIT
[ -e "$base" ] || "$deploy/image/build.sh" base "$base"
mkdir "$work/guests"
for part in vmlinux initrd base.ext4 python.ext4; do
    ln -s "$cache/guest/current/$part" "$work/guests"
done
ZSTD_CLEVEL=1 "$deploy/package/build.sh" "$1" "$work/guests" "$work" >/dev/null
GZIP_LEVEL=1 "$deploy/image/build.sh" pack "$2" localhost/farfork:test "$base" "$work"/*.tar.zst

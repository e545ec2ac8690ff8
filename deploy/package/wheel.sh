#!/bin/sh
# Writes two wheels: the Python client alone, and the client with the program and the guest files for Linux on x86-64.
# usage: deploy/package/wheel.sh PROGRAM GUESTS OUT      WHEEL_LEVEL is the level of compression, 9 by default
set -eu
[ $# -eq 3 ] || {
    sed -n 's/^# usage: /usage: /p' "$0" >&2
    exit 2
}
here=$(cd "$(dirname "$0")" && pwd)
tools=${XDG_CACHE_HOME:-$HOME/.cache}/farfork/python/bin
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$here" log -1 --format=%ct)}
export SOURCE_DATE_EPOCH LC_ALL=C
mkdir -p "$3"
rm -f "$3"/farfork-*.whl
"$tools/pip" wheel --quiet --disable-pip-version-check --no-index --no-deps --no-build-isolation --wheel-dir "$3" "$here/../../python"
chmod 644 "$3"/farfork-*.whl
glibc=$(objdump -T "$1" | grep -o 'GLIBC_[0-9]*\.[0-9]*' | sort --version-sort | tail -1 | cut -d_ -f2 | tr . _)
"$tools/python" "$here/platform_wheel.py" "$3"/farfork-*-any.whl "$1" "$2" "manylinux_${glibc}_x86_64" --level "${WHEEL_LEVEL:-9}"

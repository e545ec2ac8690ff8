#!/bin/sh
# Installs the client's wheel for the oldest Python that it supports, and tests it with that and with the host's Python.
# Needs `make setup-python`. Exits with 77 if that Python cannot be installed.
set -eu
root=$(cd "$(dirname "$0")/../.." && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/farfork
version=$(sed -n 's/^requires-python = ">=\(.*\)"/\1/p' "$root/python/pyproject.toml")
oldest=$cache/python$version

if ! "$oldest/bin/python" -m pip --version >/dev/null 2>&1; then
    rm -rf "$oldest"
    micromamba create --quiet --yes --prefix "$oldest" --override-channels --channel conda-forge "python=$version" pip || {
        echo "SKIPPED: install micromamba to get Python $version with"
        exit 77
    }
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export PIP_QUIET=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore
"$cache/python/bin/pip" wheel --no-index --no-deps --no-build-isolation --wheel-dir "$work" "$root/python"

# The wheel's dependencies are downloaded only if they are not in the cache.
download() { "$oldest/bin/python" -m pip download --dest "$oldest/wheels" "$@" "$work"/farfork-*.whl; }
download --no-index --find-links "$oldest/wheels" 2>/dev/null || download
"$oldest/bin/python" -m pip install --no-index --find-links "$oldest/wheels" --target "$work/installed" "$work"/farfork-*.whl

for python in "$oldest/bin/python" python3; do
    PYTHONPATH=$work/installed "$python" "$root/cluster/tests/sdk/oldest_python.py"
done

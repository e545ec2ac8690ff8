#!/bin/sh
# The steps of `make release` before and after `make package`.
# usage: deploy/package/release.sh version [TAG]               prints the version, which the clients, the chart and the tag must match
#        deploy/package/release.sh collect PACKAGES IMAGE OUT  replaces OUT with the packages, the image, the chart, the wheels, the npm package and SHA256SUMS
set -eu
root=$(cd "$(dirname "$0")/../.." && pwd)
export LC_ALL=C

fail() {
    echo "error: $*" >&2
    exit 1
}

version_in() { # version_in FILE
    sed -n 's/^ *"\{0,1\}version"\{0,1\} *[=:] "\(.*\)",\{0,1\}$/\1/p' "$root/$1"
}

version=$(version_in Cargo.toml)
for file in python/pyproject.toml typescript/package.json deploy/helm/farfork/Chart.yaml; do
    [ "$(version_in "$file")" = "$version" ] || fail "the version in $file does not match $version in Cargo.toml"
done
grep -qxF "appVersion: \"$version\"" "$root/deploy/helm/farfork/Chart.yaml" || fail "the chart's appVersion does not match $version in Cargo.toml"

case ${1:-}:$# in
version:[12])
    [ "${2:-v$version}" = "v$version" ] || fail "the tag $2 does not match version $version in Cargo.toml: use v$version"
    echo "$version"
    ;;
collect:4)
    packages=$2 image=$3 out=$4
    SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct)}
    export SOURCE_DATE_EPOCH
    [ ! -e "$out" ] || [ -e "$out/SHA256SUMS" ] || fail "$out exists and holds no release: remove it"
    mkdir -p "$(dirname "$out")"
    work=$(mktemp --directory "$out.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    # Named one by one, so that a missing package fails the release.
    for package in farfork farfork-guests sandboxes/farfork-sandboxes chaos/farfork-chaos bench/farfork-bench; do
        for suffix in "_${version}_amd64.deb" "-$version.x86_64.rpm" "-$version-x86_64.tar.zst"; do
            cp "$packages/$package$suffix" "$work"
        done
    done
    cp "$packages/wheel/farfork-$version-py3-none-any.whl" "$packages/wheel/farfork-$version"-py3-none-manylinux_*_x86_64.whl "$work"
    "$root/typescript/build.sh" "$work" >/dev/null
    cp "$image" "$work/farfork-image-$version.tar"
    tar --create --directory="$root/deploy/helm" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner \
        --use-compress-program='gzip --no-name' --file="$work/farfork-chart-$version.tgz" farfork
    (cd "$work" && sha256sum -- farfork* >SHA256SUMS)
    chmod -R u=rwX,go=rX "$work"
    rm -rf "$out"
    mv "$work" "$out"
    cat "$out/SHA256SUMS"
    ;;
*)
    sed -n 's/^# usage: /usage: /p; s/^#        /       /p' "$0" >&2
    exit 2
    ;;
esac

#!/bin/sh
# Builds the container image as an OCI archive, which Docker, Podman, containerd and skopeo read. It needs no container engine.
# The same packages and SOURCE_DATE_EPOCH give the same bytes.
# usage: deploy/image/build.sh base OUT.tar [MIRROR...]      the files of Debian's packages; a snapshot as MIRROR pins their versions
#        deploy/image/build.sh pack OUT.tar NAME:TAG LAYER...  an image of tar archives, such as that one and farfork's packages
set -eu
here=$(cd "$(dirname "$0")" && pwd)
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$here" log -1 --format=%ct)}
export SOURCE_DATE_EPOCH LC_ALL=C
umask 022

case ${1:-}:$# in
base:[2-9] | pack:[4-9]) ;;
*)
    sed -n 's/^# usage: /usage: /p; s/^#        /       /p' "$0" >&2
    exit 2
    ;;
esac
step=$1 out=$2
shift 2
mkdir -p "$(dirname "$out")"
work=$(mktemp --directory)
trap 'rm -rf "$work"' EXIT

if [ "$step" = base ]; then
    # kubectl is for the chart's test and backups. The hook removes what differs between build hosts.
    # shellcheck disable=SC2016
    "$here/../progress.sh" "image: Debian" mmdebstrap --quiet --variant=essential --architectures=amd64 \
        --include=ca-certificates,e2fsprogs,kubectl,libgcc-s1,nftables,tini \
        --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        --customize-hook='rm -f "$1/etc/resolv.conf" "$1/etc/hostname" "$1/etc/apt/sources.list"' \
        trixie "$work/base.tar" "$@"
    mv "$work/base.tar" "$out"
    exit
fi

name=$1
shift
mkdir -p "$work/image/blobs/sha256"

archive() { # archive DIRECTORY MEMBER...
    directory=$1
    shift
    tar --create --directory="$directory" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner "$@"
}

blob() { # blob MEDIA_TYPE <CONTENT >DESCRIPTOR
    cat >"$work/blob"
    digest=$(sha256sum "$work/blob" | cut -d' ' -f1)
    jq -nc --arg type "application/vnd.oci.image.$1" --arg digest "sha256:$digest" --argjson size "$(stat --format=%s "$work/blob")" \
        '{mediaType: $type, digest: $digest, size: $size}'
    mv "$work/blob" "$work/image/blobs/sha256/$digest"
}

install -D "$here/start.sh" "$work/start/usr/lib/farfork/start"
archive "$work/start" . >"$work/start.tar"
for layer in "$@" "$work/start.tar"; do
    if [ "${layer%.zst}" != "$layer" ]; then
        # The packages have sparse entries, which container engines reject.
        rm -rf "$work/tree" && mkdir "$work/tree"
        tar --extract --file="$layer" --directory="$work/tree"
        layer=$work/layer.tar
        archive "$work/tree" . >"$layer"
    fi
    gzip --no-name "-${GZIP_LEVEL:-6}" <"$layer" >"$work/layer.gz"
    blob layer.v1.tar+gzip <"$work/layer.gz" >>"$work/layers"
    echo "\"sha256:$(sha256sum <"$layer" | cut -d' ' -f1)\"" >>"$work/diff-ids"
done

source=$(sed -n 's/^repository = "\(.*\)"/\1/p' "$here/../../Cargo.toml")
jq -sc --arg version "${name##*:}" --arg source "$source" '{
    architecture: "amd64", os: "linux", created: (env.SOURCE_DATE_EPOCH | tonumber | todate), rootfs: {type: "layers", diff_ids: .},
    config: {
        Entrypoint: ["/usr/bin/tini", "--", "/usr/lib/farfork/start"],
        Env: ["PATH=/usr/sbin:/usr/bin", "FARFORK_DATA=/var/lib/farfork/data", "FARFORK_ON_STOP=preserve",
            "FARFORK_CA_PASSPHRASE_FILE=/var/lib/farfork/ca-passphrase"],
        Volumes: {"/var/lib/farfork": {}},
        Labels: {"org.opencontainers.image.version": $version, "org.opencontainers.image.source": $source}
    }}' "$work/diff-ids" >"$work/config"
jq -sc --argjson config "$(blob config.v1+json <"$work/config")" \
    '{schemaVersion: 2, mediaType: "application/vnd.oci.image.manifest.v1+json", config: $config, layers: .}' "$work/layers" >"$work/manifest"
blob manifest.v1+json <"$work/manifest" | jq -c --arg name "$name" \
    '{schemaVersion: 2, manifests: [. + {annotations: {"io.containerd.image.name": $name, "org.opencontainers.image.ref.name": $name}}]}' \
    >"$work/image/index.json"
echo '{"imageLayoutVersion":"1.0.0"}' >"$work/image/oci-layout"
# Docker's classic image store reads only this file.
jq -c --arg name "$name" 'def file: "blobs/" + (.digest | sub(":"; "/")); [{Config: (.config | file), RepoTags: [$name], Layers: (.layers | map(file))}]' \
    "$work/manifest" >"$work/image/manifest.json"
archive "$work/image" blobs index.json manifest.json oci-layout >"$work/image.tar"
mv "$work/image.tar" "$out"
echo "$out: $name@$(jq -r '.manifests[0].digest' "$work/image/index.json")"

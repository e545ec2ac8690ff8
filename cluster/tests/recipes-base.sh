#!/bin/sh
# Prints the path of a minimal Debian on which a recipe builds unchanged without a network. It is made once, which needs
# mmdebstrap and takes a minute or two.
# Installing takes up to half an hour on the software CPU, so the base has the recipe's packages already. The exception is
# numpy: it is in a directory that is the base's only package source, so that one recipe does install packages.
# In place of Node.js's own image, the base has that release from conda-forge, which needs micromamba.
# usage: recipes-base.sh DIRECTORY      The directory has the recipe's Dockerfile.
set -eu
dockerfile=$1/Dockerfile
image=$(sed -n 's/^ARG BASE=//p' "$dockerfile")
nodejs=
case $image in
    debian:12-slim) suite=bookworm ;;
    debian:13-slim) suite=trixie ;;
    node:*-trixie-slim) suite=trixie nodejs=$(echo "$image" | tr -dc 0-9) ;;
esac
# A recipe lists its packages on the line after `apt-get install`.
packages=$(sed -n '/apt-get install/{n;s/\\$//;p}' "$dockerfile" | xargs)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/farfork/recipes/$(basename "$1")
made=$cache/$( (echo "$image $packages" && cat "$0") | sha256sum | cut -c1-16).tar
if [ ! -e "$made" ]; then
    rm -rf "$cache"
    mkdir -p "$cache"
    cat >"$cache/hook" <<END
set -eu
apt-get -qq install -y --no-install-recommends $(echo "$packages" | sed 's/python3-numpy//')
apt-get -qq clean
apt-get -qq install -y --download-only --no-install-recommends $packages
mkdir /srv/debs
cd /srv/debs
for file in \$(find /var/cache/apt/archives -name '*.deb'); do
    name=\$(basename "\$file" | tr % _)
    mv "\$file" "\$name"
    dpkg-deb --field "\$name"
    printf 'Filename: ./%s\nSize: %s\nSHA256: %s\n\n' "\$name" "\$(stat -c %s "\$name")" "\$(sha256sum <"\$name" | cut -c1-64)"
done >Packages
echo 'deb [trusted=yes] file:/srv/debs ./' >/etc/apt/sources.list
END
    mmdebstrap --quiet --variant=minbase --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        --customize-hook="env -i PATH=/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive chroot \"\$1\" sh -c \"\$(cat '$cache/hook')\"" \
        "$suite" "$cache/new.tar" >&2
    # As in Debian's container images, installing a package starts no service.
    printf '#!/bin/sh\nexit 101\n' >"$cache/policy-rc.d"
    tar --append --file "$cache/new.tar" --owner=0 --group=0 --mode=755 --directory "$cache" --transform 's,^,./usr/sbin/,' policy-rc.d
    if [ -n "$nodejs" ]; then
        micromamba create --quiet --yes --prefix "$cache/opt/node" --override-channels --channel conda-forge "nodejs=$nodejs" >&2
        mkdir -p "$cache/usr/local/bin"
        ln -s /opt/node/bin/node "$cache/usr/local/bin"
        tar --append --file "$cache/new.tar" --owner=0 --group=0 --directory "$cache" ./opt/node ./usr/local/bin/node
        rm -r "${cache:?}/opt" "${cache:?}/usr"
    fi
    mv "$cache/new.tar" "$made"
fi
echo "$made"

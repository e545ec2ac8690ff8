#!/bin/sh
# Prints the path of a minimal Debian whose only package source is a directory with what the recipes install. With it as their
# base, the recipes build unchanged without a network. It is made once, which needs mmdebstrap and takes a few minutes.
# usage: recipes-base.sh 12|13
set -eu
case $1 in
    12) suite=bookworm ;;
    13) suite=trixie ;;
esac
root=$(cd "$(dirname "$0")/../.." && pwd)
# Each recipe lists its packages on the line after `apt-get install`.
packages=$(cd "$root" && grep -l "^ARG BASE=debian:$1" recipes/*/Dockerfile | xargs sed -n '/apt-get install/{n;s/\\$//;p}' | xargs)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/farfork/recipes/$suite
made=$cache/$( (echo "$packages" && cat "$0") | sha256sum | cut -c1-16).tar
if [ ! -e "$made" ]; then
    rm -rf "$cache"
    mkdir -p "$cache"
    cat >"$cache/hook" <<END
set -eu
apt-get -qq clean
apt-get -qq install -y --download-only --no-install-recommends $packages
mkdir /srv/debs
cd /srv/debs
for file in /var/cache/apt/archives/*.deb; do
    name=\$(basename "\$file" | tr % _)
    mv "\$file" "\$name"
    dpkg-deb --field "\$name"
    printf 'Filename: ./%s\nSize: %s\nSHA256: %s\n\n' "\$name" "\$(stat -c %s "\$name")" "\$(sha256sum <"\$name" | cut -c1-64)"
done >Packages
echo 'deb [trusted=yes] file:/srv/debs ./' >/etc/apt/sources.list
END
    mmdebstrap --quiet --variant=minbase --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        --customize-hook="env -i PATH=/usr/sbin:/usr/bin chroot \"\$1\" sh <'$cache/hook'" \
        "$suite" "$cache/new.tar" >&2
    # As in Debian's container images, installing a package starts no service.
    printf '#!/bin/sh\nexit 101\n' >"$cache/policy-rc.d"
    tar --append --file "$cache/new.tar" --owner=0 --group=0 --mode=755 --directory "$cache" --transform 's,^,./usr/sbin/,' policy-rc.d
    mv "$cache/new.tar" "$made"
fi
echo "$made"

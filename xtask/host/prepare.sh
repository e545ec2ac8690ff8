#!/bin/sh
# Builds, once, the files that `cargo xtask host` boots: a Debian kernel with its modules, and an initrd that mounts this
# machine's files under an in-memory overlay. usage: prepare.sh DIRECTORY
set -eu
here=$(cd "$(dirname "$0")" && pwd)
to=$1
export LC_ALL=C DEBIAN_FRONTEND=noninteractive

sudo=
[ "$(id -u)" -eq 0 ] || sudo=sudo
need() { # need COMMAND DEBIAN_PACKAGE
    command -v "$1" >/dev/null 2>&1 && return
    $sudo apt-get update -qq
    $sudo apt-get install -qq -y --no-install-recommends "$2" >/dev/null
}
need qemu-system-x86_64 qemu-system-x86
need strace strace
need cpio cpio
need depmod kmod
need xz xz-utils
newest=$(ls -t "$to/initrd" "$here/init" "$here/prepare.sh" 2>/dev/null | head -n 1)
[ "$newest" != "$to/initrd" ] || exit 0

rm -rf "$to"
mkdir -p "$to/packages" "$to/disk/modules"
# The newest generic kernel. Debian 12 has 6.7 and later in its security and backports suites.
newest() {
    apt-cache search --names-only '^linux-image-[0-9.]+[^ ]*-amd64$' | cut -d ' ' -f 1 |
        grep -Ev 'cloud|-rt-|unsigned|dbg' | sort -V | tail -n 1
}
# Stale package lists may name packages that no longer exist.
$sudo apt-get update -qq
cd "$to/packages"
apt-get download -qq "$(newest)" busybox-static
for package in *.deb; do dpkg-deb --extract "$package" ../tree; done
cd "$to"
rm -r packages
mv tree/boot/vmlinuz-* kernel
# Merged-/usr packages install to usr/lib, but depmod looks in lib.
[ -d tree/lib/modules ] || ln -s usr/lib tree/lib
depmod --basedir "$to/tree" "$(ls tree/lib/modules)"

number=10
for module in netfs 9pnet 9pnet_virtio 9p overlay; do
    file=$(find tree/lib/modules -name "$module.ko*")
    case $file in
    *.xz) xz --decompress --stdout "$file" >"disk/modules/$number-$module.ko" ;;
    ?*) cp "$file" "disk/modules/$number-$module.ko" ;;
    esac
    number=$((number + 1))
done
cp "$(find tree -path '*bin/busybox')" disk/busybox
cp "$here/init" disk/init
chmod 755 disk/init disk/busybox
(cd disk && find . | cpio --quiet --create --format=newc) >initrd.new
rm -r disk
mv initrd.new initrd

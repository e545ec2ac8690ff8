#!/bin/sh
# Builds, once, the files that `cargo xtask host` boots: a Debian kernel with its modules, and an initrd that mounts this
# machine's files under an in-memory overlay. usage: prepare.sh DIRECTORY [KERNEL_SERIES]
set -eu
here=$(cd "$(dirname "$0")" && pwd)
to=$1
series=${2:-}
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
# The newest generic kernel of the series, or of all.
newest() {
    apt-cache search --names-only "^linux-image-${series:-[0-9]+}\\.[^ ]*-amd64\$" | cut -d ' ' -f 1 |
        grep -Ev 'cloud|-rt-|unsigned|dbg' | sort -V | tail -n 1
}
# Stale package lists may name packages that no longer exist.
$sudo apt-get update -qq
kernel=$(newest)
if [ -z "$kernel" ]; then
    echo "error: apt's sources have no Linux $series: add those of a release that has it (6.1: Debian 12)" >&2
    exit 1
fi
cd "$to/packages"
apt-get download -qq "$kernel" busybox-static
for package in *.deb; do dpkg-deb --extract "$package" ../tree; done
cd "$to"
rm -r packages
mv tree/boot/vmlinuz-* kernel
# Merged-/usr packages install to usr/lib, but depmod looks in lib.
[ -d tree/lib/modules ] || ln -s usr/lib tree/lib
depmod --basedir "$to/tree" "$(ls tree/lib/modules)"

# The modules that mount the root, in load order. Which of them are built in depends on the kernel.
number=10
for file in $(modprobe --dirname "$to/tree" --set-version "$(ls tree/lib/modules)" --show-depends --all virtio_pci 9pnet_virtio 9p overlay |
    awk '$1 == "insmod" && !seen[$2]++ { print $2 }'); do
    xz --decompress --force --stdout "$file" >"disk/modules/$number.ko"
    number=$((number + 1))
done
cp "$(find tree -path '*bin/busybox')" disk/busybox
cp "$here/init" disk/init
chmod 755 disk/init disk/busybox
(cd disk && find . | cpio --quiet --create --format=newc) >initrd.new
rm -r disk
mv initrd.new initrd

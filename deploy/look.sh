#!/bin/sh
# Preflight check of `make demo`. Rejects unsuitable hosts, then prints the CPU backend for guests, the remaining steps and a
# time estimate. Changes nothing. `look.sh kernel` prints only the guest kernel target to build, if any.
set -eu
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-target}
cache=${FARFORK_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/farfork}

# Compiling a kernel is the longest step. Debian's kernel is enough, unless KVM is requested and emulates guest kernels.
if [ -e "$cache/guest/current/vmlinux" ]; then
    kernel=
elif [ "${FARFORK_CPU:-auto}" = kvm ] && [ -d /sys/module/kvm_pvm ]; then
    kernel=kernel
else
    kernel=debian-kernel
fi
if [ "${1:-}" = kernel ]; then
    echo "$kernel"
    exit
fi

say() { printf '%-9s %s\n' "$1" "$2"; }
refuse() {
    printf 'error: %s\n' "$1" >&2
    exit 4
}
here() { command -v "$1" >/dev/null 2>&1; }

# Whether VERSION is at least MAJOR.MINOR. usage: is_at_least VERSION MAJOR MINOR
is_at_least() {
    major=${1%%[!0-9]*}
    minor=${1#*.}
    minor=${minor%%[!0-9]*}
    [ "${major:-0}" -gt "$2" ] || { [ "${major:-0}" -eq "$2" ] && [ "${minor:-0}" -ge "$3" ]; }
}

system="$(uname -s) $(uname -m)"
[ "$system" = 'Linux x86_64' ] || refuse "farfork runs on x86-64 hosts with Linux, and this is $system"
# The version decides nothing: the demo begins with `farfork doctor`, which tests the kernel's features.
release=$(uname -r)
rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
here cargo || refuse "cargo is missing: install Rust $rust or newer with rustup"
found=$(rustc --version | cut -d ' ' -f 2)
is_at_least "$found" "${rust%%.*}" "${rust#*.}" || refuse "farfork needs Rust $rust or newer, and this is $found: run rustup update"

# Estimates for the remaining steps: CPU seconds, and peak disk space in MiB.
seconds=120 steps='the demo itself' target_mib=100 cache_mib=0
left() { # left WHAT CORE_SECONDS
    steps="$1, $steps"
    seconds=$((seconds + $2))
}
if [ ! -x "$target/quick/farfork" ]; then
    left farfork 900
    target_mib=$((target_mib + 2500))
fi
if [ ! -e "$cache/guest/current/python.ext4" ] || [ ! -e "$cache/guest/current/initrd" ]; then
    left 'guest images' 60
    cache_mib=$((cache_mib + 500))
fi
tools='cc git cpio mke2fs'
case $kernel in
kernel)
    left 'a guest kernel' 900
    cache_mib=$((cache_mib + 2500))
    tools="$tools flex bison bc"
    ;;
debian-kernel) cache_mib=$((cache_mib + 200)) ;;
esac
missing=
for command in $tools; do
    here $command || missing="$missing $command"
done
if [ "$cache_mib" -gt 0 ]; then
    here apt-get || refuse "guests are built from Debian packages, and this host is not Debian: run make demo on Debian (a container works), or bring your own kernel and image (docs/guide/templates.md)"
    [ -z "$missing" ] || left "Debian packages" 60
fi
[ -z "$missing" ] || [ "$(id -u)" -eq 0 ] || here sudo ||
    refuse "these tools are missing, and only root can install them:$missing"

# Prints the free MiB at a path, or at its nearest existing parent.
free_mib() {
    at=$1
    while [ ! -d "$at" ]; do at=$(dirname "$at"); done
    df -Pm "$at" | awk 'NR == 2 { print $4 }'
}
room() { # room DIRECTORY MIB
    [ "$(free_mib "$1")" -ge "$2" ] || refuse "$1 needs $2 MiB, and $(free_mib "$1") MiB are free there"
}
# The cache and the target directory may share a file system.
room "$cache" "$cache_mib"
room "$target" $((target_mib + cache_mib))

# Test for the device first: the redirection would create a missing file.
if [ -c /dev/kvm ] && (: <>/dev/kvm) 2>/dev/null; then kvm=opens; else kvm=; fi
slower='CPU-bound programs run 3 to 10 times slower than on the host'
case ${FARFORK_CPU:-auto} in
kvm)
    [ -n "$kvm" ] || refuse "FARFORK_CPU is kvm, but /dev/kvm cannot be opened: unset FARFORK_CPU to run guests on the software CPU"
    runs='run on KVM, as set by FARFORK_CPU'
    ;;
soft) runs="run on the software CPU, as set by FARFORK_CPU: $slower" ;;
*)
    if [ -z "$kvm" ]; then
        runs="run on the software CPU, because /dev/kvm cannot be opened: $slower"
    elif [ -d /sys/module/kvm_pvm ]; then
        runs="run on the software CPU, because KVM on this host emulates guest kernels, which is slower"
    else
        runs='run on KVM'
    fi
    ;;
esac
processors=$(nproc)
minutes=$(((seconds / processors + 59) / 60))
say host "Linux $release, $processors CPUs"
is_at_least "$release" 6 1 || say '' 'farfork is tested on Linux 6.1 and newer; this kernel may lack features'
say guests "$runs"
say 'to do' "$steps: about $minutes minute$([ "$minutes" -eq 1 ] || echo s)"

#!/bin/sh
# Builds the kernel, initrd and root file systems of Linux guests. Each part is cached under a hash of its inputs, so a repeated
# call is quick. Prints the directory that holds the parts under their plain names:
#   vmlinux, bzImage   the kernel                       initrd       the agent, as /init, and the main processes for Python and Node.js
#   vmlinux-pvm        the variant for PVM hosts, if `kernels` is named; otherwise it is the `vmlinux` of such a host
#   debian-vmlinuz     Debian's prebuilt kernel; debian-modules holds its drivers, and is prepended to the initrd
#   base.ext4          busybox                          python.ext4  busybox and Debian's python3
#   python-tests.ext4  the same with Python's test suite and numpy, for `make soak`; only if it is named
#   sandbox.tar, code-interpreter.tar   Debians for E2B's SDKs; only if `sandboxes` is named
#   test-debian.tar    a stock Debian with nginx, Python and Node.js, for tests; only if it is named
# usage: build.sh [PART...]      parts: kernel debian-kernel agent base python (these are the default, or `all`),
#                                kernels python-tests sandboxes test-debian
#        build.sh file-system TREE FILE MIB    an ext4 image of a tree, which is then deleted
set -eu
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
cache=${FARFORK_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/farfork}/guest
export LC_ALL=C TZ=UTC
mkdir -p "$cache/current"

say() { echo "guest: $*" >&2; }
progress=$root/deploy/progress.sh

need() { # need COMMAND DEBIAN_PACKAGE...
    command=$1
    shift
    command -v "$command" >/dev/null 2>&1 || install "$@"
}

install() {
    if ! command -v apt-get >/dev/null 2>&1; then
        echo "error: guests are built from Debian packages, and this host has no apt-get; bring your own kernel and image instead (docs/guide/templates.md)" >&2
        exit 1
    fi
    say "installing $*"
    sudo=
    [ "$(id -u)" -eq 0 ] || sudo=sudo
    # `make test` builds parts beside each other and beside setup.sh, and apt fails if another apt is running.
    flock /etc/apt $sudo apt-get update -qq
    "$progress" "guest: installing" flock /etc/apt \
        $sudo env DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends "$@" >/dev/null
}

. "$here/apt.sh"

# One apt-cache call for all packages: without a package cache, as in containers, each call takes a second.
version() { # version PACKAGE...: as apt would download them
    policy=$(guest_apt apt-cache policy "$@" 2>/dev/null) || true
    if [ "$(echo "$policy" | grep -c '^  Candidate: [^(]')" -lt $# ]; then
        update_lists >/dev/null 2>&1 || true
        policy=$(guest_apt apt-cache policy "$@")
    fi
    for one in "$@"; do
        echo "$one=$(echo "$policy" | sed -n "/^$one:\$/,/Candidate/s/^  Candidate: //p")"
    done
}

key() { sha256sum | cut -c1-16; } # of standard input

# Makes a part in a directory of its own, which is renamed into place when it is complete.
# usage: part NAME KEY FUNCTION FILE...
part() {
    name=$1 made=$cache/$1-$2 function=$3
    shift 3
    if [ ! -d "$made" ]; then
        work=$(mktemp -d "$cache/.$name.XXXXXX")
        # shellcheck disable=SC2064
        trap "rm -rf '$work'" EXIT
        trap 'exit 1' INT TERM
        "$function" "$work"
        chmod 755 "$work"
        mv -T "$work" "$made" 2>/dev/null || rm -rf "$work" # a concurrent build finished first
        trap - EXIT
    fi
    for file in "$@"; do
        ln -sfn "$made/$file" "$cache/current/.$file.$$"
        mv -fT "$cache/current/.$file.$$" "$cache/current/$file"
    done
}

kernel_packages='flex bison bc libelf-dev make gcc libc6-dev perl xz-utils kmod'
make_kernel() {
    for tool in flex bison bc perl xz; do
        # shellcheck disable=SC2086
        need "$tool" $kernel_packages
    done
    # shellcheck disable=SC2086
    [ -e /usr/include/libelf.h ] || install $kernel_packages

    mkdir "$1/source"
    unpack "$1/source" linux-source-6.12
    "$progress" "guest: kernel" "$here/kernel.sh" "$1/source/usr/src/linux-source-6.12.tar.xz" "$1/vmlinux" "$variant" >&2
    rm -r "$1/source"
    ln "$1/vmlinux" "$1/vmlinux-$variant"
}

# Debian's kernel for clouds, as the package of that name has it now.
debian_kernel() {
    name() { guest_apt apt-cache depends linux-image-cloud-amd64 2>/dev/null | sed -n 's/^ *Depends: \(linux-image-.*\)/\1/p' | head -n 1; }
    [ -n "$(name)" ] || update_lists >/dev/null 2>&1 || true
    name
}

# Drivers for a machine's devices, in dependency order, and common file systems.
modules='virtio_ring virtio virtio_mmio virtio_blk virtio_console failover net_failover virtio_net virtio-rng vsock
    vmw_vsock_virtio_transport_common vmw_vsock_virtio_transport overlay fuse loop inet_diag tcp_diag'
make_debian_kernel() {
    need cpio cpio
    say "debian-kernel: unpacking $package"
    mkdir -p "$1/tree" "$1/disk/modules"
    unpack "$1/tree" "$package"
    mv "$1/tree/boot"/vmlinuz-* "$1/debian-vmlinuz"
    number=10
    for module in $modules; do
        # Built-in drivers have no file.
        find "$1/tree/lib/modules" -name "$module.ko" -exec mv {} "$1/disk/modules/$number-$module.ko" \;
        number=$((number + 1))
    done
    archive "$1/disk" "$1/debian-modules"
    rm -r "$1/tree"
}

# An initial RAM disk of a tree, which is then deleted; reproducible. usage: archive TREE FILE
archive() {
    find "$1" -exec touch -h -d @0 {} +
    (cd "$1" && find . -mindepth 1 | sort | cpio --quiet --create --format=newc --owner=+0:+0 --reproducible) >"$2"
    rm -r "$1"
}

make_agent() {
    need cpio cpio
    say "agent: building"
    # Static: it runs in whatever root file system there is.
    RUSTFLAGS='-C target-feature=+crt-static -C relocation-model=static -C strip=symbols' \
        "$progress" "guest: agent" cargo build --manifest-path "$root/Cargo.toml" --profile guest --target x86_64-unknown-linux-gnu \
        --package farfork-agent --features guest --bin farfork-agent --target-dir "${CARGO_TARGET_DIR:-$root/target}/for-guest" >&2
    mkdir "$1/tree"
    cp "${CARGO_TARGET_DIR:-$root/target}/for-guest/x86_64-unknown-linux-gnu/guest/farfork-agent" "$1/tree/init"
    mkdir "$1/tree/runtime"
    # package.json keeps Node.js from taking the scripts for modules if the image has such a file in its root.
    cp "$here"/runtime/*.py "$here"/runtime/*.js "$here/runtime/package.json" "$1/tree/runtime"
    # Without a C library, so that it loads into any Node.js.
    cc -shared -fPIC -nostdlib -Os -s -Wall -Werror -o "$1/tree/runtime/reseed.node" "$here/runtime/reseed.c"
    chmod -R u=rwX,go=rX "$1/tree"
    archive "$1/tree" "$1/initrd"
}

# A Debian package's files, without its scripts. usage: unpack DIRECTORY PACKAGE...
unpack() {
    into=$1
    shift
    debs=$(mktemp -d)
    (cd "$debs" && guest_apt apt-get download -qq "$@" >/dev/null 2>&1) || {
        update_lists >/dev/null
        (cd "$debs" && guest_apt apt-get download -qq "$@" >&2)
    }
    for deb in "$debs"/*.deb; do
        dpkg-deb --fsys-tarfile "$deb" | tar --extract --directory "$into" --keep-directory-symlink --no-same-owner
    done
    rm -r "$debs"
}

# Directories and files that all root file systems share. usage: skeleton DIRECTORY
skeleton() {
    for directory in bin sbin lib lib64; do
        mkdir -p "$1/usr/$directory"
        ln -s "usr/$directory" "$1/$directory"
    done
    mkdir -p "$1/dev" "$1/proc" "$1/sys" "$1/run" "$1/tmp" "$1/root" "$1/etc/farfork/fork.d" "$1/var/log" "$1/var/tmp"
    unpack "$1" busybox-static
    for applet in $("$1/usr/bin/busybox" --list); do
        [ -e "$1/usr/bin/$applet" ] || ln -s busybox "$1/usr/bin/$applet"
    done
    printf 'root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/nonexistent:/bin/false\n' >"$1/etc/passwd"
    printf 'root:x:0:\ntty:x:5:\nnogroup:x:65534:\n' >"$1/etc/group"
    printf '127.0.0.1 localhost\n' >"$1/etc/hosts"
    printf 'guest\n' >"$1/etc/hostname"
    : >"$1/etc/machine-id"
    printf 'PRETTY_NAME="farfork guest"\nID=farfork\n' >"$1/etc/os-release"
}

# An ext4 image of a tree, reproducible: mke2fs -d would take times, and the order of directories, from the tree's
# own file system. So each file is written by debugfs, by name. usage: file_system TREE FILE MIB
file_system() {
    need mke2fs e2fsprogs
    E2FSPROGS_FAKE_TIME=1 mke2fs -q -t ext4 -L farfork -b 4096 -m 0 \
        -O '^has_journal,^resize_inode,^metadata_csum,uninit_bg' -U 00000000-0000-4000-8000-000000000001 \
        -E 'hash_seed=00000000-0000-4000-8000-000000000002,root_owner=0:0,lazy_itable_init=1,nodiscard' "$2" "$3M" >/dev/null
    find "$1" -mindepth 1 -printf '%P\t%y\t%m\t%l\n' | LC_ALL=C sort | awk -F '\t' -v tree="$1" '
        function set(field, value) { printf "set_inode_field \"/%s\" %s %s\n", $1, field, value }
        $2 == "d" { printf "mkdir \"/%s\"\n", $1; set("mode", "04" substr("0000" $3, length($3) + 1)) }
        $2 == "f" { printf "write \"%s/%s\" \"/%s\"\n", tree, $1, $1; set("mode", "010" substr("0000" $3, length($3) + 1)) }
        $2 == "l" { printf "symlink \"/%s\" \"%s\"\n", $1, $4 }
        $2 !~ /^[dfl]$/ { print "error: " $1 " is no file, directory or link" >"/dev/stderr"; exit 1 }
        { set("uid", 0); set("gid", 0) }
        { n = split("atime ctime mtime crtime", times, " "); for (i = 1; i <= n; i++) set(times[i], "@1") }
    ' >"$2.commands"
    # debugfs exits with 0 even after errors, so its output is checked.
    E2FSPROGS_FAKE_TIME=1 debugfs -w -f "$2.commands" "$2" >"$2.said" 2>&1
    if grep -v -E '^(debugfs|Allocated inode)' "$2.said" >&2; then
        echo "error: the file system $2 could not be written" >&2
        exit 1
    fi
    e2fsck -fn "$2" >/dev/null 2>&1 || { echo "error: the file system $2 fails e2fsck" >&2; exit 1; }
    rm -rf "$1" "$2.commands" "$2.said"
}

make_base() {
    say "base: unpacking busybox"
    mkdir "$1/tree"
    skeleton "$1/tree"
    file_system "$1/tree" "$1/base.ext4" 64
}

# python3 and what it loads; names as in Debian 12.
python_packages='python3.11-minimal libpython3.11-minimal libpython3.11-stdlib libc6 libexpat1 zlib1g libssl3 libbz2-1.0 liblzma5
    libffi8 libsqlite3-0 libuuid1 libnsl2 libtirpc3 libncursesw6 libtinfo6 libreadline8 libdb5.3 libcrypt1 libgcc-s1 libcom-err2
    libgssapi-krb5-2 libk5crypto3 libkrb5-3 libkrb5support0 libkeyutils1'
make_python() {
    say "python: unpacking Debian's python3"
    mkdir "$1/tree"
    skeleton "$1/tree"
    # shellcheck disable=SC2086
    unpack "$1/tree" $python_packages
    ln -sf python3.11 "$1/tree/usr/bin/python3"
    rm -rf "$1/tree/usr/share/doc" "$1/tree/usr/share/man" "$1/tree/usr/share/lintian" "$1/tree/usr/lib/python3.11/test" \
        "$1/tree/usr/lib/python3.11/lib2to3" "$1/tree/usr/lib/python3.11/idlelib"
    # Compiled ahead: a guest would do it at each import, and keep nothing of it in a template.
    "$1/tree/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2" \
        --library-path "$1/tree/lib/x86_64-linux-gnu:$1/tree/usr/lib/x86_64-linux-gnu" \
        "$1/tree/usr/bin/python3.11" -I -S -B -X pycache_prefix= -c '
import compileall, sys
sys.exit(not compileall.compile_dir(sys.argv[1], stripdir=sys.argv[2], quiet=2, workers=1, force=True,
         invalidation_mode=__import__("py_compile").PycInvalidationMode.UNCHECKED_HASH))' \
        "$1/tree/usr/lib/python3.11" "$1/tree" || say "python: some files were not compiled"
    file_system "$1/tree" "$1/python.ext4" 128
}

# numpy finds its libraries as Debian's scripts, which do not run here, would have it.
test_packages='libpython3.11-testsuite python3-numpy libblas3 liblapack3 libgfortran5 libquadmath0 libstdc++6'
make_python_tests() {
    say "python-tests: unpacking Debian's python3, its tests and numpy"
    mkdir "$1/tree"
    skeleton "$1/tree"
    # shellcheck disable=SC2086
    unpack "$1/tree" $python_packages $test_packages
    ln -sf python3.11 "$1/tree/usr/bin/python3"
    ln -s blas/libblas.so.3 lapack/liblapack.so.3 "$1/tree/usr/lib/x86_64-linux-gnu/"
    rm -rf "$1/tree/usr/share/doc" "$1/tree/usr/share/man" "$1/tree/usr/share/lintian"
    file_system "$1/tree" "$1/python-tests.ext4" 384
}

make_debians() {
    need mmdebstrap mmdebstrap uidmap
    python3 -c 'import ensurepip, venv' 2>/dev/null || install python3-venv
    say "sandboxes: installing Debian, which takes some minutes"
    "$progress" "guest: sandboxes" "$here/sandbox/debian.sh" "$1" >&2
}

# As the official container images of Debian are: without /etc/hosts, and with a public name server.
test_debian_packages=nginx,python3,nodejs,curl,ca-certificates,openssh-server,bubblewrap,acl,nftables,iproute2
make_test_debian() {
    need mmdebstrap mmdebstrap uidmap
    say "test-debian: installing Debian, which takes a minute"
    # shellcheck disable=SC2016
    "$progress" "guest: test-debian" mmdebstrap --quiet --variant=minbase --include="$test_debian_packages" \
        --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        --customize-hook='rm -f "$1"/etc/hosts "$1"/etc/ssh/ssh_host_*; echo "nameserver 192.0.2.53" >"$1/etc/resolv.conf"' \
        bookworm "$1/test-debian.tar" >&2
}

# farfork's own files are added to those.
make_sandboxes() {
    for image in sandbox code-interpreter; do
        cp "$debians/$image.tar" "$1"
        tar --append --file "$1/$image.tar" --owner=0 --group=0 --mode=755 --directory "$here/sandbox" \
            --transform 's,^,./usr/lib/farfork/,' warm interpreter.py kernel.py
    done
}

if [ "${1:-}" = file-system ] && [ $# -eq 4 ]; then
    file_system "$2" "$3" "$4"
    exit
fi

own_files=$(cat "$0" | key)
for wanted in "${@:-all}"; do
    case $wanted in kernel | kernels | debian-kernel | agent | base | python | python-tests | sandboxes | test-debian | all) ;; *)
        echo "usage: build.sh [kernel|kernels|debian-kernel|agent|base|python|python-tests|sandboxes|test-debian]..., or build.sh file-system TREE FILE MIB" >&2
        exit 2
        ;;
    esac
done
wants() { [ $# -gt 0 ] && case " $wanted_parts " in *" $1 "* | *' all '*) return 0 ;; *) return 1 ;; esac; }
wanted_parts=${*:-all}

kernel() { # kernel standard|pvm FILE...
    variant=$1
    shift
    part "kernel-$variant" "$( (version linux-source-6.12 && cat "$here/kernel.sh" "$here/edit-kernel.pl" "$here/guest-kernel.config") | key)" \
        make_kernel "$@"
}
case " $wanted_parts " in
*' kernels '*)
    kernel standard vmlinux bzImage
    kernel pvm vmlinux-pvm
    ;;
*' kernel '* | *' all '*)
    # This host needs only one variant.
    if [ -e /sys/module/kvm_pvm ]; then kernel pvm vmlinux bzImage; else kernel standard vmlinux bzImage; fi
    rm -f "$cache/current/vmlinux-pvm"
    ;;
esac
if wants debian-kernel; then
    package=$(debian_kernel)
    if [ -z "$package" ]; then
        echo "error: there is no package linux-image-cloud-amd64 here: call build.sh kernel, which compiles one" >&2
        exit 1
    fi
    part debian-kernel "$( (version "$package" && echo "$own_files") | key)" make_debian_kernel debian-vmlinuz debian-modules
fi
if wants agent; then
    part agent "$( (cargo --version && cd "$root" && git ls-files -z crates/agent crates/types deploy/guest/runtime Cargo.toml Cargo.lock |
        LC_ALL=C sort -z | xargs -0 cat && echo "$own_files") | key)" make_agent initrd
fi
if wants base; then
    part base "$( (version busybox-static e2fsprogs && echo "$own_files") | key)" make_base base.ext4
fi
if wants python; then
    # shellcheck disable=SC2086
    part python "$( (version busybox-static e2fsprogs $python_packages && echo "$own_files") | key)" make_python python.ext4
fi
case " $wanted_parts " in *' python-tests '*)
    # shellcheck disable=SC2086
    part python-tests "$( (version busybox-static $python_packages $test_packages &&
        echo "$own_files") | key)" make_python_tests python-tests.ext4
    ;;
esac
case " $wanted_parts " in *' sandboxes '*)
    part debians "$( (version base-files && cat "$here/sandbox/debian.sh") | key)" make_debians
    debians=$made
    part sandboxes "$( (echo "$debians" && cat "$here/sandbox/warm" "$here"/sandbox/*.py) | key)" make_sandboxes sandbox.tar code-interpreter.tar
    ;;
esac
case " $wanted_parts " in *' test-debian '*)
    part test-debian "$( (version base-files && echo "$own_files") | key)" make_test_debian test-debian.tar
    ;;
esac
echo "$cache/current"

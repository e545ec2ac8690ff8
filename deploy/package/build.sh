#!/bin/sh
# Packages farfork and its Linux guest files as .deb, .rpm and tar archives. The output is reproducible.
# usage: deploy/package/build.sh PROGRAM GUESTS OUT [CHAOS [BENCH]]
#   PROGRAM  an optimised farfork binary
#   GUESTS   the directory that deploy/guest/build.sh prints; if it has the sandbox images, their packages go to OUT/sandboxes
#   OUT      the output directory
#   CHAOS    a farfork-chaos binary; its packages go to OUT/chaos, because the playbooks install all of OUT and hosts do not need it
#   BENCH    the binary `bench`, which is installed as farfork-bench; its packages go to OUT/bench
#        deploy/package/build.sh version   prints the FARFORK_VERSION to build the program with
# VERSION and SOURCE_DATE_EPOCH override the program's version and the last commit's time. ZSTD_CLEVEL sets the compression level.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$here" log -1 --format=%ct)}
export SOURCE_DATE_EPOCH
time=$(date --utc --date="@$SOURCE_DATE_EPOCH" +%Y%m%d.%H%M%S)

if [ "$*" = version ]; then
    echo "$(sed -n 's/^version = "\(.*\)"/\1/p' "$here/../../Cargo.toml")+$time"
    exit
fi
[ $# -ge 3 ] && [ $# -le 5 ] || {
    sed -n 's/^# usage: /usage: /p' "$0" >&2
    exit 2
}
program=$(realpath "$1")
guests=$(realpath "$2")
mkdir -p "$3"
out=$(realpath "$3")
chaos=${4:+$(realpath "$4")}
bench=${5:+$(realpath "$5")}

# Later commits get higher package versions, all of which sort before the release with that version number.
version=${VERSION:-$("$program" --version | cut -d' ' -f2 | cut -d+ -f1)~$time}

work=$(mktemp --directory)
trap 'rm -rf "$work"' EXIT
umask 022
level=${ZSTD_CLEVEL:-12}

file() { # file MODE FROM TO
    install -D --mode="$1" "$2" "$tree$3"
}

tree=$work/farfork
file 755 "$program" /usr/bin/farfork
strip "$tree/usr/bin/farfork"
file 644 "$here/farfork.service" /usr/lib/systemd/system/farfork.service
file 644 "$here/05-farfork.conf" /usr/lib/sysctl.d/05-farfork.conf
file 644 "$here/farfork.default" /etc/default/farfork
file 644 "$here/../../LICENSE" /usr/share/doc/farfork/copyright
file 644 "$here/../../crates/server/dashboard/vendor/LICENSE.txt" /usr/share/doc/farfork/xterm.js.copyright
for example in monitoring/alerts.yml monitoring/grafana.json nftables/farfork.nft; do
    file 644 "$here/../$example" "/usr/share/farfork/${example#*/}"
done
mkdir -p "$tree/usr/share/man/man1" "$work/completions"
"$program" man "$tree/usr/share/man/man1"
gzip --no-name --best "$tree"/usr/share/man/man1/*
for shell in bash zsh fish; do
    "$program" completions "$shell" >"$work/completions/$shell"
done
file 644 "$work/completions/bash" /usr/share/bash-completion/completions/farfork
file 644 "$work/completions/zsh" /usr/share/zsh/site-functions/_farfork
file 644 "$work/completions/fish" /usr/share/fish/vendor_completions.d/farfork.fish

tree=$work/farfork-guests
for part in "$guests"/*; do
    case $part in *-tests.ext4 | *.tar) continue ;; esac
    file 644 "$part" "/usr/lib/farfork/guest/${part##*/}"
done
for source in edit-kernel.pl guest-kernel.config kernel.sh; do
    file 644 "$here/../guest/$source" "/usr/share/doc/farfork-guests/$source"
done
file 644 "$here/guests.copyright" /usr/share/doc/farfork-guests/copyright

tool() { # tool NAME BINARY DOCUMENT
    tree=$work/$1
    file 755 "$2" "/usr/bin/$1"
    strip "$tree/usr/bin/$1"
    file 644 "$here/../../LICENSE" "/usr/share/doc/$1/copyright"
    file 644 "$here/../../docs/$3" "/usr/share/doc/$1/$3"
}
[ -z "$chaos" ] || tool farfork-chaos "$chaos" chaos.md
[ -z "$bench" ] || tool farfork-bench "$bench" performance.md

pack_tar() { # pack_tar NAME
    tar --create --directory="$work/$1" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner --sparse . |
        zstd --quiet --force "-$level" -o "$out/$1-$version-x86_64.tar.zst"
}

pack_deb() { # pack_deb NAME SUMMARY FIELD...
    name=$1 summary=$2
    shift 2
    rm -rf "$work/deb"
    cp -a "$work/$name" "$work/deb"
    mkdir "$work/deb/DEBIAN"
    {
        printf 'Package: %s\nVersion: %s\nArchitecture: amd64\nSection: admin\nPriority: optional\n' "$name" "$version"
        printf 'Maintainer: farfork <farfork@localhost>\n'
        [ $# -eq 0 ] || printf '%s\n' "$@"
        printf 'Description: %s\n' "$summary"
    } >"$work/deb/DEBIAN/control"
    if [ "$name" = farfork ]; then
        # Debian's zsh looks for completions here; other distributions use the original path.
        mv "$work/deb/usr/share/zsh/site-functions" "$work/deb/usr/share/zsh/vendor-completions"
        echo /etc/default/farfork >"$work/deb/DEBIAN/conffiles"
        install --mode=755 "$here/postinst" "$work/deb/DEBIAN/postinst"
    fi
    find "$work/deb" -exec touch --no-dereference --date="@$SOURCE_DATE_EPOCH" {} +
    dpkg-deb --root-owner-group -Zzstd "-z$level" --build "$work/deb" "$out/${name}_${version}_amd64.deb" >/dev/null
}

pack_rpm() { # pack_rpm NAME SUMMARY LICENSE FIELD...
    name=$1 summary=$2 license=$3
    shift 3
    find "$work/$name" -exec touch --no-dereference --date="@$SOURCE_DATE_EPOCH" {} +
    {
        printf 'Name: %s\nVersion: %s\nRelease: 1\nSummary: %s\nLicense: %s\n' "$name" "$version" "$summary" "$license"
        [ $# -eq 0 ] || printf '%s\n' "$@"
        printf '%%description\n%s\n%%install\ncp -a %s/. %%{buildroot}\n' "$summary" "$work/$name"
        if [ "$name" = farfork ]; then
            printf '%%post\n'
            sed 1d "$here/postinst"
        fi
        printf '%%files\n'
        (cd "$work/$name" && find . -type f | sort | sed 's/^\.//; s/^\/etc\//%config(noreplace) &/')
    } >"$work/$name.spec"
    rpmbuild -bb --quiet --target x86_64 --define "_topdir $work/rpm" --define "_rpmdir $out" --define '_rpmfilename %{NAME}-%{VERSION}.x86_64.rpm' \
        --define '_buildhost localhost' --define 'use_source_date_epoch_as_buildtime 1' --define 'clamp_mtime_to_source_date_epoch 1' \
        --define '_build_id_links none' --define '__os_install_post %{nil}' --define "_binary_payload w$level.zstdio" --define 'debug_package %{nil}' \
        "$work/$name.spec" >"$work/rpm.log" 2>&1 || {
        cat "$work/rpm.log" >&2
        exit 1
    }
}

# The minimum glibc version: the newest symbol version that the binaries use.
glibc=$(objdump -T "$work"/*/usr/bin/* | grep -o 'GLIBC_[0-9.]*' | sort --version-sort | tail -1 | cut -d_ -f2)
about='fork() for microVMs, on one host or on many'
about_guests='kernel and root file systems of Linux guests for farfork'
pack_tar farfork
pack_tar farfork-guests
if command -v dpkg-deb >/dev/null; then
    pack_deb farfork "$about" "Depends: libc6 (>= $glibc), libgcc-s1" 'Recommends: farfork-guests'
    pack_deb farfork-guests "$about_guests"
else
    echo "package: no .deb: dpkg-deb is missing" >&2
fi
if command -v rpmbuild >/dev/null; then
    pack_rpm farfork "$about" 'Apache-2.0 AND MIT' "Requires: glibc >= $glibc" 'Recommends: farfork-guests' 'AutoReqProv: no'
    pack_rpm farfork-guests "$about_guests" 'GPL-2.0-only AND others' 'AutoReqProv: no'
else
    echo "package: no .rpm: rpmbuild is missing" >&2
fi
ls "$out" | grep -F -- "$version"

root=$out
if [ -e "$guests/sandbox.tar" ]; then
    tree=$work/farfork-sandboxes
    for image in sandbox code-interpreter; do
        file 644 "$guests/$image.tar" "/usr/lib/farfork/guest/$image.tar"
    done
    file 644 "$here/sandboxes.copyright" /usr/share/doc/farfork-sandboxes/copyright
    out=$root/sandboxes
    mkdir -p "$out"
    about="root file systems of farfork's sandboxes for E2B's SDKs"
    pack_tar farfork-sandboxes
    if command -v dpkg-deb >/dev/null; then
        pack_deb farfork-sandboxes "$about" 'Depends: farfork-guests'
    fi
    if command -v rpmbuild >/dev/null; then
        pack_rpm farfork-sandboxes "$about" 'GPL-3.0-or-later AND others' 'Requires: farfork-guests' 'AutoReqProv: no'
    fi
    ls "$out" | grep -F -- "$version" | sed 's|^|sandboxes/|'
fi

[ -n "$chaos" ] || exit 0
out=$root/chaos
mkdir -p "$out"
about='injects faults into a farfork cluster and checks that no data is lost'
pack_tar farfork-chaos
if command -v dpkg-deb >/dev/null; then
    pack_deb farfork-chaos "$about" "Depends: libc6 (>= $glibc), libgcc-s1, farfork, procps, util-linux" \
        'Recommends: e2fsprogs, nftables, perl' 'Suggests: ansible-core, openssh-client'
fi
if command -v rpmbuild >/dev/null; then
    pack_rpm farfork-chaos "$about" Apache-2.0 "Requires: glibc >= $glibc, farfork, procps-ng, util-linux" \
        'Recommends: e2fsprogs, nftables, perl' 'Suggests: ansible-core, openssh-clients' 'AutoReqProv: no'
fi
ls "$out" | grep -F -- "$version" | sed 's|^|chaos/|'

[ -n "$bench" ] || exit 0
out=$root/bench
mkdir -p "$out"
about='the benchmarks of farfork, for farfork bench --targets'
pack_tar farfork-bench
if command -v dpkg-deb >/dev/null; then
    pack_deb farfork-bench "$about" "Depends: libc6 (>= $glibc), libgcc-s1, farfork, farfork-guests, e2fsprogs, util-linux" \
        'Suggests: qemu-system-x86'
fi
if command -v rpmbuild >/dev/null; then
    pack_rpm farfork-bench "$about" Apache-2.0 "Requires: glibc >= $glibc, farfork, farfork-guests, e2fsprogs, util-linux" 'AutoReqProv: no'
fi
ls "$out" | grep -F -- "$version" | sed 's|^|bench/|'

#!/bin/sh
# Installs the two Debians that E2B's SDKs expect, as tar archives. usage: debian.sh DIRECTORY
set -eu
packages=ca-certificates,curl,git,sudo,procps,iproute2,netbase,less,unzip,xz-utils,python3,python3-pip,python3-venv,python-is-python3
# numpy 2.4 is the last for Debian 12's Python 3.11.
libraries='ipython==9.19.1 numpy==2.4.6 pandas==3.1.2 matplotlib==3.11.2'

umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
# Downloaded here, with this host's proxies and authorities, of which the images get nothing.
python3 -m venv "$work/venv"
# shellcheck disable=SC2086
"$work/venv/bin/pip" download --quiet --disable-pip-version-check --dest "$work/wheels" --only-binary :all: --python-version 3.11 \
    --platform manylinux_2_28_x86_64 --platform manylinux2014_x86_64 $libraries typing-extensions

cat >"$work/settle" <<'END'
set -eu
useradd --create-home --shell /bin/bash user
echo 'user ALL=(ALL:ALL) NOPASSWD: ALL' >/etc/sudoers.d/user
# Each fork has a host name of its own, which no name server knows.
echo 'Defaults !fqdn' >>/etc/sudoers.d/user
printf '127.0.0.1 localhost\n' >/etc/hosts
echo sandbox >/etc/hostname
: >/etc/resolv.conf
: >/etc/machine-id
printf '[global]\nbreak-system-packages = true\n' >/etc/pip.conf
# Every command is run by a login shell. Debian's profiles would start another program each time.
cat >/etc/profile <<'PROFILE'
PATH=$HOME/.local/bin:$PATH
for script in /etc/profile.d/*.sh; do [ ! -r "$script" ] || . "$script"; done
unset script
PROFILE
echo '[ -z "$BASH" ] || . ~/.bashrc' | tee /root/.profile >/home/user/.profile
printf '%s\n' "[ -z \"\$PS1\" ] || PS1='\\u@\\h:\\w\\\$ '" | tee /root/.bashrc >/home/user/.bashrc
rm /home/user/.bash_logout
mkdir /usr/lib/farfork
END

cat >"$work/interpreter" <<'END'
set -eu
pip install --quiet --no-index --no-cache-dir --no-compile --no-warn-script-location --root-user-action ignore /tmp/wheels/*
rm -r /tmp/wheels
find /usr/local/lib -type d -name tests -prune -exec rm -r {} +
python3 -m compileall -q -j 0 /usr/local/lib
# It looks for fonts once.
su user -c 'python3 -c "import matplotlib.pyplot"'
END

# One installation makes both: what the interpreter adds is packed by itself, and left out of the first.
inside='env -i PATH=/usr/sbin:/usr/bin chroot "$1" sh'
mmdebstrap --quiet --variant=minbase --include="$packages" \
    --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-include=/usr/share/man/man[1-9]' \
    --dpkgopt='path-exclude=/usr/share/locale/*' --dpkgopt='path-exclude=/usr/share/info/*' \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-include=/usr/share/doc/*/copyright' \
    --customize-hook="$inside <$work/settle" \
    --customize-hook='cp -a "$1/usr/local" "$1/usr/bare"' \
    --customize-hook="copy-in $work/wheels /tmp" \
    --customize-hook="$inside <$work/interpreter" \
    --customize-hook='tar -C "$1" --numeric-owner -cf "$1/tmp/added.tar" ./usr/local ./home/user' \
    --customize-hook="download /tmp/added.tar $work/added.tar" \
    --customize-hook='cd "$1" && rm -r tmp/added.tar usr/local home/user/.cache home/user/.config && mv usr/bare usr/local' \
    bookworm "$1/sandbox.tar"
cp "$1/sandbox.tar" "$1/code-interpreter.tar"
tar --concatenate --file "$1/code-interpreter.tar" "$work/added.tar"

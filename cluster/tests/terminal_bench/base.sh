#!/bin/sh
# Usage: base.sh SUITE
# Prints the path of a Debian archive with Python that stands in for the base images of Terminal-Bench. It is made once, which needs
# mmdebstrap. It trusts this host's CA certificates, and has uv, which the tasks' tests would download from outside the mirrors.
set -eu
suite=$1
cache=${XDG_CACHE_HOME:-$HOME/.cache}/farfork/terminal-bench/$suite
made=$cache/$(sha256sum <"$0" | cut -c1-16).tar
if [ ! -e "$made" ]; then
    rm -rf "$cache"
    mkdir -p "$cache/authorities"
    find /usr/local/share/ca-certificates -name '*.crt' -exec cp {} "$cache/authorities" \;
    python3 -m venv "$cache/venv"
    # This is the release of uv that the tasks' tests request.
    "$cache/venv/bin/pip" install --quiet --disable-pip-version-check uv==0.7.13
    cat >"$cache/hook" <<'END'
set -eu
update-ca-certificates
rm /usr/lib/python3*/EXTERNALLY-MANAGED
# As in Python's container images, pip can replace itself. It cannot remove Debian's copies of these packages.
pip install --quiet --no-cache-dir --ignore-installed --root-user-action ignore pip packaging setuptools wheel
ln -s /usr/bin/python3 /usr/local/bin/
ln -s /usr/bin/python3 /usr/local/bin/python
mkdir -p /app /root/.local/bin
ln -s /usr/local/bin/uv /usr/local/bin/uvx /root/.local/bin
echo 'PATH=$HOME/.local/bin:$PATH' >/root/.local/bin/env
# As in Debian's container images, installing a package starts no service.
printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d.new
chmod 755 /usr/sbin/policy-rc.d.new
END
    # The security archive is no mirror. Packages from there would not match those that tasks install later.
    mmdebstrap --quiet --variant=minbase --skip=cleanup/apt/lists --aptopt='Acquire::Languages "none"' \
        --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        --include=ca-certificates,curl,git,jq,procps,sudo,tmux,tzdata,netbase,python3,python3-dev,python3-pip,python3-venv \
        --setup-hook="sed -i /security/d \"\$1/etc/apt/sources.list\"" \
        --customize-hook="sync-in $cache/authorities /usr/local/share/ca-certificates" \
        --customize-hook="copy-in $cache/venv/bin/uv $cache/venv/bin/uvx /usr/local/bin" \
        --customize-hook="env -i PATH=/usr/sbin:/usr/bin chroot \"\$1\" sh <'$cache/hook'" \
        "$suite" "$cache/root" >&2
    mv "$cache/root/usr/sbin/policy-rc.d.new" "$cache/root/usr/sbin/policy-rc.d"
    tar --create --file "$cache/new.tar" --numeric-owner --one-file-system --exclude './dev/*' --directory "$cache/root" .
    rm -rf --one-file-system "$cache/root" "$cache/venv"
    mv "$cache/new.tar" "$made"
fi
echo "$made"

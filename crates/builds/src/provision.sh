# Adds to an image what programs written for E2B expect. Runs as root under `sh -e`. usage: online|offline

has() { command -v "$1" >/dev/null; }

missing=
for program in bash sudo curl git jq; do has $program || missing="$missing $program"; done
[ -s /etc/ssl/certs/ca-certificates.crt ] || [ -s /etc/pki/tls/certs/ca-bundle.crt ] || missing="$missing ca-certificates"

# shellcheck disable=SC2086
install() {
    if has apt-get; then
        apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends $missing >/dev/null
    elif has apk; then
        apk add --quiet --no-cache $missing
    elif has dnf; then
        dnf -q install -y $missing
    elif has yum; then
        yum -q install -y $missing
    else
        echo "warning: the image lacks$missing, and has no known package manager"
    fi
}

if [ -n "$missing" ] && [ "$1" = offline ]; then
    echo "warning: the image lacks$missing, which could not be installed (the build is offline)"
elif [ -n "$missing" ] && ! install; then
    # The result is cached, so it must not record a temporary failure.
    echo "the image lacks$missing, and installing them failed"
    exit 1
fi
if [ ! -x /bin/bash ]; then
    echo "E2B's SDKs need /bin/bash, and the image has none"
    exit 1
fi

if ! grep -qs '^user:' /etc/passwd; then
    id=1000
    while grep -qs "^[^:]*:[^:]*:$id:" /etc/passwd /etc/group; do id=$((id + 1)); done
    group=$(sed -n 's/^user:[^:]*:\([0-9]*\):.*/\1/p' /etc/group 2>/dev/null || true)
    [ -n "$group" ] || echo "user:x:$id:" >>/etc/group
    echo "user:x:$id:${group:-$id}::/home/user:/bin/bash" >>/etc/passwd
    [ ! -f /etc/shadow ] || echo 'user:*:1:0:99999:7:::' >>/etc/shadow
    mkdir -p /home/user
    [ ! -d /etc/skel ] || cp -R /etc/skel/. /home/user
    chown -R "$id:${group:-$id}" /home/user
fi
mkdir -p /etc/sudoers.d /etc/profile.d /code /usr/local/bin
echo 'user ALL=(ALL:ALL) NOPASSWD: ALL' >/etc/sudoers.d/user
chmod 440 /etc/sudoers.d/user
chmod 777 /code /usr/local /usr/local/*/

# The SDKs run commands in login shells, and /etc/profile resets the image's PATH.
quoted=$(printf %s "$PATH" | sed "s/'/'\\\\''/g")
echo "export PATH='$quoted'" >/etc/profile.d/00-image-path.sh

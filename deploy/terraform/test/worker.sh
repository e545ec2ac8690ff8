#!/bin/sh
# Runs the workers' boot script below a temporary root, with stubs for all programs that use the network or change the host.
set -eu
template=$(cd "$(dirname "$0")/../aws" && pwd)/worker.sh.tftpl
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
cd "$root"
mkdir -p stubs usr/local/bin etc/systemd/system etc/default var/tmp

# A download has its URL as its content.
cat >stubs/stub <<'END'
#!/bin/sh
echo "${0##*/} $*" >>calls
case ${0##*/} in
curl)
    while [ "$1" != -o ]; do shift; done
    printf %s "$3" >"$2"
    ;;
farfork-metadata) echo "${1##*/}" ;;
esac
END
chmod +x stubs/stub
for program in apt-get aws curl farfork farfork-metadata systemctl; do
    ln -s stub "stubs/$program"
done

fail() {
    echo "error: worker.sh.tftpl: $1" >&2
    cat calls log >&2
    exit 1
}

boot() { # boot CONTENT: boots with the checksum of CONTENT for the guest files
    packages="{ farfork = { url = \"a\", sha256 = sha256(\"a\") }, farfork-guests = { url = \"b\", sha256 = sha256(\"$1\") } }"
    variables="{ packages = $packages, token_parameter = \"/token\", bucket_region = \"eu-west-1\", flags = \"\" }"
    echo "base64encode(templatefile(\"$template\", $variables))" | terraform console | tr -d '"' | base64 -d |
        sed -E 's#/(usr/local/bin|etc|var/tmp)/#.&#g' >boot.sh
    : >calls
    PATH=$root/stubs:$PATH sh boot.sh >log 2>&1
}

boot b || fail "the script has failed"
grep -q '^apt-get install.* nftables' calls || fail "nftables is not installed"
grep -q '^apt-get install.*/farfork.deb .*/farfork-guests.deb' calls || fail "a package is not installed"
grep -qx AWS_REGION=eu-west-1 etc/default/farfork || fail "the node lacks the bucket's region"
grep -q '^systemctl enable --now farfork ' calls || fail "the node is not started"

if boot other || grep -q '^apt-get.*\.deb' calls; then
    fail "a package with a wrong checksum is accepted"
fi

#!/bin/sh
# The entry point of the container image. Runs `farfork` with its arguments. If those are flags or missing, runs a cluster of one node.
set -eu

case ${1:---} in
--help | --version) ;;
--*)
    if [ "$(id -u)" -eq 0 ] && ! unshare --net true 2>/dev/null; then
        printf 'error: this container may not create the namespaces that confine machines\n  try: run it with --privileged\n' >&2
        exit 1
    fi
    # The passphrase is beside the data, so that one volume keeps both.
    [ -e "$FARFORK_DATA/cluster.json" ] || farfork cluster init --name node-1 --advertise 127.0.0.1:7117 >/dev/null
    case " $* " in
    *" --guest-router "*) ;; # conflicts with taps
    *)
        if [ -w /dev/net/tun ] && [ -w /proc/sys/net/ipv4/ip_forward ] && nft list tables >/dev/null 2>&1; then
            export FARFORK_GUEST_NETWORK="${FARFORK_GUEST_NETWORK:-198.19.0.0/17}"
            set -- --guest-nat "$@"
        fi
        ;;
    esac
    set -- node --listen 127.0.0.1:7117 "$@"
    ;;
esac

# Kubernetes' API may have a public address, and some providers give it by name.
case " $* " in " node "*"--guest-nat "* | " node "*"--guest-router "*)
    if [ -n "${KUBERNETES_SERVICE_HOST:-}" ]; then
        addresses=$(getent ahostsv4 "$KUBERNETES_SERVICE_HOST") || {
            echo "error: cannot keep guests from Kubernetes' API: $KUBERNETES_SERVICE_HOST has no IPv4 address" >&2
            exit 1
        }
        for address in $(echo "$addresses" | cut -d' ' -f1 | sort -u); do
            set -- "$@" "--guest-close=$address/32"
        done
    fi
    ;;
esac

# The OOM score of machines is 500 above their node's, but at most 1000. Kubernetes starts most pods close to that.
if [ "$1" = node ] && [ "$(cat /proc/self/oom_score_adj)" -gt 500 ]; then
    for process in 1 self; do
        echo 500 2>/dev/null >"/proc/$process/oom_score_adj" || true
    done
fi
exec farfork "$@"

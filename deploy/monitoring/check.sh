#!/bin/sh
# Uses promtool to check the alerts, run their tests and parse every dashboard expression. Exits with 77 if promtool is unavailable.
# usage: deploy/monitoring/check.sh
set -eu

here=$(cd "$(dirname "$0")" && pwd)
made=${XDG_CACHE_HOME:-$HOME/.cache}/farfork/promtool
work=$(mktemp --directory)
trap 'rm -rf "$work"' EXIT

skip() { # skip WHY
    echo "SKIPPED: $1"
    exit 77
}

# Extracts promtool from Debian's package. Installing the package would start a server.
unpack_promtool() {
    command -v apt-get >/dev/null && command -v dpkg-deb >/dev/null ||
        skip "promtool is not on PATH, and this is no Debian whose package prometheus has it"
    (cd "$work" && apt-get download prometheus) >/dev/null 2>&1 ||
        skip "promtool is not on PATH, and apt-get cannot download the package prometheus (apt-get update may help)"
    dpkg-deb --extract "$work"/prometheus_*.deb "$work/tree" && "$work/tree/usr/bin/promtool" --version >/dev/null 2>&1 ||
        skip "promtool is not on PATH, and that of Debian's package prometheus does not run here"
    mkdir -p "$made"
    mv "$work/tree/usr/bin/promtool" "$made/promtool"
}

if ! promtool=$(command -v promtool); then
    promtool=$made/promtool
    [ -x "$promtool" ] || unpack_promtool
fi

cd "$here"
"$promtool" check rules alerts.yml
"$promtool" test rules alerts.test.yml

# JSON strings are valid YAML strings. Replace Grafana's variables with sample values.
{
    printf 'groups:\n  - name: dashboard\n    rules:\n'
    grep -o '"expr": "\([^"\\]\|\\.\)*"' grafana.json | sed 's/\$__rate_interval/5m/g; s/\$instance/.*/g' |
        awk '{ printf "      - { record: \"dashboard:%d\", %s }\n", NR, $0 }'
} >"$work/dashboard.yml"
if grep '\$' "$work/dashboard.yml"; then
    echo "error: the dashboard uses a variable that check.sh does not substitute" >&2
    exit 1
fi
cd "$work"
"$promtool" check rules dashboard.yml

# Adds a CA to a guest's trust store. Arguments: its name, its certificate, and the file with the machine's variables.
# A guest that has it already runs only builtins.
file=/usr/local/share/ca-certificates/$1.crt
[ "${FARFORK_CA_FILE:-}" = "$file" ] && exit 0
bundle=
for candidate in /etc/pki/tls/certs/ca-bundle.crt /etc/ssl/certs/ca-certificates.crt; do
    [ -s "$candidate" ] && bundle=$candidate
done
if [ ! -e "$file" ]; then
    # update-ca-certificates keeps the files of this directory.
    mkdir -p "${file%/*}" && printf %s "$2" >"$file" || exit 1
    [ -z "$bundle" ] || printf '\n%s' "$2" >>"$bundle" || exit 1
fi
{
    printf 'FARFORK_CA_FILE=%s\000' "$file"
    [ -n "${NODE_EXTRA_CA_CERTS:-}" ] || printf 'NODE_EXTRA_CA_CERTS=%s\000' "$file"
    # For clients that bring their own bundle.
    if [ -n "$bundle" ]; then
        [ -n "${SSL_CERT_FILE:-}" ] || printf 'SSL_CERT_FILE=%s\000' "$bundle"
        [ -n "${REQUESTS_CA_BUNDLE:-}" ] || printf 'REQUESTS_CA_BUNDLE=%s\000' "$bundle"
    fi
} >>"$3"

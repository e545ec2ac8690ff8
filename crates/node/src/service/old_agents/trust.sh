# Makes a guest whose agent predates revision 9 trust a CA, in memory only. Arguments: its name, its certificate, and the file
# with the machine's variables. Exits with 3 if it needs the node's bundle. A guest that has the CA runs only builtins.
memory=/dev/.farfork-ca
file=$memory/$1.crt
certificate=$2
[ "${FARFORK_CA_FILE:-}" = "$file" ] && exit 0
bundle=
for candidate in /etc/pki/tls/certs/ca-bundle.crt /etc/ssl/certs/ca-certificates.crt; do
    [ -s "$candidate" ] && bundle=$candidate
done
[ -n "$bundle" ] || [ -e "$memory/roots.crt" ] || exit 3
mkdir -p "$memory" && printf %s "$certificate" >"$file" || exit 1

# Keeps all changes to a directory in memory. usage: cover DIRECTORY NAME
cover() {
    [ -e "$memory/$2.mounted" ] && return
    mkdir -p "$memory/$2" "$memory/$2.work" &&
        mount -t overlay -o "lowerdir=$1,upperdir=$memory/$2,workdir=$memory/$2.work" overlay "$1" && : >"$memory/$2.mounted"
}

# usage: copy FILE NAME
copy() { { cat "$1" && printf '\n%s' "$certificate"; } >"$memory/$2"; }

if [ -n "$bundle" ] && real=$(readlink -f "$bundle") && cover "${real%/*}" bundle; then
    printf '\n%s' "$certificate" >>"$real" || exit 1
    # update-ca-certificates keeps the files of this directory.
    sources=/usr/local/share/ca-certificates
    [ -d $sources ] && cover $sources sources && printf %s "$certificate" >"$sources/$1.crt"
else
    copy "${bundle:-$memory/roots.crt}" ca-certificates.crt || exit 1
    bundle=$memory/ca-certificates.crt
fi

# Prints a variable that names a file with the CA. usage: variable NAME VALUE [DEFAULT]
variable() {
    own=$2
    # An earlier installation hides the image's value.
    case $own in "$memory"/* | /usr/local/share/ca-certificates/farfork-*)
        own=
        [ ! -e /etc/farfork/environment ] || while IFS= read -r line; do
            case $line in "$1="*) own=${line#*=} ;; esac
        done </etc/farfork/environment
        ;;
    esac
    if [ -z "$own" ]; then
        [ -z "${3:-}" ] || printf '%s=%s\000' "$1" "$3"
    elif [ -f "$own" ] && ! [ "$own" -ef "$bundle" ] && copy "$own" "$1.crt"; then
        printf '%s=%s\000' "$1" "$memory/$1.crt"
    else
        printf '%s=%s\000' "$1" "$own"
    fi
}

{
    variable NODE_EXTRA_CA_CERTS "${NODE_EXTRA_CA_CERTS:-}" "$file"
    variable SSL_CERT_FILE "${SSL_CERT_FILE:-}" "$bundle"
    variable REQUESTS_CA_BUNDLE "${REQUESTS_CA_BUNDLE:-}" "$bundle"
    variable CURL_CA_BUNDLE "${CURL_CA_BUNDLE:-}"
    variable GIT_SSL_CAINFO "${GIT_SSL_CAINFO:-}"
    variable PIP_CERT "${PIP_CERT:-}"
    printf 'FARFORK_CA_FILE=%s\000' "$file"
} >>"$3"

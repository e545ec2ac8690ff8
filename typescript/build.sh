#!/bin/sh
# Builds the npm package with the tools that `make setup-web` installs. Writes nothing into the checkout. The output is reproducible.
# usage: typescript/build.sh OUT    writes OUT/farfork-VERSION.tgz
#        typescript/build.sh check  only checks the types of the client and its examples
#        typescript/build.sh types  only generates src/api.ts from docs/openapi.json, for editors
set -eu
here=$(cd "$(dirname "$0")" && pwd)
modules=$(realpath "${NODE_MODULES:-${XDG_CACHE_HOME:-$HOME/.cache}/farfork/node/node_modules}")
[ $# -eq 1 ] || {
    sed -n 's/^# usage: /usage: /p' "$0" >&2
    exit 2
}

generate() { # generate DIRECTORY
    "$modules/.bin/openapi-typescript" "$here/../docs/openapi.json" --default-non-nullable=false --output "$1/src/api.ts" >/dev/null
}

if [ "$1" = types ]; then
    generate "$here"
    exit
fi

work=$(mktemp --directory)
trap 'rm -rf "$work"' EXIT
umask 022
cp -r "$here/src" "$here/examples" "$here/package.json" "$here/tsconfig.json" "$here/README.md" "$here/../LICENSE" "$work"
ln -s "$modules" "$work/node_modules"
generate "$work"

# `.bin/tsc` may be the older TypeScript that openapi-typescript needs.
tsc=$modules/typescript-7/bin/tsc
(cd "$work" && "$tsc")

if [ "$1" = check ]; then
    cd "$work"
    "$tsc" --ignoreConfig --noEmit --erasableSyntaxOnly --skipLibCheck --target esnext --module nodenext --types node examples/*.mts
    exit
fi

mkdir -p "$1"
out=$(realpath "$1")
cd "$work"
rm node_modules
chmod -R u=rwX,go=rX .
npm pack --offline --cache "$work/.npm" --loglevel error --pack-destination "$out"

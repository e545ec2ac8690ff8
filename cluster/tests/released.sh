#!/bin/sh
# Builds farfork as of a released commit, for the upgrade test, and prints the program's path. The result is cached. Prints nothing
# if the clone lacks the commit.
#
# usage: released.sh COMMIT
set -eu
commit=$1
root=$(cd "$(dirname "$0")/../.." && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/farfork/released
program=$cache/farfork-$commit
if [ ! -x "$program" ]; then
    git -C "$root" cat-file -e "$commit^{commit}" 2>/dev/null || exit 0
    mkdir -p "$cache"
    work=$(mktemp -d "$cache/build.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    git -C "$root" archive --output "$work/source.tar" "$commit"
    tar -xf "$work/source.tar" --directory "$work"
    # With today's profiles, features and target directory, most dependencies are those that the tests need anyway.
    sed -i '/^\[profile\./,$d' "$work/Cargo.toml"
    sed -n '/^\[profile\./,$p' "$root/Cargo.toml" >>"$work/Cargo.toml"
    target=$(cd "$root" && realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}")
    # Cargo would take the crates of both trees for the same, and reuse the old ones. A wrapper changes their hashes.
    (cd "$work" && CARGO_INCREMENTAL=0 RUSTC_WORKSPACE_WRAPPER=$(command -v env) "$root/deploy/progress.sh" "compiling release $commit" \
        cargo build --locked --workspace --all-features --bin farfork --target-dir "$target" >&2)
    # The next build links today's program there again.
    mv "$target/debug/farfork" "$work/farfork"
    sync "$work/farfork"
    mv "$work/farfork" "$program"
fi
echo "$program"

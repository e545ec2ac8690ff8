# Sourced by build.sh. Guests are made of Debian 12's packages. On any other host, or where the host has no package lists that
# this user could update, apt gets sources and lists of its own in the cache.

host_has_guest_packages() {
    grep -qsx VERSION_CODENAME=bookworm /etc/os-release || return 1
    [ "$(id -u)" -eq 0 ] || ls /var/lib/apt/lists/*_Packages* >/dev/null 2>&1
}

# Prints the URL of a repository on FARFORK_DEBIAN_MIRROR, or else on the server that this host gets it from.
repository_url() { # repository_url debian|debian-security
    if [ -n "${FARFORK_DEBIAN_MIRROR:-}" ]; then
        echo "$FARFORK_DEBIAN_MIRROR/$1"
        return
    fi

    # The URLs of vendors' repositories may end in /debian too, so the suite must match. Cloud images name a list of mirrors.
    suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)${1#debian}
    # shellcheck disable=SC2016
    apt-get indextargets --no-release-info --format '$(REPO_URI)' 'Component: main' "Release: $suite" |
        sed 's,/$,,' | grep -E "^(https?://[^/]+/$1|mirror.*/$1\.list)\$" | head -n 1
}

# Waits for other updates, since apt would fail.
update_lists() {
    guest_apt flock /etc/apt apt-get update -qq
}

guest_apt() { # guest_apt COMMAND...: apt-get or apt-cache, with its arguments
    if host_has_guest_packages; then
        "$@"
        return
    fi

    keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    [ -e "$keyring" ] || install debian-archive-keyring

    archive_url=$(repository_url debian)
    security_url=$(repository_url debian-security)
    if [ -z "$archive_url" ]; then
        echo "error: apt has no source of Debian: set FARFORK_DEBIAN_MIRROR to a server with /debian and /debian-security" >&2
        exit 1
    fi

    mkdir -p "$cache/apt/lists/partial" "$cache/apt/empty"
    # Another build may be reading the list.
    cat >"$cache/apt/sources.list.$$" <<END
deb [arch=amd64 signed-by=$keyring] $archive_url bookworm main
deb [arch=amd64 signed-by=$keyring] ${security_url:-$archive_url-security} bookworm-security main
END
    mv "$cache/apt/sources.list.$$" "$cache/apt/sources.list"

    "$@" -o Dir::Etc::SourceList="$cache/apt/sources.list" -o Dir::Etc::SourceParts="$cache/apt/empty" \
        -o Dir::State::Lists="$cache/apt/lists" -o Dir::State::status=/dev/null -o Dir::Cache="$cache/apt" \
        -o APT::Default-Release= -o Acquire::Languages=none
}

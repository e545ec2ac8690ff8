# Sourced by build.sh. Guests are made of Debian 12's packages. On any other host, or where the host has no package lists that
# this user could update, apt gets sources and lists of its own in the cache. FARFORK_DEBIAN_MIRROR names their server.

host_has_guest_packages() {
    grep -qsx VERSION_CODENAME=bookworm /etc/os-release || return 1
    [ "$(id -u)" -eq 0 ] || ls /var/lib/apt/lists/*_Packages* >/dev/null 2>&1
}

guest_apt() { # guest_apt apt-get|apt-cache ARGUMENT...
    if host_has_guest_packages; then
        "$@"
        return
    fi

    keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    [ -e "$keyring" ] || install debian-archive-keyring
    mirror=${FARFORK_DEBIAN_MIRROR:-http://deb.debian.org}
    mkdir -p "$cache/apt/lists/partial" "$cache/apt/empty"
    cat >"$cache/apt/sources.list" <<END
deb [arch=amd64 signed-by=$keyring] $mirror/debian bookworm main
deb [arch=amd64 signed-by=$keyring] $mirror/debian-security bookworm-security main
END

    "$@" -o Dir::Etc::SourceList="$cache/apt/sources.list" -o Dir::Etc::SourceParts="$cache/apt/empty" \
        -o Dir::State::Lists="$cache/apt/lists" -o Dir::State::status=/dev/null -o Dir::Cache="$cache/apt" \
        -o APT::Default-Release= -o Acquire::Languages=none
}

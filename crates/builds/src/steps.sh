# The COPY and WORKDIR steps of a build. Runs as root under `sh -e`, with GNU tools or BusyBox. The first argument names a function.

fail() {
    printf '%s\n' "$1" >&2
    exit 1
}

is_real_directory() { [ -d "$1" ] && [ ! -L "$1" ]; }

# Sets $owner to USER:GROUP. usage: set_owner USER[:GROUP]
set_owner() {
    case $1 in
        *:*) owner=$1 ;;
        *) owner=$1:$(id -g "$1" 2>/dev/null || echo "$1") ;;
    esac
}

# Like `mkdir -p`, and gives the new directories to $owner. Also creates the target of a dangling link.
make_directory() {
    [ ! -d "$1" ] || return 0
    make_directory "$(dirname "$1")"
    # A path that ends in `.` or `..` exists by now.
    [ ! -d "$1" ] || return 0
    if [ -L "${1%/}" ]; then
        links=$((links + 1))
        [ "$links" -le 40 ] || fail "$1: too many levels of symbolic links"
        set -- "$(dirname "$1")" "$(readlink "${1%/}")"
        case $2 in
            /*) make_directory "$2" ;;
            *) make_directory "$1/$2" ;;
        esac
        links=$((links - 1))
        return
    fi
    mkdir "$1"
    chown "$owner" "$1"
}

# Moves the entries of one directory into another. Existing directories, and links to them, are merged into and keep their owner
# and mode. Existing files and links are replaced, not written through. BusyBox has no tar or cp that does this.
merge() (
    from=$1 into=${2%/}
    set --
    for entry in "$from"/* "$from"/.[!.]* "$from"/..?*; do
        [ -e "$entry" ] || [ -L "$entry" ] || continue
        target=$into/${entry##*/}
        if ! is_real_directory "$entry"; then
            if is_real_directory "$target"; then fail "cannot replace the directory $target with a file"; fi
        elif [ -d "$target" ] || [ -L "$target" ]; then
            make_directory "$target"
            merge "$entry" "$target"
            continue
        elif [ -e "$target" ]; then
            fail "cannot replace the file $target with a directory"
        fi
        # In batches: starting a program for each file is slow.
        set -- "$@" "$entry"
        if [ $# -ge 200 ]; then
            mv -f "$@" "$into/"
            set --
        fi
    done
    [ $# -eq 0 ] || mv -f "$@" "$into/"
)

# Copies a file, or the content of a directory. A new DESTINATION gets that directory's mode, unless SOURCE ends in `.`.
# usage: copy ARCHIVE SOURCE DESTINATION USER[:GROUP] MODE
copy() {
    mkdir "$1.d"
    # BusyBox does not always detect gzip by itself.
    if [ "$(head -c 2 "$1")" = "$(printf '\037\213')" ]; then tar -xzf "$1" -C "$1.d"; else tar -xf "$1" -C "$1.d"; fi
    rm "$1"
    source=$1.d/${2%/} destination=$3
    [ -e "$source" ] || [ -L "$source" ] || fail "$2 is not among the uploaded files"
    set_owner "$4"
    chown -hR "$owner" "$source"
    [ -z "$5" ] || [ -L "$source" ] || chmod -R "$5" "$source"
    if is_real_directory "$source"; then
        case $source in */.) make_directory "$destination" ;; esac
        case $destination in */. | */./) make_directory "$destination" ;; esac
        if [ -L "${destination%/}" ]; then make_directory "$destination"; fi
        if [ -d "$destination" ]; then
            merge "$source" "$destination"
        else
            make_directory "$(dirname "$destination")"
            if [ -e "${destination%/}" ]; then fail "$destination is not a directory"; fi
            mv "$source" "${destination%/}"
        fi
    else
        case $destination in */ | */.) make_directory "$destination" ;; esac
        if [ -d "$destination" ]; then destination=${destination%/}/${source##*/}; fi
        if is_real_directory "$destination"; then fail "cannot replace the directory $destination with a file"; fi
        make_directory "$(dirname "$destination")"
        rm -f "$destination"
        mv "$source" "$destination"
    fi
    rm -rf "$1.d"
}

# Prints the path without `.` and `..`. usage: workdir PATH USER[:GROUP]
workdir() {
    set_owner "$2"
    make_directory "$1"
    # POSIX lets a path keep two leading slashes.
    cd "/./$1"
    printf %s "$PWD"
}

links=0
umask 022
"$@"

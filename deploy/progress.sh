#!/bin/sh
# Runs a long command and prints a progress line on stderr every 15 seconds (FARFORK_PROGRESS_SECONDS), also where that is not a
# terminal. Cargo's line for each crate is folded into it. All other output and the exit status are the command's.
# usage: progress.sh LABEL COMMAND...
set -u
label=$1
shift
state=$(mktemp -d) || exit 1
started=$(date +%s)

elapsed() {
    seconds=$(($(date +%s) - started))
    printf '%d:%02d' $((seconds / 60)) $((seconds % 60))
}

# Also stops if this script was killed before it could clean up.
(
    trap 'kill "$timer" 2>/dev/null; exit' TERM
    while sleep "${FARFORK_PROGRESS_SECONDS:-15}" 2>/dev/null & timer=$! && wait "$timer" && kill -0 $$ 2>/dev/null; do
        : >"$state/reported"
        echo "$label: $(elapsed)$(cat "$state/detail" 2>/dev/null)" >&2
    done
) >/dev/null &
reporter=$!
stop_reporter() {
    kill "$reporter" 2>/dev/null
    wait "$reporter" 2>/dev/null
}
trap 'stop_reporter; rm -rf "$state"' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

fold_cargo_lines() {
    crates=0
    while IFS= read -r line || [ -n "$line" ]; do
        case $line in
        '   Compiling '* | '    Checking '*)
            crates=$((crates + 1))
            name=${line#*ing }
            echo ", crate $crates (${name%% *})" >"$state/detail"
            ;;
        ' Downloading '* | '  Downloaded '* | '    Updating '*) echo ', downloading' >"$state/detail" ;;
        '    Blocking '*) echo ', waiting for another cargo' >"$state/detail" ;;
        '    Finished '* | '  Executable '*) ;;
        *) printf '%s\n' "$line" >&2 ;;
        esac
    done
}

{ { "$@" 2>&1 >&3 3>&-; echo $? >"$state/status"; } | fold_cargo_lines; } 3>&1
status=$(cat "$state/status" 2>/dev/null) || status=1
stop_reporter
trap 'rm -rf "$state"' EXIT
if [ "$status" -eq 0 ] && [ -e "$state/reported" ]; then
    echo "$label: done after $(elapsed)" >&2
fi
exit "$status"

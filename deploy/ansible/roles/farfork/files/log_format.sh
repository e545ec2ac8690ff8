# Prints the log format of the program in the file PACKAGE, or else that of this host's node. 0 stands for any release before 1.0.0.
set -e

if [ -n "${PACKAGE:-}" ]; then
    program=$(dirname "$PACKAGE")/farfork
    case $PACKAGE in
    *.deb) dpkg-deb --fsys-tarfile "$PACKAGE" | tar --extract --to-stdout ./usr/bin/farfork >"$program" ;;
    *) rpm2archive - <"$PACKAGE" | tar --extract --gzip --to-stdout ./usr/bin/farfork >"$program" ;;
    esac
    chmod +x "$program"
else
    # A running node may be older than the installed program.
    pid=$(systemctl show --property MainPID --value farfork)
    program=/proc/$pid/exe
    [ "$pid" != 0 ] || program=/usr/bin/farfork
fi

version=$("$program" --version)
case $version in
"farfork 0."*) echo 0 ;;
# The first builds of 1.0.0 lack the flag.
"farfork 1.0.0"*) "$program" node --print-log-format 2>/dev/null || echo 7 ;;
*) "$program" node --print-log-format ;;
esac

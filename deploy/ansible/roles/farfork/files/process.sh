# Prints one line per reason to restart the node: it runs an outdated program, it has outdated settings, or it is still drained.
pid=$(systemctl show --property MainPID --value farfork)
. /etc/default/farfork
[ "$(readlink "/proc/$pid/exe")" = /usr/bin/farfork ] || echo program
tr '\0' '\n' <"/proc/$pid/environ" | grep -qxF "FARFORK_NODE=$FARFORK_NODE" || echo settings
wanted=$(grep -s '^AWS_' /etc/farfork/bucket.env | sort)
[ "$(tr '\0' '\n' <"/proc/$pid/environ" | grep '^AWS_' | sort)" = "$wanted" ] || echo settings
wanted=$(grep -s '^FARFORK_GUEST_PROXY=' /etc/farfork/guest-proxy.env)
[ "$(tr '\0' '\n' <"/proc/$pid/environ" | grep '^FARFORK_GUEST_PROXY=')" = "$wanted" ] || echo settings
farfork node ls --output json | grep -qE '"name":"'"$NODE"'"[^{]*"is_draining":true' && echo drained
true

# Prints what the running node does with its machines when it stops: preserve or kill. The flag overrides the variable.
pid=$(systemctl show --property MainPID --value farfork)
flag=$(tr '\0' ' ' <"/proc/$pid/cmdline" | sed -n 's/.* --on-stop[ =]\([a-z]*\).*/\1/p')
variable=$(tr '\0' '\n' <"/proc/$pid/environ" | sed -n 's/^FARFORK_ON_STOP=//p')
echo "${flag:-${variable:-kill}}"

#!/bin/bash
memory_mib=$(awk '/MemTotal/ { print int($2 / 1024) }' /proc/meminfo)
free_gib=$(df --output=avail -BG / | tr -dc 0-9)
reward=0
if [ "$(cat /app/count.txt /app/marker)" = $'3\nbuilt' ] && ((memory_mib > 1900 && free_gib >= 10)); then reward=1; fi
echo $reward >/logs/verifier/reward.txt

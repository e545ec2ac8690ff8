---
# Treat a disconnected host as unreachable after 15 s. By default, ssh waits for many minutes.
ansible_ssh_extra_args: -o ConnectTimeout=10 -o ServerAliveInterval=5 -o ServerAliveCountMax=3
# Pass tokens to the host's Python on stdin. Without pipelining they would briefly be in a file.
ansible_ssh_pipelining: true
# Use any Python 3 on the host.
ansible_python_interpreter: auto_silent

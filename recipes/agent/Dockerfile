# Tools for a coding agent, and the account `agent` with sudo.
#
#   farfork template build agent recipes/agent --ram 2GiB
ARG BASE=debian:12-slim
FROM $BASE
RUN apt-get update && apt-get install -y --no-install-recommends \
        ca-certificates curl gcc git jq less libc6-dev make patch procps python3 python3-venv ripgrep sudo \
    && rm -rf /var/lib/apt/lists/*
RUN useradd --create-home --shell /bin/bash agent && echo 'agent ALL=(ALL:ALL) NOPASSWD: ALL' >/etc/sudoers.d/agent \
    && git config --system user.name agent && git config --system user.email agent@localhost
USER agent
WORKDIR /workspace

# Running the tools once puts them into the memory that all forks share.
HEALTHCHECK CMD git --version && rg --version && python3 -c 'import json' && gcc -E - </dev/null
CMD ["sleep", "infinity"]

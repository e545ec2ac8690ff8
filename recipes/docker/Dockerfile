# A running Docker daemon with a healthy Compose stack. Each fork has its own copy of the running containers.
#
#   farfork template build docker recipes/docker --vcpus 2
ARG BASE=debian:13-slim
FROM $BASE
RUN apt-get update && apt-get install -y --no-install-recommends \
        docker.io docker-cli docker-compose iptables ca-certificates busybox-static \
    && rm -rf /var/lib/apt/lists/*

WORKDIR /stack
COPY compose.yaml start.sh ./
HEALTHCHECK CMD test -e /run/stack-is-healthy
CMD ["sh", "start.sh"]

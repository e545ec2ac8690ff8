# A running Node.js, for `farfork eval` and `farfork run --eval`.
#
#   farfork template build node recipes/node --main 'node /usr/lib/farfork/main.js'
ARG BASE=debian:12-slim
FROM $BASE
RUN apt-get update && apt-get install -y --no-install-recommends \
        nodejs \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /work

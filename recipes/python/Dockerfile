# Python with numpy already imported, for `farfork eval` and `farfork run --eval`.
#
#   farfork template build python recipes/python --main 'python3 /usr/lib/farfork/main.py numpy'
ARG BASE=debian:12-slim
FROM $BASE
RUN apt-get update && apt-get install -y --no-install-recommends \
        python3 python3-numpy \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /work

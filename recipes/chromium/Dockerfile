# A running headless Chromium, with the DevTools protocol on port 9222.
#
#   farfork template build chromium recipes/chromium --ram 2GiB
ARG BASE=debian:12-slim
FROM $BASE
RUN apt-get update && apt-get install -y --no-install-recommends \
        chromium-headless-shell curl fonts-dejavu-core \
    && rm -rf /var/lib/apt/lists/*
HEALTHCHECK CMD curl -sf http://127.0.0.1:9222/json/list | grep -q about:blank
# The machine is the sandbox.
CMD ["chromium-headless-shell", "--no-sandbox", "--disable-gpu", "--remote-debugging-port=9222", "about:blank"]

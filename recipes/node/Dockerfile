# A running Node.js 26, for `farfork eval` and `farfork run --eval`.
#
#   farfork template build node recipes/node --main 'node /usr/lib/farfork/main.js'
ARG BASE=node:26-trixie-slim
FROM $BASE
WORKDIR /work

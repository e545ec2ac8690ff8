apiVersion: v2
name: farfork
description: fork() for microVMs, across a cluster
type: application
version: "1.0.0"
appVersion: "1.0.0"
kubeVersion: ">=1.30.0-0"
home: https://github.com/farfork/farfork
annotations:
  # What `farfork node --print-log-format` prints in appVersion.
  farfork-log-format: "10"

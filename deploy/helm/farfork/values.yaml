# docs/guide/kubernetes.md explains these values.

image:
  # Without a tag.
  repository: ghcr.io/farfork/farfork
  # TAG or TAG@sha256:DIGEST, in quotes. Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# Voters keep the cluster's state, and also run machines.
voters:
  replicas: 3
  # A node sizes itself from its limits. If one is missing or null, it uses all of its host's memory or CPUs.
  resources:
    requests: { cpu: 1 }
    limits: { memory: 4Gi }
  # Kubernetes does not let an upgrade change these. An empty class is the cluster's default.
  storage: { size: 50Gi, className: "" }
  nodeSelector: {}
  tolerations: []
  # Further flags of `farfork node`, such as --node-label=pool=large.
  extraArgs: []

# Workers only run machines.
workers:
  replicas: 0
  resources:
    requests: { cpu: 1 }
    limits: { memory: 4Gi }
  storage: { size: 50Gi, className: "" }
  nodeSelector: {}
  tolerations: []
  extraArgs: []
  # Replaces `replicas`. Needs farfork_cluster_workers_wanted in the custom metrics API.
  autoscaling:
    enabled: false
    minReplicas: 1
    maxReplicas: 10
    scaleDownAfterSeconds: 300

# No two voters share a host, and no two workers. With false they may, if there are too few hosts.
onePodPerHost: true

# With false, nodes run as an ordinary user without capabilities: no KVM, no taps (see guestNetwork.router), and no cgroup for each machine.
privileged: true

# `auto` uses KVM where a host has it, and otherwise the software CPU. Or `kvm`, or `soft`.
cpu: auto

# Time in which a terminating pod moves its machines and data. The grace period is 60 s longer.
evacuationSeconds: 300

# The one revision of the release that may be rolled out although a voter is not ready. A refused upgrade names its number.
forceRevision: 0

# A Secret with the keys `ca-passphrase` and `join-secret`. Default: one is generated, which `helm template` cannot do repeatably.
existingSecret: ""

guestNetwork:
  enabled: true
  # Connect guests through the router in user space, which needs no privileges, instead of through taps and nftables.
  router: false
  # For taps only. Private to each pod. It must not overlap the ranges of pods, Services or hosts.
  range: 198.19.0.0/17
  # Private ranges that guests may reach, such as the address of a Service.
  open: []
  # Further ranges that guests may not reach, even if they are in `open`.
  closed: []
  # Also close 34.118.224.0/20, the public range of GKE's Services.
  closeGkeServices: true
  # For the router only. A Secret whose key `url` is http://[USER:PASSWORD@]HOST[:PORT], an HTTP proxy for guests' TCP to the internet.
  proxySecret: ""
  # Send that proxy names instead of addresses. It must then itself refuse internal addresses.
  proxyByName: false

bucket:
  # s3://BUCKET/PREFIX, the store's durable tier.
  url: ""
  # A Secret with the AWS_* variables, for the bucket and for backups.
  credentialsSecret: ""

# The API for users, on the voters.
https:
  enabled: true
  # A Secret of type kubernetes.io/tls. Default: the nodes' own certificates, which only farfork's clients can verify.
  tlsSecret: ""
  service: { type: ClusterIP, port: 7118, annotations: {} }

# The gateway for E2B's SDKs, on all nodes.
gateway:
  enabled: false
  # DOMAIN[:PORT]. Point *.DOMAIN at the Service NAME-gateway.
  domain: ""
  # A Secret of type kubernetes.io/tls, for *.DOMAIN.
  tlsSecret: ""
  # Accept plain HTTP, behind a proxy that terminates TLS.
  plainHttp: false
  service: { type: ClusterIP, port: 443, annotations: {} }

monitoring:
  # Needs the Prometheus Operator. Without it, pods have the prometheus.io annotations.
  podMonitor: { enabled: false, interval: 30s, labels: {} }

backups:
  # A cron schedule, such as "0 3 * * *".
  schedule: ""
  # s3://BUCKET/PREFIX, or a directory in one of `extraVolumeMounts` that all voters share.
  destination: ""
  keep: 7

# These apply to the pods of all nodes.
serviceAccountAnnotations: {}
podAnnotations: {}
priorityClassName: ""
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# What to be told of farfork's nodes. Headings in the descriptions are of docs/operations.md.
# FarforkNodeDown takes the nodes to be scraped as job "farfork"; through node_exporter's textfile collector, FarforkMetricsStale
# says the same.
groups:
  - name: farfork
    rules:
      - alert: FarforkNodeDown
        expr: up{job="farfork"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: See "A node is lost".
      - alert: FarforkMetricsStale
        expr: time() - node_textfile_mtime_seconds{file=~".*farfork\\.prom"} > 180
        labels: { severity: critical }
        annotations:
          summary: The node on {{ $labels.instance }} has not given its metrics for {{ $value | humanizeDuration }}
          description: It does not answer at its socket, or cron does not run. See "A node is lost". What other alerts say of it is as old.
      - alert: FarforkNodeLost
        expr: max(farfork_cluster_nodes{state="lost"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The cluster has given up {{ $value }} of its nodes
          description: "`farfork node ls` says which. See \"A node is lost\"."
      - alert: FarforkNodeSuspect
        # A node is suspected for seconds, then up again or given up: what counts is how often.
        expr: sum_over_time((max(farfork_cluster_nodes{state="suspect"}) > bool 0)[30m:1m]) > 3
        labels: { severity: warning }
        annotations:
          summary: Nodes were suspected in {{ $value }} of the last 30 minutes
          description: >-
            They are heard, but not reliably: the network, or a host that does not get to run. `farfork node ls` names them while it
            lasts. Over slow links start all nodes with a longer `--suspect-after`.
      - alert: FarforkNoQuorum
        expr: farfork_cluster_quorum == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} reaches no majority of the voters"
          description: It can change nothing. See "No quorum".
      - alert: FarforkCertificateNotRenewed
        expr: farfork_certificate_expires_seconds - time() < 20 * 86400
        labels: { severity: warning }
        annotations:
          summary: The certificate of {{ $labels.instance }} runs out in {{ $value | humanizeDuration }}
          description: It was due to be renewed 30 days before its end, which is ten days ago. See "Certificates".
      - alert: FarforkCannotWrite
        expr: increase(farfork_failures_total{code=~"STORE_FULL|STORE|AUDIT_FAILED|LOG_FAILED"}[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot write to its disk: {{ $labels.code }}"
          description: The disk is full or broken. See "A disk is full".
      - alert: FarforkJailViolation
        expr: increase(farfork_ends_total{reason="JAIL_VIOLATION"}[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: A guest on {{ $labels.instance }} may have taken over its worker
          description: The machine was ended. Take it for an attack, keep its image, and look who forked it.
      - alert: FarforkImagePoisoned
        expr: increase(farfork_poisoned_images_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: An image on {{ $labels.instance }} has bytes of unknown origin
          description: Its machines were ended. A bug, or broken memory. See IMAGE_POISONED in "Reasons".
      - alert: FarforkWrongBytes
        expr: increase(farfork_quarantines_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} was sent bytes that are not the image's"
          description: >-
            No machine has seen them. `farfork show ID` of the image names the node that sent them: look at its memory, its disk, and
            who runs it.
      - alert: FarforkSourceLost
        expr: increase(farfork_ends_total{reason="PAGE_SOURCE_LOST"}[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: Machines on {{ $labels.instance }} were ended since nobody could give them their memory
          description: See PAGE_SOURCE_LOST in "Reasons".
      - alert: FarforkHostTrouble
        expr: sum by (instance, reason) (increase(farfork_ends_total{reason=~"WORKER_CRASHED|KVM_INTERNAL|CPU_UNSUPPORTED|RAM_UNAVAILABLE|PAUSE_TIMEOUT"}[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: Machines on {{ $labels.instance }} ended with {{ $labels.reason }}
          description: The host's fault, not the guests'. Look at the kernel log first, then at "Reasons".
      - alert: FarforkOutOfMemory
        expr: rate(farfork_ends_total{reason="OOM"}[10m]) > 0.1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} ends {{ $value | humanize }} machines a second for want of memory"
          description: They are over their limits, or the host has no memory left. See OOM in "Reasons".
      - alert: FarforkImageFailed
        expr: farfork_host_images{state="failed"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} can no longer fetch {{ $value }} images of other nodes"
          description: See PAGE_SOURCE_LOST in "Reasons".
      - alert: FarforkImageDoesNotSettle
        expr: farfork_host_images{state="arriving"} > 0 unless on (instance) changes(farfork_host_images{state="settled"}[30m]) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: Images have been arriving on {{ $labels.instance }} for half an hour, and none has settled
          description: So long they need other nodes. They do not fit into `--host-image-memory`, or a holder is slow.
      - alert: FarforkForksSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(farfork_fork_first_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: One of 100 forks on {{ $labels.instance }} takes {{ $value | humanizeDuration }} or more
          description: There are no shells (farfork_shells), or the host has too few processors.
      - alert: FarforkFaultsSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(farfork_fault_seconds_bucket{stage="total"}[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Children on {{ $labels.instance }} wait {{ $value | humanizeDuration }} or more for one of 100 pages
          description: The network, or the holder of the image. The stages wire and queue of farfork_fault_seconds say more.
      - alert: FarforkNoShells
        expr: farfork_shells{state="ready"} == 0 and on (instance) farfork_shells{state="wanted"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no shells ready"
          description: Forks are slower without. The host has no memory or no processors to build any.
      - alert: FarforkTasksWait
        expr: max(farfork_cluster_tasks{state="waiting"}) > 0 and max(farfork_cluster_tasks{state="placed"}) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} tasks wait, and none finds a place"
          description: "`farfork explain JOB TASK` says why, for each node."
      - alert: FarforkNodeFailsTasks
        expr: sum by (instance, how) (rate(farfork_task_ends_total{how=~"OUTPUT_LOST|FORK_FAILED|WORKER_CRASHED|KVM_INTERNAL|RAM_UNAVAILABLE"}[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Tasks keep failing on {{ $labels.instance }} with {{ $labels.how }}
          description: Not for reasons of their own. With OUTPUT_LOST a disk has no room; else it is the host. See "Reasons".
      - alert: FarforkServerErrors
        expr: sum by (instance) (rate(farfork_api_requests_total{status=~"5.."}[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanize }} requests a second"
          description: farfork_failures_total says with which codes.
      - alert: FarforkTurnedAway
        expr: sum by (instance) (rate(farfork_api_requests_total{status=~"401|403"}[5m])) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} turns away {{ $value | humanize }} requests a second"
          description: Somebody asks who does not belong there. `farfork audit ls` says who.
      - alert: FarforkBusy
        expr: farfork_api_connections > 900 or farfork_api_user_connections > 900
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} serves {{ $value }} connections at one entrance"
          description: It serves 1,024 at each. More wait to be accepted.

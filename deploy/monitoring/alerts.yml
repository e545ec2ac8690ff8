# Prometheus alerts for farfork nodes. Quoted headings in the descriptions refer to docs/operations.md.
# FarforkNodeDown assumes that the nodes are scraped as job "farfork". With node_exporter's textfile collector, FarforkMetricsStale
# is the equivalent.
groups:
  - name: farfork
    rules:
      - alert: FarforkNodeDown
        expr: up{job="farfork"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          description: See "A node is lost".
      - alert: FarforkMetricsStale
        expr: time() - node_textfile_mtime_seconds{file=~".*farfork\\.prom"} > 180
        labels: { severity: critical }
        annotations:
          summary: The node on {{ $labels.instance }} has not updated its metrics for {{ $value | humanizeDuration }}
          description: The node does not respond on its socket, or cron is not running. Other alerts for this node are stale too. See "A node is lost".
      - alert: FarforkNodeLost
        expr: max(farfork_cluster_nodes{state="lost"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The cluster has declared {{ $value }} of its nodes lost
          description: "`farfork node ls` shows which. See \"A node is lost\"."
      - alert: FarforkNodeSuspect
        # A node stays suspect for only seconds before it is up again or lost, so count how often that happens.
        expr: sum_over_time((max(farfork_cluster_nodes{state="suspect"}) > bool 0)[30m:1m]) > 3
        labels: { severity: warning }
        annotations:
          summary: Nodes were suspected in {{ $value }} of the last 30 minutes
          description: >-
            Heartbeats are unreliable because of the network or an overloaded host. `farfork node ls` shows the nodes while they are
            suspect. On slow links, start all nodes with a longer `--suspect-after`.
      - alert: FarforkNoQuorum
        expr: farfork_cluster_quorum == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach a majority of the voters"
          description: The node cannot change the cluster's state. See "No quorum".
      - alert: FarforkCertificateNotRenewed
        expr: farfork_certificate_expires_seconds - time() < 20 * 86400
        labels: { severity: warning }
        annotations:
          summary: The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: Renewal was due 30 days before expiry, at least ten days ago. See "Certificates".
      - alert: FarforkCannotWrite
        expr: increase(farfork_failures_total{code=~"STORE_FULL|STORE|AUDIT_FAILED|LOG_FAILED"}[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot write to its disk: {{ $labels.code }}"
          description: The disk is full or broken. See "A disk is full".
      - alert: FarforkStoreDamaged
        expr: farfork_store_damaged_images > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} images on {{ $labels.instance }} have lost data that no other copy could replace"
          description: "`farfork store` on that node names them. See \"A store is damaged\"."
      - alert: FarforkScrubOverdue
        expr: farfork_store_scrub_overdue_seconds > 7 * 86400
        labels: { severity: warning }
        annotations:
          summary: The scrub of the store on {{ $labels.instance }} is {{ $value | humanizeDuration }} late
          description: The scrub fails, or the node restarts before it is done. See "A store is damaged".
      - alert: FarforkJailViolation
        expr: increase(farfork_ends_total{reason="JAIL_VIOLATION"}[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: A guest on {{ $labels.instance }} may have taken over its worker
          description: The machine was killed. Treat this as an attack, keep the machine's image, and find out who forked it.
      - alert: FarforkImagePoisoned
        expr: increase(farfork_poisoned_images_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: An image on {{ $labels.instance }} has bytes of unknown origin
          description: The image's machines were killed. The cause is a bug or faulty memory. See IMAGE_POISONED in "Reasons".
      - alert: FarforkWrongBytes
        expr: increase(farfork_quarantines_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} received image data that failed verification"
          description: >-
            No machine has seen the data. `farfork show ID` for the image names the node that sent it. Check that node's memory and
            disk, and whether it is compromised.
      - alert: FarforkSourceLost
        expr: increase(farfork_ends_total{reason="PAGE_SOURCE_LOST"}[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: Machines on {{ $labels.instance }} were killed because no node could serve their memory
          description: See PAGE_SOURCE_LOST in "Reasons".
      - alert: FarforkHostTrouble
        expr: sum by (instance, reason) (increase(farfork_ends_total{reason=~"WORKER_CRASHED|KVM_INTERNAL|CPU_UNSUPPORTED|RAM_UNAVAILABLE|PAUSE_TIMEOUT"}[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: Machines on {{ $labels.instance }} exited with {{ $labels.reason }}
          description: The cause is the host, not the guests. Check the kernel log first, then see "Reasons".
      - alert: FarforkOutOfMemory
        expr: rate(farfork_ends_total{reason="OOM"}[10m]) > 0.1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} kills {{ $value | humanize }} machines per second for lack of memory"
          description: The machines exceed their limits, or the host is out of memory. See OOM in "Reasons".
      - alert: FarforkImageFailed
        expr: farfork_host_images{state="failed"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} can no longer fetch {{ $value }} images from other nodes"
          description: See PAGE_SOURCE_LOST in "Reasons".
      - alert: FarforkImageDoesNotSettle
        expr: farfork_host_images{state="arriving"} > 0 unless on (instance) changes(farfork_host_images{state="settled"}[30m]) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: Images have been arriving on {{ $labels.instance }} for half an hour, and none has become fully resident
          description: Until they are, the images depend on other nodes. They do not fit into `--host-image-memory`, or a holder is slow.
      - alert: FarforkForksSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(farfork_fork_first_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The p99 fork latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}
          description: No shells (pre-built workers, see farfork_shells) are ready, or the host has too few CPUs.
      - alert: FarforkFaultsSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(farfork_fault_seconds_bucket{stage="total"}[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The p99 latency of remote page faults on {{ $labels.instance }} is {{ $value | humanizeDuration }}
          description: The network or the image's holder is slow. See the stages wire and queue of farfork_fault_seconds.
      - alert: FarforkNoShells
        expr: farfork_shells{state="ready"} == 0 and on (instance) farfork_shells{state="wanted"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no shells ready"
          description: Forks are slower without shells (pre-built workers). The host lacks the memory or CPU time to build them.
      - alert: FarforkTasksWait
        expr: max(farfork_cluster_tasks{state="waiting"}) > 0 and max(farfork_cluster_tasks{state="placed"}) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} tasks are waiting, and none can be placed"
          description: "`farfork explain JOB TASK` shows the reason for each node."
      - alert: FarforkNodeFailsTasks
        expr: sum by (instance, how) (rate(farfork_task_ends_total{how=~"OUTPUT_LOST|FORK_FAILED|WORKER_CRASHED|KVM_INTERNAL|RAM_UNAVAILABLE"}[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Tasks keep failing on {{ $labels.instance }} with {{ $labels.how }}
          description: The tasks are not at fault. OUTPUT_LOST means that a disk is full; other reasons point to the host. See "Reasons".
      - alert: FarforkServerErrors
        expr: sum by (instance) (rate(farfork_api_requests_total{status=~"5.."}[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanize }} requests per second"
          description: farfork_failures_total shows the error codes.
      - alert: FarforkTurnedAway
        expr: sum by (instance) (rate(farfork_api_requests_total{status=~"401|403"}[5m])) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejects {{ $value | humanize }} unauthorised requests per second"
          description: A client has invalid credentials or lacks permission. `farfork audit ls` shows which.
      - alert: FarforkBusy
        expr: farfork_api_connections > 900 or farfork_api_user_connections > 900
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} connections on one listener"
          description: Each listener (Unix socket, HTTPS) serves at most --max-connections connections, by default 1,024 or more. Further connections wait to be accepted.

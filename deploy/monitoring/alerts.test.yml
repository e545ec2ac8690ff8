# Run by check.sh, or by `promtool test rules alerts.test.yml`. Each test lists all firing alerts, so it also checks that no others fire.
# Node a has a problem, and node b does not. Counters start at 0 where farfork initialises them, and otherwise with their first event.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster fires no alert under any load
    interval: 1m
    input_series:
      - { series: 'up{job="farfork",instance="a"}', values: '1x180' }
      - { series: 'node_textfile_mtime_seconds{file="/var/lib/node_exporter/farfork.prom",instance="a"}', values: '0+60x180' }
      - { series: 'farfork_cluster_nodes{state="up",instance="a"}', values: '3x180' }
      - { series: 'farfork_cluster_nodes{state="suspect",instance="a"}', values: '0x180' }
      - { series: 'farfork_cluster_nodes{state="lost",instance="a"}', values: '0x180' }
      - { series: 'farfork_cluster_quorum{instance="a"}', values: '1x180' }
      - { series: 'farfork_certificate_expires_seconds{instance="a"}', values: '7776000x180' }
      - { series: 'farfork_failures_total{code="STORE_FULL",instance="a"}', values: '0x180' }
      - { series: 'farfork_failures_total{code="UNKNOWN_MACHINE",instance="a"}', values: '5+5x180' }
      - { series: 'farfork_ends_total{reason="JAIL_VIOLATION",instance="a"}', values: '0x180' }
      - { series: 'farfork_ends_total{reason="KILLED",instance="a"}', values: '0+900x180' }
      - { series: 'farfork_ends_total{reason="OOM",instance="a"}', values: '0+3x180' }
      - { series: 'farfork_quarantines_total{instance="a"}', values: '0x180' }
      - { series: 'farfork_poisoned_images_total{instance="a"}', values: '0x180' }
      - { series: 'farfork_host_images{state="arriving",instance="a"}', values: '1x180' }
      - { series: 'farfork_host_images{state="settled",instance="a"}', values: '0x20 1x20 2x20 3x20 4x20 5x20 6x20 7x20 8x20' }
      - { series: 'farfork_host_images{state="failed",instance="a"}', values: '0x180' }
      - { series: 'farfork_fork_first_seconds_bucket{shell="ready",le="0.005",instance="a"}', values: '0+600x180' }
      - { series: 'farfork_fork_first_seconds_bucket{shell="ready",le="+Inf",instance="a"}', values: '0+600x180' }
      - { series: 'farfork_fault_seconds_bucket{stage="total",le="0.01",instance="a"}', values: '0+600x180' }
      - { series: 'farfork_fault_seconds_bucket{stage="total",le="+Inf",instance="a"}', values: '0+600x180' }
      - { series: 'farfork_shells{state="ready",instance="a"}', values: '8x180' }
      - { series: 'farfork_shells{state="wanted",instance="a"}', values: '8x180' }
      - { series: 'farfork_cluster_tasks{state="waiting",instance="a"}', values: '200x180' }
      - { series: 'farfork_cluster_tasks{state="placed",instance="a"}', values: '16x180' }
      - { series: 'farfork_task_ends_total{how="SUCCESS",instance="a"}', values: '0+600x180' }
      - { series: 'farfork_task_ends_total{how="EXIT",instance="a"}', values: '0+60x180' }
      - { series: 'farfork_api_requests_total{route="/v1/forks",status="200",instance="a"}', values: '1+900x180' }
      - { series: 'farfork_api_requests_total{route="/v1/forks",status="503",instance="a"}', values: '1+1x180' }
      - { series: 'farfork_api_connections{instance="a"}', values: '40x180' }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[3h])', eval_time: 3h }

  - name: a standalone node that has just started fires no alert
    interval: 1m
    input_series:
      - { series: 'up{job="farfork",instance="a"}', values: '1x60' }
      - { series: 'farfork_shells{state="ready",instance="a"}', values: '0x2 8x58' }
      - { series: 'farfork_shells{state="wanted",instance="a"}', values: '8x60' }
      - { series: 'farfork_quarantines_total{instance="a"}', values: '0x60' }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h }

  - name: FarforkNodeDown
    interval: 1m
    input_series:
      - { series: 'up{job="farfork",instance="a"}', values: '1x4 0x10' }
      - { series: 'up{job="farfork",instance="b"}', values: '1x4 0 1x10' }
      - { series: 'up{job="another",instance="c"}', values: '0x20' }
    alert_rule_test:
      - { alertname: FarforkNodeDown, eval_time: 5m }
      - alertname: FarforkNodeDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: { job: farfork, instance: a, severity: critical }
            exp_annotations: { summary: a does not respond, description: See "A node is lost". }

  - name: FarforkMetricsStale
    interval: 1m
    input_series:
      - { series: 'node_textfile_mtime_seconds{file="/var/lib/node_exporter/farfork.prom",instance="a"}', values: '0+60x5 300x10' }
      - { series: 'node_textfile_mtime_seconds{file="/var/lib/node_exporter/farfork.prom",instance="b"}', values: '0+60x15' }
      - { series: 'node_textfile_mtime_seconds{file="/var/lib/node_exporter/other.prom",instance="b"}', values: '0x15' }
    promql_expr_test:
      - { expr: &firing 'count by (alertname, instance) (ALERTS{alertstate="firing"})', eval_time: 8m }
      - { expr: *firing, eval_time: 9m, exp_samples: [{ labels: '{alertname="FarforkMetricsStale",instance="a"}', value: 1 }] }

  - name: FarforkNodeLost, once per cluster, and no alert for the brief suspicion before
    interval: 1m
    input_series:
      - { series: 'farfork_cluster_nodes{state="suspect",instance="a"}', values: '0x4 1 0x10' }
      - { series: 'farfork_cluster_nodes{state="suspect",instance="b"}', values: '0x4 1 0x10' }
      - { series: 'farfork_cluster_nodes{state="lost",instance="a"}', values: '0x5 1x10' }
      - { series: 'farfork_cluster_nodes{state="lost",instance="b"}', values: '0x5 1x10' }
    promql_expr_test:
      - { expr: *firing, eval_time: 6m }
      - { expr: *firing, eval_time: 8m, exp_samples: [{ labels: '{alertname="FarforkNodeLost"}', value: 1 }] }

  - name: FarforkNodeSuspect, for a flapping node
    interval: 1m
    input_series:
      - { series: 'farfork_cluster_nodes{state="suspect",instance="b"}', values: '0 1 0 0 0 1 0 0 1 0 0 0 0 1 0 0 0x60' }
    promql_expr_test:
      - { expr: *firing, eval_time: 12m }
      - { expr: *firing, eval_time: 13m, exp_samples: [{ labels: '{alertname="FarforkNodeSuspect"}', value: 1 }] }
      - { expr: *firing, eval_time: 60m }

  - name: FarforkNoQuorum
    interval: 1m
    input_series:
      - { series: 'farfork_cluster_quorum{instance="a"}', values: '1 1 0x10' }
      - { series: 'farfork_cluster_quorum{instance="b"}', values: '1 1 0 1x10' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - { expr: *firing, eval_time: 3m, exp_samples: [{ labels: '{alertname="FarforkNoQuorum",instance="a"}', value: 1 }] }

  - name: FarforkCertificateNotRenewed
    interval: 1m
    input_series:
      - { series: 'farfork_certificate_expires_seconds{instance="a"}', values: '1728120x10' }
      - { series: 'farfork_certificate_expires_seconds{instance="b"}', values: '2592000x10' }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m }
      - { expr: *firing, eval_time: 3m, exp_samples: [{ labels: '{alertname="FarforkCertificateNotRenewed",instance="a"}', value: 1 }] }

  - name: FarforkCannotWrite, at the first failure with each code
    interval: 1m
    input_series:
      - { series: 'farfork_failures_total{code="STORE_FULL",instance="a"}', values: '0x5 1x20' }
      - { series: 'farfork_failures_total{code="STORE",instance="a"}', values: '0x5 1x20' }
      - { series: 'farfork_failures_total{code="AUDIT_FAILED",instance="a"}', values: '0x5 1x20' }
      - { series: 'farfork_failures_total{code="LOG_FAILED",instance="a"}', values: '0x5 1x20' }
      - { series: 'farfork_failures_total{code="BUSY",instance="b"}', values: '0x5 1x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 5m }
      - { expr: *firing, eval_time: 7m, exp_samples: [{ labels: '{alertname="FarforkCannotWrite",instance="a"}', value: 4 }] }
      - { expr: *firing, eval_time: 20m }

  - name: critical events fire at their first occurrence
    interval: 1m
    input_series:
      - { series: 'farfork_ends_total{reason="JAIL_VIOLATION",instance="a"}', values: '0x5 1x20' }
      - { series: 'farfork_ends_total{reason="PAGE_SOURCE_LOST",instance="a"}', values: '0x5 1x20' }
      - { series: 'farfork_ends_total{reason="PAUSE_TIMEOUT",instance="a"}', values: '0x5 1x20' }
      - { series: 'farfork_ends_total{reason="GUEST_PANIC",instance="b"}', values: '0x5 1x20' }
      - { series: 'farfork_poisoned_images_total{instance="a"}', values: '0x5 1x20' }
      - { series: 'farfork_quarantines_total{instance="a"}', values: '0x5 1x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 5m }
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - { labels: '{alertname="FarforkJailViolation",instance="a"}', value: 1 }
          - { labels: '{alertname="FarforkSourceLost",instance="a"}', value: 1 }
          - { labels: '{alertname="FarforkHostTrouble",instance="a"}', value: 1 }
          - { labels: '{alertname="FarforkImagePoisoned",instance="a"}', value: 1 }
          - { labels: '{alertname="FarforkWrongBytes",instance="a"}', value: 1 }

  - name: FarforkOutOfMemory
    interval: 1m
    input_series:
      - { series: 'farfork_ends_total{reason="OOM",instance="a"}', values: '0+12x20' }
      - { series: 'farfork_ends_total{reason="OOM",instance="b"}', values: '0+3x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 15m, exp_samples: [{ labels: '{alertname="FarforkOutOfMemory",instance="a"}', value: 1 }] }

  - name: FarforkImageFailed
    interval: 1m
    input_series:
      - { series: 'farfork_host_images{state="failed",instance="a"}', values: '0x4 1x20' }
      - { series: 'farfork_host_images{state="failed",instance="b"}', values: '0x4 1x5 0x15' }
    promql_expr_test:
      - { expr: *firing, eval_time: 14m }
      - { expr: *firing, eval_time: 15m, exp_samples: [{ labels: '{alertname="FarforkImageFailed",instance="a"}', value: 1 }] }

  - name: FarforkImageDoesNotSettle, even if data still trickles in
    interval: 1m
    input_series:
      - { series: 'farfork_host_images{state="arriving",instance="a"}', values: '0x4 1x90' }
      - { series: 'farfork_host_images{state="settled",instance="a"}', values: '2x95' }
      - { series: 'farfork_page_bytes_total{kind="stream",instance="a"}', values: '0+65536x95' }
      - { series: 'farfork_host_images{state="arriving",instance="b"}', values: '0x4 1x20 0x70' }
      - { series: 'farfork_host_images{state="settled",instance="b"}', values: '2x25 3x70' }
    promql_expr_test:
      - { expr: *firing, eval_time: 34m }
      - { expr: *firing, eval_time: 35m, exp_samples: [{ labels: '{alertname="FarforkImageDoesNotSettle",instance="a"}', value: 1 }] }

  - name: FarforkForksSlow and FarforkFaultsSlow
    interval: 1m
    input_series:
      - { series: 'farfork_fork_first_seconds_bucket{shell="built",le="0.1",instance="a"}', values: '_x5 0+58x20' }
      - { series: 'farfork_fork_first_seconds_bucket{shell="built",le="0.25",instance="a"}', values: '_x5 2+60x20' }
      - { series: 'farfork_fork_first_seconds_bucket{shell="built",le="+Inf",instance="a"}', values: '_x5 2+60x20' }
      - { series: 'farfork_fork_first_seconds_bucket{shell="ready",le="0.1",instance="b"}', values: '0+60x25' }
      - { series: 'farfork_fork_first_seconds_bucket{shell="ready",le="+Inf",instance="b"}', values: '0+60x25' }
      - { series: 'farfork_fault_seconds_bucket{stage="total",le="0.25",instance="a"}', values: '_x5 0+58x20' }
      - { series: 'farfork_fault_seconds_bucket{stage="total",le="1",instance="a"}', values: '_x5 2+60x20' }
      - { series: 'farfork_fault_seconds_bucket{stage="total",le="+Inf",instance="a"}', values: '_x5 2+60x20' }
      - { series: 'farfork_fault_seconds_bucket{stage="wire",le="0.25",instance="b"}', values: '0x25' }
      - { series: 'farfork_fault_seconds_bucket{stage="wire",le="+Inf",instance="b"}', values: '0+60x25' }
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="FarforkForksSlow",instance="a"}', value: 1 }
          - { labels: '{alertname="FarforkFaultsSlow",instance="a"}', value: 1 }

  - name: FarforkNoShells
    interval: 1m
    input_series:
      - { series: 'farfork_shells{state="ready",instance="a"}', values: '8x4 0x20' }
      - { series: 'farfork_shells{state="wanted",instance="a"}', values: '8x25' }
      - { series: 'farfork_shells{state="ready",instance="b"}', values: '0x25' }
      - { series: 'farfork_shells{state="wanted",instance="b"}', values: '0x25' }
    promql_expr_test:
      - { expr: *firing, eval_time: 14m }
      - { expr: *firing, eval_time: 15m, exp_samples: [{ labels: '{alertname="FarforkNoShells",instance="a"}', value: 1 }] }

  - name: FarforkTasksWait, once per cluster
    interval: 1m
    input_series:
      - { series: 'farfork_cluster_tasks{state="waiting",instance="a"}', values: '0x4 7x20' }
      - { series: 'farfork_cluster_tasks{state="waiting",instance="b"}', values: '0x4 7x20' }
      - { series: 'farfork_cluster_tasks{state="placed",instance="a"}', values: '0x25' }
      - { series: 'farfork_cluster_tasks{state="placed",instance="b"}', values: '0x25' }
    promql_expr_test:
      - { expr: *firing, eval_time: 14m }
      - { expr: *firing, eval_time: 15m, exp_samples: [{ labels: '{alertname="FarforkTasksWait"}', value: 1 }] }

  - name: FarforkNodeFailsTasks, although these counters start with the first failure
    interval: 1m
    input_series:
      - { series: 'farfork_task_ends_total{how="OUTPUT_LOST",instance="a"}', values: '_x5 12+12x20' }
      - { series: 'farfork_task_ends_total{how="GUEST_PANIC",instance="b"}', values: '_x5 12+12x20' }
    promql_expr_test:
      - { expr: *firing, eval_time: 15m, exp_samples: [{ labels: '{alertname="FarforkNodeFailsTasks",instance="a"}', value: 1 }] }

  - name: FarforkServerErrors and FarforkTurnedAway
    interval: 1m
    input_series:
      - { series: 'farfork_api_requests_total{route="/v1/forks",status="500",instance="a"}', values: '_x5 12+12x20' }
      - { series: 'farfork_api_requests_total{route="unmatched",status="401",instance="a"}', values: '_x5 120+120x20' }
      - { series: 'farfork_api_requests_total{route="/v1/forks",status="404",instance="b"}', values: '_x5 120+120x20' }
      - { series: 'farfork_api_requests_total{route="/v1/forks",status="403",instance="b"}', values: '_x5 12+12x20' }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="FarforkServerErrors",instance="a"}', value: 1 }
          - { labels: '{alertname="FarforkTurnedAway",instance="a"}', value: 1 }

  - name: FarforkBusy, on either listener
    interval: 1m
    input_series:
      - { series: 'farfork_api_connections{instance="a"}', values: '950x5' }
      - { series: 'farfork_api_user_connections{instance="a"}', values: '950x5' }
      - { series: 'farfork_api_connections{instance="b"}', values: '3x5' }
      - { series: 'farfork_api_user_connections{instance="b"}', values: '1024x5' }
      - { series: 'farfork_api_user_connections{instance="c"}', values: '700x5' }
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="FarforkBusy",instance="a"}', value: 1 }
          - { labels: '{alertname="FarforkBusy",instance="b"}', value: 1 }

  - name: FarforkStoreDamaged and FarforkScrubOverdue, but not damage that is repaired or a scrub that is running
    interval: 1m
    input_series:
      - { series: 'farfork_store_damaged_images{instance="a"}', values: '1x15' }
      - { series: 'farfork_store_damaged_images{instance="b"}', values: '0x9 1x3 0x3' }
      - { series: 'farfork_store_scrub_overdue_seconds{instance="a"}', values: '700000x15' }
      - { series: 'farfork_store_scrub_overdue_seconds{instance="b"}', values: '60000x15' }
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="FarforkStoreDamaged",instance="a"}', value: 1 }
          - { labels: '{alertname="FarforkScrubOverdue",instance="a"}', value: 1 }

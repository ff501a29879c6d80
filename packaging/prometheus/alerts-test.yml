# Every series is healthy for 20 minutes and faulty afterwards. Run with `promtool test rules`.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'tidewater_servers{state="registered"}', values: 3x41 }
      - { series: 'tidewater_device_bytes{kind="capacity"}', values: 100x41 }
      - { series: 'tidewater_raft_is_leader', values: 1x20 0x20 }
      - { series: 'tidewater_backup_overdue{volume="db"}', values: 0x20 1x20 }
      - { series: 'tidewater_standbys_overdue', values: 0x20 1x20 }
      - { series: 'tidewater_raft_term', values: 3x20 3+1x20 }
      - { series: 'tidewater_segments{state="inactive"}', values: 0x20 2x20 }
      - { series: 'tidewater_segments{state="degraded"}', values: 0x20 2x20 }
      - { series: 'tidewater_servers{state="alive"}', values: 3x20 2x20 }
      - { series: 'tidewater_device_failed', values: 0x20 1x20 }
      - { series: 'tidewater_device_bytes{kind="used"}', values: 50x20 90x20 }
      - { series: 'tidewater_time_to_full_seconds{scope="cluster", name="all"}', values: 9000000x20 86400x20 }
      - { series: 'tidewater_shards_low_on_space', values: 0x20 1x20 }
      - { series: 'tidewater_mended_blocks_total', values: 0x20 0+1x20 }
      - { series: 'tidewater_rotten_given_up_total', values: 0x20 0+1x20 }
      - { series: 'tidewater_gateway_failed_total', values: 0x20 0+1x20 }
      - { series: 'tidewater_gateway_key_failures_total', values: 0x20 0+1x20 }
      - { series: 'tidewater_gateway_rejected_total', values: 0x20 0+1x20 }
      - { series: 'tidewater_health_findings{code="PROGRAM_UNAVAILABLE", severity="error"}', values: 0x20 1x20 }
      - { series: 'tidewater_health_findings{code="PROGRAM_NO_STANDBY", severity="warning"}', values: 0x20 1x20 }
      - { series: 'tidewater_health_findings{code="JOB_STUCK", severity="warning"}', values: 0x20 3x20 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 20m, exp_samples: [] }
      - expr: 'count by (alertname, severity) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="TidewaterNoLeader", severity="critical"}', value: 1 }
          - { labels: '{alertname="TidewaterBackupOverdue", severity="warning"}', value: 1 }
          - { labels: '{alertname="TidewaterStandbyBehind", severity="warning"}', value: 1 }
          - { labels: '{alertname="TidewaterLeaderFlapping", severity="warning"}', value: 1 }
          - { labels: '{alertname="TidewaterSegmentsInactive", severity="critical"}', value: 1 }
          - { labels: '{alertname="TidewaterSegmentsDegraded", severity="warning"}', value: 1 }
          - { labels: '{alertname="TidewaterChunkserverDown", severity="warning"}', value: 1 }
          - { labels: '{alertname="TidewaterDeviceFailed", severity="warning"}', value: 1 }
          - { labels: '{alertname="TidewaterCapacityHigh", severity="warning"}', value: 1 }
          - { labels: '{alertname="TidewaterFillingUp", severity="warning"}', value: 1 }
          - { labels: '{alertname="TidewaterOutOfSpace", severity="critical"}', value: 1 }
          - { labels: '{alertname="TidewaterCorruptionRepaired", severity="warning"}', value: 1 }
          - { labels: '{alertname="TidewaterBlocksLost", severity="critical"}', value: 1 }
          - { labels: '{alertname="TidewaterGatewayErrors", severity="warning"}', value: 1 }
          - { labels: '{alertname="TidewaterGatewayLacksKey", severity="warning"}', value: 1 }
          - { labels: '{alertname="TidewaterGatewayFull", severity="warning"}', value: 1 }
          - { labels: '{alertname="TidewaterHealthError", severity="critical"}', value: 1 }
          - { labels: '{alertname="TidewaterHealthWarning", severity="warning"}', value: 2 }
  # Every process dies. One never started, and one belongs to another product.
  - interval: 1m
    input_series:
      - { series: 'tidewater_raft_is_leader{job="storage", instance="m"}', values: 1x20 stale }
      - { series: 'tidewater_build_info{job="storage", instance="m", role="meta"}', values: 1x20 stale }
      - { series: 'tidewater_build_info{job="storage", instance="c", role="chunkserver"}', values: 1x20 stale }
      - { series: 'tidewater_build_info{job="tidewater", instance="g", role="gateway"}', values: 1x20 stale }
      - { series: 'up{job="storage", instance="m"}', values: 1x20 0x20 }
      - { series: 'up{job="storage", instance="c"}', values: 1x20 0x20 }
      - { series: 'up{job="tidewater", instance="g"}', values: 1x20 0x20 }
      - { series: 'up{job="tidewater", instance="new"}', values: _x21 0x20 }
      - { series: 'up{job="web", instance="w"}', values: 0x41 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 20m, exp_samples: [] }
      - expr: 'count by (alertname, instance, role) (ALERTS{alertstate="firing"})'
        eval_time: 24m
        exp_samples:
          - { labels: '{alertname="TidewaterNoLeader"}', value: 1 }
          - { labels: '{alertname="TidewaterProcessDown", instance="m", role="meta"}', value: 1 }
          - { labels: '{alertname="TidewaterProcessDown", instance="c", role="chunkserver"}', value: 1 }
          - { labels: '{alertname="TidewaterProcessDown", instance="g", role="gateway"}', value: 1 }
          - { labels: '{alertname="TidewaterProcessDown", instance="new"}', value: 1 }
  # Only a follower is scraped. After 20 minutes, the leader is scraped too, but has lost its quorum.
  - interval: 1m
    input_series:
      - { series: 'tidewater_raft_is_leader{instance="follower"}', values: 0x41 }
      - { series: 'tidewater_raft_follows_leader{instance="follower"}', values: 1x41 }
      - { series: 'tidewater_raft_lacks_quorum{instance="follower"}', values: 0x41 }
      - { series: 'tidewater_raft_lacks_quorum{instance="leader"}', values: _x21 1x20 }
      - { series: 'tidewater_program_failovers_total{program="pg"}', values: 0x10 1x30 }
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="TidewaterLeaderNotScraped"}', value: 1 }
          - { labels: '{alertname="TidewaterProgramFailedOver"}', value: 1 }
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="TidewaterNoLeader"}', value: 1 }

# Prometheus alerting rules for one Tidewater cluster. alerts-test.yml tests them.
groups:
  - name: tidewater
    rules:
      # A follower vouches for a leader that is not scraped.
      - alert: TidewaterNoLeader
        expr: >-
          max(tidewater_raft_is_leader) == 0
          unless (max(tidewater_raft_follows_leader) == 1 unless max(tidewater_raft_lacks_quorum) == 1)
          or absent(tidewater_raft_is_leader)
        for: 30s
        labels: { severity: critical }
        annotations: { summary: 'The metadata cluster has no leader, or no meta node can be scraped.' }
      - alert: TidewaterLeaderNotScraped
        expr: >-
          max(tidewater_raft_is_leader) == 0
          and (max(tidewater_raft_follows_leader) == 1 unless max(tidewater_raft_lacks_quorum) == 1)
        for: 5m
        labels: { severity: warning }
        annotations: { summary: 'The meta leader is not scraped, so its findings raise no alerts.' }
      - alert: TidewaterProgramFailedOver
        expr: 'max by (program) (increase(tidewater_program_failovers_total[15m])) > 0'
        labels: { severity: warning }
        annotations: { summary: 'Program {{ $labels.program }} has failed over; `tidewater event list` shows why.' }
      # A dead process exports nothing, so it is recognised by its earlier metrics or by the name of its job.
      - alert: TidewaterProcessDown
        expr: >-
          max by (job, instance, role) (max_over_time(tidewater_build_info[1d])) and on (job, instance) up == 0
          or on (job, instance) up{job=~"tidewater.*"} == 0
        for: 1m
        labels: { severity: warning }
        annotations: { summary: 'The Tidewater process at {{ $labels.instance }} is down or cannot be scraped.' }
      - alert: TidewaterHealthError
        expr: 'max by (code) (tidewater_health_findings{severity="error"}) > 0'
        for: 30s
        labels: { severity: critical }
        annotations: { summary: 'Data or a program is unavailable: `tidewater health` reports {{ $labels.code }}.' }
      - alert: TidewaterHealthWarning
        expr: 'max by (code) (tidewater_health_findings{severity="warning"}) > 0'
        for: 5m
        labels: { severity: warning }
        annotations: { summary: 'Protection is reduced or a task is failing: `tidewater health` reports {{ $labels.code }}.' }
      - alert: TidewaterBackupOverdue
        expr: 'max by (volume) (tidewater_backup_overdue) > 0'
        for: 5m
        labels: { severity: warning }
        annotations: { summary: 'The expected backup of volume {{ $labels.volume }} is overdue.' }
      - alert: TidewaterStandbyBehind
        expr: 'max(tidewater_standbys_overdue) > 0'
        for: 5m
        labels: { severity: warning }
        annotations: { summary: 'Some standbys are over three intervals behind; `tidewater standby list` shows their lag.' }
      - alert: TidewaterLeaderFlapping
        expr: 'max(delta(tidewater_raft_term[15m])) > 5'
        for: 1m
        labels: { severity: warning }
        annotations: { summary: 'The metadata cluster holds frequent elections.' }
      - alert: TidewaterSegmentsInactive
        expr: 'max(tidewater_segments{state="inactive"}) > 0'
        for: 30s
        labels: { severity: critical }
        annotations: { summary: 'Some segments cannot serve I/O.' }
      - alert: TidewaterSegmentsDegraded
        expr: 'max(tidewater_segments{state="degraded"}) > 0'
        for: 10m
        labels: { severity: warning }
        annotations: { summary: 'Some segments have fewer replicas than configured.' }
      - alert: TidewaterChunkserverDown
        expr: 'max(tidewater_servers{state="registered"}) > max(tidewater_servers{state="alive"})'
        for: 2m
        labels: { severity: warning }
        annotations: { summary: 'A chunkserver is not sending heartbeats.' }
      - alert: TidewaterDeviceFailed
        expr: 'tidewater_device_failed > 0'
        for: 1m
        labels: { severity: warning }
        annotations: { summary: 'A device is out of service.' }
      - alert: TidewaterCapacityHigh
        expr: 'sum by (instance) (tidewater_device_bytes{kind="used"}) / sum by (instance) (tidewater_device_bytes{kind="capacity"}) > 0.8'
        for: 10m
        labels: { severity: warning }
        annotations: { summary: 'A chunkserver is more than 80 % full.' }
      - alert: TidewaterFillingUp
        expr: 'min by (scope, name) (tidewater_time_to_full_seconds{scope!="server"}) < 14 * 86400'
        for: 10m
        labels: { severity: warning }
        annotations: { summary: 'A tier or the cluster is forecast to be full within 14 days.' }
      - alert: TidewaterOutOfSpace
        expr: 'tidewater_shards_low_on_space > 0'
        for: 1m
        labels: { severity: critical }
        annotations: { summary: 'A chunkserver refuses writes that need new space.' }
      - alert: TidewaterCorruptionRepaired
        expr: 'increase(tidewater_mended_blocks_total[1h]) > 0'
        for: 1m
        labels: { severity: warning }
        annotations: { summary: 'Corrupt blocks were repaired from other replicas; check the disk.' }
      - alert: TidewaterBlocksLost
        expr: 'increase(tidewater_rotten_given_up_total[1h]) > 0'
        for: 1m
        labels: { severity: critical }
        annotations: { summary: 'No replica has an intact copy of some blocks.' }
      - alert: TidewaterGatewayErrors
        expr: 'increase(tidewater_gateway_failed_total[5m]) > 0'
        for: 1m
        labels: { severity: warning }
        annotations: { summary: 'A gateway returns I/O errors to its clients.' }
      - alert: TidewaterGatewayLacksKey
        expr: 'increase(tidewater_gateway_key_failures_total[5m]) > 0'
        for: 1m
        labels: { severity: warning }
        annotations: { summary: 'A gateway has no valid key for an export; its log names the volume.' }
      - alert: TidewaterGatewayFull
        expr: 'increase(tidewater_gateway_rejected_total[5m]) > 0'
        for: 1m
        labels: { severity: warning }
        annotations: { summary: 'A gateway refuses clients at its connection limit.' }

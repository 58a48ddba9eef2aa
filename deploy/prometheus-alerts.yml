# Prometheus alert rules for dfs. docs/operations/troubleshooting.md says what to do about each.
# A cluster is a job, or the targets of a job that share a `cluster` label.
# A restart spoils one scrape, however long the interval. So `idelta` makes these rules wait for a second one.
groups:
  - name: dfs
    interval: 5s
    rules:
      # Masters that are down export nothing, so their cluster is known by its failed scrapes or by its past.
      - alert: DfsNoLeader
        expr: |
          (
            group by (job, cluster) (last_over_time(dfs_master_leader[1d]) or up{job=~"dfs.*"} == 0)
            unless on (job, cluster) (
              dfs_master_leader == 1
              or (dfs_master_leader and idelta(dfs_master_leader[5m]) == -1)
              or (up and idelta(up[5m]) == -1 and on (job, instance) last_over_time(dfs_master_leader[5m]) == 1)
            )
          )
          or on () absent(last_over_time(dfs_master_leader[2m]))
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "No master leads, so no metadata can be read or changed"
      - alert: DfsTargetDown
        expr: up{job=~"dfs.*"} == 0 and idelta(up[5m]) == 0
        for: 5s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
      - alert: DfsNotReady
        expr: dfs_ready == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot serve requests"
      - alert: DfsMasterDown
        expr: dfs_cluster_master_up == 0 and idelta(dfs_cluster_master_up[5m]) == 0
        for: 5s
        labels: {severity: warning}
        annotations:
          summary: "Master {{ $labels.master }} does not answer the leader"
      - alert: DfsChunkdDown
        expr: dfs_cluster_chunkd_up == 0 and idelta(dfs_cluster_chunkd_up[5m]) == 0 unless dfs_cluster_chunkd_maintenance == 1
        for: 5s
        labels: {severity: warning}
        annotations:
          summary: "Chunk daemon {{ $labels.node }} is down"
      - alert: DfsDiskFailed
        expr: dfs_cluster_chunkd_disk_failed == 1
        for: 10s
        labels: {severity: warning}
        annotations:
          summary: "A disk of chunk daemon {{ $labels.node }} has failed"
      - alert: DfsChunkdSlow
        expr: avg_over_time(dfs_cluster_chunkd_slow[30m]) > 0.5
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Chunk daemon {{ $labels.node }} is much slower than the others"
      - alert: DfsDataUnavailable
        expr: dfs_cluster_unavailable_chunks > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} chunks have no replica on a daemon that is up"
      - alert: DfsDataLost
        expr: dfs_cluster_lost_chunks > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Repair has no source for {{ $value }} chunks"
      - alert: DfsUnderReplicated
        expr: dfs_cluster_under_replicated_chunks > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} chunks have too few replicas"
      - alert: DfsDataOnOneHost
        expr: dfs_cluster_host_dependent_chunks > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} erasure-coded chunks depend on one host"
      - alert: DfsScrubErrors
        expr: increase(dfs_chunkd_scrub_errors_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The scrubber of {{ $labels.instance }} found damaged replicas"
      - alert: DfsLowSpace
        expr: dfs_cluster_free_bytes / dfs_cluster_capacity_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Less than a tenth of the space is free"
      - alert: DfsMasterLowSpace
        expr: dfs_master_disk_free_bytes < 2^31
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has less than 2 GiB free"
      - alert: DfsQuotaNearlyFull
        expr: dfs_cluster_quota_used_ratio > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The directory with inode {{ $labels.inode }} has used nine tenths of its quota"
      - alert: DfsRaftLag
        expr: dfs_cluster_raft_lag_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Master {{ $labels.master }} lags behind the leader"
      - alert: DfsFrequentElections
        expr: max by (job, cluster) (delta(dfs_master_raft_elections_total[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "The masters keep holding elections"
      - alert: DfsSlowRequests
        expr: rate(dfs_master_slow_requests_total[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The leader answers many requests slowly"
      - alert: DfsCertificateExpiring
        expr: dfs_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within a week"
      - alert: DfsIntrusion
        expr: dfs_cluster_open_alerts > 0
        labels: {severity: critical}
        annotations:
          summary: "An intrusion alert is open ({{ $labels.rule }})"
      - alert: DfsAuditRecordsDropped
        expr: increase(dfs_cluster_audit_dropped_records_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "The leader could not write audit records"
      - alert: DfsBackupOverdue
        expr: dfs_cluster_backup_overdue == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The metadata has no recent backup"
      - alert: DfsTierDown
        expr: dfs_cluster_tier_up == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Tier {{ $labels.tier }} is unreachable, or its backups or deletions fail"
      - alert: DfsTierBackupOverdue
        expr: time() - dfs_cluster_tier_backup_timestamp_seconds > 3 * (dfs_cluster_tier_backup_interval_seconds > 0)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Tier {{ $labels.tier }} has had no backup for three times its --backup-every interval"
      - alert: DfsConversionsFailing
        expr: increase(dfs_cluster_conversion_failures_total[15m]) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Conversions keep failing ({{ $labels.kind }})"
      - alert: DfsWriteConflicts
        expr: increase(dfs_mount_write_conflicts_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Data written on {{ $labels.instance }} conflicted with another client's after an outage"
      - alert: DfsMirrorLagging
        expr: dfs_cluster_mirror_lag_seconds > dfs_cluster_mirror_lag_limit_seconds
        labels: {severity: warning}
        annotations:
          summary: "The mirror to directory {{ $labels.inode }} has no complete pass within its --max-lag"
      - alert: DfsMirrorPartial
        expr: dfs_cluster_mirror_missing_files > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The mirror to directory {{ $labels.inode }} cannot read some files of its source"
      - alert: DfsMirrorStalled
        expr: dfs_cluster_mirror_stalled_snapshots > 0
        labels: {severity: warning}
        annotations:
          summary: "A stalled mirror keeps a snapshot in this cluster"

# Alert rules for Prometheus. They expect one job for each cluster, with any name.
groups:
  - name: trilith
    rules:
      - alert: TrilithMemberDown
        expr: up == 0 and on (job) last_over_time(etcd_server_has_leader[1d])
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: The member does not answer. Start or replace it.
      # A deleted pod is no longer a target, so it has no `up` series. Its successor may have another address, so this
      # rule compares the number of targets with that of members. Its second half fires when all targets are gone.
      - alert: TrilithMemberMissing
        expr: |
          count by (job) (up) < max by (job) (count by (job, instance) (etcd_network_known_peers))
          or (count by (job) (last_over_time(etcd_network_known_peers[1d])) unless count by (job) (up))
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: The cluster has more members than Prometheus has targets. Start or remove the missing one.
      - alert: TrilithNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The member has no leader and cannot write. Check its peers and the network.
      # A cluster of one or two members never tolerates a failure.
      - alert: TrilithNoFailureTolerated
        expr: |
          trilith_failures_tolerated < 1
          and on (job, instance) count by (job, instance) (etcd_network_known_peers) >= 3
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: One more failure ends the quorum, as this member sees it. Start, reconnect or replace the others.
      - alert: TrilithFrequentElections
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The leader changes often. Check the latency of disks and network.
      - alert: TrilithAlarm
        expr: etcd_debugging_server_alarms > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: An alarm blocks writes. Remove its cause, then run etcdctl alarm disarm.
      - alert: TrilithDamageFound
        expr: >-
          trilith_store_damaged == 1
          or increase(trilith_repaired_pages_total[1h]) > 0
          or increase(trilith_repaired_stores_total[1h]) > 0
          or (trilith_damaged_files_total > 0
          unless trilith_damaged_files_total == trilith_damaged_files_total offset 1h)
        labels: {severity: warning}
        annotations:
          summary: The member has found damage in its files. Check its disk and memory.
      - alert: TrilithDiskFull
        expr: trilith_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The member refuses writes. Free space on its disk.
      - alert: TrilithQuotaNearlyUsed
        expr: etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The store exceeds 80 % of its quota. Compact and defragment it, or raise the quota.
      - alert: TrilithDataExceedsQuotaInEtcd
        expr: trilith_etcd_db_size_bytes / etcd_server_quota_backend_bytes > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Uncompressed, the data exceeds the quota. etcd needs a higher one to join or to restore a snapshot.
      - alert: TrilithSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Over 1 % of log syncs take more than 100 ms. Give the log a faster disk.
      - alert: TrilithRequestsFail
        expr: |
          sum by (job, instance) (rate(grpc_server_handled_total{
            grpc_service="etcdserverpb.KV", grpc_code=~"Unavailable|DeadlineExceeded|Internal|DataLoss"}[5m]))
          / sum by (job, instance) (rate(grpc_server_handled_total{grpc_service="etcdserverpb.KV"}[5m])) > 0.02
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Over 2 % of key-value requests fail in the server. Read the member's log.
      - alert: TrilithFileLimitNearlyReached
        expr: os_fd_used / os_fd_limit > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Over 80 % of the file descriptors are in use. Raise the limit.
      - alert: TrilithBackupBehind
        expr: trilith_backup_age_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Changes do not reach the backup, or this member cannot read it. Read the member's log.
      - alert: TrilithBackupFails
        expr: increase(trilith_backup_failures_total[3m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The backup's target fails or hangs. Read the member's log.
      - alert: TrilithBackupLostHistory
        expr: trilith_backup_gaps_total > 0 unless trilith_backup_gaps_total == trilith_backup_gaps_total offset 1h
        labels: {severity: critical}
        annotations:
          summary: The backup has a gap, or its target was emptied. Read the member's log, and run etcdutl backup list.
      - alert: TrilithStartedWithoutItsData
        expr: trilith_backup_orphaned_chains > 0
        labels: {severity: critical}
        annotations:
          summary: The cluster may have started empty, while its backup holds earlier data. Read the member's log.
      - alert: TrilithAuditLosesLines
        expr: increase(trilith_audit_lost_lines_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The audit log loses lines. Free space on its disk, or check the reader of its pipe.
      - alert: TrilithCertificateExpires
        expr: trilith_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A certificate expires within two weeks. Replace it.

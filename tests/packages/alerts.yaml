# For `promtool test rules`: each alert fires for the instance `bad`, and not for `good`.
rule_files: [../../packaging/monitoring/alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{instance="bad"}', values: '0x30'}
      - {series: 'etcd_server_has_leader{instance="bad"}', values: '1'}
      - {series: 'up{instance="good"}', values: '1x30'}
      - {series: 'etcd_server_has_leader{instance="good"}', values: '1'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithMemberDown",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{instance="bad"}', values: '0x30'}
      - {series: 'etcd_server_has_leader{instance="good"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithNoLeader",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'up{instance="bad"}', values: '1x30'}
      - {series: 'trilith_failures_tolerated{instance="bad"}', values: '0x30'}
      - {series: 'etcd_network_known_peers{instance="bad",Local="a",Remote="a"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{instance="bad",Local="a",Remote="b"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{instance="bad",Local="a",Remote="c"}', values: '1x30'}
      - {series: 'up{instance="good"}', values: '1x30'}
      - {series: 'trilith_failures_tolerated{instance="good"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{instance="good",Local="a",Remote="a"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{instance="good",Local="a",Remote="b"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{instance="good",Local="a",Remote="c"}', values: '1x30'}
      - {series: 'up{instance="single"}', values: '1x30'}
      - {series: 'trilith_failures_tolerated{instance="single"}', values: '0x30'}
      - {series: 'etcd_network_known_peers{instance="single",Local="a",Remote="a"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithNoFailureTolerated",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'trilith_audit_lost_lines_total{instance="bad"}', values: '0x10 7x20'}
      - {series: 'trilith_audit_lost_lines_total{instance="good"}', values: '7x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithAuditLosesLines",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'etcd_server_leader_changes_seen_total{instance="bad"}', values: '0+1x30'}
      - {series: 'etcd_server_leader_changes_seen_total{instance="good"}', values: '1x10 2x20'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithFrequentElections",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'etcd_debugging_server_alarms{instance="bad"}', values: '1x30'}
      - {series: 'etcd_debugging_server_alarms{instance="good"}', values: '0x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithAlarm",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'trilith_disk_full{instance="bad"}', values: '1x30'}
      - {series: 'trilith_disk_full{instance="good"}', values: '0x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithDiskFull",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_bytes{instance="bad"}', values: '81x30'}
      - {series: 'etcd_server_quota_backend_bytes{instance="bad"}', values: '100x30'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{instance="good"}', values: '79x30'}
      - {series: 'etcd_server_quota_backend_bytes{instance="good"}', values: '100x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithQuotaNearlyUsed",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'trilith_etcd_db_size_bytes{instance="bad"}', values: '101x30'}
      - {series: 'etcd_server_quota_backend_bytes{instance="bad"}', values: '100x30'}
      - {series: 'trilith_etcd_db_size_bytes{instance="good"}', values: '99x30'}
      - {series: 'etcd_server_quota_backend_bytes{instance="good"}', values: '100x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithDataExceedsQuotaInEtcd",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="bad",le="0.064"}', values: '0x30'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="bad",le="0.128"}', values: '0+60x30'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="bad",le="+Inf"}', values: '0+60x30'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="good",le="0.064"}', values: '0+60x30'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="good",le="0.128"}', values: '0+60x30'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="good",le="+Inf"}', values: '0+60x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithSlowDisk",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - series: 'grpc_server_handled_total{instance="bad",grpc_service="etcdserverpb.KV",grpc_code="Internal"}'
        values: '0+3x30'
      - series: 'grpc_server_handled_total{instance="bad",grpc_service="etcdserverpb.KV",grpc_code="OK"}'
        values: '0+100x30'
      - series: 'grpc_server_handled_total{instance="good",grpc_service="etcdserverpb.KV",grpc_code="Internal"}'
        values: '0+1x30'
      - series: 'grpc_server_handled_total{instance="good",grpc_service="etcdserverpb.KV",grpc_code="OK"}'
        values: '0+100x30'
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithRequestsFail",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'os_fd_used{instance="bad"}', values: '81x30'}
      - {series: 'os_fd_limit{instance="bad"}', values: '100x30'}
      - {series: 'os_fd_used{instance="good"}', values: '79x30'}
      - {series: 'os_fd_limit{instance="good"}', values: '100x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithFileLimitNearlyReached",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'trilith_certificate_expiry_timestamp_seconds{instance="bad"}', values: '1200000x30'}
      - {series: 'trilith_certificate_expiry_timestamp_seconds{instance="good"}', values: '1300000x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithCertificateExpires",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'trilith_backup_age_seconds{instance="bad"}', values: '0+60x30'}
      - {series: 'trilith_backup_age_seconds{instance="good"}', values: '6x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithBackupBehind",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'trilith_repaired_pages_total{instance="bad"}', values: '0x10 1x20'}
      - {series: 'trilith_repaired_pages_total{instance="good"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithDamageFound",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'trilith_damaged_files_total{instance="bad"}', values: '0x70 1x20'}
      - {series: 'trilith_damaged_files_total{instance="good"}', values: '1x90'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples: [{labels: '{alertname="TrilithDamageFound",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'trilith_backup_failures_total{instance="bad"}', values: '0x19 1x10'}
      - {series: 'trilith_backup_failures_total{instance="good"}', values: '0x10 1x20'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TrilithBackupFails",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'trilith_backup_gaps_total{instance="bad"}', values: '0x79 1x10'}
      - {series: 'trilith_backup_gaps_total{instance="good"}', values: '1x90'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples: [{labels: '{alertname="TrilithBackupLostHistory",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'trilith_backup_orphaned_chains{instance="bad"}', values: '1x90'}
      - {series: 'trilith_backup_orphaned_chains{instance="good"}', values: '1x9 0x80'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples: [{labels: '{alertname="TrilithStartedWithoutItsData",instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      # One of two pods is deleted.
      - {series: 'up{job="one-gone",instance="a"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="one-gone",instance="a",Remote="a"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="one-gone",instance="a",Remote="b"}', values: '1x30'}
      - {series: 'up{job="one-gone",instance="b"}', values: '1x5 stale'}
      # The only pod is deleted.
      - {series: 'up{job="all-gone",instance="a"}', values: '1x5 stale'}
      - {series: 'etcd_network_known_peers{job="all-gone",instance="a",Remote="a"}', values: '1x5 stale'}
      # A pod returns with another address.
      - {series: 'up{job="moved",instance="a"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="moved",instance="a",Remote="a"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="moved",instance="a",Remote="b"}', values: '1x30'}
      - {series: 'up{job="moved",instance="b"}', values: '1x5 stale'}
      - {series: 'up{job="moved",instance="c"}', values: '_x7 1x23'}
      # A member is removed with its pod.
      - {series: 'up{job="shrunk",instance="a"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="shrunk",instance="a",Remote="a"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="shrunk",instance="a",Remote="b"}', values: '1x5 stale'}
      - {series: 'up{job="shrunk",instance="b"}', values: '1x5 stale'}
      # Another program's pod is deleted.
      - {series: 'up{job="other",instance="a"}', values: '1x5 stale'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="TrilithMemberMissing",job="one-gone"}', value: 1}
          - {labels: '{alertname="TrilithMemberMissing",job="all-gone"}', value: 1}

# Tests for `promtool test rules`. Each alert has series for which it fires and series for which it does not.
# The expected value is the complete list of firing alerts, which is empty in the first minute.
rule_files: [../../../deploy/monitoring/alerts.yaml]
evaluation_interval: 1m
tests:
  # FatedNoLeader: one member has lost its connection to the others.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="a", instance="bad"}', values: '0x40'}
      - {series: 'etcd_server_has_leader{job="a", instance="good"}', values: '1x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedNoLeader", alertstate="firing"}
        eval_time: 5m
        exp_samples: [{labels: 'ALERTS{alertname="FatedNoLeader", alertstate="firing", instance="bad", job="a", severity="critical"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedNoLeader", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedMemberMissing: metrics of two of three members, and of all three.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="short", instance="0"}', values: '1x40'}
      - {series: 'etcd_network_known_peers{job="short", instance="0", Remote="0"}', values: '1x40'}
      - {series: 'etcd_network_known_peers{job="short", instance="0", Remote="1"}', values: '1x40'}
      - {series: 'etcd_network_known_peers{job="short", instance="0", Remote="2"}', values: '1x40'}
      - {series: 'etcd_server_has_leader{job="short", instance="1"}', values: '1x40'}
      - {series: 'etcd_network_known_peers{job="short", instance="1", Remote="0"}', values: '1x40'}
      - {series: 'etcd_network_known_peers{job="short", instance="1", Remote="1"}', values: '1x40'}
      - {series: 'etcd_network_known_peers{job="short", instance="1", Remote="2"}', values: '1x40'}
      - {series: 'etcd_server_has_leader{job="whole", instance="0"}', values: '1x40'}
      - {series: 'etcd_network_known_peers{job="whole", instance="0", Remote="0"}', values: '1x40'}
      - {series: 'etcd_network_known_peers{job="whole", instance="0", Remote="1"}', values: '1x40'}
      - {series: 'etcd_network_known_peers{job="whole", instance="0", Remote="2"}', values: '1x40'}
      - {series: 'etcd_server_has_leader{job="whole", instance="1"}', values: '1x40'}
      - {series: 'etcd_network_known_peers{job="whole", instance="1", Remote="0"}', values: '1x40'}
      - {series: 'etcd_network_known_peers{job="whole", instance="1", Remote="1"}', values: '1x40'}
      - {series: 'etcd_network_known_peers{job="whole", instance="1", Remote="2"}', values: '1x40'}
      - {series: 'etcd_server_has_leader{job="whole", instance="2"}', values: '1x40'}
      - {series: 'etcd_network_known_peers{job="whole", instance="2", Remote="0"}', values: '1x40'}
      - {series: 'etcd_network_known_peers{job="whole", instance="2", Remote="1"}', values: '1x40'}
      - {series: 'etcd_network_known_peers{job="whole", instance="2", Remote="2"}', values: '1x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedMemberMissing", alertstate="firing"}
        eval_time: 5m
        exp_samples: [{labels: 'ALERTS{alertname="FatedMemberMissing", alertstate="firing", job="short", severity="warning"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedMemberMissing", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedPeerUnreachable: one of two connections is down.
  - interval: 1m
    input_series:
      - {series: 'etcd_network_active_peers{job="a", instance="1", Local="1", Remote="2"}', values: '0x40'}
      - {series: 'etcd_network_active_peers{job="a", instance="1", Local="1", Remote="3"}', values: '1x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedPeerUnreachable", alertstate="firing"}
        eval_time: 5m
        exp_samples: [{labels: 'ALERTS{Local="1", Remote="2", alertname="FatedPeerUnreachable", alertstate="firing", instance="1", job="a", severity="warning"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedPeerUnreachable", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedMemberRestartsOften: a start every three minutes, one restart, and another program.
  - interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="bad", instance="a"}'
        values: '0x1 stale 180x1 stale 360x1 stale 540x1 stale 720x1 stale'
      - series: 'etcd_server_has_leader{job="bad", instance="a"}'
        values: '1x1 stale 1x1 stale 1x1 stale 1x1 stale 1x1 stale'
      - {series: 'process_start_time_seconds{job="good", instance="a"}', values: '0x5 360x10'}
      - {series: 'etcd_server_has_leader{job="good", instance="a"}', values: '1x16'}
      - {series: 'process_start_time_seconds{job="foreign", instance="a"}', values: '0+60x16'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedMemberRestartsOften", alertstate="firing"}
        eval_time: 14m
        exp_samples:
          - {labels: 'ALERTS{alertname="FatedMemberRestartsOften", alertstate="firing", job="bad", instance="a", severity="warning"}', value: 1}
  # FatedAlarmRaised: an alarm that is raised after five minutes.
  - interval: 1m
    input_series:
      - {series: 'etcd_debugging_server_alarms{job="a", instance="1", server_id="7", alarm_type="NOSPACE"}', values: '_x5 1x35'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedAlarmRaised", alertstate="firing"}
        eval_time: 8m
        exp_samples: [{labels: 'ALERTS{alarm_type="NOSPACE", alertname="FatedAlarmRaised", alertstate="firing", instance="1", job="a", server_id="7", severity="critical"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedAlarmRaised", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedLeaderChangesOften: one change a minute, and one change an hour.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_leader_changes_seen_total{job="restless", instance="1"}', values: '0+1x40'}
      - {series: 'etcd_server_leader_changes_seen_total{job="calm", instance="1"}', values: '1x20 2x20'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedLeaderChangesOften", alertstate="firing"}
        eval_time: 30m
        exp_samples: [{labels: 'ALERTS{alertname="FatedLeaderChangesOften", alertstate="firing", job="restless", severity="warning"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedLeaderChangesOften", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedRequestsFail: a tenth of the calls fails, and a hundredth.
  - interval: 1m
    input_series:
      - {series: 'grpc_server_handled_total{job="bad", instance="1", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="OK"}', values: '0+90x40'}
      - {series: 'grpc_server_handled_total{job="bad", instance="1", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="Unavailable"}', values: '0+10x40'}
      - {series: 'grpc_server_handled_total{job="good", instance="1", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="OK"}', values: '0+99x40'}
      - {series: 'grpc_server_handled_total{job="good", instance="1", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="Unavailable"}', values: '0+1x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedRequestsFail", alertstate="firing"}
        eval_time: 15m
        exp_samples: [{labels: 'ALERTS{alertname="FatedRequestsFail", alertstate="firing", grpc_method="Put", grpc_service="etcdserverpb.KV", job="bad", severity="critical"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedRequestsFail", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedRequestsFail: clients stop waiting for puts, for locks and for renewals.
  - interval: 1m
    input_series:
      - {series: 'grpc_server_handled_total{job="a", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_type="unary", grpc_code="Unavailable"}', values: '0x20'}
      - {series: 'grpc_server_handled_total{job="a", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_type="unary", grpc_code="Canceled"}', values: '0+10x20'}
      - {series: 'grpc_server_handled_total{job="a", grpc_service="v3lockpb.Lock", grpc_method="Lock", grpc_type="unary", grpc_code="Canceled"}', values: '0+10x20'}
      - {series: 'grpc_server_handled_total{job="a", grpc_service="etcdserverpb.Lease", grpc_method="LeaseKeepAlive", grpc_type="bidi_stream", grpc_code="Canceled"}', values: '0+10x20'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedRequestsFail", alertstate="firing"}
        eval_time: 15m
        exp_samples: [{labels: 'ALERTS{alertname="FatedRequestsFail", alertstate="firing", grpc_method="Put", grpc_service="etcdserverpb.KV", job="a", severity="critical"}', value: 1}]
  # FatedRequestsFail: logins without authentication and an election without a leader are normal.
  - interval: 1m
    input_series:
      - {series: 'grpc_server_handled_total{job="a", grpc_service="etcdserverpb.Auth", grpc_method="Authenticate", grpc_code="FailedPrecondition"}', values: '0+10x20'}
      - {series: 'grpc_server_handled_total{job="a", grpc_service="v3electionpb.Election", grpc_method="Leader", grpc_code="Unknown"}', values: '0+10x20'}
      - {series: 'grpc_server_handled_total{job="a", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="Unknown"}', values: '0+10x20'}
      - {series: 'grpc_server_handled_total{job="a", grpc_service="etcdserverpb.KV", grpc_method="Txn", grpc_code="FailedPrecondition"}', values: '0+10x20'}
    promql_expr_test:
      - expr: count by (grpc_method) (ALERTS{alertname="FatedRequestsFail", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{grpc_method="Put"}', value: 1}, {labels: '{grpc_method="Txn"}', value: 1}]
  # FatedRequestsSlow
  - interval: 1m
    input_series:
      - {series: 'etcd_server_request_duration_seconds_bucket{job="a", instance="bad", type="Put", success="true", le="0.016"}', values: '0x40'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="a", instance="bad", type="Put", success="true", le="1.024"}', values: '0+100x40'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="a", instance="bad", type="Put", success="true", le="+Inf"}', values: '0+100x40'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="a", instance="good", type="Put", success="true", le="0.016"}', values: '0+100x40'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="a", instance="good", type="Put", success="true", le="1.024"}', values: '0+100x40'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="a", instance="good", type="Put", success="true", le="+Inf"}', values: '0+100x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedRequestsSlow", alertstate="firing"}
        eval_time: 30m
        exp_samples: [{labels: 'ALERTS{alertname="FatedRequestsSlow", alertstate="firing", instance="bad", job="a", severity="warning", type="Put"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedRequestsSlow", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedProposalsFail
  - interval: 1m
    input_series:
      - {series: 'etcd_server_proposals_failed_total{job="a", instance="bad"}', values: '0+3x60'}
      - {series: 'etcd_server_proposals_failed_total{job="a", instance="good"}', values: '3x60'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedProposalsFail", alertstate="firing"}
        eval_time: 45m
        exp_samples: [{labels: 'ALERTS{alertname="FatedProposalsFail", alertstate="firing", instance="bad", job="a", severity="warning"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedProposalsFail", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedMemberLags: ten thousand entries a minute. One member has stopped applying them, the other is one
  # reading behind.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_proposals_committed_total{job="a", instance="good"}', values: '0+10000x40'}
      - {series: 'etcd_server_proposals_applied_total{job="a", instance="good"}', values: '0 0+10000x39'}
      - {series: 'etcd_server_proposals_applied_total{job="a", instance="bad"}', values: '0x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedMemberLags", alertstate="firing"}
        eval_time: 20m
        exp_samples: [{labels: 'ALERTS{alertname="FatedMemberLags", alertstate="firing", instance="bad", job="a", severity="warning"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedMemberLags", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedWatchesBehind
  - interval: 1m
    input_series:
      - {series: 'etcd_debugging_mvcc_slow_watcher_total{job="a", instance="bad"}', values: '2x60'}
      - {series: 'etcd_debugging_mvcc_slow_watcher_total{job="a", instance="good"}', values: '2x20 0x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedWatchesBehind", alertstate="firing"}
        eval_time: 40m
        exp_samples: [{labels: 'ALERTS{alertname="FatedWatchesBehind", alertstate="firing", instance="bad", job="a", severity="info"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedWatchesBehind", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedLogSyncSlow
  - interval: 1m
    input_series:
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="a", instance="bad", le="0.016"}', values: '0x40'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="a", instance="bad", le="1.024"}', values: '0+100x40'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="a", instance="bad", le="+Inf"}', values: '0+100x40'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="a", instance="good", le="0.016"}', values: '0+100x40'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="a", instance="good", le="1.024"}', values: '0+100x40'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="a", instance="good", le="+Inf"}', values: '0+100x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedLogSyncSlow", alertstate="firing"}
        eval_time: 30m
        exp_samples: [{labels: 'ALERTS{alertname="FatedLogSyncSlow", alertstate="firing", instance="bad", job="a", severity="warning"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedLogSyncSlow", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedCommitsSlow
  - interval: 1m
    input_series:
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="a", instance="bad", le="0.016"}', values: '0x40'}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="a", instance="bad", le="1.024"}', values: '0+100x40'}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="a", instance="bad", le="+Inf"}', values: '0+100x40'}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="a", instance="good", le="0.016"}', values: '0+100x40'}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="a", instance="good", le="1.024"}', values: '0+100x40'}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="a", instance="good", le="+Inf"}', values: '0+100x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedCommitsSlow", alertstate="firing"}
        eval_time: 30m
        exp_samples: [{labels: 'ALERTS{alertname="FatedCommitsSlow", alertstate="firing", instance="bad", job="a", severity="warning"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedCommitsSlow", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedDiskHangs: one write never ends, and those of a slow disk do.
  - interval: 1m
    input_series:
      - {series: 'fated_disk_write_pending_seconds{job="a", instance="bad"}', values: '0+60x10'}
      - {series: 'fated_disk_write_pending_seconds{job="a", instance="slow"}', values: '5x10'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedDiskHangs", alertstate="firing"}
        eval_time: 1m
        exp_samples: [{labels: 'ALERTS{alertname="FatedDiskHangs", alertstate="firing", instance="bad", job="a", severity="critical"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedDiskHangs", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedRoundTripsSlow
  - interval: 1m
    input_series:
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="a", instance="bad", To="2", le="0.016"}', values: '0x40'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="a", instance="bad", To="2", le="1.024"}', values: '0+100x40'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="a", instance="bad", To="2", le="+Inf"}', values: '0+100x40'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="a", instance="good", To="2", le="0.016"}', values: '0+100x40'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="a", instance="good", To="2", le="1.024"}', values: '0+100x40'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="a", instance="good", To="2", le="+Inf"}', values: '0+100x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedRoundTripsSlow", alertstate="firing"}
        eval_time: 35m
        exp_samples: [{labels: 'ALERTS{To="2", alertname="FatedRoundTripsSlow", alertstate="firing", instance="bad", job="a", severity="warning"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedRoundTripsSlow", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedStoreNearQuota
  - interval: 1m
    input_series:
      - {series: 'etcd_server_quota_backend_bytes{job="a", instance="bad"}', values: '1000x400'}
      - {series: 'etcd_server_quota_backend_bytes{job="a", instance="good"}', values: '1000x400'}
      - {series: 'etcd_server_quota_backend_bytes{job="a", instance="endless"}', values: '0x400'}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="a", instance="endless"}', values: '5000+10x400'}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="a", instance="bad"}', values: '900x400'}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="a", instance="good"}', values: '800x400'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedStoreNearQuota", alertstate="firing"}
        eval_time: 15m
        exp_samples: [{labels: 'ALERTS{alertname="FatedStoreNearQuota", alertstate="firing", instance="bad", job="a", severity="critical"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedStoreNearQuota", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedStoreFillsUp
  - interval: 1m
    input_series:
      - {series: 'etcd_server_quota_backend_bytes{job="a", instance="bad"}', values: '1000x400'}
      - {series: 'etcd_server_quota_backend_bytes{job="a", instance="good"}', values: '1000x400'}
      - {series: 'etcd_server_quota_backend_bytes{job="a", instance="endless"}', values: '0x400'}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="a", instance="endless"}', values: '5000+10x400'}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="a", instance="bad"}', values: '0+3x400'}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="a", instance="good"}', values: '0+1x400'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedStoreFillsUp", alertstate="firing"}
        eval_time: 260m
        exp_samples: [{labels: 'ALERTS{alertname="FatedStoreFillsUp", alertstate="firing", instance="bad", job="a", severity="warning"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedStoreFillsUp", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedFilesRunOut: another program on the machine does not count.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="a", instance="bad"}', values: '1x40'}
      - {series: 'etcd_server_has_leader{job="a", instance="good"}', values: '1x40'}
      - {series: 'process_max_fds{job="a", instance="bad"}', values: '1000x40'}
      - {series: 'process_max_fds{job="a", instance="good"}', values: '1000x40'}
      - {series: 'process_max_fds{job="a", instance="foreign"}', values: '1000x40'}
      - {series: 'process_open_fds{job="a", instance="bad"}', values: '900x40'}
      - {series: 'process_open_fds{job="a", instance="good"}', values: '700x40'}
      - {series: 'process_open_fds{job="a", instance="foreign"}', values: '900x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedFilesRunOut", alertstate="firing"}
        eval_time: 10m
        exp_samples: [{labels: 'ALERTS{alertname="FatedFilesRunOut", alertstate="firing", instance="bad", job="a", severity="warning"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedFilesRunOut", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedDiskNearlyFull: the log has a disk of its own.
  - interval: 1m
    input_series:
      - {series: 'fated_disk_available_bytes{job="a", instance="bad", directory="log"}', values: '1000000000x10'}
      - {series: 'fated_disk_available_bytes{job="a", instance="bad", directory="store"}', values: '1100000000x10'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedDiskNearlyFull", alertstate="firing"}
        eval_time: 5m
        exp_samples: [{labels: 'ALERTS{alertname="FatedDiskNearlyFull", alertstate="firing", directory="log", instance="bad", job="a", severity="critical"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedDiskNearlyFull", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedCertificateFileInvalid: a lasting fault, and a slow replacement.
  - interval: 1m
    input_series:
      - {series: 'fated_certificate_files_invalid{job="a", instance="bad", listener="peer"}', values: '1x10'}
      - {series: 'fated_certificate_files_invalid{job="a", instance="good", listener="peer"}', values: '0x7 1x3'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedCertificateFileInvalid", alertstate="firing"}
        eval_time: 10m
        exp_samples: [{labels: 'ALERTS{alertname="FatedCertificateFileInvalid", alertstate="firing", instance="bad", job="a", listener="peer", severity="warning"}', value: 1}]
  # FatedCertificateExpires: 13 days left until a renewal, expired, 15 days left, and no TLS.
  - interval: 1m
    input_series:
      - {series: 'fated_certificate_expiry_timestamp_seconds{job="a", instance="bad", listener="client"}', values: '1123200x10 7776000x10'}
      - {series: 'fated_certificate_expiry_timestamp_seconds{job="a", instance="bad", listener="peer"}', values: '60x21'}
      - {series: 'fated_certificate_expiry_timestamp_seconds{job="a", instance="good", listener="client"}', values: '1296000x21'}
      - {series: 'fated_certificate_expiry_timestamp_seconds{job="a", instance="good", listener="peer"}', values: '0x21'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedCertificateExpires", alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="FatedCertificateExpires", alertstate="firing", instance="bad", job="a", listener="client", severity="warning"}', value: 1}
          - {labels: 'ALERTS{alertname="FatedCertificateExpires", alertstate="firing", instance="bad", job="a", listener="peer", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="FatedCertificateExpires", alertstate="firing"}
        eval_time: 15m
        exp_samples: [{labels: 'ALERTS{alertname="FatedCertificateExpires", alertstate="firing", instance="bad", job="a", listener="peer", severity="warning"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedCertificateExpires", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedMemberRepaired: one repair after five minutes.
  - interval: 1m
    input_series:
      - {series: 'fated_member_repairs_last_hour{job="a", instance="bad", data_dir="/d"}', values: '0x5 1x35'}
      - {series: 'fated_member_repairs_last_hour{job="a", instance="good", data_dir="/d"}', values: '0x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedMemberRepaired", alertstate="firing"}
        eval_time: 8m
        exp_samples: [{labels: 'ALERTS{alertname="FatedMemberRepaired", alertstate="firing", data_dir="/d", instance="bad", job="a", severity="info"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedMemberRepaired", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedDamageRepeats: two repairs in an hour, three in some hours, and a single one.
  - interval: 1m
    input_series:
      - {series: 'fated_member_repairs_last_hour{job="a", instance="fast", data_dir="/d"}', values: '0x180 2x30'}
      - {series: 'fated_member_repairs_total{job="a", instance="slow", data_dir="/d"}', values: '0x5 1x70 2x70 3x70'}
      - {series: 'fated_member_repairs_last_hour{job="a", instance="once", data_dir="/d"}', values: '0x180 1x30'}
      - {series: 'fated_member_repairs_total{job="a", instance="once", data_dir="/d"}', values: '4x180 5x30'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedDamageRepeats", alertstate="firing"}
        eval_time: 200m
        exp_samples: [{labels: 'ALERTS{alertname="FatedDamageRepeats", alertstate="firing", data_dir="/d", instance="fast", job="a", severity="critical"}', value: 1}, {labels: 'ALERTS{alertname="FatedDamageRepeats", alertstate="firing", data_dir="/d", instance="slow", job="a", severity="critical"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedDamageRepeats", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedDamageRepeats: three repairs at two addresses, a replaced disk, and old repairs outside Kubernetes.
  - interval: 1m
    input_series:
      - {series: 'fated_member_repairs_total{job="a", pod="bad", instance="1"}', values: '0x4 1x4 stale'}
      - {series: 'fated_member_repairs_total{job="a", pod="bad", instance="2"}', values: '_x11 1x4 2x4 3x9'}
      - {series: 'fated_member_repairs_total{job="a", pod="replaced", instance="3"}', values: '5x9 stale'}
      - {series: 'fated_member_repairs_total{job="a", pod="replaced", instance="4"}', values: '_x11 0x19'}
      - {series: 'fated_member_repairs_total{job="a", instance="5"}', values: '5x30'}
      - {series: 'fated_member_repairs_total{job="a", instance="6"}', values: '0x30'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedDamageRepeats", alertstate="firing"}
        eval_time: 30m
        exp_samples: [{labels: 'ALERTS{alertname="FatedDamageRepeats", alertstate="firing", pod="bad", instance="2", job="a", severity="critical"}', value: 1}]
  # FatedFilesLost: the directory of one member is deleted after five minutes.
  - interval: 1m
    input_series:
      - {series: 'fated_disk_files_lost{job="a", instance="bad"}', values: '0x4 1x5'}
      - {series: 'fated_disk_files_lost{job="a", instance="good"}', values: '0x10'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedFilesLost", alertstate="firing"}
        eval_time: 5m
        exp_samples: [{labels: 'ALERTS{alertname="FatedFilesLost", alertstate="firing", instance="bad", job="a", severity="critical"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedFilesLost", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedRefillStuck: a refill without end, and one of three minutes.
  - interval: 1m
    input_series:
      - {series: 'fated_member_refilling{job="a", instance="bad"}', values: '1x40'}
      - {series: 'fated_member_refilling{job="a", instance="good"}', values: '0x12 1x3 0x25'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedRefillStuck", alertstate="firing"}
        eval_time: 15m
        exp_samples: [{labels: 'ALERTS{alertname="FatedRefillStuck", alertstate="firing", instance="bad", job="a", severity="critical"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedRefillStuck", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedBackupBehind: a cluster whose time stands still, one with a follower at zero, and one without a backup.
  - interval: 1m
    input_series:
      - {series: 'fated_backup_restorable_timestamp_seconds{job="bad", instance="a"}', values: '0x100'}
      - {series: 'fated_backup_interval_seconds{job="bad", instance="a"}', values: '3600x100'}
      - {series: 'fated_backup_restorable_timestamp_seconds{job="good", instance="a"}', values: '0+60x100'}
      - {series: 'fated_backup_interval_seconds{job="good", instance="a"}', values: '3600x100'}
      - {series: 'fated_backup_restorable_timestamp_seconds{job="good", instance="b"}', values: '0x100'}
      - {series: 'fated_backup_interval_seconds{job="good", instance="b"}', values: '3600x100'}
      - {series: 'fated_backup_restorable_timestamp_seconds{job="off", instance="a"}', values: '0x100'}
      - {series: 'fated_backup_interval_seconds{job="off", instance="a"}', values: '0x100'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedBackupBehind", alertstate="firing"}
        eval_time: 10m
        exp_samples: [{labels: 'ALERTS{alertname="FatedBackupBehind", alertstate="firing", job="bad", severity="critical"}', value: 1}]
  # FatedBackupUnverified: a cluster whose time stands still, one with a follower at zero, and one without a backup.
  - interval: 1m
    input_series:
      - {series: 'fated_backup_verified_timestamp_seconds{job="bad", instance="a"}', values: '0x100'}
      - {series: 'fated_backup_interval_seconds{job="bad", instance="a"}', values: '3600x100'}
      - {series: 'fated_backup_verified_timestamp_seconds{job="good", instance="a"}', values: '0+60x100'}
      - {series: 'fated_backup_interval_seconds{job="good", instance="a"}', values: '3600x100'}
      - {series: 'fated_backup_verified_timestamp_seconds{job="good", instance="b"}', values: '0x100'}
      - {series: 'fated_backup_interval_seconds{job="good", instance="b"}', values: '3600x100'}
      - {series: 'fated_backup_verified_timestamp_seconds{job="off", instance="a"}', values: '0x100'}
      - {series: 'fated_backup_interval_seconds{job="off", instance="a"}', values: '0x100'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedBackupUnverified", alertstate="firing"}
        eval_time: 95m
        exp_samples: [{labels: 'ALERTS{alertname="FatedBackupUnverified", alertstate="firing", job="bad", severity="warning"}', value: 1}]
  # FatedBackupIncomplete: a gap, which is forgotten after an hour.
  - interval: 1m
    input_series:
      - {series: 'fated_backup_gaps_total{job="a", instance="bad"}', values: '0x5 1x95'}
      - {series: 'fated_backup_damaged_files_total{job="a", instance="bad"}', values: '0x100'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedBackupIncomplete", alertstate="firing"}
        eval_time: 10m
        exp_samples: [{labels: 'ALERTS{alertname="FatedBackupIncomplete", alertstate="firing", instance="bad", job="a", severity="warning"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedBackupIncomplete", alertstate="firing"}', eval_time: 90m, exp_samples: []}
  # FatedScrubOverdue: no success since the start, regular ones, and a disabled scrub.
  - interval: 1m
    input_series:
      - {series: 'fated_scrub_last_success_timestamp_seconds{job="a", instance="bad"}', values: '0x100'}
      - {series: 'fated_scrub_interval_seconds{job="a", instance="bad"}', values: '600x100'}
      - {series: 'fated_scrub_last_success_timestamp_seconds{job="a", instance="good"}', values: '0+60x100'}
      - {series: 'fated_scrub_interval_seconds{job="a", instance="good"}', values: '600x100'}
      - {series: 'fated_scrub_last_success_timestamp_seconds{job="a", instance="off"}', values: '0x100'}
      - {series: 'fated_scrub_interval_seconds{job="a", instance="off"}', values: '0x100'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedScrubOverdue", alertstate="firing"}
        eval_time: 95m
        exp_samples: [{labels: 'ALERTS{alertname="FatedScrubOverdue", alertstate="firing", instance="bad", job="a", severity="warning"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedScrubOverdue", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedClusterMissing: the only member is down, one of two is down, and another program is down.
  - interval: 1m
    input_series:
      - {series: 'up{job="bad", instance="a"}', values: '1x5 0x30'}
      - {series: 'etcd_server_has_leader{job="bad", instance="a"}', values: '1x5 stale'}
      - {series: 'up{job="good", instance="a"}', values: '1x5 0x30'}
      - {series: 'up{job="good", instance="b"}', values: '1x35'}
      - {series: 'etcd_server_has_leader{job="good", instance="b"}', values: '1x35'}
      - {series: 'up{job="foreign", instance="a"}', values: '0x35'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedClusterMissing", alertstate="firing"}
        eval_time: 30m
        exp_samples: [{labels: 'ALERTS{alertname="FatedClusterMissing", alertstate="firing", job="bad", severity="critical"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedClusterMissing", alertstate="firing"}', eval_time: 5m, exp_samples: []}
  # FatedClusterMissing: the only target disappears, and a target is replaced.
  - interval: 1m
    input_series:
      - {series: 'up{job="bad", instance="a"}', values: '1x5 stale'}
      - {series: 'etcd_server_has_leader{job="bad", instance="a"}', values: '1x5 stale'}
      - {series: 'etcd_server_has_leader{job="good", instance="a"}', values: '1x5 stale'}
      - {series: 'etcd_server_has_leader{job="good", instance="b"}', values: '_x7 1x30'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedClusterMissing", alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="FatedClusterMissing", alertstate="firing", job="bad", severity="critical"}', value: 1}
  # FatedTwoHistories: one of two other members is foreign.
  - interval: 1m
    input_series:
      - {series: 'fated_network_peer_foreign{job="a", instance="1", From="2"}', values: '1x10'}
      - {series: 'fated_network_peer_foreign{job="a", instance="1", From="3"}', values: '0x10'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedTwoHistories", alertstate="firing"}
        eval_time: 5m
        exp_samples: [{labels: 'ALERTS{alertname="FatedTwoHistories", alertstate="firing", From="2", job="a", instance="1", severity="critical"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedTwoHistories", alertstate="firing"}', eval_time: 0m, exp_samples: []}
  # FatedStoresDiffer: one difference stays, and one ends with a repair.
  - interval: 1m
    input_series:
      - {series: 'fated_store_peer_differs{job="a", instance="1", From="2"}', values: '1x20'}
      - {series: 'fated_store_peer_differs{job="a", instance="1", From="3"}', values: '1x5 0x15'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedStoresDiffer", alertstate="firing"}
        eval_time: 15m
        exp_samples: [{labels: 'ALERTS{alertname="FatedStoresDiffer", alertstate="firing", From="2", job="a", instance="1", severity="critical"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedStoresDiffer", alertstate="firing"}', eval_time: 4m, exp_samples: []}
  # FatedHistoryReplaced: a higher id, a lower one at another address after an outage, a refill, and two
  # clusters with the same job.
  - interval: 1m
    input_series:
      - {series: 'fated_server_history_id{job="higher", instance="a"}', values: '5x9 7x100'}
      - {series: 'fated_server_history_id{job="lower", instance="a"}', values: '5x9 stale'}
      - {series: 'fated_server_history_id{job="lower", instance="b"}', values: '_x90 0 3x20'}
      - {series: 'fated_server_history_id{job="refilled", instance="a"}', values: '0 5x9 0x3 5x100'}
      - {series: 'fated_server_history_id{namespace="x", job="a", instance="a"}', values: '5x110'}
      - {series: 'fated_server_history_id{namespace="y", job="a", instance="b"}', values: '7x110'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedHistoryReplaced", alertstate="firing"}
        eval_time: 100m
        exp_samples:
          - {labels: 'ALERTS{alertname="FatedHistoryReplaced", alertstate="firing", job="higher", severity="critical"}', value: 1}
          - {labels: 'ALERTS{alertname="FatedHistoryReplaced", alertstate="firing", job="lower", severity="critical"}', value: 1}
      - {expr: 'ALERTS{alertname="FatedHistoryReplaced", alertstate="firing"}', eval_time: 5m, exp_samples: []}
  # FatedHistoryReplaced: a cluster without an id is emptied, or refills its member. A member finds the id in
  # its log after an upgrade, and one with an id is refilled.
  - interval: 1m
    input_series:
      - {series: 'fated_server_history_id{job="emptied", instance="a"}', values: '0x9 7x20'}
      - {series: 'etcd_debugging_mvcc_current_revision{job="emptied", instance="a"}', values: '500x9 1+1x20'}
      - {series: 'fated_server_history_id{job="refills", instance="a"}', values: '0x30'}
      - {series: 'etcd_debugging_mvcc_current_revision{job="refills", instance="a"}', values: '500x9 1x20'}
      - {series: 'fated_server_history_id{job="upgraded", instance="a"}', values: '0x9 7x20'}
      - {series: 'etcd_debugging_mvcc_current_revision{job="upgraded", instance="a"}', values: '500x30'}
      - {series: 'fated_server_history_id{job="refilled", instance="a"}', values: '7x5 0x3 7x20'}
      - {series: 'etcd_debugging_mvcc_current_revision{job="refilled", instance="a"}', values: '500x5 1x3 500x20'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedHistoryReplaced", alertstate="firing"}
        eval_time: 20m
        exp_samples: [{labels: 'ALERTS{alertname="FatedHistoryReplaced", alertstate="firing", job="emptied", severity="critical"}', value: 1}]
  # FatedBackupFails: a failure every five minutes, and an outage of ten minutes.
  - interval: 1m
    input_series:
      - {series: 'fated_backup_failures_total{job="bad", instance="a"}', values: '0+0.2x100'}
      - {series: 'fated_backup_failures_total{job="good", instance="a"}', values: '0x30 1+15x10 151x60'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedBackupFails", alertstate="firing"}
        eval_time: 70m
        exp_samples: [{labels: 'ALERTS{alertname="FatedBackupFails", alertstate="firing", job="bad", severity="warning"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedBackupFails", alertstate="firing"}', eval_time: 50m, exp_samples: []}
  # FatedBackupFails: a retention that fails every ten minutes.
  - interval: 10m
    input_series:
      - {series: 'fated_backup_failures_total{job="bad", instance="a"}', values: '0+1x12'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedBackupFails", alertstate="firing"}
        eval_time: 100m
        exp_samples: [{labels: 'ALERTS{alertname="FatedBackupFails", alertstate="firing", job="bad", severity="warning"}', value: 1}]
  # FatedBackupBehind: a cluster that restarts without its backup after five minutes.
  - interval: 1m
    input_series:
      - {series: 'fated_backup_restorable_timestamp_seconds{job="a", instance="old"}', values: '0+60x5 stale'}
      - {series: 'fated_backup_interval_seconds{job="a", instance="old"}', values: '3600x5 stale'}
      - {series: 'fated_backup_restorable_timestamp_seconds{job="a", instance="new"}', values: '_x6 0x30'}
      - {series: 'fated_backup_interval_seconds{job="a", instance="new"}', values: '_x6 0x30'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedBackupBehind", alertstate="firing"}
        eval_time: 30m
        exp_samples: [{labels: 'ALERTS{alertname="FatedBackupBehind", alertstate="firing", job="a", severity="critical"}', value: 1}]
  # FatedBackupBehind: a cluster in another namespace has the same job, and a current backup.
  - interval: 1m
    input_series:
      - {series: 'fated_backup_restorable_timestamp_seconds{namespace="bad", job="a", instance="bad"}', values: '0x20'}
      - {series: 'fated_backup_interval_seconds{namespace="bad", job="a", instance="bad"}', values: '3600x20'}
      - {series: 'fated_backup_restorable_timestamp_seconds{namespace="good", job="a", instance="good"}', values: '0+60x20'}
      - {series: 'fated_backup_interval_seconds{namespace="good", job="a", instance="good"}', values: '3600x20'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedBackupBehind", alertstate="firing"}
        eval_time: 10m
        exp_samples: [{labels: 'ALERTS{alertname="FatedBackupBehind", alertstate="firing", namespace="bad", job="a", severity="critical"}', value: 1}]
  # Clocks that are ahead: of a former leader, of a single member, and of a working uploader.
  - interval: 1m
    input_series:
      - {series: 'fated_backup_restorable_timestamp_seconds{job="bad", instance="old"}', values: '9000000x100'}
      - {series: 'fated_backup_verified_timestamp_seconds{job="bad", instance="old"}', values: '9000000x100'}
      - {series: 'fated_backup_interval_seconds{job="bad", instance="old"}', values: '3600x100'}
      - {series: 'fated_backup_restorable_timestamp_seconds{job="bad", instance="new"}', values: '60x100'}
      - {series: 'fated_backup_verified_timestamp_seconds{job="bad", instance="new"}', values: '60x100'}
      - {series: 'fated_backup_interval_seconds{job="bad", instance="new"}', values: '3600x100'}
      - {series: 'fated_backup_restorable_timestamp_seconds{job="alone", instance="a"}', values: '9000000x100'}
      - {series: 'fated_backup_verified_timestamp_seconds{job="alone", instance="a"}', values: '9000000x100'}
      - {series: 'fated_backup_interval_seconds{job="alone", instance="a"}', values: '3600x100'}
      - {series: 'fated_backup_restorable_timestamp_seconds{job="good", instance="a"}', values: '9000000+60x100'}
      - {series: 'fated_backup_verified_timestamp_seconds{job="good", instance="a"}', values: '9000000+60x100'}
      - {series: 'fated_backup_interval_seconds{job="good", instance="a"}', values: '3600x100'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedBackupBehind", alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="FatedBackupBehind", alertstate="firing", job="bad", severity="critical"}', value: 1}
          - {labels: 'ALERTS{alertname="FatedBackupBehind", alertstate="firing", job="alone", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="FatedBackupUnverified", alertstate="firing"}
        eval_time: 95m
        exp_samples:
          - {labels: 'ALERTS{alertname="FatedBackupUnverified", alertstate="firing", job="bad", severity="warning"}', value: 1}
          - {labels: 'ALERTS{alertname="FatedBackupUnverified", alertstate="firing", job="alone", severity="warning"}', value: 1}
  # FatedBackupIncomplete: a gap before the first scrape.
  - interval: 1m
    input_series:
      - {series: 'fated_backup_gaps_total{job="a", instance="bad"}', values: '1x70'}
      - {series: 'fated_backup_damaged_files_total{job="a", instance="bad"}', values: '0x70'}
      - {series: 'process_start_time_seconds{job="a", instance="bad"}', values: '0x70'}
      - {series: 'fated_backup_gaps_total{job="a", instance="good"}', values: '0x70'}
      - {series: 'fated_backup_damaged_files_total{job="a", instance="good"}', values: '0x70'}
      - {series: 'process_start_time_seconds{job="a", instance="good"}', values: '0x70'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedBackupIncomplete", alertstate="firing"}
        eval_time: 10m
        exp_samples: [{labels: 'ALERTS{alertname="FatedBackupIncomplete", alertstate="firing", job="a", instance="bad", severity="warning"}', value: 1}]
      - {expr: 'ALERTS{alertname="FatedBackupIncomplete", alertstate="firing"}', eval_time: 65m, exp_samples: []}
  # FatedRefillStuck: a member that restarts every five minutes.
  - interval: 1m
    input_series:
      - {series: 'fated_member_refilling{job="a", instance="bad"}', values: '1x3 stale 1x3 stale 1x3 stale 1x3'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedRefillStuck", alertstate="firing"}
        eval_time: 15m
        exp_samples: [{labels: 'ALERTS{alertname="FatedRefillStuck", alertstate="firing", job="a", instance="bad", severity="critical"}', value: 1}]
  # FatedMemberLags: one entry a minute. One member has stopped applying them, the other has restarted.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_proposals_committed_total{job="a", instance="good"}', values: '0+1x20'}
      - {series: 'etcd_server_proposals_applied_total{job="a", instance="good"}', values: '0+1x7 stale _x7 5 17+1x3'}
      - {series: 'etcd_server_proposals_applied_total{job="a", instance="bad"}', values: '0x20'}
    promql_expr_test:
      - expr: ALERTS{alertname="FatedMemberLags", alertstate="firing"}
        eval_time: 17m
        exp_samples: [{labels: 'ALERTS{alertname="FatedMemberLags", alertstate="firing", job="a", instance="bad", severity="warning"}', value: 1}]
  # FatedMemberLags: two idle clusters of different age have the same job.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_proposals_committed_total{namespace="old", job="a", instance="old"}', values: '90000x20'}
      - {series: 'etcd_server_proposals_applied_total{namespace="old", job="a", instance="old"}', values: '90000x20'}
      - {series: 'etcd_server_proposals_committed_total{namespace="new", job="a", instance="new"}', values: '10x20'}
      - {series: 'etcd_server_proposals_applied_total{namespace="new", job="a", instance="new"}', values: '10x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="FatedMemberLags", alertstate="firing"}', eval_time: 10m, exp_samples: []}
  # FatedStoreFillsUp: a new cluster imports a fifth of its quota.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_quota_backend_bytes{job="a", instance="good"}', values: '1000x70'}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="a", instance="good"}', values: '0+40x5 200x65'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="FatedStoreFillsUp", alertstate="firing"}', eval_time: 20m, exp_samples: []}
      - {expr: 'ALERTS{alertname="FatedStoreFillsUp", alertstate="firing"}', eval_time: 60m, exp_samples: []}

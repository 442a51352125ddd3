# Alert rules for Prometheus. Those without a metric `fated_*` also work for etcd.
# The label `job` identifies a cluster: scrape each cluster with a job of its own. In
# Kubernetes, clusters in different namespaces may have the same job.
groups:
  - name: fated
    rules:
      # Availability.
      - alert: FatedNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} knows no leader"
          runbook: >-
            Cause: fewer than half of the members reach each other, or their disks stand still. Writes and
            linearizable reads fail until there is a leader. Remedy: start the members that are down and mend the
            network between them. If a majority is permanently lost, stop all members and compare the line "last entry"
            of fatedutl doctor. Start the member with the highest term, and among equals the highest index, with
            --force-new-cluster.
      - alert: FatedMemberMissing
        expr: >-
          max by (namespace, job) (sum by (namespace, job, instance) (etcd_network_known_peers))
          > count by (namespace, job) (etcd_server_has_leader)
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} members, and not all of them show their metrics"
          runbook: >-
            Cause: a member is down, or Prometheus does not reach it. The cluster can lose fewer others than usual.
            Remedy: look at the member's log and start it; if its disk is lost, start it with an empty data directory
            and --wal-dir, and with --join if its flags name no other member; if it runs, put it on the list that
            Prometheus scrapes.
      # The range distinguishes a cluster from the jobs of other programs. The second case covers
      # targets that have left the service discovery, such as pods that are not scheduled.
      - alert: FatedClusterMissing
        expr: >-
          max by (namespace, job) (up) == 0
          and on (namespace, job) last_over_time(etcd_server_has_leader[7d])
          or (max by (namespace, job) (last_over_time(etcd_server_has_leader[1d]))
          unless on (namespace, job) etcd_server_has_leader)
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "No member of {{ $labels.job }} shows its metrics"
          runbook: >-
            Cause: all members are down, or Prometheus does not reach them, for example because a certificate has
            expired. No other alert can fire meanwhile. Remedy: read the error on the page Targets of Prometheus, and
            the logs of the members. If you have deleted the cluster, silence this alert for a day.
      - alert: FatedPeerUnreachable
        expr: etcd_network_active_peers == 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} does not reach the member {{ $labels.Remote }}"
          runbook: >-
            Cause: that member is down, a firewall closes the port for members (2380), or a certificate between
            members has ended. Remedy: "rejected connection on peer endpoint" in the log of either side names the
            reason; without that line, look at the network between the two. If either side logs "ignoring a member" or
            "ignoring a leader", that member has another history: copy its data directory, and see "Two histories" in
            docs/operating.md.
      # Each start resets the pending time of the alerts about missing members.
      - alert: FatedMemberRestartsOften
        expr: >-
          changes(process_start_time_seconds[30m]) >= 4
          and on (namespace, job, instance) last_over_time(etcd_server_has_leader[30m])
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has started {{ $value }} times in 30 minutes"
          runbook: >-
            Cause: the member exceeds its memory limit, fails its liveness probe or crashes.
            Remedy: read the end of its log before each start, and the log of its supervisor.
      - alert: FatedAlarmRaised
        expr: etcd_debugging_server_alarms == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has the alarm {{ $labels.alarm_type }} for the member {{ $labels.server_id }}"
          runbook: >-
            Cause: NOSPACE says that the store has reached its quota, and writes are refused; CORRUPT says that the data
            of the members differ and none has a majority. Remedy for NOSPACE: compact history, delete keys or raise
            --quota-backend-bytes. For the member 6d6f7665, delete nothing: `fatedctl move` has raised the alarm, so
            send the clients to the new cluster once the move is complete. Remedy for CORRUPT: stop all members, keep
            their data, and follow "state hashes differ between members" in docs/troubleshooting.md, because recent
            backups may have the wrong state.
      - alert: FatedLeaderChangesOften
        expr: max by (namespace, job) (increase(etcd_server_leader_changes_seen_total[15m])) >= 4
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has changed its leader {{ $value | humanize }} times in 15 minutes"
          runbook: >-
            Cause: heartbeats come too late, because of a slow disk, a network that loses packets, or a machine without
            processor time to spare. Remedy: see which of the alerts about disks and round trips fire too. Between
            distant places, raise --heartbeat-interval above the round trip and --election-timeout to ten times that.

      # Damaged data.
      - alert: FatedMemberRepaired
        expr: fated_member_repairs_last_hour > 0
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has replaced damaged data in {{ $labels.data_dir }}"
          runbook: >-
            Cause: the store or the log differed from what the member had written. It has copied the data from the
            other members. Remedy: read the reason in its log, and look for errors of that disk in the kernel log.
      # The last case covers a pod that was created again, because its new address starts a new series.
      - alert: FatedDamageRepeats
        expr: >-
          fated_member_repairs_last_hour > 1 or increase(fated_member_repairs_total[7d]) > 2.5
          or fated_member_repairs_total - on (namespace, job, pod) group_left
          min by (namespace, job, pod) (min_over_time(fated_member_repairs_total{pod!=""}[7d])) > 2
        labels:
          severity: critical
        annotations:
          summary: "The disk with {{ $labels.data_dir }} at {{ $labels.instance }} of {{ $labels.job }} damages data repeatedly"
          runbook: >-
            Cause: a failing disk, controller or memory module, or another program that writes to this directory. After
            three repairs in an hour, the member delays further ones. Remedy: replace the disk or the machine, and start
            the member with an empty data directory and --wal-dir, and with --join if its flags name no other member.
            Keep the old disk until the member is refilled, because it may have the only copy of some writes.
      - alert: FatedFilesLost
        expr: fated_disk_files_lost == 1
        labels:
          severity: critical
        annotations:
          summary: "Files of {{ $labels.instance }} of {{ $labels.job }} were deleted, moved or truncated while it runs"
          runbook: >-
            Cause: a command or another program has changed the data directory or --wal-dir. The member serves from its
            open files until it needs a new one, and its next start lacks them. Its log names the path. Remedy: if other
            members have the data, restart it, with --join if its flags name no other member. Otherwise do not restart
            it: stop the writers, and run `fatedctl snapshot save FILE` at once.
      # The range keeps the alert pending while the member restarts.
      - alert: FatedRefillStuck
        expr: last_over_time(fated_member_refilling[5m]) == 1
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has lost data and still does not vote"
          runbook: >-
            Cause: the member was damaged or lost its directory, and no leader has refilled it. The cluster can lose
            fewer others than usual. Remedy: start all other members, and do not stop any. If a majority has lost its
            data, follow "No good copy is left" in docs/operating.md before you use --force-new-cluster, because
            member/damaged-* may have the only copy of the last writes.
      - alert: FatedTwoHistories
        expr: fated_network_peer_foreign == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has another history than the member {{ $labels.From }}"
          runbook: >-
            Cause: the cluster was founded again or forced while a member was away. That member may have the only copy
            of the earlier data. Remedy: copy its data directory before you follow the remedy of any other alert. Then
            choose one history, as "Two histories" in docs/operating.md describes.
      - alert: FatedStoresDiffer
        expr: fated_store_peer_differs == 1
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} stores other records than the member {{ $labels.From }}"
          runbook: >-
            Cause: the memory or a bug has changed a record of one member. No majority that includes the leader has
            equal records.
            Remedy: save a snapshot of each running member before you start a stopped one, which may copy a wrong
            leader. Then see "the stored records of another member differ" in docs/troubleshooting.md.
      # The ranges cover an outage before the new start. The id is 0 while a member is empty.
      # It stays 0 in a cluster from etcd or an earlier release, so the second case compares revisions.
      - alert: FatedHistoryReplaced
        expr: >-
          max by (namespace, job) (max_over_time(fated_server_history_id[1d]))
          > min by (namespace, job) (min_over_time((fated_server_history_id > 0)[1d:1m]))
          or (min by (namespace, job) (fated_server_history_id) > 0
          and max by (namespace, job) (etcd_debugging_mvcc_current_revision)
          < max by (namespace, job)
          (max_over_time((etcd_debugging_mvcc_current_revision and fated_server_history_id == 0)[1d:1m])))
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} was founded again or restored within the last day"
          runbook: >-
            Cause: the only member or a majority has started with an empty data directory, for example without its
            volume, and serves without the earlier keys. Remedy: stop the clients, and keep the former volumes and the
            directories of members that are down, because they may have the only copy. Start with those data, as
            "Two histories" in docs/operating.md describes, or restore a backup. If you have restored or replaced the
            cluster, silence this alert for a day.
      - alert: FatedScrubOverdue
        expr: >-
          time() - fated_scrub_last_success_timestamp_seconds
          > 2 * (fated_scrub_interval_seconds > 0) + 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has not verified its data for {{ $value | humanizeDuration }}"
          runbook: >-
            Cause: the scrub lacks a resource, such as file descriptors, or reads too slowly for the size of the store.
            Damage in data that no client reads stays undetected. Remedy: look for "cannot complete the scrub" in the
            log, or raise --scrub-bytes-per-second.

      # Continuous backups.
      # The range detects a cluster that was restarted without its backup. The timestamp is 0 after a start.
      # A constant time in the future is from a wrong clock, and would hide those of later leaders.
      - alert: FatedBackupBehind
        expr: >-
          time() - max by (namespace, job) (
          (fated_backup_restorable_timestamp_seconds
          unless (fated_backup_restorable_timestamp_seconds > time()
          and changes(fated_backup_restorable_timestamp_seconds[5m]) == 0))
          or 0 * fated_backup_restorable_timestamp_seconds) > 120
          and on (namespace, job) max_over_time(fated_backup_interval_seconds[1d]) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ if gt $value 1e9 }}no member of {{ $labels.job }} reports a restorable moment{{ else -}}
            the newest restorable moment of {{ $labels.job }} is {{ $value | humanizeDuration }} old{{ end }}
          runbook: >-
            Cause: the leader cannot write to the target of the backup, or runs without --backup-url. Changes since that
            moment would be lost with the cluster. Remedy: look for "the backup has failed" in the log of the leader.
            If you have disabled the backup, silence this alert for a day.
      - alert: FatedBackupFails
        expr: sum by (namespace, job) (increase(fated_backup_failures_total[30m])) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "the backup of {{ $labels.job }} has had failures for more than an hour"
          runbook: >-
            Cause: if FatedBackupBehind does not fire, usually only the snapshots fail, because the disk of the leader
            is nearly full or the target rejects large files. A restore then needs every file since the last snapshot,
            and none of them expires. Or the target refuses to delete expired files, so that the
            backup grows. Remedy: look for "the backup has failed" in the log of the leader.
      # A member often finds a gap before its first scrape, so that no increase is recorded.
      - alert: FatedBackupIncomplete
        expr: >-
          increase(fated_backup_gaps_total[1h]) + increase(fated_backup_damaged_files_total[1h]) > 0
          or (fated_backup_gaps_total + fated_backup_damaged_files_total > 0
          and time() - process_start_time_seconds < 3600)
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has found a gap or a damaged file in the backup"
          runbook: >-
            Cause: changes were compacted before they could be uploaded, the clock of the leader is more than a minute
            behind the end of the backup, or the target has lost or changed a file. Some
            earlier moments cannot be restored; a new snapshot covers the current state. Remedy: `fatedutl backup verify`
            lists the ranges that remain. Check the target and its lifecycle rules.
      - alert: FatedBackupUnverified
        expr: >-
          time() - max by (namespace, job) ((
          (fated_backup_verified_timestamp_seconds
          unless (fated_backup_verified_timestamp_seconds > time()
          and changes(fated_backup_verified_timestamp_seconds[1h]) == 0))
          or 0 * fated_backup_verified_timestamp_seconds)
          and fated_backup_interval_seconds > 0) > 3600
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ if gt $value 1e9 }}no member of {{ $labels.job }} reports a verified backup{{ else -}}
            the backup of {{ $labels.job }} was last read back {{ $value | humanizeDuration }} ago{{ end }}
          runbook: >-
            Cause: the leader cannot read from the target, or cannot replace a damaged file. Expired files are not
            deleted meanwhile. Remedy: look for "the backup has failed" in the log of the leader, and check its
            permissions.

      # Errors and latency of client requests.
      # A call ends as Canceled if the client's deadline comes first. For locks and streams, that is normal.
      # So are a login while authentication is disabled, and a query for the leader of an election without one.
      - alert: FatedRequestsFail
        expr: >-
          100 * sum by (namespace, job, grpc_service, grpc_method)
          (rate(grpc_server_handled_total{grpc_code=~"ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m])
          or rate(grpc_server_handled_total{grpc_code="FailedPrecondition", grpc_method!="Authenticate"}[5m])
          or rate(grpc_server_handled_total{grpc_code="Unknown", grpc_method!="Leader"}[5m])
          or rate(grpc_server_handled_total{grpc_code="Canceled", grpc_type="unary", grpc_service=~"etcdserverpb.(KV|Lease)"}[5m]))
          / sum by (namespace, job, grpc_service, grpc_method) (rate(grpc_server_handled_total[5m])) > 5
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanize }} % of calls of {{ $labels.grpc_method }} fail in {{ $labels.job }}"
          runbook: >-
            Cause: Unavailable and DeadlineExceeded mean that there is no leader or that disks are slow;
            ResourceExhausted means that the store is full or that requests come faster than they are applied.
            Remedy: the label grpc_code of grpc_server_handled_total says which it is, and the alerts about leaders,
            disks and space say why.
      - alert: FatedRequestsSlow
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, instance, type, le)
          (rate(etcd_server_request_duration_seconds_bucket{type!="Compaction"}[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "One in a hundred requests of type {{ $labels.type }} takes {{ $value | humanizeDuration }} at {{ $labels.instance }}"
          runbook: >-
            Cause: a slow disk or network for writes; ranges over very many keys for reads. Remedy: `fatedctl why`
            names the cause, the member and the prefix of slow requests.
      - alert: FatedProposalsFail
        expr: rate(etcd_server_proposals_failed_total[15m]) > 0.01
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Writes through {{ $labels.instance }} of {{ $labels.job }} fail in consensus"
          runbook: >-
            Cause: the leader has changed while writes were on their way, or a majority could not be reached. Remedy:
            the same as for FatedNoLeader and FatedLeaderChangesOften. Clients do not know whether such a write
            holds, and have to look.
      - alert: FatedMemberLags
        expr: >-
          max by (namespace, job) (etcd_server_proposals_committed_total offset 2m)
          - on (namespace, job) group_right etcd_server_proposals_applied_total > 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is more than two minutes behind, by {{ $value | humanize }} entries"
          runbook: >-
            Cause: its disk or machine is slower than those of the others, or it has just come back and catches up.
            The member lacks recent writes, so its serializable reads are old. Remedy: wait if the
            number falls; otherwise compare its disk figures with those of the others.
      - alert: FatedWatchesBehind
        expr: etcd_debugging_mvcc_slow_watcher_total > 0
        for: 30m
        labels:
          severity: info
        annotations:
          summary: "{{ $value }} watches at {{ $labels.instance }} of {{ $labels.job }} have been behind for long"
          runbook: >-
            Cause: clients take events more slowly than they happen. They lose nothing until a compaction overtakes
            them; then their watch ends. Remedy: watch a narrower prefix, or give the client more processor time.

      # Latency of disks and network.
      - alert: FatedLogSyncSlow
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, instance, le)
          (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Syncing the log takes {{ $value | humanizeDuration }} at {{ $labels.instance }} of {{ $labels.job }}"
          runbook: >-
            Cause: the disk is slow, shared with others that write much, or close to failure. Each write waits for
            it. Remedy: put --data-dir or --wal-dir on an SSD of its own; in a cloud, look for a limit on operations
            a second that has been reached.
      - alert: FatedCommitsSlow
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, instance, le)
          (rate(etcd_disk_backend_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Commits to the store take {{ $value | humanizeDuration }} at {{ $labels.instance }} of {{ $labels.job }}"
          runbook: >-
            Cause: a slow disk, as for FatedLogSyncSlow, or very large values that are written often. Remedy: a
            faster disk; smaller values.
      # The histograms above record only writes that have ended.
      - alert: FatedDiskHangs
        expr: fated_disk_write_pending_seconds > 30
        labels:
          severity: critical
        annotations:
          summary: "A disk write of {{ $labels.instance }} of {{ $labels.job }} has been pending for {{ $value | humanizeDuration }}"
          runbook: >-
            Cause: the disk has failed, a network volume is disconnected, or the file system is frozen. The member may
            still serve reads, but /livez fails after a minute. Remedy: look for errors of that disk in the kernel log,
            and reconnect or thaw the volume. If the disk has failed and the other members have a leader, start the
            member on another disk with an empty data directory and --wal-dir, and with --join if its flags name no
            other member.
      - alert: FatedRoundTripsSlow
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, instance, To, le)
          (rate(etcd_network_peer_round_trip_time_seconds_bucket[15m]))) > 0.15
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} waits {{ $value | humanizeDuration }} for the member {{ $labels.To }}"
          runbook: >-
            Cause: the network between the two is slow or full, or one machine has no processor time to spare. Remedy:
            move members closer together, or keep backups and other large transfers off their network.

      # Limited resources.
      - alert: FatedStoreNearQuota
        expr: 100 * etcd_mvcc_db_total_size_in_use_in_bytes / (etcd_server_quota_backend_bytes > 0) > 85
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "The store of {{ $labels.instance }} of {{ $labels.job }} has taken {{ $value | humanize }} % of its quota"
          runbook: >-
            Cause: many keys, large values, or history that nobody compacts. At 100 % writes are refused. Remedy: the
            page /ui counts keys by prefix and shows who fills the store; compact history, set
            --auto-compaction-retention, or raise --quota-backend-bytes. An etcd needs a defragmentation afterwards.
      # The offset excludes the first hour, in which an import would count as lasting growth.
      - alert: FatedStoreFillsUp
        expr: >-
          predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes[4h], 4 * 3600)
          > (etcd_server_quota_backend_bytes > 0) and etcd_server_quota_backend_bytes offset 1h
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "At its present growth the store of {{ $labels.instance }} of {{ $labels.job }} is full in four hours"
          runbook: >-
            Cause: a client writes new keys without end, or rewrites keys faster than history is compacted. Remedy:
            /ui counts keys by prefix; --audit-log tells who writes them. Have them deleted or bound to leases, and
            compact more often.
      - alert: FatedFilesRunOut
        expr: 100 * process_open_fds / process_max_fds > 80 and on (job, instance) etcd_server_has_leader
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has opened {{ $value | humanize }} % of the files that it may"
          runbook: >-
            Cause: very many clients, or clients that open connections and never close them. Later ones have to
            wait. Remedy: raise LimitNOFILE or ulimit -n, and look for the client with the most connections.
      - alert: FatedDiskNearlyFull
        expr: fated_disk_available_bytes < 1024 * 1024 * 1024
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk with the {{ $labels.directory }} of {{ $labels.instance }} of {{ $labels.job }} has {{ $value | humanize1024 }}B left"
          runbook: >-
            Cause: the store has grown, a slow reader holds a snapshot, or other files such as the audit log fill the
            file system. The member exits when it is full. Remedy: enlarge the file system, or delete files that are
            not in the data directory or in --wal-dir.
      - alert: FatedCertificateExpires
        expr: (fated_certificate_expiry_timestamp_seconds > 0) - time() < 14 * 24 * 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            A {{ $labels.listener }} certificate or CA of {{ $labels.instance }} of {{ $labels.job }}
            {{ if gt $value 0.0 }}expires in {{ $value | humanizeDuration }}{{ else }}has expired{{ end }}
          runbook: >-
            Cause: a certificate of the member or a CA in its trusted file was not renewed. New connections fail after
            the expiry. Links between members stay open, so they fail only at the next restart. Remedy: replace the
            file, or remove a CA that is no longer used; a restart is not needed. The log lines "a certificate expires
            soon" and "a certificate has expired" name the file.
      - alert: FatedCertificateFileInvalid
        expr: fated_certificate_files_invalid == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot load a changed {{ $labels.listener }} TLS file"
          runbook: >-
            Cause: a certificate, key, CA or revocation list was deleted or written incompletely, or a key does not
            match its certificate. The member keeps the earlier content, but its next start can fail. Remedy: correct
            the file before you restart the member. A warning in its log names the file and the reason.

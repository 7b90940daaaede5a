# Alerts for the jobs of prometheus.yml. A critical alert means that client requests are failing.
groups:
  - name: kvorum
    rules:
      - alert: KvorumDown
        expr: up{job=~"etcd|kvorum-proxy|kvorum-gateway"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: {{ $labels.job }} {{ $labels.instance }} is not responding'
          description: Check its log and restart it. Replace a member that has lost its data.

      # A member that waits responds to scrapes, but does not vote.
      - alert: KvorumNoMajority
        expr: >-
          2 * sum by (cluster) (0 * kvorum_member_waiting{job="etcd"} or on (cluster, instance) up{job="etcd"})
          <= count by (cluster) (up{job="etcd"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}: too few members are up for a quorum'
          description: Writes fail until more than half of the members are running and connected.

      - alert: KvorumNoLeader
        expr: etcd_server_has_leader{job="etcd"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}: {{ $labels.instance }} has no leader'
          description: The member cannot reach a quorum. Its log names the unreachable peers.

      - alert: KvorumLeaderChanges
        expr: max by (cluster) (increase(etcd_server_leader_changes_seen_total{job="etcd"}[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: {{ $value | printf "%.0f" }} leader changes in 15 minutes'
          description: CPU, disk or network latency is too high for the election timeout, or members keep failing.

      - alert: KvorumAlarm
        expr: max by (cluster, alarm_type, server_id) (etcd_debugging_server_alarms{job="etcd"}) > 0
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}: alarm {{ $labels.alarm_type }} of member {{ $labels.server_id }}'
          description: >-
            NOSPACE blocks writes that use space: compact, defragment, then run `etcdctl alarm disarm`.
            CORRUPT means that the member's data has diverged: replace the member, then disarm the alarm.

      - alert: KvorumStoreFailing
        expr: kvorum_store_failing{job="etcd"} == 1
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}: the store of {{ $labels.instance }} is corrupt or has I/O errors'
          description: >-
            `etcdctl endpoint status` names the file. Replace a corrupt member; otherwise free space or repair the disk.

      - alert: KvorumMemberWaiting
        expr: kvorum_member_waiting{job="etcd"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: {{ $labels.instance }} waits to enter a cluster'
          description: '`kvorumctl cluster status` and its log have the reason and the next step.'

      - alert: KvorumRepairBlocked
        expr: kvorum_repair_needed{job="etcd"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: {{ $labels.instance }} has damaged data, and its repair does not start'
          description: Its log has the reason, such as another repair, the daily limit or too few healthy voters.

      # A repair can finish between two scrapes, so the alert uses the leader's counter instead of the progress.
      - alert: KvorumMemberRepaired
        expr: >-
          sum by (cluster, step) (increase(kvorum_join_changes_total{job="etcd", step=~"damaged|replaced"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: a member was removed to be repaired in the last hour ({{ $labels.step }})'
          description: >-
            Its data was damaged, or it was replaced after it had lost its data. The leader's log names it. Check its disk.

      - alert: KvorumRepairStuck
        expr: max by (cluster, peer_url) (kvorum_repairs_in_progress{job="etcd"}) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: the member at {{ $labels.peer_url }} has not become a voter in 30 minutes'
          description: The cluster tolerates fewer failures meanwhile. Check that the member runs, and read its log.

      - alert: KvorumSpaceLow
        expr: >-
          etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd"} / (etcd_server_quota_backend_bytes{job="etcd"} > 0) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: {{ $labels.instance }} has used {{ $value | humanizePercentage }} of its quota'
          description: Delete keys and compact, or run kvorumctl cluster update --quota. Writes stop at the quota.

      - alert: KvorumSpaceEndsSoon
        expr: >-
          predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd"}[6h], 86400)
          > (etcd_server_quota_backend_bytes{job="etcd"} > 0)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: {{ $labels.instance }} will reach its quota within a day'
          description: Find the source of the writes, and check that history is compacted (--auto-compaction-retention).

      - alert: KvorumSlowDisk
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, le)
          (rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd"}[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: p99 WAL fsync latency of {{ $labels.instance }} is {{ $value | humanizeDuration }}'
          description: Every write waits for the fsync. Put the WAL on a faster or dedicated disk (--wal-dir).

      - alert: KvorumSlowNetwork
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, To, le)
          (rate(etcd_network_peer_round_trip_time_seconds_bucket{job="etcd"}[5m]))) > 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: p99 round-trip time from {{ $labels.instance }} to {{ $labels.To }} is {{ $value | humanizeDuration }}'
          description: If this latency is expected, raise --heartbeat-interval and --election-timeout.

      # A cluster that is not active rejects calls by design, including the probes of proxies.
      - alert: KvorumCallsFail
        expr: >-
          sum by (cluster, instance, grpc_service, grpc_method) (rate(grpc_server_handled_total{job="etcd",
          grpc_type="unary", grpc_code=~"Unknown|DeadlineExceeded|ResourceExhausted|Internal|Unavailable|DataLoss"}[5m]))
          / sum by (cluster, instance, grpc_service, grpc_method)
          (rate(grpc_server_handled_total{job="etcd", grpc_type="unary"}[5m])) > 0.05
          unless on (cluster, instance) min_over_time(kvorum_keyspace_state{job="etcd", state="active"}[5m]) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}: {{ $value | humanizePercentage }} of {{ $labels.grpc_method }} requests fail on {{ $labels.instance }}'
          description: The dashboard shows the status codes, and the member's log the reason.

      - alert: KvorumProcessSilent
        expr: kvorum_process_up{job="etcd"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: process {{ $labels.process }} of {{ $labels.instance }} is not responding'
          description: The process is overloaded or hung. Restart the member if /livez fails.

      - alert: KvorumAuditLogFailing
        expr: >-
          increase(kvorum_audit_log_write_errors_total{job=~"etcd|kvorum-proxy"}[10m]) > 0
          or increase(kvorum_audit_log_dropped_records_total{job=~"etcd|kvorum-proxy"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: {{ $labels.instance }} cannot write its audit log, or drops records'
          description: Requests continue. Check the disk of `--audit-log-path`; the server's log has the error.

      - alert: KvorumMemoryPressure
        expr: kvorum_memory_pressure{job=~"etcd|kvorum-proxy"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: {{ $labels.instance }} is short of memory for {{ $labels.purpose }}'
          description: Heavy calls wait or are rejected. Raise `--memory-limit`, or find the clients that cause the load.

      - alert: KvorumDescriptors
        expr: process_open_fds{job=~"etcd|kvorum-proxy"} / process_max_fds{job=~"etcd|kvorum-proxy"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors'
          description: Each client connection uses one. Raise the hard limit (LimitNOFILE= in the unit).

      - alert: KvorumReplicaLag
        expr: >-
          time() - max by (cluster) (kvorum_replica_caught_up_timestamp_seconds{job="etcd"}
          and on (cluster, instance) kvorum_keyspace_state{job="etcd", state="replica"} == 1) > 120
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: the replica is more than 2 minutes behind its source'
          description: A failover would lose these writes. Check that `kvorumctl replica follow` runs, and read its log.

      - alert: KvorumReplicaFailed
        expr: max by (cluster) (kvorum_replica_failed{job="etcd"}) == 1
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: replication has stopped'
          description: '`kvorumctl replica status` shows the reason. Seed the replica again from a new snapshot.'

      - alert: KvorumFrozen
        expr: max by (cluster) (kvorum_keyspace_state{job="etcd", state="frozen"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}: frozen by an unfinished cutover'
          description: Run `kvorumctl replica cutover` again to finish it, or `kvorumctl replica abort`.

      - alert: KvorumKeyspaceFull
        expr: max by (cluster, keyspace) (kvorum_keyspace_no_space{job="etcd", state!="retired"}) == 1
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}: keyspace {{ $labels.keyspace }} has exceeded its quota'
          description: Compact it and disarm its alarm, or raise its quota with `kvorumctl keyspace update`.

      - alert: KvorumKeyspaceFrozen
        expr: max by (cluster) (kvorum_keyspaces{job="etcd", state="frozen"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}: a keyspace is frozen by an unfinished move'
          description: Find it with `kvorumctl keyspace list`, and run the move again.

      - alert: KvorumKeyspaceReplicaLag
        expr: >-
          time() - max by (cluster) (kvorum_keyspaces_caught_up_timestamp_seconds{job="etcd"}
          and on (cluster, instance) kvorum_keyspaces{job="etcd", state="replica"} > 0) > 120
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: the replica of a keyspace is more than 2 minutes behind its source'
          description: Find it with `kvorumctl keyspace list`, and check that its replicator runs.

      - alert: KvorumKeyspacesUnmonitored
        expr: >-
          max by (cluster) (kvorum_keyspaces{job="etcd", state="active"}) > 0
          unless on (cluster) kvorum_keyspace_used_bytes{job="etcd"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: the scraper does not get the metrics of keyspaces'
          description: Scrape a plain HTTP `--listen-metrics-urls`, or use the certificate of a user with the root role.

      # Also fires without the metric: while the scrape fails, and for a week after its target has disappeared.
      - alert: KvorumBackupStale
        expr: >-
          count by (cluster) (count_over_time(up{job="kvorum-backup"}[7d]))
          unless on (cluster) abs(time() - (kvorum_backup_restorable_timestamp_seconds{job="kvorum-backup"} > 0)) <= 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: the backup has no restorable moment in the last 2 minutes'
          description: Check that `kvorumctl backup follow` runs. Its log names the store, member or clock that fails.

      # A process that starts after an outage counts its gap before the first scrape, so the counter shows no increase.
      # The members remember a backup until `kvorumctl backup forget`, so this needs no scrape of the backup.
      - alert: KvorumBackupMissing
        expr: min by (cluster) (kvorum_backup_silence_seconds{job="etcd"}) > 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: the cluster expects a continuous backup, but none reports'
          description: Check that `kvorumctl backup follow` runs. If it was removed on purpose, run `kvorumctl backup forget`.

      - alert: KvorumBackupGap
        expr: >-
          count by (cluster) (
            increase(kvorum_backup_gaps_total{job="kvorum-backup"}[1h]) > 0
            or kvorum_backup_gaps_total{job="kvorum-backup"} > 0 unless (
              max_over_time(kvorum_backup_gaps_total{job="kvorum-backup"}[10m] offset 1h) > 0
              unless resets(kvorum_backup_uploaded_bytes_total{job="kvorum-backup"}[70m]) > 0))
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: the backup has a new gap'
          description: See `kvorumctl backup list`. Unless the source was restored, retain more history before compaction.

      - alert: KvorumBackupUnconfirmedSource
        expr: max by (cluster) (kvorum_backup_unconfirmed_source{job="kvorum-backup"}) == 1
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: the backup cannot prove that its source is the same cluster, and prunes nothing'
          description: If the cluster has its data, restart `kvorumctl backup follow` with `--confirm-source`.

      - alert: KvorumBackupDamaged
        expr: max by (cluster) (kvorum_backup_damaged{job="kvorum-backup"}) == 1
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: the verification of the backup has found damage'
          description: The backup takes a new base. Its log names the damage, and `kvorumctl backup verify` lists all.

      - alert: KvorumBackupVerificationOverdue
        expr: max by (cluster) (kvorum_backup_verification_overdue{job="kvorum-backup"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: the verification of the backup is overdue'
          description: The log of `kvorumctl backup follow` has the cause, such as a lack of space in its TMPDIR.

      - alert: KvorumBackupStoreFull
        expr: max by (cluster) (kvorum_backup_store_full{job="kvorum-backup"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: the store of the backup is full'
          description: New writes are not backed up. Add space, or shorten `--retention`.

      - alert: KvorumBackupTakeoverBlocked
        expr: kvorum_backup_takeover_blocked{job="kvorum-backup"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: the waiting backup {{ $labels.instance }} could not take over'
          description: Give it the retention and the encryption keys of the active instance. Its log names the difference.

      - alert: KvorumBackupLoginRejected
        expr: max by (cluster) (increase(kvorum_backup_rejected_logins_total{job="kvorum-backup"}[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: the cluster rejects the login of its backup'
          description: Restart `kvorumctl backup follow` with the current password of a user with the root role.

      - alert: KvorumIdentityConflict
        expr: max by (keyspace) (kvorum_grpc_proxy_identity_conflicts{job="kvorum-proxy"}) > 0
        labels: {severity: critical}
        annotations:
          summary: 'keyspace {{ $labels.keyspace }} has an identity that another cluster also claims'
          description: Its clients are rejected. The proxy's log names it; remove it with `kvorumctl keyspace update`.

      - alert: KvorumProxyCutOff
        expr: kvorum_grpc_proxy_endpoint_serving{job="kvorum-proxy"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}: proxy {{ $labels.instance }} cannot reach any member'
          description: The proxy logs each failed endpoint with the reason.

      - alert: KvorumTenantLimited
        expr: sum by (cluster, tenant, limit) (rate(kvorum_grpc_proxy_tenant_refused_total{job="kvorum-proxy"}[5m])) > 1
        for: 10m
        labels: {severity: info}
        annotations:
          summary: '{{ $labels.cluster }}: tenant {{ $labels.tenant }} is over its limit of {{ $labels.limit }}'
          description: Raise the limit in the namespaces file, or ask the tenant to use less.

      - alert: KvorumProxyOperatorLoginRejected
        expr: kvorum_grpc_proxy_operator_login_rejected{job="kvorum-proxy"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'a cluster rejects the operator login of proxy {{ $labels.instance }}'
          description: >-
            The proxy's operator password is wrong, or its user lacks the root role, so keyspace tenants are cut off.
            The security manual shows how to rotate the password.

      # The delay covers a rotation, during which a certificate and its key may not match.
      - alert: KvorumCertificateExpiring
        expr: >-
          kvorum_certificate_expiry_timestamp_seconds{job=~"etcd|kvorum-proxy",
          file!~".*/fixtures/secret/(client|peer)[.]pem"} - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: {{ $labels.file }} of {{ $labels.instance }} expires within 14 days, or is unusable'
          description: Replace the file; no restart is needed. Remove a CA that is no longer in use from its bundle.

      # Certificates that last under a day have another state: healthy connections outlast them.
      - alert: KvorumClientCertificateExpiring
        expr: >-
          sum without (state) (kvorum_client_certificate_expiry_connections{job=~"etcd|kvorum-proxy",
          state=~"expiring|expired"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: clients of {{ $labels.instance }} have certificates that expire soon, or have expired'
          description: Find them with `kvorumctl client list --sort=expiry`, and renew them. A renewed client need only reconnect.

      - alert: KvorumClientUntrusted
        expr: kvorum_client_untrusted_connections{job=~"etcd|kvorum-proxy"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: clients of {{ $labels.instance }} have certificates from a CA that it no longer trusts'
          description: Their next connection will fail. Find them with `kvorumctl client list --old-ca`, and renew them.

      # A member issues these from the cluster secret for 7 days, and renews them when 4.7 days are left.
      - alert: KvorumCertificateNotRenewed
        expr: >-
          kvorum_certificate_expiry_timestamp_seconds{job="etcd",
          file=~".*/fixtures/secret/(client|peer)[.]pem"} - time() < 4 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}: {{ $labels.instance }} fails to renew {{ $labels.file }}, which expires within 4 days'
          description: Its log has the reason, usually an unreadable cluster secret or a full disk.

      # The first term is for the systemd timer, through node_exporter. The second is for the CronJob, through
      # kube-state-metrics: its last run has not succeeded. A CronJob that never has, has no series for that.
      - alert: KvorumSnapshotFailed
        expr: >-
          kvorum_snapshot_failed == 1
          or (kube_cronjob_status_last_schedule_time{cronjob="kvorum-snapshot"}
          unless kube_cronjob_status_last_successful_time >= kube_cronjob_status_last_schedule_time)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: 'the last scheduled snapshot of {{ or $labels.namespace $labels.instance }} has failed'
          description: Read `journalctl --unit kvorum-snapshot`, or the log of the job's pod.

      - alert: KvorumSnapshotStale
        expr: >-
          time() - (kvorum_snapshot_saved_timestamp_seconds
          or kube_cronjob_status_last_successful_time{cronjob="kvorum-snapshot"}) > 3 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.namespace $labels.instance }} has saved no snapshot for 3 hours'
          description: Check that kvorum-snapshot.timer is enabled or the CronJob is not suspended, and read its log.

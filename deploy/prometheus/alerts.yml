# Alerting rules. The first group has the names, thresholds and meaning of etcd's alerts, so runbooks
# written for etcd apply. The second group is specific to Orrery. `runbook` is a path in Orrery's
# repository. `make prometheus-test` tests the rules against a real cluster.
#
# The rules select jobs whose name contains "etcd" or "orrery", and treat each job as one cluster. If
# a job contains several clusters, aggregate by a label that distinguishes them.
#
# etcdGRPCRequestsSlow requires members that run with --metrics=extensive.
groups:
  - name: etcd
    rules:
      - alert: etcdMembersDown
        expr: |
          max without (endpoint) (
              sum without (instance) (up{job=~".*(etcd|orrery).*"} == bool 0)
            or
              count without (To) (
                sum without (instance) (
                  rate(etcd_network_peer_sent_failures_total{job=~".*(etcd|orrery).*"}[2m])
                ) > 0.01
              )
          ) > 0
        for: 20m
        labels:
          severity: warning
        annotations:
          summary: Members of {{ $labels.job }} are down.
          description: >-
            {{ $value }} members of {{ $labels.job }} are unreachable from Prometheus or their
            peers. The cluster tolerates fewer failures until they return.
          runbook: docs/recover/troubleshooting.md#etcdmembersdown

      - alert: etcdInsufficientMembers
        expr: |
          sum without (instance) (up{job=~".*(etcd|orrery).*"} == bool 1)
            < (count without (instance) (up{job=~".*(etcd|orrery).*"}) + 1) / 2
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: Cluster {{ $labels.job }} has lost its quorum.
          description: >-
            Only {{ $value }} members of {{ $labels.job }} are up. Without a quorum, writes and
            linearizable reads fail.
          runbook: docs/recover/troubleshooting.md#etcdinsufficientmembers

      - alert: etcdNoLeader
        expr: etcd_server_has_leader{job=~".*(etcd|orrery).*"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A member of {{ $labels.job }} has no leader.
          description: >-
            {{ $labels.instance }} of {{ $labels.job }} is partitioned, or the cluster has no
            leader. It cannot serve writes or linearizable reads.
          runbook: docs/recover/troubleshooting.md#etcdnoleader

      - alert: etcdHighNumberOfLeaderChanges
        expr: |
          increase(
            (
                max without (instance) (
                  etcd_server_leader_changes_seen_total{job=~".*(etcd|orrery).*"}
                )
              or
                0 * absent(etcd_server_leader_changes_seen_total{job=~".*(etcd|orrery).*"})
            )[15m:1m]
          ) >= 4
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The leader of {{ $labels.job }} changes frequently.
          description: >-
            {{ $labels.job }} had {{ $value }} leader changes in 15 minutes. Check peer round-trip
            times, fsync latency and CPU usage.
          runbook: docs/recover/troubleshooting.md#etcdhighnumberofleaderchanges

      - alert: etcdHighNumberOfFailedGRPCRequests
        expr: |
          100
            * sum without (grpc_type, grpc_code) (
                rate(grpc_server_handled_total{
                  job=~".*(etcd|orrery).*",
                  grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"
                }[5m])
              )
            / sum without (grpc_type, grpc_code) (
                rate(grpc_server_handled_total{job=~".*(etcd|orrery).*"}[5m])
              )
            > 1
        for: 10m
        labels:
          severity: warning
        annotations: &failed_calls_annotations
          summary: gRPC requests to {{ $labels.job }} are failing.
          description: >-
            {{ $value | printf "%.1f" }}% of {{ $labels.grpc_method }} requests fail on
            {{ $labels.instance }} of {{ $labels.job }}.
          runbook: docs/recover/troubleshooting.md#etcdhighnumberoffailedgrpcrequests

      - alert: etcdHighNumberOfFailedGRPCRequests
        expr: |
          100
            * sum without (grpc_type, grpc_code) (
                rate(grpc_server_handled_total{
                  job=~".*(etcd|orrery).*",
                  grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"
                }[5m])
              )
            / sum without (grpc_type, grpc_code) (
                rate(grpc_server_handled_total{job=~".*(etcd|orrery).*"}[5m])
              )
            > 5
        for: 5m
        labels:
          severity: critical
        annotations: *failed_calls_annotations

      - alert: etcdGRPCRequestsSlow
        expr: |
          histogram_quantile(
            0.99,
            sum without (grpc_type) (
              rate(grpc_server_handling_seconds_bucket{
                job=~".*(etcd|orrery).*", grpc_type="unary", grpc_method!="Defragment"
              }[5m])
            )
          ) > 0.15
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: gRPC requests to {{ $labels.job }} are slow.
          description: >-
            The p99 latency of {{ $labels.grpc_method }} is {{ $value | humanizeDuration }} on
            {{ $labels.instance }} of {{ $labels.job }}.
          runbook: docs/recover/troubleshooting.md#etcdgrpcrequestsslow

      - alert: etcdMemberCommunicationSlow
        expr: |
          histogram_quantile(
            0.99,
            rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~".*(etcd|orrery).*"}[5m])
          ) > 0.15
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Peer communication in {{ $labels.job }} is slow.
          description: >-
            The p99 round-trip time from {{ $labels.instance }} to member {{ $labels.To }} is
            {{ $value | humanizeDuration }}. This can be normal between regions.
          runbook: docs/recover/troubleshooting.md#etcdmembercommunicationslow

      - alert: etcdHighNumberOfFailedProposals
        expr: rate(etcd_server_proposals_failed_total{job=~".*(etcd|orrery).*"}[15m]) > 5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Writes to {{ $labels.job }} are failing.
          description: >-
            {{ $value | printf "%.1f" }} proposals per second fail on {{ $labels.instance }} of
            {{ $labels.job }}, usually because there is no leader.
          runbook: docs/recover/troubleshooting.md#etcdhighnumberoffailedproposals

      - alert: etcdHighFsyncDurations
        expr: |
          histogram_quantile(
            0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*(etcd|orrery).*"}[5m])
          ) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations: &sync_annotations
          summary: A member of {{ $labels.job }} has high fsync latency.
          description: >-
            The p99 fsync latency of the Raft log is {{ $value | humanizeDuration }} on
            {{ $labels.instance }} of {{ $labels.job }}. Writes wait for fsync.
          runbook: docs/recover/troubleshooting.md#etcdhighfsyncdurations

      - alert: etcdHighFsyncDurations
        expr: |
          histogram_quantile(
            0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*(etcd|orrery).*"}[5m])
          ) > 1
        for: 10m
        labels:
          severity: critical
        annotations: *sync_annotations

      - alert: etcdHighCommitDurations
        expr: |
          histogram_quantile(
            0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*(etcd|orrery).*"}[5m])
          ) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A member of {{ $labels.job }} has high store commit latency.
          description: >-
            The p99 latency of writing a batch to the store is {{ $value | humanizeDuration }} on
            {{ $labels.instance }} of {{ $labels.job }}.
          runbook: docs/recover/troubleshooting.md#etcdhighcommitdurations

      - alert: etcdDatabaseQuotaLowSpace
        expr: |
          100
            * last_over_time(etcd_mvcc_db_total_size_in_bytes{job=~".*(etcd|orrery).*"}[5m])
            / last_over_time(etcd_server_quota_backend_bytes{job=~".*(etcd|orrery).*"}[5m])
            > 95
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: The space quota of {{ $labels.job }} is nearly exhausted.
          description: >-
            {{ $labels.instance }} of {{ $labels.job }} uses {{ $value | printf "%.0f" }}% of its
            quota. At 100%, it raises NOSPACE and writes that need space are rejected. Compact and
            defragment, or raise --quota-backend-bytes.
          runbook: docs/recover/troubleshooting.md#etcddatabasequotalowspace

      - alert: etcdExcessiveDatabaseGrowth
        expr: |
          predict_linear(etcd_mvcc_db_total_size_in_bytes{job=~".*(etcd|orrery).*"}[4h], 4 * 60 * 60)
            > etcd_server_quota_backend_bytes{job=~".*(etcd|orrery).*"}
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The store of {{ $labels.job }} is growing quickly.
          description: >-
            At the growth rate of the last 4 hours, {{ $labels.instance }} of {{ $labels.job }} will
            exceed its quota within 4 hours.
          runbook: docs/recover/troubleshooting.md#etcdexcessivedatabasegrowth

      - alert: etcdDatabaseHighFragmentationRatio
        expr: |
          last_over_time(etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*(etcd|orrery).*"}[5m])
            / last_over_time(etcd_mvcc_db_total_size_in_bytes{job=~".*(etcd|orrery).*"}[5m])
            < 0.5
          and
          etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*(etcd|orrery).*"} > 100 * 1024 * 1024
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The store of {{ $labels.job }} is fragmented.
          description: >-
            Only {{ $value | humanizePercentage }} of the store is in use on {{ $labels.instance }}
            of {{ $labels.job }}. The space is reclaimed over time, or immediately by etcdctl
            defrag.
          runbook: docs/recover/troubleshooting.md#etcddatabasehighfragmentationratio

  - name: orrery
    rules:
      - alert: orreryAlarm
        expr: etcd_debugging_server_alarms{job=~".*(etcd|orrery).*"} > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Alarm {{ $labels.alarm_type }} is active in {{ $labels.job }}.
          description: >-
            Member {{ $labels.server_id }} has raised {{ $labels.alarm_type }}. NOSPACE: writes that
            need space are rejected. CORRUPT: members have different data.
          runbook: docs/recover/troubleshooting.md#orreryalarm

      - alert: orrerySlowApply
        expr: rate(etcd_server_slow_apply_total{job=~".*(etcd|orrery).*"}[5m]) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A member of {{ $labels.job }} applies entries slowly.
          description: >-
            {{ $value | printf "%.1f" }} entries per second take longer than 0.1 s to apply on
            {{ $labels.instance }} of {{ $labels.job }}. Reads on this member wait for them.
          runbook: docs/recover/troubleshooting.md#orreryslowapply

      - alert: orreryMemberDegraded
        expr: |
          orrery_member_health{job=~".*(etcd|orrery).*", condition=~"starting|isolated|behind|.*-stalled"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A member of {{ $labels.job }} is degraded.
          description: >-
            {{ $labels.instance }} of {{ $labels.job }} is {{ $labels.condition }}. The cluster
            tolerates fewer failures until it recovers.
          runbook: docs/recover/troubleshooting.md#orrerymemberdegraded

      - alert: orreryBehind
        expr: |
          etcd_server_proposals_committed_total{job=~".*(etcd|orrery).*"}
            - etcd_server_proposals_applied_total{job=~".*(etcd|orrery).*"}
            > 5000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A member of {{ $labels.job }} has an apply backlog.
          description: >-
            {{ $labels.instance }} of {{ $labels.job }} has {{ $value }} committed entries that it
            has not applied. Above 5,000, a leader delays new writes and rejects them after 4 s.
          runbook: docs/recover/troubleshooting.md#orrerybehind

      - alert: orreryBackupBehind
        expr: orrery_backup_behind_seconds{job=~".*(etcd|orrery).*"} > 10
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The backup of {{ $labels.job }} is lagging.
          description: >-
            The last {{ $value | humanizeDuration }} of writes to {{ $labels.job }} are not in the
            backup. Run `orrery backup status` for the cause.
          runbook: docs/recover/troubleshooting.md#orrerybackupbehind

      - alert: orreryBackupTrialFailed
        expr: orrery_backup_trial_failed{job=~".*(etcd|orrery).*"} > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The backup of {{ $labels.job }} failed its restore test.
          description: >-
            Run `orrery backup status` for the cause. Old backup objects are not deleted until a
            restore test succeeds.
          runbook: docs/recover/troubleshooting.md#orrerybackuptrialfailed

      - alert: orreryBackupDependsOnLeader
        expr: orrery_backup_ineligible_members{job=~".*(etcd|orrery).*"} > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A leader change could stop the backup of {{ $labels.job }}.
          description: >-
            {{ $value }} members of {{ $labels.job }} cannot read the leader's backup. Their backup
            store or key is different or not configured.
          runbook: docs/recover/troubleshooting.md#orrerybackupdependsonleader

      - alert: orreryBackgroundJobPanicked
        expr: increase(orrery_background_panics_total{job=~".*(etcd|orrery).*"}[10m]) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A background task of {{ $labels.job }} panicked.
          description: >-
            A backup or migration task panicked on {{ $labels.instance }} and is being restarted.
            The member continues to serve. See its log for the panic message.
          runbook: docs/recover/troubleshooting.md#orrerybackgroundjobpanicked

      - alert: orreryStandbyFailing
        expr: orrery_standby_failing{job=~".*(etcd|orrery).*"} > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.job }} has diverged from its migration source.
          description: >-
            Cutover and rollback are unavailable. Run `orrery migrate show` for the cause and for
            any direct writes to the source.
          runbook: docs/recover/troubleshooting.md#orrerystandbyfailing

      - alert: orreryMemberDamaged
        expr: orrery_member_damaged{job=~".*(etcd|orrery).*"} > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: A member of {{ $labels.job }} has corrupt data.
          description: >-
            The data on {{ $labels.instance }} of {{ $labels.job }} is corrupt or differs from its
            peers', and the member has not rejoined. Its log shows the affected data and what it is
            waiting for.
          runbook: docs/recover/troubleshooting.md#orrerymemberdamaged

      - alert: orreryMasterKeyUnavailable
        expr: orrery_encryption_master_key_unavailable{job=~".*(etcd|orrery).*"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A member of {{ $labels.job }} could not restart.
          description: >-
            {{ $labels.instance }} of {{ $labels.job }} serves, but cannot reach the master key that
            it needs to open its data after a restart.
          runbook: docs/recover/troubleshooting.md#orrerymasterkeyunavailable

      - alert: orreryAuditLogFailing
        expr: orrery_audit_log_failing{job=~".*(etcd|orrery).*"} > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: A member of {{ $labels.job }} cannot write its audit log.
          description: >-
            {{ $labels.instance }} keeps compacted revisions until it can, and may lose events.
          runbook: docs/recover/troubleshooting.md#orreryauditlogfailing

      - alert: orreryAuditEventsDropped
        expr: increase(orrery_audit_dropped_events_total{job=~".*(etcd|orrery).*"}[10m]) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The audit log of {{ $labels.job }} is incomplete.
          description: >-
            {{ $labels.instance }} has dropped logins, denials or reads from its audit log.
          runbook: docs/recover/troubleshooting.md#orreryauditeventsdropped

      - alert: orreryAuditDisabled
        expr: max_over_time(orrery_audit_enabled{job=~".*(etcd|orrery).*"}[1h]) > orrery_audit_enabled{job=~".*(etcd|orrery).*"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.job }} is no longer audited.
          description: >-
            Auditing at {{ $labels.instance }} was enabled within the last hour, and is now off.
          runbook: docs/recover/troubleshooting.md#orreryauditdisabled

      # The same rule as in `orrery status`: 21 days ahead, in the last quarter of the lifetime.
      - alert: orreryCertificateExpiring
        expr: >-
          orrery_certificate_expiration_timestamp_seconds{job=~".*(etcd|orrery).*"} - time()
          < clamp_max(orrery_certificate_lifetime_seconds{job=~".*(etcd|orrery).*"} / 4, 21 * 86400)
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: A certificate of {{ $labels.job }} expires soon, or has expired.
          description: >-
            The certificate that {{ $labels.instance }} loaded from --{{ $labels.flag }} has
            {{ $value | humanizeDuration }} left.
          runbook: docs/recover/troubleshooting.md#orrerycertificateexpiring

      - alert: orreryTLSReloadFailing
        expr: orrery_tls_reload_failing{job=~".*(etcd|orrery).*"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A member of {{ $labels.job }} cannot load its TLS files.
          description: >-
            {{ $labels.instance }} still uses its earlier certificates, and could not restart.
          runbook: docs/recover/troubleshooting.md#orrerytlsreloadfailing

      - alert: orreryReadModeFallback
        expr: orrery_read_mode_fallback{job=~".*(etcd|orrery).*"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A member of {{ $labels.job }} cannot use the read mode.
          description: >-
            {{ $labels.instance }} falls back to the read index, so its reads are slower.
          runbook: docs/recover/troubleshooting.md#orreryreadmodefallback

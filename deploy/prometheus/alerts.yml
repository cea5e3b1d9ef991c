# What to be woken for. Names, thresholds and meaning are those of etcd's own alerts, so that runbooks
# written for them apply; the last group is ours. `make prometheus-test` tries them on real members.
#
# Members are found by their job: any whose name has "etcd" or "orrery" in it. A job is a cluster; with
# several clusters in one job, aggregate by a label that tells them apart.
#
# The alert on slow calls needs members that run with --metrics=extensive.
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
            {{ $value }} members of {{ $labels.job }} cannot be scraped, or the others cannot reach them.
            Nobody notices yet, but the cluster survives fewer failures than it was built for.

      - alert: etcdInsufficientMembers
        expr: |
          sum without (instance) (up{job=~".*(etcd|orrery).*"} == bool 1)
            < (count without (instance) (up{job=~".*(etcd|orrery).*"}) + 1) / 2
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has lost its majority."
          description: >-
            Only {{ $value }} members of {{ $labels.job }} are there. Without a majority nothing is
            written, and only reads that may be old are answered.

      - alert: etcdNoLeader
        expr: etcd_server_has_leader{job=~".*(etcd|orrery).*"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A member of {{ $labels.job }} knows no leader.
          description: >-
            {{ $labels.instance }} of {{ $labels.job }} knows no leader: it is cut off, or there is
            none. It serves no writes and no linearizable reads.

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
          summary: Leaders of {{ $labels.job }} change often.
          description: >-
            {{ $value }} changes of leader in {{ $labels.job }} within 15 minutes. Look at the round
            trips between members, at the time that a sync of the log takes, and at their CPU.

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
          summary: Calls to {{ $labels.job }} fail.
          description: >-
            {{ $value | printf "%.1f" }}% of the calls of {{ $labels.grpc_method }} fail at
            {{ $labels.instance }} of {{ $labels.job }}.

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
          summary: Calls to {{ $labels.job }} are slow.
          description: >-
            One in a hundred calls of {{ $labels.grpc_method }} takes longer than
            {{ $value | humanizeDuration }} at {{ $labels.instance }} of {{ $labels.job }}.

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
          summary: Members of {{ $labels.job }} answer each other slowly.
          description: >-
            One in a hundred round trips from {{ $labels.instance }} to member {{ $labels.To }} takes
            longer than {{ $value | humanizeDuration }}. Between regions that may be as it should be.

      - alert: etcdHighNumberOfFailedProposals
        expr: rate(etcd_server_proposals_failed_total{job=~".*(etcd|orrery).*"}[15m]) > 5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Writes to {{ $labels.job }} fail.
          description: >-
            {{ $value | printf "%.1f" }} proposals a second fail at {{ $labels.instance }} of
            {{ $labels.job }}, mostly for want of a leader.

      - alert: etcdHighFsyncDurations
        expr: |
          histogram_quantile(
            0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*(etcd|orrery).*"}[5m])
          ) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations: &sync_annotations
          summary: The disk of a member of {{ $labels.job }} is slow.
          description: >-
            One in a hundred syncs of the log takes longer than {{ $value | humanizeDuration }} at
            {{ $labels.instance }} of {{ $labels.job }}. Writes wait for them.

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
          summary: The store of a member of {{ $labels.job }} takes writes slowly.
          description: >-
            One in a hundred batches takes longer than {{ $value | humanizeDuration }} to be written to
            the store of {{ $labels.instance }} of {{ $labels.job }}.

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
          summary: The quota of {{ $labels.job }} is nearly used up.
          description: >-
            {{ $labels.instance }} of {{ $labels.job }} has used {{ $value | printf "%.0f" }}% of its
            quota. When it is full there is an alarm, and nothing is written that takes space. Compact
            and defragment, or raise --quota-backend-bytes.

      - alert: etcdExcessiveDatabaseGrowth
        expr: |
          predict_linear(etcd_mvcc_db_total_size_in_bytes{job=~".*(etcd|orrery).*"}[4h], 4 * 60 * 60)
            > etcd_server_quota_backend_bytes{job=~".*(etcd|orrery).*"}
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The store of {{ $labels.job }} grows fast.
          description: >-
            As it has grown in the last four hours, the store of {{ $labels.instance }} of
            {{ $labels.job }} is over its quota within the next four.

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
          summary: Much of the store of {{ $labels.job }} is not in use.
          description: >-
            Only {{ $value | humanizePercentage }} of what the store of {{ $labels.instance }} of
            {{ $labels.job }} takes is in use. Files are rewritten in time; etcdctl defrag does it now.

  - name: orrery
    rules:
      - alert: orreryAlarm
        expr: etcd_debugging_server_alarms{job=~".*(etcd|orrery).*"} > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has an alarm: {{ $labels.alarm_type }}."
          description: >-
            Member {{ $labels.server_id }} has raised {{ $labels.alarm_type }}. NOSPACE: nothing is
            written that takes space. CORRUPT: members hold different data.

      - alert: orrerySlowApply
        expr: rate(etcd_server_slow_apply_total{job=~".*(etcd|orrery).*"}[5m]) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A member of {{ $labels.job }} applies slowly.
          description: >-
            {{ $value | printf "%.1f" }} entries a second take longer than 0.1 s to apply at
            {{ $labels.instance }} of {{ $labels.job }}; reads there wait for them.

      - alert: orreryBehind
        expr: |
          etcd_server_proposals_committed_total{job=~".*(etcd|orrery).*"}
            - etcd_server_proposals_applied_total{job=~".*(etcd|orrery).*"}
            > 5000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A member of {{ $labels.job }} is behind.
          description: >-
            {{ $labels.instance }} of {{ $labels.job }} knows {{ $value }} committed entries that it has
            not applied; beyond 5,000 members refuse writes.

      - alert: orreryBackupBehind
        expr: orrery_backup_behind_seconds{job=~".*(etcd|orrery).*"} > 10
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The backup of {{ $labels.job }} is behind.
          description: >-
            The writes of the last {{ $value | humanizeDuration }} to {{ $labels.job }} could not be
            restored. `orrery backup status` says why.

      - alert: orreryBackupTrialFailed
        expr: orrery_backup_trial_failed{job=~".*(etcd|orrery).*"} > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A trial restore of the backup of {{ $labels.job }} has failed.
          description: >-
            `orrery backup status` says why. Nothing old is deleted from the backup until a trial
            succeeds.

      - alert: orreryBackupDependsOnLeader
        expr: orrery_backup_unfit_members{job=~".*(etcd|orrery).*"} > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Not all members of {{ $labels.job }} could go on with its backup.
          description: >-
            {{ $value }} members of {{ $labels.job }} cannot read what the leader has written: they have
            another target or key, or none.

      - alert: orreryBackgroundJobPanicked
        expr: increase(orrery_background_panics_total{job=~".*(etcd|orrery).*"}[10m]) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A background job of {{ $labels.job }} has panicked.
          description: >-
            The backup, or the work for a connected cluster, has stopped at {{ $labels.instance }}
            and is being restarted. The member still serves. Its log has the message.

      - alert: orreryStandbyFailing
        expr: orrery_standby_failing{job=~".*(etcd|orrery).*"} > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: A connected cluster is not in step with {{ $labels.job }}.
          description: >-
            There can be no cutover or rollback between {{ $labels.job }} and its source.
            `orrery cluster show` says why, and names what clients have written at the old cluster.

      - alert: orreryMemberDamaged
        expr: orrery_member_damaged{job=~".*(etcd|orrery).*"} > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: A member of {{ $labels.job }} has damaged data.
          description: >-
            The data of {{ $labels.instance }} of {{ $labels.job }} is damaged or differs from that of
            others, and has not healed. Its log says where, and what it waits for.

# Alerts. Severity `page` needs action at once. Severity `ticket` can wait until the next working day. Each alert has a
# runbook in docs/runbooks.
#
# No rule names a job. `cluster` and `service` are labels of the scrape configuration.
groups:
  - name: fulcrum
    rules:
      - alert: FulcrumProcessDown
        expr: up{service=~"shard-node|router|coordinator"} == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.service }} {{ $labels.instance }} of {{ $labels.cluster }} does not respond"
          runbook_url: docs/runbooks/process-down.md

      # Pending and deleted pods are no scrape targets, so they have no `up`. The rule expects a service for a day after
      # its last scrape, or while the Helm chart records it.
      - alert: FulcrumServiceDown
        expr: >-
          max by (cluster, service) (last_over_time(up{service=~"shard-node|router"}[1d]) or service:expected)
          unless on (cluster, service) up == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "no {{ $labels.service }} of {{ $labels.cluster }} responds: the cluster does not serve its clients"
          runbook_url: docs/runbooks/process-down.md

      # Every replica reports the epoch of its group. Only the primary reports that the group is ready. Leaderless
      # groups report neither metric.
      - alert: FulcrumGroupWithoutPrimary
        expr: >-
          count by (cluster, keyspace, group) (fulcrum_shard_node_epoch)
          unless on (cluster, keyspace, group) (max by (cluster, keyspace, group) (fulcrum_shard_node_group_ready) == 1)
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "group {{ $labels.group }} of {{ $labels.keyspace }} has no primary that serves requests"
          runbook_url: docs/runbooks/group-without-primary.md

      # A replica that cannot reach a majority sets this metric. No alert fires if the majority still serves on the
      # other side of a partition.
      - alert: FulcrumMajorityLost
        expr: >-
          max by (cluster, keyspace, group) (fulcrum_shard_node_majority_lost) == 1
          unless on (cluster, keyspace, group) (max by (cluster, keyspace, group) (fulcrum_shard_node_group_ready) == 1)
        for: 15s
        labels: { severity: page }
        annotations:
          summary: "group {{ $labels.group }} of {{ $labels.keyspace }} has lost the majority of its voters: it rejects writes"
          runbook_url: docs/runbooks/majority-lost.md

      # The primary of each group reports both metrics.
      - alert: FulcrumInSyncBelowMinimum
        expr: >-
          max by (cluster, keyspace, group) (fulcrum_shard_node_in_sync_replicas)
          < max by (cluster, keyspace, group) (fulcrum_shard_node_min_in_sync)
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "group {{ $labels.group }} of {{ $labels.keyspace }} has {{ $value }} in-sync replicas, fewer than min_in_sync: it rejects writes"
          runbook_url: docs/runbooks/in-sync-below-minimum.md

      - alert: FulcrumUnderReplicated
        expr: max by (cluster) (fulcrum_placement_under_replicated_groups) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} groups of {{ $labels.cluster }} have fewer live in-sync replicas than their keyspace requires"
          runbook_url: docs/runbooks/under-replicated.md

      - alert: FulcrumRebuildBlocked
        expr: max by (cluster) (fulcrum_placement_rebuild_blocked) == 1
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "groups of {{ $labels.cluster }} are under-replicated and cannot be rebuilt"
          runbook_url: docs/runbooks/under-replicated.md

      - alert: FulcrumReplicasShareZone
        expr: max by (cluster) (fulcrum_placement_concentrated_groups) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} groups of {{ $labels.cluster }} have at least half of their replicas in one zone"
          runbook_url: docs/runbooks/replicas-share-zone.md

      - alert: FulcrumReplicasShareMachine
        expr: max by (cluster) (fulcrum_placement_groups_sharing_machine) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} groups of {{ $labels.cluster }} have two replicas on one machine"
          runbook_url: docs/runbooks/replicas-share-zone.md

      # The limit is 26 hours, unless the Helm chart records another one. The range covers restarts of the routers.
      - alert: FulcrumBackupTooOld
        expr: >-
          time() - max by (cluster) (max_over_time(fulcrum_router_last_verified_backup_timestamp_seconds[1h]) > 0)
          > on (cluster) (
            max by (cluster) (cluster:backup_age_limit:seconds)
            or 26 * 3600 * group by (cluster) (max_over_time(fulcrum_router_last_verified_backup_timestamp_seconds[1h]))
          )
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "the last verified backup of {{ $labels.cluster }} is {{ $value | humanizeDuration }} old"
          runbook_url: docs/runbooks/backup-too-old.md

      # Only a cluster with a recorded limit is expected to have backups.
      - alert: FulcrumBackupMissing
        expr: >-
          max by (cluster) (cluster:backup_age_limit:seconds)
          unless on (cluster) fulcrum_router_last_verified_backup_timestamp_seconds > 0
        for: 26h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }} has scheduled backups, but no verified backup"
          runbook_url: docs/runbooks/backup-too-old.md

      - alert: FulcrumNodesUnbalanced
        expr: >-
          max by (cluster) (fulcrum_placement_unbalanced) == 1
          unless on (cluster) sum by (cluster) (increase(fulcrum_placement_rebuilds_done_total[5m])) > 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "the nodes of {{ $labels.cluster }} are unbalanced, and balancing makes no progress"
          runbook_url: docs/runbooks/nodes-unbalanced.md

      - alert: FulcrumHotSlot
        expr: >-
          (sum by (cluster, keyspace, slot) (fulcrum_shard_node_hot_slot_requests_per_second) > 1000)
          / on (cluster, keyspace) group_left sum by (cluster, keyspace) (fulcrum_shard_node_key_requests_per_second)
          > 0.25
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "slot {{ $labels.slot }} receives {{ $value | humanizePercentage }} of the requests of {{ $labels.keyspace }}"
          runbook_url: docs/runbooks/hot-slot.md

      - alert: FulcrumSplitStuck
        expr: >-
          max by (cluster) (max_over_time(fulcrum_placement_splits_wanted[2m])) > 0
          unless on (cluster) sum by (cluster) (increase(fulcrum_shard_node_splits_total{outcome="decided"}[5m])) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "groups in {{ $labels.cluster }} need a split, and no split succeeds"
          runbook_url: docs/runbooks/split-stuck.md

      # A single long pause, for example during a failover, is normal.
      - alert: FulcrumSplitPausesLong
        expr: >-
          sum by (cluster) (increase(fulcrum_shard_node_split_seconds_count[15m]))
          - sum by (cluster) (increase(fulcrum_shard_node_split_seconds_bucket{le="0.5"}[15m])) >= 3
        labels: { severity: ticket }
        annotations:
          summary: "splits in {{ $labels.cluster }} repeatedly pause slots for more than 500 ms"
          runbook_url: docs/runbooks/split-stuck.md

      # The range keeps the alert firing while the only router restarts.
      - alert: FulcrumAcknowledgedWritesLost
        expr: max by (cluster, keyspace, group) (last_over_time(fulcrum_router_open_lost_writes[5m])) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.group }} of {{ $labels.keyspace }} lost writes that were acknowledged, or may have been"
          runbook_url: docs/runbooks/acknowledged-writes-lost.md

      - alert: FulcrumReplicationLag
        expr: max by (cluster, keyspace, peer) (fulcrum_shard_node_replication_lag_seconds) > 5
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.peer }} is {{ $value | humanizeDuration }} behind in {{ $labels.keyspace }}"
          runbook_url: docs/runbooks/replication-lag.md

      # The rule has no `for`, because the other half of the history can last only seconds.
      - alert: FulcrumWatchFallsBehind
        expr: >-
          max by (cluster, keyspace) (fulcrum_router_watch_lag_seconds)
          > min by (cluster, keyspace) (fulcrum_shard_node_history_safe_lag_seconds)
        labels: { severity: page }
        annotations:
          summary: "a watch of {{ $labels.keyspace }} is {{ $value | humanizeDuration }} behind, over half of the history"
          runbook_url: docs/runbooks/watch-falls-behind.md

      # The histogram observes only reads that return more than one value. Prometheus 3 stores the bound 8 as "8.0".
      - alert: FulcrumSiblingsPileUp
        expr: >-
          sum by (cluster, keyspace) (rate(fulcrum_shard_node_sibling_entries_bucket{le="+Inf"}[5m]))
          > sum by (cluster, keyspace) (rate(fulcrum_shard_node_sibling_entries_bucket{le=~"8|8.0"}[5m])) + 0.001
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "reads of {{ $labels.keyspace }} keep returning keys with more than 8 siblings; the limit is 64"
          runbook_url: docs/runbooks/siblings-pile-up.md

      # The drops after a single partition leave the window before the alert fires.
      - alert: FulcrumConcurrentWritesDropped
        expr: sum by (cluster, keyspace) (rate(fulcrum_concurrent_writes_dropped_total[5m])) > 0.1
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "the replicas of {{ $labels.keyspace }} drop {{ $value | humanize }} concurrent writes per second under last_writer_wins"
          runbook_url: docs/runbooks/concurrent-writes-dropped.md

      # The backlog of a healthy replica holds the writes of a few seconds, which can be many. The rule therefore also
      # requires that the backlog is older than a minute.
      - alert: FulcrumRepairBacklog
        expr: >-
          max by (cluster, keyspace, peer) (fulcrum_shard_node_repair_backlog) > 10000
          and on (cluster, keyspace, peer)
          max by (cluster, keyspace, peer) (fulcrum_shard_node_garbage_collection_blocked_seconds) > 60
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.peer }} lacks up to {{ $value | humanize }} writes of {{ $labels.keyspace }}"
          runbook_url: docs/runbooks/repair-backlog.md

      - alert: FulcrumGarbageCollectionBlocked
        expr: max by (cluster, keyspace, peer) (fulcrum_shard_node_garbage_collection_blocked_seconds) > 3600
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.peer }} has blocked the garbage collection of {{ $labels.keyspace }} for {{ $value | humanizeDuration }}"
          runbook_url: docs/runbooks/garbage-collection-blocked.md

      - alert: FulcrumWriteQuorumLost
        expr: max by (cluster, keyspace, group) (fulcrum_shard_node_leaderless_accepts_writes) == 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "no replica of group {{ $labels.group }} of {{ $labels.keyspace }} reaches the write quorum: the group rejects writes"
          runbook_url: docs/runbooks/write-quorum-lost.md

      - alert: FulcrumMembersLostData
        expr: max by (cluster, keyspace, group) (fulcrum_shard_node_leaderless_needs_forced_start) == 1
        labels: { severity: page }
        annotations:
          summary: "group {{ $labels.group }} of {{ $labels.keyspace }} may have lost acknowledged writes, and waits for a forced start"
          runbook_url: docs/runbooks/members-lost-data.md

      # The scrub runs once a day, so the alert lasts for a day. A first sample above 0 also fires it.
      - alert: FulcrumScrubDifferences
        expr: >-
          sum by (cluster, keyspace) (
            increase(fulcrum_shard_node_scrub_differences_total[1d]) > 0
            or (fulcrum_shard_node_scrub_differences_total > 0 unless fulcrum_shard_node_scrub_differences_total offset 1d)
          )
        labels: { severity: ticket }
        annotations:
          summary: "the scrub found differences between the replicas of {{ $labels.keyspace }}: a disk is faulty, or this is a bug"
          runbook_url: docs/runbooks/scrub-differences.md

      - alert: FulcrumFsyncSlow
        expr: >-
          instance:fulcrum_fsync_seconds:p99_5m > 0.1
          and on (cluster, instance) sum by (cluster, instance) (rate(fulcrum_shard_node_fsync_seconds_count[5m])) > 0.1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "1 of 100 fsyncs at {{ $labels.instance }} takes longer than {{ $value | humanizeDuration }}"
          runbook_url: docs/runbooks/fsync-slow.md

      - alert: FulcrumDiskUnhealthy
        expr: min by (cluster, instance) (fulcrum_shard_node_disk_healthy) == 0
        for: 15s
        labels: { severity: page }
        annotations:
          summary: "an fsync at {{ $labels.instance }} is overdue: the node stops leading its groups"
          runbook_url: docs/runbooks/fsync-slow.md

      # Fires if less than 15 % of the disk is free, or if less than 50 % is free and the disk will be full within
      # 4 hours at the rate of the last hour.
      - alert: FulcrumDiskAlmostFull
        expr: >-
          fulcrum_shard_node_disk_free_bytes / fulcrum_shard_node_disk_size_bytes < 0.15
          or fulcrum_shard_node_disk_free_bytes / fulcrum_shard_node_disk_size_bytes < 0.5
          and predict_linear(fulcrum_shard_node_disk_free_bytes[1h], 4 * 3600) < 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "the disk of {{ $labels.instance }} of {{ $labels.cluster }} has {{ $value | humanizePercentage }} left"
          runbook_url: docs/runbooks/disk-almost-full.md

      - alert: FulcrumClusterNeedsDisks
        expr: max by (cluster) (fulcrum_placement_needs_disks) == 1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }} needs more disks: replicas that must move find no room"
          runbook_url: docs/runbooks/disk-almost-full.md

      - alert: FulcrumHistoryShortened
        expr: max by (cluster, instance, keyspace) (max_over_time(fulcrum_shard_node_history_lacks_space[10m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} lacks disk space for the change history of {{ $labels.keyspace }}"
          runbook_url: docs/runbooks/disk-almost-full.md

      - alert: FulcrumDiskFull
        expr: max by (cluster, instance) (fulcrum_shard_node_disk_full) == 1
        labels: { severity: page }
        annotations:
          summary: "the disk of {{ $labels.instance }} is full: its groups continue without it, or reject new data"
          runbook_url: docs/runbooks/disk-almost-full.md

      # Fires for an hour after a node has found damage, and as long as it keeps a damaged replica or damaged files.
      - alert: FulcrumDataDamaged
        expr: >-
          max by (cluster, instance) (fulcrum_shard_node_damaged_replicas) > 0
          or max by (cluster, instance) (fulcrum_shard_node_damaged_files_kept) > 0
          or max by (cluster, instance) (increase(fulcrum_shard_node_damaged_files_total[1h])) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has found damage in its files: check its disk"
          runbook_url: docs/runbooks/data-damaged.md

      # Fires if calls from nodes to etcd got no response, or if etcd had a leader within the last hour and has none
      # now.
      - alert: FulcrumMetadataUnreachable
        expr: >-
          sum by (cluster) (rate(fulcrum_shard_node_metadata_calls_total{outcome!="answered"}[2m])) > 0
          or max by (cluster) (fulcrum_metadata_disconnected) > 0
          or (
            max by (cluster) (max_over_time(etcd_server_has_leader[1h])) == 1
            unless on (cluster) max by (cluster) (etcd_server_has_leader) == 1
          )
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "processes of {{ $labels.cluster }} cannot reach the metadata store: if none can, only raft and paxos groups can fail over"
          runbook_url: docs/runbooks/metadata-unreachable.md

      - alert: FulcrumMetadataFillsUp
        expr: >-
          max by (cluster) (fulcrum_placement_metadata_used_bytes / (fulcrum_placement_metadata_quota_bytes > 0)) > 0.5
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "the etcd of {{ $labels.cluster }} has used {{ $value | humanizePercentage }} of its quota"
          runbook_url: docs/runbooks/metadata-fills-up.md

      - alert: FulcrumMetadataRolledBack
        expr: max by (cluster) (fulcrum_metadata_rolled_back) > 0
        labels: { severity: page }
        annotations:
          summary: "the metadata store of {{ $labels.cluster }} was restored from an older state: keyspaces, tokens and placement cannot change until it is repaired"
          runbook_url: docs/runbooks/metadata-rolled-back.md

      - alert: FulcrumTransactionInDoubt
        expr: max by (cluster, keyspace) (fulcrum_shard_node_transactions_in_doubt_oldest_seconds) > 10
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "a transaction in {{ $labels.keyspace }} has been in doubt for {{ $value | humanizeDuration }} and keeps its locks"
          runbook_url: docs/runbooks/transaction-in-doubt.md

      - alert: FulcrumInvalidAborts
        expr: sum by (cluster, keyspace) (fulcrum_shard_node_invalid_aborts_total) > 0
        labels: { severity: page }
        annotations:
          summary: "a committed transaction in {{ $labels.keyspace }} received an abort request: this is a bug"
          runbook_url: docs/runbooks/invalid-aborts.md

      # A router starts with the counter of every reason at 0. A first sample above 0 therefore also fires the alert.
      - alert: FulcrumReceiptViolated
        expr: >-
          sum by (cluster, reason) (
            increase(fulcrum_router_receipts_violated_total[15m]) > 0
            or (fulcrum_router_receipts_violated_total > 0 unless fulcrum_router_receipts_violated_total offset 15m)
          )
        labels: { severity: page }
        annotations:
          summary: "routers of {{ $labels.cluster }} withheld responses whose receipts did not prove the requested level: {{ $labels.reason }}"
          runbook_url: docs/runbooks/receipt-violated.md

      - alert: FulcrumRequestErrors
        expr: >-
          keyspace_cause:fulcrum_errors:ratio_rate5m > 0.01
          and on (cluster, keyspace, mode) keyspace:fulcrum_requests:rate5m > 1
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.keyspace }} fail: {{ $labels.cause }}"
          runbook_url: docs/runbooks/request-errors.md

      # The certificate was not renewed in time. Processes without TLS do not have this metric.
      - alert: FulcrumCertificateExpires
        expr: min by (cluster, service, instance) (fulcrum_tls_certificate_expires_seconds) - time() < 14 * 86400
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "the certificate of {{ $labels.service }} {{ $labels.instance }} of {{ $labels.cluster }} expires in {{ $value | humanizeDuration }}"
          runbook_url: docs/runbooks/certificate-expires.md
      - alert: FulcrumCertificateExpires
        expr: min by (cluster, service, instance) (fulcrum_tls_certificate_expires_seconds) - time() < 2 * 86400
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "the certificate of {{ $labels.service }} {{ $labels.instance }} of {{ $labels.cluster }} expires in {{ $value | humanizeDuration }}"
          runbook_url: docs/runbooks/certificate-expires.md

      # Excludes peers that disconnect before the handshake, such as port probes, because they were not rejected.
      - alert: FulcrumConnectionsRefused
        expr: sum by (cluster, service, reason) (rate(fulcrum_tls_refused_total{reason!="hung_up"}[5m])) > 0.1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value | humanize }} connections per second to {{ $labels.service }}s of {{ $labels.cluster }} are rejected: {{ $labels.reason }}"
          runbook_url: docs/runbooks/connections-refused.md

      # A service without the internal secret makes few calls, but its replicas fall behind. One such rejected call
      # therefore fires the alert.
      - alert: FulcrumCallsRejected
        expr: >-
          sum by (cluster, service, reason) (rate(fulcrum_auth_refused_total[5m])) > 1
          or sum by (cluster, service, reason) (rate(fulcrum_auth_refused_total{reason="not_internal"}[5m])) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value | humanize }} calls per second to {{ $labels.service }}s of {{ $labels.cluster }} are rejected: {{ $labels.reason }}"
          runbook_url: docs/runbooks/calls-rejected.md

      - alert: FulcrumTokensUnreadable
        expr: max by (cluster, service) (fulcrum_auth_tokens_unreadable) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.service }}s of {{ $labels.cluster }} cannot read the tokens in the metadata store: revocations have no effect"
          runbook_url: docs/runbooks/tokens-unreadable.md

      - alert: FulcrumConnectionsFull
        expr: sum by (cluster, service) (rate(fulcrum_connections_refused_total[5m])) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.service }}s of {{ $labels.cluster }} are at their connection limit: they reject {{ $value | humanize }} connections per second"
          runbook_url: docs/runbooks/connections-full.md

      - alert: FulcrumLatencyBudgetBurns
        expr: >-
          cluster:fulcrum_slow_requests:ratio_rate1h > 14.4 * 0.01
          and on (cluster) cluster:fulcrum_slow_requests:ratio_rate5m > 14.4 * 0.01
          and on (cluster) cluster:fulcrum_requests:rate5m > 1
        for: 1m
        labels: { severity: page, window: 1h }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.cluster }} missed the latency goal in the last hour"
          runbook_url: docs/runbooks/latency-budget-burns.md
      - alert: FulcrumLatencyBudgetBurns
        expr: >-
          cluster:fulcrum_slow_requests:ratio_rate6h > 6 * 0.01
          and on (cluster) cluster:fulcrum_slow_requests:ratio_rate30m > 6 * 0.01
          and on (cluster) cluster:fulcrum_requests:rate30m > 1
        for: 5m
        labels: { severity: page, window: 6h }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.cluster }} missed the latency goal in the last 6 hours"
          runbook_url: docs/runbooks/latency-budget-burns.md
      - alert: FulcrumLatencyBudgetBurns
        expr: >-
          cluster:fulcrum_slow_requests:ratio_rate3d > 0.01
          and on (cluster) cluster:fulcrum_slow_requests:ratio_rate6h > 0.01
          and on (cluster) cluster:fulcrum_requests:rate6h > 1
        for: 1h
        labels: { severity: ticket, window: 3d }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.cluster }} missed the latency goal in the last 3 days"
          runbook_url: docs/runbooks/latency-budget-burns.md

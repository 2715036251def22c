# Alerts about processes, groups, replicas and disks.
rule_files:
  - ../rules/recording.yml
  - ../rules/alerts.yml
evaluation_interval: 15s

tests:
  - name: fires for a Fulcrum process that does not respond, but not for etcd
    interval: 15s
    input_series:
      - series: up{cluster="c",service="shard-node",instance="n1"}
        values: "1x4 0x20"
      - series: up{cluster="c",service="router",instance="r1"}
        values: "1x24"
      - series: up{cluster="c",service="shard-node",instance="n2"}
        values: "1x24"
      - series: up{cluster="c",service="metadata",instance="e1"}
        values: "0x24"
    alert_rule_test:
      - { eval_time: 1m45s, alertname: FulcrumProcessDown }
      - eval_time: 3m
        alertname: FulcrumProcessDown
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: process_down, incident: "1" }
            exp_annotations:
              summary: "1 processes of c do not respond"
              description: "Problems: process_down n1"
              runbook_url: docs/runbooks/process-down.md

  - name: fires if all targets of a service disappear or never appear, but not if one is left
    interval: 15s
    input_series:
      - series: up{cluster="c",service="shard-node",instance="n1"}
        values: "1x4 stale"
      - series: up{cluster="c",service="router",instance="r1"}
        values: "1x4 stale"
      - series: up{cluster="c",service="router",instance="r2"}
        values: "1x80"
      - series: service:expected{cluster="d",service="router"}
        values: "_x20 1x60"
    alert_rule_test:
      - { eval_time: 1m30s, alertname: FulcrumServiceDown }
      - eval_time: 20m
        alertname: FulcrumServiceDown
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: service_down, incident: "1" }
            exp_annotations:
              summary: "no shard-node or no router of c responds: the cluster does not serve its clients"
              description: "Problems: service_down shard-node"
              runbook_url: docs/runbooks/process-down.md
          - exp_labels: { severity: page, cluster: d, kind: service_down, incident: "1" }
            exp_annotations:
              summary: "no shard-node or no router of d responds: the cluster does not serve its clients"
              description: "Problems: service_down router"
              runbook_url: docs/runbooks/process-down.md

  - name: fires if a member of etcd is silent, down, cut off or removed, but not for a restart or beside a page
    interval: 1m
    input_series:
      - { series: 'fulcrum_placement_metadata_members_silent{cluster="pending",instance="n1"}', values: "0 1x9" }
      - { series: 'fulcrum_placement_metadata_members_silent{cluster="restarted",instance="n1"}', values: "0 1x3 0x5" }
      - { series: 'up{cluster="down",service="metadata",instance="e1"}', values: "1 0x9" }
      - { series: 'etcd_server_has_leader{cluster="cut-off",instance="e1"}', values: "1 0x9" }
      - { series: 'etcd_server_has_leader{cluster="cut-off",instance="e2"}', values: "1x10" }
      - { series: 'etcd_server_has_leader{cluster="leaderless",instance="e1"}', values: "1 0x9" }
      - { series: 'fulcrum_placement_metadata_members{cluster="removed",instance="n1"}', values: "3 2x9" }
      - { series: 'cluster:metadata_members:expected{cluster="removed"}', values: "3x10" }
      - { series: 'fulcrum_placement_metadata_members{cluster="well",instance="n1"}', values: "3x10" }
      - { series: 'fulcrum_placement_metadata_members{cluster="well",instance="n2"}', values: "0x10" }
      - { series: 'cluster:metadata_members:expected{cluster="well"}', values: "3x10" }
    alert_rule_test:
      - { eval_time: 5m, alertname: FulcrumMetadataMemberMissing }
      - eval_time: 7m
        alertname: FulcrumMetadataMemberMissing
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: pending }
            exp_annotations:
              summary: "the etcd of pending lacks a member: another failure can stop it"
              runbook_url: docs/runbooks/metadata-unreachable.md
          - exp_labels: { severity: ticket, cluster: down }
            exp_annotations:
              summary: "the etcd of down lacks a member: another failure can stop it"
              runbook_url: docs/runbooks/metadata-unreachable.md
          - exp_labels: { severity: ticket, cluster: cut-off }
            exp_annotations:
              summary: "the etcd of cut-off lacks a member: another failure can stop it"
              runbook_url: docs/runbooks/metadata-unreachable.md
          - exp_labels: { severity: ticket, cluster: removed }
            exp_annotations:
              summary: "the etcd of removed lacks a member: another failure can stop it"
              runbook_url: docs/runbooks/metadata-unreachable.md

  - name: fires if etcd is more than half full
    interval: 1m
    input_series:
      - { series: 'fulcrum_placement_metadata_used_bytes{cluster="c",instance="n1"}', values: "40x20 60x20" }
      - { series: 'fulcrum_placement_metadata_quota_bytes{cluster="c",instance="n1"}', values: "100x41" }
    alert_rule_test:
      - { eval_time: 20m, alertname: FulcrumMetadataFillsUp }
      - eval_time: 40m
        alertname: FulcrumMetadataFillsUp
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c }
            exp_annotations:
              summary: the etcd of c has used 60% of its quota
              runbook_url: docs/runbooks/metadata-fills-up.md

  - name: fires if replicas keep sharing a zone or a machine, but not if placement separates them
    interval: 1m
    input_series:
      - series: fulcrum_placement_concentrated_groups{cluster="c",instance="n1"}
        values: "4x10 0x5 2x20"
      - series: fulcrum_placement_groups_sharing_machine{cluster="c",instance="n1"}
        values: "4x10 0x5 2x20"
    alert_rule_test:
      - { eval_time: 20m, alertname: FulcrumReplicasShareMachine }
      - eval_time: 35m
        alertname: FulcrumReplicasShareMachine
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c }
            exp_annotations:
              summary: 2 groups of c have two replicas on one machine
              runbook_url: docs/runbooks/replicas-share-zone.md
      - { eval_time: 20m, alertname: FulcrumReplicasShareZone }
      - eval_time: 35m
        alertname: FulcrumReplicasShareZone
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c }
            exp_annotations:
              summary: 2 groups of c have at least half of their replicas in one zone
              runbook_url: docs/runbooks/replicas-share-zone.md

  - name: fires if the zones of a keyspace keep lacking machines, also if another node takes over placement
    interval: 30s
    input_series:
      - series: fulcrum_placement_zone_shortage{cluster="c",instance="n1",keyspace="carts",lacking="machines"}
        values: "1x20 stale"
      - series: fulcrum_placement_zone_shortage{cluster="c",instance="n2",keyspace="carts",lacking="machines"}
        values: "_x22 1x20"
    alert_rule_test:
      - { eval_time: 14m, alertname: FulcrumZoneShortage }
      - eval_time: 16m
        alertname: FulcrumZoneShortage
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, keyspace: carts, lacking: machines }
            exp_annotations:
              summary: the zones of carts in c lack machines for its replicas
              runbook_url: docs/runbooks/zone-shortage.md

  - name: fires if a group stays without a primary, but not after a failover
    interval: 15s
    input_series:
      # g7 has replicas on n1 and n2. Its primary n1 dies.
      - series: fulcrum_shard_node_epoch{cluster="c",instance="n1",keyspace="users",group="7"}
        values: "1x4 stale"
      - series: fulcrum_shard_node_epoch{cluster="c",instance="n2",keyspace="users",group="7"}
        values: "1x30"
      - series: fulcrum_shard_node_group_ready{cluster="c",instance="n1",keyspace="users",group="7"}
        values: "1x4 stale"
      # g8 fails over to n2, which is not ready at first.
      - series: fulcrum_shard_node_epoch{cluster="c",instance="n2",keyspace="users",group="8"}
        values: "1x4 2x26"
      - series: fulcrum_shard_node_group_ready{cluster="c",instance="n1",keyspace="users",group="8"}
        values: "1x4 stale"
      - series: fulcrum_shard_node_group_ready{cluster="c",instance="n2",keyspace="users",group="8"}
        values: "_x4 0 1x25"
    alert_rule_test:
      - { eval_time: 1m, alertname: FulcrumGroupWithoutPrimary }
      - eval_time: 3m
        alertname: FulcrumGroupWithoutPrimary
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: outage, incident: "1" }
            exp_annotations:
              summary: "groups of c have no primary that serves requests"
              description: "Problems: outage users"
              runbook_url: docs/runbooks/group-without-primary.md

  - name: fires if a primary never becomes ready
    interval: 15s
    input_series:
      - series: fulcrum_shard_node_epoch{cluster="c",instance="n1",keyspace="users",group="7"}
        values: "1x20"
      - series: fulcrum_shard_node_group_ready{cluster="c",instance="n1",keyspace="users",group="7"}
        values: "0x20"
    alert_rule_test:
      - eval_time: 2m
        alertname: FulcrumGroupWithoutPrimary
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: outage, incident: "1" }
            exp_annotations:
              summary: "groups of c have no primary that serves requests"
              description: "Problems: outage users"
              runbook_url: docs/runbooks/group-without-primary.md

  - name: fires if no majority of the voters is left, but not if the others serve on their side of a partition
    interval: 15s
    input_series:
      # n1 leads g7. Then n1 and n2 die, and only n3 remains.
      - series: fulcrum_shard_node_group_ready{cluster="c",instance="n1",keyspace="accounts",group="7"}
        values: "1x4 stale"
      - series: fulcrum_shard_node_majority_lost{cluster="c",instance="n1",keyspace="accounts",group="7"}
        values: "0x4 stale"
      - series: fulcrum_shard_node_majority_lost{cluster="c",instance="n3",keyspace="accounts",group="7"}
        values: "0x4 1x20"
      # n3 is partitioned from n1 and n2, which serve g8.
      - series: fulcrum_shard_node_group_ready{cluster="c",instance="n1",keyspace="accounts",group="8"}
        values: "1x24"
      - series: fulcrum_shard_node_majority_lost{cluster="c",instance="n3",keyspace="accounts",group="8"}
        values: "0x4 1x20"
    alert_rule_test:
      - { eval_time: 1m, alertname: FulcrumMajorityLost }
      - eval_time: 3m
        alertname: FulcrumMajorityLost
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: outage, incident: "1" }
            exp_annotations:
              summary: "groups of c have lost the majority of their voters: they reject writes"
              description: "Problems: outage accounts"
              runbook_url: docs/runbooks/majority-lost.md

  - name: compares the in-sync set of each group with its own min_in_sync
    interval: 15s
    input_series:
      - series: fulcrum_shard_node_in_sync_replicas{cluster="c",instance="n1",keyspace="users",group="7"}
        values: "3x8 stale"
      - series: fulcrum_shard_node_in_sync_replicas{cluster="c",instance="n2",keyspace="users",group="7"}
        values: "_x8 1x20"
      - series: fulcrum_shard_node_in_sync_replicas{cluster="c",instance="n1",keyspace="users",group="8"}
        values: "3x8 2x20"
      - series: fulcrum_shard_node_in_sync_replicas{cluster="c",instance="n1",keyspace="strict",group="9"}
        values: "3x8 2x20"
      - series: fulcrum_shard_node_in_sync_replicas{cluster="c",instance="n1",keyspace="single",group="10"}
        values: "1x28"
      - series: fulcrum_shard_node_min_in_sync{cluster="c",instance="n1",keyspace="users",group="7"}
        values: "2x8 stale"
      - series: fulcrum_shard_node_min_in_sync{cluster="c",instance="n2",keyspace="users",group="7"}
        values: "_x8 2x20"
      - series: fulcrum_shard_node_min_in_sync{cluster="c",instance="n1",keyspace="users",group="8"}
        values: "2x28"
      - series: fulcrum_shard_node_min_in_sync{cluster="c",instance="n1",keyspace="strict",group="9"}
        values: "3x28"
      - series: fulcrum_shard_node_min_in_sync{cluster="c",instance="n1",keyspace="single",group="10"}
        values: "1x28"
    alert_rule_test:
      - { eval_time: 2m, alertname: FulcrumInSyncBelowMinimum }
      - eval_time: 4m
        alertname: FulcrumInSyncBelowMinimum
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: outage, incident: "1" }
            exp_annotations:
              summary: "groups of c have fewer in-sync replicas than min_in_sync: they reject writes"
              description: "Problems: outage strict, outage users"
              runbook_url: docs/runbooks/in-sync-below-minimum.md

  - name: fires if groups stay under-replicated or cannot be rebuilt, but not if they recover within minutes
    interval: 1m
    input_series:
      - series: fulcrum_placement_under_replicated_groups{cluster="c",instance="n1"}
        values: "0x40"
      - series: fulcrum_placement_under_replicated_groups{cluster="c",instance="n2"}
        values: "0 4x39"
      - series: fulcrum_placement_under_replicated_groups{cluster="brief",instance="n2"}
        values: "0 4x9 0x30"
      - series: fulcrum_placement_rebuild_blocked{cluster="c",instance="n1"}
        values: "0x40"
      - series: fulcrum_placement_rebuild_blocked{cluster="c",instance="n2"}
        values: "0x20 1x20"
    alert_rule_test:
      - { eval_time: 14m, alertname: FulcrumUnderReplicated }
      - { eval_time: 20m, alertname: FulcrumRebuildBlocked }
      - eval_time: 20m
        alertname: FulcrumUnderReplicated
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c }
            exp_annotations:
              summary: 4 groups of c have fewer live in-sync replicas than their keyspace requires
              runbook_url: docs/runbooks/under-replicated.md
      - eval_time: 30m
        alertname: FulcrumRebuildBlocked
        exp_alerts:
          - exp_labels: { severity: page, cluster: c }
            exp_annotations:
              summary: groups of c are under-replicated and cannot be rebuilt
              runbook_url: docs/runbooks/under-replicated.md

  - name: a lasting probation of voters counts as under-replication
    interval: 1m
    input_series:
      - series: fulcrum_placement_under_replicated_groups{cluster="c",instance="n1"}
        values: "0x30"
      - series: fulcrum_shard_node_replicas_on_probation{cluster="c",instance="n1",peer="n3"}
        values: "0 2x19 0x9"
    alert_rule_test:
      - { eval_time: 14m, alertname: FulcrumUnderReplicated }
      - eval_time: 18m
        alertname: FulcrumUnderReplicated
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c }
            exp_annotations:
              summary: 2 groups of c have fewer live in-sync replicas than their keyspace requires
              runbook_url: docs/runbooks/under-replicated.md
      - { eval_time: 25m, alertname: FulcrumUnderReplicated }

  - name: fires until the loss is closed, also while the router restarts
    interval: 1m
    input_series:
      - series: fulcrum_router_open_lost_writes{cluster="c",instance="r1",keyspace="feed",group="g2"}
        values: "_x9 12x30 stale _x2 12x16 0x10"
    alert_rule_test:
      - { eval_time: 5m, alertname: FulcrumAcknowledgedWritesLost }
      - eval_time: 12m
        alertname: FulcrumAcknowledgedWritesLost
        exp_alerts: &lost
          - exp_labels: { severity: page, cluster: c }
            exp_annotations:
              summary: "c lost writes that were acknowledged, or may have been"
              runbook_url: docs/runbooks/acknowledged-writes-lost.md
          - exp_labels: { severity: ticket, cluster: c, keyspace: feed, group: g2 }
            exp_annotations:
              summary: g2 of feed lost writes that were acknowledged, or may have been
              runbook_url: docs/runbooks/acknowledged-writes-lost.md
      - { eval_time: 42m, alertname: FulcrumAcknowledgedWritesLost, exp_alerts: *lost }
      - { eval_time: 55m, alertname: FulcrumAcknowledgedWritesLost, exp_alerts: *lost }
      - { eval_time: 65m, alertname: FulcrumAcknowledgedWritesLost }

  - name: fires for a peer that stays behind, but not for one that catches up
    interval: 15s
    input_series:
      - series: fulcrum_shard_node_replication_lag_seconds{cluster="c",instance="n1",keyspace="users",peer="n2"}
        values: "0x4 30x20"
      - series: fulcrum_shard_node_replication_lag_seconds{cluster="c",instance="n1",keyspace="users",peer="n3"}
        values: "0x4 30x4 0x16"
    alert_rule_test:
      - { eval_time: 2m, alertname: FulcrumReplicationLag }
      - eval_time: 4m
        alertname: FulcrumReplicationLag
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, keyspace: users, peer: n2 }
            exp_annotations:
              summary: n2 is 30s behind in users
              runbook_url: docs/runbooks/replication-lag.md

  - name: fires while a watch is beyond half of the shortest history of its keyspace
    interval: 1m
    input_series:
      - series: fulcrum_router_watch_lag_seconds{cluster="c",instance="r1",keyspace="feed"}
        values: "0+60x4 0"
      - series: fulcrum_shard_node_history_safe_lag_seconds{cluster="c",keyspace="feed",group="g1"}
        values: "43200x5"
      - series: fulcrum_shard_node_history_safe_lag_seconds{cluster="c",keyspace="feed",group="g2"}
        values: "43200x3 200 200"
      - series: fulcrum_shard_node_history_safe_lag_seconds{cluster="c",keyspace="other",group="g3"}
        values: "15x5"
    alert_rule_test:
      - { eval_time: 3m, alertname: FulcrumWatchFallsBehind }
      - eval_time: 4m
        alertname: FulcrumWatchFallsBehind
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: watch_lag, incident: "1" }
            exp_annotations:
              summary: "a watch of c is behind by over half of the history"
              description: "Problems: watch_lag feed"
              runbook_url: docs/runbooks/watch-falls-behind.md
      - { eval_time: 5m, alertname: FulcrumWatchFallsBehind }

  - name: fires for COMPACTED, also before the first scrape, but not again after a gap in the scrapes
    interval: 1m
    input_series:
      - series: fulcrum_router_watches_ended_total{cluster="c",instance="r1",keyspace="feed",cause="compacted"}
        values: "0x4 1x19 stale _ 1x20"
      - series: fulcrum_router_watches_ended_total{cluster="c",instance="r2",keyspace="jobs",cause="compacted"}
        values: "_x5 1x40"
      - series: fulcrum_router_watches_ended_total{cluster="c",instance="r1",keyspace="users",cause="client"}
        values: "0+1x45"
    alert_rule_test:
      - { eval_time: 4m, alertname: FulcrumWatchCompacted }
      - eval_time: 6m
        alertname: FulcrumWatchCompacted
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: watch_compacted, incident: "1" }
            exp_annotations:
              summary: "a watch of c failed with COMPACTED: its client has missed changes"
              description: "Problems: watch_compacted feed, watch_compacted jobs"
              runbook_url: docs/runbooks/watch-falls-behind.md
      - { eval_time: 41m, alertname: FulcrumWatchCompacted }

  - name: fires for slow fsyncs and for a disk that hangs, but not for a single slow fsync of an idle node
    interval: 15s
    input_series:
      - series: fulcrum_shard_node_fsync_seconds_bucket{cluster="c",instance="slow",le="0.1"}
        values: "0+90x60"
      - series: fulcrum_shard_node_fsync_seconds_bucket{cluster="c",instance="slow",le="0.25"}
        values: "0+100x60"
      - series: fulcrum_shard_node_fsync_seconds_bucket{cluster="c",instance="slow",le="+Inf"}
        values: "0+100x60"
      - series: fulcrum_shard_node_fsync_seconds_count{cluster="c",instance="slow"}
        values: "0+100x60"
      - series: fulcrum_shard_node_fsync_seconds_bucket{cluster="c",instance="fast",le="0.1"}
        values: "0+100x60"
      - series: fulcrum_shard_node_fsync_seconds_bucket{cluster="c",instance="fast",le="0.25"}
        values: "0+100x60"
      - series: fulcrum_shard_node_fsync_seconds_bucket{cluster="c",instance="fast",le="+Inf"}
        values: "0+100x60"
      - series: fulcrum_shard_node_fsync_seconds_count{cluster="c",instance="fast"}
        values: "0+100x60"
      - series: fulcrum_shard_node_fsync_seconds_bucket{cluster="c",instance="quiet",le="0.1"}
        values: "0x60"
      - series: fulcrum_shard_node_fsync_seconds_bucket{cluster="c",instance="quiet",le="+Inf"}
        values: "0x20 1x40"
      - series: fulcrum_shard_node_fsync_seconds_count{cluster="c",instance="quiet"}
        values: "0x20 1x40"
      - series: fulcrum_shard_node_disk_healthy{cluster="c",instance="slow"}
        values: "1x30 0x30"
      - series: fulcrum_shard_node_disk_healthy{cluster="c",instance="fast"}
        values: "1x60"
    alert_rule_test:
      - { eval_time: 3m, alertname: FulcrumFsyncSlow }
      - eval_time: 12m
        alertname: FulcrumFsyncSlow
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, instance: slow }
            exp_annotations:
              summary: 1 of 100 fsyncs at slow takes longer than 235ms
              runbook_url: docs/runbooks/fsync-slow.md
      - { eval_time: 7m, alertname: FulcrumDiskUnhealthy }
      - eval_time: 10m
        alertname: FulcrumDiskUnhealthy
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: disk_hangs, incident: "1" }
            exp_annotations:
              summary: "an fsync is overdue at 1 shard-nodes of c: they stop leading their groups"
              description: "Problems: disk_hangs slow"
              runbook_url: docs/runbooks/fsync-slow.md

  - name: fires for a full disk, for repaired damage, and for a replica that stays damaged
    interval: 1m
    input_series:
      - series: fulcrum_shard_node_disk_full{cluster="c",instance="a"}
        values: "0x5 1x5 0x90"
      - series: fulcrum_shard_node_damaged_files_total{cluster="c",instance="a"}
        values: "0x5 1x95"
      - series: fulcrum_shard_node_damaged_replicas{cluster="c",instance="b"}
        values: "0x20 1x80"
      - series: fulcrum_shard_node_damaged_files_kept{cluster="c",instance="kept"}
        values: "0x80 1x20"
    alert_rule_test:
      - { eval_time: 4m, alertname: FulcrumDataDamaged }
      - { eval_time: 20m, alertname: FulcrumDiskFull }
      - eval_time: 10m
        alertname: FulcrumDiskFull
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: disk_space, incident: "1" }
            exp_annotations:
              summary: "1 shard-nodes of c have a full disk: groups continue without them, or reject new data"
              description: "Problems: disk_space a"
              runbook_url: docs/runbooks/disk-almost-full.md
      - eval_time: 10m
        alertname: FulcrumDataDamaged
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, instance: a }
            exp_annotations:
              summary: "a has found damage in its files: check its disk"
              runbook_url: docs/runbooks/data-damaged.md
      - eval_time: 90m
        alertname: FulcrumDataDamaged
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, instance: b }
            exp_annotations:
              summary: "b has found damage in its files: check its disk"
              runbook_url: docs/runbooks/data-damaged.md
          - exp_labels: { severity: page, cluster: c, instance: kept }
            exp_annotations:
              summary: "kept has found damage in its files: check its disk"
              runbook_url: docs/runbooks/data-damaged.md

  - name: fires if the cluster keeps lacking disk space, but not if merges free it
    interval: 1m
    input_series:
      - series: fulcrum_placement_needs_disks{cluster="c",instance="n1"}
        values: "1x5 0x5 1x20"
    alert_rule_test:
      - { eval_time: 15m, alertname: FulcrumClusterNeedsDisks }
      - eval_time: 30m
        alertname: FulcrumClusterNeedsDisks
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c }
            exp_annotations:
              summary: "c needs more disks: replicas that must move find no room"
              runbook_url: docs/runbooks/disk-almost-full.md

  - name: fires for a disk that is almost full or will be within hours, but not for one that fills slowly
    interval: 1m
    input_series:
      - series: fulcrum_shard_node_disk_size_bytes{cluster="c",instance="full"}
        values: "1000x90"
      - series: fulcrum_shard_node_disk_free_bytes{cluster="c",instance="full"}
        values: "200x30 140x60"
      # At 2 bytes per minute, 400 bytes last for 200 minutes.
      - series: fulcrum_shard_node_disk_size_bytes{cluster="c",instance="filling"}
        values: "1000x90"
      - series: fulcrum_shard_node_disk_free_bytes{cluster="c",instance="filling"}
        values: "580-2x90"
      - series: fulcrum_shard_node_disk_size_bytes{cluster="c",instance="slow"}
        values: "1000x90"
      - series: fulcrum_shard_node_disk_free_bytes{cluster="c",instance="slow"}
        values: "490-1x90"
      - series: fulcrum_shard_node_history_lacks_space{cluster="c",instance="full",keyspace="feed"}
        values: "0x30 2 0x59"
    alert_rule_test:
      - { eval_time: 30m, alertname: FulcrumHistoryShortened }
      - eval_time: 35m
        alertname: FulcrumHistoryShortened
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, instance: full, keyspace: feed }
            exp_annotations:
              summary: "full lacks disk space for the change history of feed"
              runbook_url: docs/runbooks/disk-almost-full.md
      - { eval_time: 30m, alertname: FulcrumDiskAlmostFull }
      - eval_time: 90m
        alertname: FulcrumDiskAlmostFull
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: disk_space, incident: "1" }
            exp_annotations:
              summary: "1 shard-nodes of c are running out of disk space"
              description: "Problems: disk_space full"
              runbook_url: docs/runbooks/disk-almost-full.md
          - exp_labels: { severity: page, cluster: c, kind: disk_space, incident: "2" }
            exp_annotations:
              summary: "1 shard-nodes of c are running out of disk space"
              description: "Problems: disk_space filling"
              runbook_url: docs/runbooks/disk-almost-full.md

  - name: takes the base of a link from an external label
    interval: 1m
    external_labels: { runbook_base: "https://example.com/runbooks" }
    input_series:
      - series: fulcrum_shard_node_disk_full{cluster="c",instance="a"}
        values: "1x2"
    alert_rule_test:
      - eval_time: 1m
        alertname: FulcrumDiskFull
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: disk_space, incident: "1" }
            exp_annotations:
              summary: "1 shard-nodes of c have a full disk: groups continue without them, or reject new data"
              description: "Problems: disk_space a"
              runbook_url: https://example.com/runbooks/disk-almost-full.md

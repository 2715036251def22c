# Whole faults. Each test counts how often each page begins in 20 minutes. The first fault begins after 2 minutes.
rule_files:
  - ../rules/recording.yml
  - ../rules/alerts.yml
evaluation_interval: 15s

tests:
  - name: a dead machine pages once, despite slow calls, a blocked rebuild and lost writes
    interval: 15s
    input_series:
      - series: up{cluster="c",service="shard-node",instance="n1"}
        values: "1x7 0x55 1x16"
      - series: up{cluster="c",service="shard-node",instance="n2"}
        values: "1x80"
      - series: up{cluster="c",service="router",instance="r1"}
        values: "1x8 0x56 1x14"
      - series: up{cluster="c",service="router",instance="r2"}
        values: "1x80"
      - series: fulcrum_router_calls_slow_total{cluster="c",instance="r1"}
        values: "0x7 0+90x55 4950x16"
      - series: fulcrum_router_request_duration_seconds_count{cluster="c",instance="r1"}
        values: "0+300x80"
      - series: fulcrum_placement_rebuild_blocked{cluster="c"}
        values: "0x30 1x32 0x16"
      - series: fulcrum_router_open_lost_writes{cluster="c",keyspace="feed",group="f1"}
        values: "_x66 3x14"
      - series: fulcrum_router_open_lost_writes{cluster="c",keyspace="feed",group="f2"}
        values: "_x66 3x14"
    promql_expr_test:
      - eval_time: 20m
        expr: &pages >-
          sum by (alertname)
          (count_over_time((ALERTS{severity="page", alertstate="firing"} unless ALERTS offset 15s)[20m:15s]))
        exp_samples:
          - { labels: '{alertname="FulcrumProcessDown"}', value: 1 }

  - name: a lost majority pages once for all modes, although the groups recover at different times
    interval: 15s
    input_series:
      - series: up{cluster="c",service="shard-node",instance="n1"}
        values: "1x7 0x31 1x40"
      - series: up{cluster="c",service="shard-node",instance="n2"}
        values: "1x8 0x31 1x39"
      - series: up{cluster="c",service="shard-node",instance="n3"}
        values: "1x80"
      - series: fulcrum_shard_node_epoch{cluster="c",keyspace="raft",group="r1"}
        values: "1x80"
      - series: fulcrum_shard_node_group_ready{cluster="c",keyspace="raft",group="r1"}
        values: "1x8 0x31 1x39"
      - series: fulcrum_shard_node_majority_lost{cluster="c",keyspace="raft",group="r1"}
        values: "0x8 1x30 0x40"
      - series: fulcrum_shard_node_epoch{cluster="c",keyspace="sync",group="s1"}
        values: "1x80"
      - series: fulcrum_shard_node_group_ready{cluster="c",keyspace="sync",group="s1"}
        values: "1x8 0x45 1x25"
      - series: fulcrum_shard_node_leaderless_accepts_writes{cluster="c",keyspace="carts",group="c1"}
        values: "1x9 0x30 1x39"
      - series: fulcrum_router_calls_total{cluster="c",instance="r1",keyspace="raft"}
        values: "0+300x80"
      - series: fulcrum_router_calls_failed_total{cluster="c",instance="r1",keyspace="raft"}
        values: "0x7 0+200x33 6600x38"
      - series: fulcrum_router_calls_recovered_total{cluster="c",instance="r1",keyspace="raft"}
        values: "0x80"
      - series: fulcrum_shard_node_transactions_in_doubt_oldest_seconds{cluster="c",keyspace="bank"}
        values: "0x8 15+15x31 0x39"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumMajorityLost"}', value: 1 }

  - name: the loss of all nodes pages once, and their slow start does not
    interval: 15s
    input_series:
      - series: up{cluster="c",service="shard-node",instance="n1"}
        values: "1x7 0x23 1x48"
      - series: up{cluster="c",service="shard-node",instance="n2"}
        values: "1x8 0x28 1x42"
      - series: up{cluster="c",service="router",instance="r1"}
        values: "1x80"
      - series: fulcrum_shard_node_epoch{cluster="c",keyspace="users",group="u1"}
        values: "1x7 stale _x23 1x48"
      - series: fulcrum_shard_node_group_ready{cluster="c",keyspace="users",group="u1"}
        values: "1x7 stale _x23 0x6 1x41"
      - series: fulcrum_router_calls_total{cluster="c",instance="r1",keyspace="users"}
        values: "0+300x80"
      - series: fulcrum_router_calls_failed_total{cluster="c",instance="r1",keyspace="users"}
        values: "0x7 0+300x31 9300x40"
      - series: fulcrum_router_calls_recovered_total{cluster="c",instance="r1",keyspace="users"}
        values: "0x80"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumServiceDown"}', value: 1 }

  - name: a group that does not return after the loss of all nodes pages
    interval: 15s
    input_series:
      - series: up{cluster="c",service="shard-node",instance="n1"}
        values: "1x7 0x23 1x48"
      - series: up{cluster="c",service="shard-node",instance="n2"}
        values: "1x7 0x72"
      - series: fulcrum_shard_node_epoch{cluster="c",keyspace="users",group="u1"}
        values: "1x7 stale _x23 1x48"
      - series: fulcrum_shard_node_group_ready{cluster="c",keyspace="users",group="u1"}
        values: "1x7 stale"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumServiceDown"}', value: 1 }
          - { labels: '{alertname="FulcrumGroupWithoutPrimary"}', value: 1 }

  - name: the loss of all processes and of etcd pages once
    interval: 15s
    input_series:
      - series: up{cluster="c",service="shard-node",instance="n1"}
        values: "1x7 0x72"
      - series: up{cluster="c",service="router",instance="r1"}
        values: "1x8 0x71"
      - series: etcd_server_has_leader{cluster="c"}
        values: "1x6 stale"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumServiceDown"}', value: 1 }

  - name: a zone that is cut off pages once for all keyspaces and routers
    interval: 15s
    input_series:
      - series: fulcrum_router_calls_total{cluster="c",instance="r1",keyspace="users"}
        values: "0+300x80"
      - series: fulcrum_router_calls_failed_total{cluster="c",instance="r1",keyspace="users"}
        values: "0x7 0+100x20 2000x51"
      - series: fulcrum_router_calls_recovered_total{cluster="c",instance="r1",keyspace="users"}
        values: "0x80"
      - series: fulcrum_router_calls_total{cluster="c",instance="r2",keyspace="feed"}
        values: "0+300x80"
      - series: fulcrum_router_calls_failed_total{cluster="c",instance="r2",keyspace="feed"}
        values: "0x9 0+100x18 1800x51"
      - series: fulcrum_router_calls_recovered_total{cluster="c",instance="r2",keyspace="feed"}
        values: "0x80"
      - series: fulcrum_metadata_disconnected{cluster="c",instance="n1"}
        values: "0x8 1x19 0x51"
      - series: fulcrum_metadata_disconnected{cluster="c",instance="n2"}
        values: "0x80"
      - series: fulcrum_router_open_lost_writes{cluster="c",keyspace="feed",group="f1"}
        values: "_x30 3x50"
      - series: fulcrum_router_open_lost_writes{cluster="c",keyspace="feed",group="f2"}
        values: "_x30 3x50"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumRequestErrors"}', value: 1 }

  - name: a burst of failed and slow calls does not page after its end
    interval: 15s
    input_series:
      - series: fulcrum_router_calls_total{cluster="c",instance="r1",keyspace="users"}
        values: "0+300x80"
      - series: fulcrum_router_calls_failed_total{cluster="c",instance="r1",keyspace="users"}
        values: "0x7 300 600x71"
      - series: fulcrum_router_calls_recovered_total{cluster="c",instance="r1",keyspace="users"}
        values: "0x80"
      - series: fulcrum_router_calls_slow_total{cluster="c",instance="r1"}
        values: "0x7 300 600 900x70"
      - series: fulcrum_router_request_duration_seconds_count{cluster="c",instance="r1"}
        values: "0+300x80"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples: []

  - name: a rolling restart does not page
    interval: 15s
    input_series:
      - series: up{cluster="c",service="shard-node",instance="n1"}
        values: "1x7 0x2 1x69"
      - series: up{cluster="c",service="shard-node",instance="n2"}
        values: "1x10 0x2 1x66"
      - series: up{cluster="c",service="shard-node",instance="n3"}
        values: "1x13 0x2 1x63"
      - series: fulcrum_shard_node_epoch{cluster="c",keyspace="users",group="u1"}
        values: "1x80"
      - series: fulcrum_shard_node_group_ready{cluster="c",keyspace="users",group="u1"}
        values: "1x7 0 0 1x70"
      - series: fulcrum_shard_node_epoch{cluster="c",keyspace="feed",group="f1"}
        values: "1x80"
      - series: fulcrum_shard_node_group_ready{cluster="c",keyspace="feed",group="f1"}
        values: "1x9 0 0 1x68"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples: []

  - name: a shared disk that is suddenly full pages once
    interval: 15s
    input_series:
      - series: fulcrum_shard_node_disk_size_bytes{cluster="c",instance="n1"}
        values: "100x80"
      - series: fulcrum_shard_node_disk_free_bytes{cluster="c",instance="n1"}
        values: "45x7 0x31 45x40"
      - series: fulcrum_shard_node_disk_full{cluster="c",instance="n1"}
        values: "0x7 1x31 0x40"
      - series: fulcrum_shard_node_disk_full{cluster="c",instance="n2"}
        values: "0x8 1x31 0x39"
      - series: fulcrum_shard_node_disk_healthy{cluster="c",instance="n1"}
        values: "1x7 0x31 1x40"
      - series: fulcrum_router_calls_total{cluster="c",instance="r1",keyspace="users"}
        values: "0+300x80"
      - series: fulcrum_router_calls_failed_total{cluster="c",instance="r1",keyspace="users"}
        values: "0x7 0+100x32 3200x39"
      - series: fulcrum_router_calls_recovered_total{cluster="c",instance="r1",keyspace="users"}
        values: "0x80"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumDiskFull"}', value: 1 }

  - name: a disk that fills slowly pages once
    interval: 15s
    input_series:
      - series: fulcrum_shard_node_disk_size_bytes{cluster="c",instance="n1"}
        values: "100x80"
      - series: fulcrum_shard_node_disk_free_bytes{cluster="c",instance="n1"}
        values: "90x7 10x39 0x32"
      - series: fulcrum_shard_node_disk_full{cluster="c",instance="n1"}
        values: "0x47 1x32"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumDiskAlmostFull"}', value: 1 }

  - name: a short loss of etcd does not page after its end
    interval: 15s
    input_series:
      - series: fulcrum_metadata_disconnected{cluster="c",instance="n2"}
        values: "0x7 1x1 0x70"
      - series: fulcrum_shard_node_metadata_calls_total{cluster="c",instance="n2",outcome="unknown"}
        values: "0x7 4 8 9x70"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples: []

  - name: a node, a disk and etcd that fail together page once each
    interval: 15s
    input_series:
      - series: up{cluster="c",service="shard-node",instance="n1"}
        values: "1x7 0x72"
      - series: up{cluster="c",service="shard-node",instance="n2"}
        values: "1x80"
      - series: fulcrum_shard_node_disk_full{cluster="c",instance="n2"}
        values: "0x7 1x72"
      - series: fulcrum_metadata_disconnected{cluster="c",instance="n2"}
        values: "0x7 1x72"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumProcessDown"}', value: 1 }
          - { labels: '{alertname="FulcrumDiskFull"}', value: 1 }
          - { labels: '{alertname="FulcrumMetadataUnreachable"}', value: 1 }

  - name: a dead router hides neither an outage nor a later dead node
    interval: 15s
    input_series:
      - series: up{cluster="c",service="router",instance="r1"}
        values: "1x7 0x72"
      - series: up{cluster="c",service="router",instance="r2"}
        values: "1x80"
      - series: up{cluster="c",service="shard-node",instance="n1"}
        values: "1x40 0x39"
      - series: up{cluster="c",service="shard-node",instance="n2"}
        values: "1x80"
      - series: fulcrum_shard_node_epoch{cluster="c",keyspace="users",group="u1"}
        values: "1x80"
      - series: fulcrum_shard_node_group_ready{cluster="c",keyspace="users",group="u1"}
        values: "1x11 0x68"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumProcessDown"}', value: 2 }
          - { labels: '{alertname="FulcrumGroupWithoutPrimary"}', value: 1 }

  - name: an outage hides neither a later outage nor later failures in other keyspaces
    interval: 15s
    input_series:
      - series: fulcrum_shard_node_epoch{cluster="c",keyspace="users",group="u1"}
        values: "1x80"
      - series: fulcrum_shard_node_group_ready{cluster="c",keyspace="users",group="u1"}
        values: "1x7 0x72"
      - series: fulcrum_shard_node_epoch{cluster="c",keyspace="feed",group="f1"}
        values: "1x80"
      - series: fulcrum_shard_node_group_ready{cluster="c",keyspace="feed",group="f1"}
        values: "1x30 0x49"
      - series: fulcrum_router_calls_total{cluster="c",instance="r1",keyspace="bank"}
        values: "0+300x80"
      - series: fulcrum_router_calls_failed_total{cluster="c",instance="r1",keyspace="bank"}
        values: "0x50 0+100x29"
      - series: fulcrum_router_calls_recovered_total{cluster="c",instance="r1",keyspace="bank"}
        values: "0x80"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumGroupWithoutPrimary"}', value: 2 }
          - { labels: '{alertname="FulcrumRequestErrors"}', value: 1 }

  - name: a node that stays down after an outage pages
    interval: 15s
    input_series:
      - series: up{cluster="c",service="shard-node",instance="n1"}
        values: "1x7 0x72"
      - series: up{cluster="c",service="shard-node",instance="n2"}
        values: "1x7 0x19 1x52"
      - series: up{cluster="c",service="shard-node",instance="n3"}
        values: "1x80"
      - series: fulcrum_shard_node_epoch{cluster="c",keyspace="users",group="u1"}
        values: "1x80"
      - series: fulcrum_shard_node_group_ready{cluster="c",keyspace="users",group="u1"}
        values: "1x7 0x19 1x52"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumGroupWithoutPrimary"}', value: 1 }
          - { labels: '{alertname="FulcrumProcessDown"}', value: 1 }

  - name: a failover that loses writes pages once for all groups
    interval: 15s
    input_series:
      - series: fulcrum_router_open_lost_writes{cluster="c",keyspace="feed",group="f1"}
        values: "_x8 3x72"
      - series: fulcrum_router_open_lost_writes{cluster="c",keyspace="feed",group="f2"}
        values: "_x8 3x72"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumAcknowledgedWritesLost"}', value: 1 }

  - name: the last calls of a dead node do not page for etcd
    interval: 15s
    input_series:
      - series: up{cluster="c",service="shard-node",instance="n1"}
        values: "1x7 0x72"
      - series: up{cluster="c",service="shard-node",instance="n2"}
        values: "1x80"
      - series: fulcrum_shard_node_metadata_calls_total{cluster="c",instance="n1",outcome="unknown"}
        values: "0x6 1 stale"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumProcessDown"}', value: 1 }

  - name: timeouts of an overloaded node do not page for etcd
    interval: 15s
    input_series:
      - series: fulcrum_shard_node_metadata_calls_total{cluster="c",instance="n1",outcome="unknown"}
        values: "0+1x80"
      - series: fulcrum_shard_node_metadata_calls_total{cluster="c",instance="n2",outcome="answered"}
        values: "0+4x80"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples: []

  - name: a page does not begin again after an outage in its incident
    interval: 15s
    input_series:
      - series: fulcrum_metadata_disconnected{cluster="c",instance="n2"}
        values: "0x7 1x72"
      - series: fulcrum_shard_node_epoch{cluster="c",keyspace="users",group="u1"}
        values: "1x80"
      - series: fulcrum_shard_node_group_ready{cluster="c",keyspace="users",group="u1"}
        values: "1x11 0x9 1x58"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumMetadataUnreachable"}', value: 1 }
          - { labels: '{alertname="FulcrumGroupWithoutPrimary"}', value: 1 }

  - name: an earlier failover does not divide an outage
    interval: 15s
    input_series:
      - series: fulcrum_shard_node_epoch{cluster="c",keyspace="users",group="u1"}
        values: "1x80"
      - series: fulcrum_shard_node_group_ready{cluster="c",keyspace="users",group="u1"}
        values: "1x7 0 1x3 0x67"
      - series: fulcrum_shard_node_epoch{cluster="c",keyspace="feed",group="f1"}
        values: "1x80"
      - series: fulcrum_shard_node_group_ready{cluster="c",keyspace="feed",group="f1"}
        values: "1x12 0x67"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumGroupWithoutPrimary"}', value: 1 }

  - name: failed calls do not hide the loss of all nodes
    interval: 15s
    input_series:
      - series: fulcrum_router_calls_total{cluster="c",instance="r1",keyspace="users"}
        values: "0+300x80"
      - series: fulcrum_router_calls_failed_total{cluster="c",instance="r1",keyspace="users"}
        values: "0x7 0+30x72"
      - series: fulcrum_router_calls_recovered_total{cluster="c",instance="r1",keyspace="users"}
        values: "0x80"
      - series: up{cluster="c",service="shard-node",instance="n1"}
        values: "1x14 0x65"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumRequestErrors"}', value: 1 }
          - { labels: '{alertname="FulcrumServiceDown"}', value: 1 }

  - name: failed calls do not hide an outage
    interval: 15s
    input_series:
      - series: fulcrum_router_calls_total{cluster="c",instance="r1",keyspace="users"}
        values: "0+300x80"
      - series: fulcrum_router_calls_failed_total{cluster="c",instance="r1",keyspace="users"}
        values: "0x7 0+30x72"
      - series: fulcrum_router_calls_recovered_total{cluster="c",instance="r1",keyspace="users"}
        values: "0x80"
      - series: fulcrum_shard_node_epoch{cluster="c",keyspace="users",group="u1"}
        values: "1x80"
      - series: fulcrum_shard_node_group_ready{cluster="c",keyspace="users",group="u1"}
        values: "1x14 0x65"
    promql_expr_test:
      - eval_time: 20m
        expr: *pages
        exp_samples:
          - { labels: '{alertname="FulcrumRequestErrors"}', value: 1 }
          - { labels: '{alertname="FulcrumGroupWithoutPrimary"}', value: 1 }

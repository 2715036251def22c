# Alerts about balancing, hot slots and splits.
rule_files:
  - ../rules/recording.yml
  - ../rules/alerts.yml
evaluation_interval: 1m

tests:
  - name: fires if nodes stay unbalanced, but not while relocations complete
    interval: 1m
    input_series:
      - series: fulcrum_placement_unbalanced{cluster="stuck",instance="n1"}
        values: "1x90"
      - series: fulcrum_placement_rebuilds_done_total{cluster="stuck",instance="n1"}
        values: "4x90"
      - series: fulcrum_placement_unbalanced{cluster="busy",instance="n1"}
        values: "1x90"
      - series: fulcrum_placement_rebuilds_done_total{cluster="busy",instance="n1"}
        values: "0x30 1x30 2x28"
    alert_rule_test:
      - { eval_time: 55m, alertname: FulcrumNodesUnbalanced }
      - eval_time: 80m
        alertname: FulcrumNodesUnbalanced
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: stuck }
            exp_annotations:
              summary: the nodes of stuck are unbalanced, and balancing makes no progress
              runbook_url: docs/runbooks/nodes-unbalanced.md

  - name: fires for a slot with a large share of many requests, summed over its replicas
    interval: 1m
    input_series:
      - series: fulcrum_shard_node_hot_slot_requests_per_second{cluster="c",instance="n1",keyspace="users",slot="7"}
        values: "900x20"
      - series: fulcrum_shard_node_hot_slot_requests_per_second{cluster="c",instance="n2",keyspace="users",slot="7"}
        values: "3100x20"
      - series: fulcrum_shard_node_hot_slot_requests_per_second{cluster="c",instance="n1",keyspace="users",slot="8"}
        values: "2000x20"
      - series: fulcrum_shard_node_key_requests_per_second{cluster="c",instance="n1",keyspace="users"}
        values: "5000x20"
      - series: fulcrum_shard_node_key_requests_per_second{cluster="c",instance="n2",keyspace="users"}
        values: "5000x20"
      # All requests of this keyspace go to one slot, but they are few.
      - series: fulcrum_shard_node_hot_slot_requests_per_second{cluster="c",instance="n1",keyspace="flags",slot="1"}
        values: "50x20"
      - series: fulcrum_shard_node_key_requests_per_second{cluster="c",instance="n1",keyspace="flags"}
        values: "50x20"
    alert_rule_test:
      - { eval_time: 10m, alertname: FulcrumHotSlot }
      - eval_time: 16m
        alertname: FulcrumHotSlot
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, keyspace: users, slot: "7" }
            exp_annotations:
              summary: slot 7 receives 40% of the requests of users
              runbook_url: docs/runbooks/hot-slot.md

  - name: fires if all splits are abandoned, even if placement changes its node, but not while splits succeed
    interval: 1m
    input_series:
      - series: fulcrum_placement_splits_wanted{cluster="stuck",instance="n1"}
        values: "2x6 0x14"
      - series: fulcrum_placement_splits_wanted{cluster="stuck",instance="n2"}
        values: "0x7 2x13"
      - series: fulcrum_shard_node_splits_total{cluster="stuck",outcome="abandoned"}
        values: "0+2x20"
      - series: fulcrum_placement_splits_wanted{cluster="growing",instance="n1"}
        values: "5x20"
      - series: fulcrum_shard_node_splits_total{cluster="growing",outcome="decided"}
        values: "0+1x20"
    alert_rule_test:
      - { eval_time: 14m, alertname: FulcrumSplitStuck }
      - eval_time: 17m
        alertname: FulcrumSplitStuck
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: stuck }
            exp_annotations:
              summary: groups in stuck need a split, and no split succeeds
              runbook_url: docs/runbooks/split-stuck.md

  - name: fires for repeated long pauses, but not for a single one
    interval: 1m
    input_series:
      - series: fulcrum_shard_node_split_seconds_bucket{cluster="slow",le="0.5"}
        values: "0x10"
      - series: fulcrum_shard_node_split_seconds_count{cluster="slow"}
        values: "0+1x10"
      - series: fulcrum_shard_node_split_seconds_bucket{cluster="once",le="0.5"}
        values: "0 0+1x9"
      - series: fulcrum_shard_node_split_seconds_count{cluster="once"}
        values: "0+1x10"
    alert_rule_test:
      - { eval_time: 2m, alertname: FulcrumSplitPausesLong }
      - eval_time: 7m
        alertname: FulcrumSplitPausesLong
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: slow }
            exp_annotations:
              summary: splits in slow repeatedly pause slots for more than 500 ms
              runbook_url: docs/runbooks/split-stuck.md

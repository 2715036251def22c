# Alerts about leaderless groups.
rule_files:
  - ../rules/recording.yml
  - ../rules/alerts.yml
evaluation_interval: 1m

tests:
  - name: no alert is pending or fires for a healthy leaderless group under heavy load
    interval: 1m
    input_series:
      - series: fulcrum_shard_node_leaderless_ready{cluster="c",instance="n1",keyspace="carts",group="g1"}
        values: "1x90"
      - series: fulcrum_shard_node_repair_backlog{cluster="c",instance="n1",keyspace="carts",peer="n2"}
        values: "80000x90"
      - series: fulcrum_shard_node_garbage_collection_blocked_seconds{cluster="c",instance="n1",keyspace="carts",peer="n2"}
        values: "3x90"
      - series: fulcrum_shard_node_sibling_entries_bucket{cluster="c",instance="n1",keyspace="carts",le="8"}
        values: "0+600x90"
      - series: fulcrum_shard_node_sibling_entries_bucket{cluster="c",instance="n1",keyspace="carts",le="+Inf"}
        values: "0+600x90"
      - series: fulcrum_concurrent_writes_dropped_total{cluster="c",instance="n1",keyspace="carts"}
        values: "0x90"
      - series: fulcrum_shard_node_scrub_differences_total{cluster="c",instance="n1",keyspace="carts"}
        values: "0x90"
    promql_expr_test:
      - { eval_time: 80m, expr: ALERTS }

  - name: fires if reads keep returning more than 8 siblings, but not after one such read
    interval: 1m
    input_series:
      - series: fulcrum_shard_node_sibling_entries_bucket{cluster="c",instance="n1",keyspace="carts",le="8.0"}
        values: "0+600x30"
      - series: fulcrum_shard_node_sibling_entries_bucket{cluster="c",instance="n1",keyspace="carts",le="+Inf"}
        values: "0+601x30"
      - series: fulcrum_shard_node_sibling_entries_bucket{cluster="c",instance="n1",keyspace="merged",le="8"}
        values: "0x30"
      - series: fulcrum_shard_node_sibling_entries_bucket{cluster="c",instance="n1",keyspace="merged",le="+Inf"}
        values: "0 1x29"
    alert_rule_test:
      - { eval_time: 10m, alertname: FulcrumSiblingsPileUp }
      - eval_time: 20m
        alertname: FulcrumSiblingsPileUp
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, keyspace: carts }
            exp_annotations:
              summary: reads of carts keep returning keys with more than 8 siblings; the limit is 64
              runbook_url: docs/runbooks/siblings-pile-up.md

  - name: fires if concurrent writes are dropped continuously, but not after one partition
    interval: 1m
    input_series:
      - series: fulcrum_concurrent_writes_dropped_total{cluster="c",instance="n1",keyspace="prices"}
        values: "0+120x30"
      - series: fulcrum_concurrent_writes_dropped_total{cluster="c",instance="n1",keyspace="healed"}
        values: "0 5000x29"
    alert_rule_test:
      - { eval_time: 10m, alertname: FulcrumConcurrentWritesDropped }
      - eval_time: 20m
        alertname: FulcrumConcurrentWritesDropped
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, keyspace: prices }
            exp_annotations:
              summary: the replicas of prices drop 2 concurrent writes per second under last_writer_wins
              runbook_url: docs/runbooks/concurrent-writes-dropped.md

  - name: an absent replica first causes a backlog, and blocks garbage collection for too long after an hour
    interval: 1m
    input_series:
      - series: fulcrum_shard_node_repair_backlog{cluster="c",instance="n1",keyspace="carts",peer="n3"}
        values: "0+5000x90"
      - series: fulcrum_shard_node_garbage_collection_blocked_seconds{cluster="c",instance="n1",keyspace="carts",peer="n3"}
        values: "0+60x90"
    alert_rule_test:
      - { eval_time: 10m, alertname: FulcrumRepairBacklog }
      - eval_time: 20m
        alertname: FulcrumRepairBacklog
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, keyspace: carts, peer: n3 }
            exp_annotations:
              summary: n3 lacks up to 100k writes of carts
              runbook_url: docs/runbooks/repair-backlog.md
      - { eval_time: 60m, alertname: FulcrumGarbageCollectionBlocked }
      - eval_time: 70m
        alertname: FulcrumGarbageCollectionBlocked
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, keyspace: carts, peer: n3 }
            exp_annotations:
              summary: n3 has blocked the garbage collection of carts for 1h 10m 0s
              runbook_url: docs/runbooks/garbage-collection-blocked.md

  - name: fires only if no replica of a group accepts writes
    interval: 15s
    input_series:
      - series: fulcrum_shard_node_leaderless_accepts_writes{cluster="c",instance="n1",keyspace="carts",group="g1"}
        values: "1x3 0x40"
      - series: fulcrum_shard_node_leaderless_accepts_writes{cluster="c",instance="n2",keyspace="carts",group="g1"}
        values: "1x19 0x24"
    alert_rule_test:
      - { eval_time: 4m, alertname: FulcrumWriteQuorumLost }
      - eval_time: 8m
        alertname: FulcrumWriteQuorumLost
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: outage, incident: "1" }
            exp_annotations:
              summary: "leaderless groups of c do not reach the write quorum: they reject writes"
              description: "Problems: outage carts"
              runbook_url: docs/runbooks/write-quorum-lost.md

  - name: fires while any replica of a group waits for a forced start
    interval: 1m
    input_series:
      - series: fulcrum_shard_node_leaderless_needs_forced_start{cluster="c",instance="n1",keyspace="carts",group="g1"}
        values: "0x5 1x14 0x15"
      - series: fulcrum_shard_node_leaderless_needs_forced_start{cluster="c",instance="n2",keyspace="carts",group="g1"}
        values: "0x35"
    alert_rule_test:
      - { eval_time: 3m, alertname: FulcrumMembersLostData }
      - eval_time: 10m
        alertname: FulcrumMembersLostData
        exp_alerts:
          - exp_labels: { severity: page, cluster: c }
            exp_annotations:
              summary: "1 groups of c may have lost acknowledged writes, and wait for a forced start"
              runbook_url: docs/runbooks/members-lost-data.md
      - { eval_time: 25m, alertname: FulcrumMembersLostData }

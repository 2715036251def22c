# Alerts about the metadata store, transactions, request errors and latency.
rule_files:
  - ../rules/recording.yml
  - ../rules/alerts.yml
evaluation_interval: 1m

tests:
  - name: fires if calls to the metadata store have no response
    interval: 15s
    input_series:
      - series: fulcrum_shard_node_metadata_calls_total{cluster="lost",instance="n1",operation="compare_and_swap",outcome="unknown"}
        values: "0x4 0+1x30"
      # In this cluster, no group changes its configuration, so the node only renews its lease.
      - series: fulcrum_shard_node_metadata_calls_total{cluster="quiet",instance="n1",operation="renew_lease",outcome="unknown"}
        values: "0x4 0+4x30"
      # In this cluster, a shard-node relays the calls of a router.
      - series: fulcrum_metadata_disconnected{cluster="relayed",service="router",instance="r1"}
        values: "0x4 1x30"
      - series: fulcrum_shard_node_metadata_calls_total{cluster="well",instance="n1",operation="compare_and_swap",outcome="answered"}
        values: "0+1x34"
    alert_rule_test:
      - { eval_time: 1m, alertname: FulcrumMetadataUnreachable }
      - eval_time: 8m
        alertname: FulcrumMetadataUnreachable
        exp_alerts:
          - exp_labels: { severity: page, cluster: lost, kind: metadata, incident: "1" }
            exp_annotations:
              summary: "the metadata store of lost does not respond: only raft and paxos groups can fail over"
              description: "Problems: metadata"
              runbook_url: docs/runbooks/metadata-unreachable.md
          - exp_labels: { severity: page, cluster: quiet, kind: metadata, incident: "1" }
            exp_annotations:
              summary: "the metadata store of quiet does not respond: only raft and paxos groups can fail over"
              description: "Problems: metadata"
              runbook_url: docs/runbooks/metadata-unreachable.md
          - exp_labels: { severity: ticket, cluster: lost }
            exp_annotations:
              summary: "processes of lost cannot reach the metadata store"
              runbook_url: docs/runbooks/metadata-unreachable.md
          - exp_labels: { severity: ticket, cluster: quiet }
            exp_annotations:
              summary: "processes of quiet cannot reach the metadata store"
              runbook_url: docs/runbooks/metadata-unreachable.md
          - exp_labels: { severity: ticket, cluster: relayed }
            exp_annotations:
              summary: "processes of relayed cannot reach the metadata store"
              runbook_url: docs/runbooks/metadata-unreachable.md

  - name: a metadata store that was restored from an older state, and that is repaired
    interval: 1m
    input_series:
      - series: fulcrum_metadata_rolled_back{cluster="c",service="shard-node",instance="n1"}
        values: "0x4 1x10 0x20"
      - series: fulcrum_metadata_rolled_back{cluster="c",service="router",instance="r1"}
        values: "0x40"
    alert_rule_test:
      - { eval_time: 4m, alertname: FulcrumMetadataRolledBack }
      - eval_time: 6m
        alertname: FulcrumMetadataRolledBack
        exp_alerts:
          - exp_labels: { severity: page, cluster: c }
            exp_annotations:
              summary: "the metadata store of c was restored from an older state: keyspaces, tokens and placement cannot change until it is repaired"
              runbook_url: docs/runbooks/metadata-rolled-back.md
      - { eval_time: 20m, alertname: FulcrumMetadataRolledBack }

  - name: etcd that loses its leader, that is gone, that has two of three, and that is not scraped
    interval: 15s
    input_series:
      - series: etcd_server_has_leader{cluster="leaderless",instance="e1"}
        values: "1x8 0x30"
      - series: etcd_server_has_leader{cluster="gone",instance="e1"}
        values: "1x8 stale"
      - series: etcd_server_has_leader{cluster="well",instance="e1"}
        values: "1x8 stale"
      - series: etcd_server_has_leader{cluster="well",instance="e2"}
        values: "1x38"
    alert_rule_test:
      - { eval_time: 2m, alertname: FulcrumMetadataUnreachable }
      - eval_time: 6m
        alertname: FulcrumMetadataUnreachable
        exp_alerts:
          - exp_labels: { severity: page, cluster: leaderless, kind: metadata, incident: "1" }
            exp_annotations:
              summary: "the metadata store of leaderless does not respond: only raft and paxos groups can fail over"
              description: "Problems: metadata"
              runbook_url: docs/runbooks/metadata-unreachable.md
          - exp_labels: { severity: page, cluster: gone, kind: metadata, incident: "1" }
            exp_annotations:
              summary: "the metadata store of gone does not respond: only raft and paxos groups can fail over"
              description: "Problems: metadata"
              runbook_url: docs/runbooks/metadata-unreachable.md

  - name: a transaction that stays in doubt, and one that is resolved by its participants
    interval: 15s
    input_series:
      - series: fulcrum_shard_node_transactions_in_doubt_oldest_seconds{cluster="c",instance="n1",keyspace="bank"}
        values: "0x4 0+15x20"
      - series: fulcrum_shard_node_transactions_in_doubt_oldest_seconds{cluster="c",instance="n1",keyspace="stock"}
        values: "0x4 2 4 0x20"
    alert_rule_test:
      - { eval_time: 1m, alertname: FulcrumTransactionInDoubt }
      - eval_time: 4m
        alertname: FulcrumTransactionInDoubt
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: in_doubt, incident: "1" }
            exp_annotations:
              summary: "a transaction in c has been in doubt for more than 10 s and keeps its locks"
              description: "Problems: in_doubt"
              runbook_url: docs/runbooks/transaction-in-doubt.md

  - name: fires for an abort request for a committed transaction
    interval: 15s
    input_series:
      - series: fulcrum_shard_node_invalid_aborts_total{cluster="c",instance="n1",keyspace="bank"}
        values: "_x4 1x20"
      - series: fulcrum_shard_node_invalid_aborts_total{cluster="c",instance="n1",keyspace="stock"}
        values: "0x24"
    alert_rule_test:
      - { eval_time: 45s, alertname: FulcrumInvalidAborts }
      - eval_time: 2m
        alertname: FulcrumInvalidAborts
        exp_alerts:
          - exp_labels: { severity: page, cluster: c }
            exp_annotations:
              summary: "a committed transaction in c received an abort request: this is a bug"
              runbook_url: docs/runbooks/invalid-aborts.md

  - name: fires for a new violation and for a router that starts with one, and ends after 15 minutes
    interval: 1m
    input_series:
      - series: fulcrum_router_receipts_violated_total{cluster="c",instance="r1",reason="session"}
        values: "0x40"
      - series: fulcrum_router_receipts_violated_total{cluster="c",instance="r2",reason="session"}
        values: "0x20 3x20"
      - series: fulcrum_router_receipts_violated_total{cluster="new",instance="r1",reason="level"}
        values: "_x20 1x20"
      - series: fulcrum_router_receipts_violated_total{cluster="c",instance="r1",reason="proof"}
        values: "_x20 0x20"
    alert_rule_test:
      - { eval_time: 19m, alertname: FulcrumReceiptViolated }
      - eval_time: 25m
        alertname: FulcrumReceiptViolated
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, reason: session }
            exp_annotations:
              summary: "routers of c withheld responses whose receipts did not prove the requested level: session"
              runbook_url: docs/runbooks/receipt-violated.md
          - exp_labels: { severity: page, cluster: new, reason: level }
            exp_annotations:
              summary: "routers of new withheld responses whose receipts did not prove the requested level: level"
              runbook_url: docs/runbooks/receipt-violated.md
      - { eval_time: 39m, alertname: FulcrumReceiptViolated }

  - name: fires for failed calls, but not for rare ones or those that another router answers
    interval: 15s
    input_series:
      - series: fulcrum_router_calls_total{cluster="c",instance="r1",keyspace="users"}
        values: "0+300x80"
      - series: fulcrum_router_calls_failed_total{cluster="c",instance="r1",keyspace="users"}
        values: "0+30x80"
      - series: fulcrum_router_calls_recovered_total{cluster="c",instance="r1",keyspace="users"}
        values: "0x80"
      - series: fulcrum_router_calls_total{cluster="rare",instance="r1",keyspace="users"}
        values: "0+300x80"
      - series: fulcrum_router_calls_failed_total{cluster="rare",instance="r1",keyspace="users"}
        values: "0+1x80"
      - series: fulcrum_router_calls_recovered_total{cluster="rare",instance="r1",keyspace="users"}
        values: "0x80"
      - series: fulcrum_router_calls_total{cluster="repeated",instance="r1",keyspace="users"}
        values: "0+300x80"
      - series: fulcrum_router_calls_failed_total{cluster="repeated",instance="r1",keyspace="users"}
        values: "0+30x80"
      - series: fulcrum_router_calls_recovered_total{cluster="repeated",instance="r1",keyspace="users"}
        values: "0x80"
      - series: fulcrum_router_calls_total{cluster="repeated",instance="r2",keyspace="users"}
        values: "0+300x80"
      - series: fulcrum_router_calls_failed_total{cluster="repeated",instance="r2",keyspace="users"}
        values: "0x80"
      - series: fulcrum_router_calls_recovered_total{cluster="repeated",instance="r2",keyspace="users"}
        values: "0+30x80"
    alert_rule_test:
      - { eval_time: 0m, alertname: FulcrumRequestErrors }
      - eval_time: 9m
        alertname: FulcrumRequestErrors
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: failed_calls, incident: "1" }
            exp_annotations:
              summary: "more than 1 % of the calls to a keyspace of c fail"
              description: "Problems: failed_calls"
              runbook_url: docs/runbooks/request-errors.md
          - exp_labels: { severity: ticket, cluster: c, keyspace: users }
            exp_annotations:
              summary: "10% of the calls to users fail"
              runbook_url: docs/runbooks/request-errors.md

  # The shares of slow calls are 20 %, 8 %, 0.5 % and 50 %. `quiet` has only one call every two seconds.
  - name: pages once if the latency budget burns fast, but not without traffic
    interval: 1m
    input_series:
      - series: fulcrum_router_calls_slow_total{cluster="slow",instance="r1"}
        values: "0+120x140"
      - series: fulcrum_router_request_duration_seconds_count{cluster="slow",instance="r1"}
        values: "0+600x140"
      - series: fulcrum_router_calls_slow_total{cluster="steady",instance="r1"}
        values: "0+48x140"
      - series: fulcrum_router_request_duration_seconds_count{cluster="steady",instance="r1"}
        values: "0+600x140"
      - series: fulcrum_router_calls_slow_total{cluster="well",instance="r1"}
        values: "0+3x140"
      - series: fulcrum_router_request_duration_seconds_count{cluster="well",instance="r1"}
        values: "0+600x140"
      - series: fulcrum_router_calls_slow_total{cluster="quiet",instance="r1"}
        values: "0+15x140"
      - series: fulcrum_router_request_duration_seconds_count{cluster="quiet",instance="r1"}
        values: "0+30x140"
    alert_rule_test:
      - eval_time: 2h
        alertname: FulcrumLatencyBudgetBurns
        exp_alerts:
          - exp_labels: { severity: page, cluster: slow, kind: slow_calls, incident: "1" }
            exp_annotations:
              summary: "too many calls to slow miss their latency goal"
              description: "Problems: slow_calls"
              runbook_url: docs/runbooks/latency-budget-burns.md
          - exp_labels: { severity: page, cluster: steady, kind: slow_calls, incident: "1" }
            exp_annotations:
              summary: "too many calls to steady miss their latency goal"
              description: "Problems: slow_calls"
              runbook_url: docs/runbooks/latency-budget-burns.md
          - exp_labels: { severity: ticket, cluster: slow }
            exp_annotations:
              summary: "20% of the calls to slow missed the latency goal in the last 3 days"
              runbook_url: docs/runbooks/latency-budget-burns.md
          - exp_labels: { severity: ticket, cluster: steady }
            exp_annotations:
              summary: "8% of the calls to steady missed the latency goal in the last 3 days"
              runbook_url: docs/runbooks/latency-budget-burns.md

  - name: opens a ticket if the budget burns slowly, and stops paging once it no longer burns
    interval: 1m
    input_series:
      - series: fulcrum_router_calls_slow_total{cluster="slowly",instance="r1"}
        values: "0+12x600"
      - series: fulcrum_router_request_duration_seconds_count{cluster="slowly",instance="r1"}
        values: "0+600x600"
      - series: fulcrum_router_calls_slow_total{cluster="over",instance="r1"}
        values: "0+300x50 15000x9"
      - series: fulcrum_router_request_duration_seconds_count{cluster="over",instance="r1"}
        values: "0+600x60"
    alert_rule_test:
      - eval_time: 48m
        alertname: FulcrumLatencyBudgetBurns
        exp_alerts:
          - exp_labels: { severity: page, cluster: over, kind: slow_calls, incident: "1" }
            exp_annotations:
              summary: "too many calls to over miss their latency goal"
              description: "Problems: slow_calls"
              runbook_url: docs/runbooks/latency-budget-burns.md
      - { eval_time: 54m, alertname: FulcrumLatencyBudgetBurns }
      - eval_time: 10h
        alertname: FulcrumLatencyBudgetBurns
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: slowly }
            exp_annotations:
              summary: "2% of the calls to slowly missed the latency goal in the last 3 days"
              runbook_url: docs/runbooks/latency-budget-burns.md

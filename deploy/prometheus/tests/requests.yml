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
      - series: fulcrum_metadata_disconnected{cluster="relayed",instance="r1"}
        values: "0x4 1x30"
      - series: fulcrum_shard_node_metadata_calls_total{cluster="well",instance="n1",operation="compare_and_swap",outcome="answered"}
        values: "0+1x34"
    alert_rule_test:
      - { eval_time: 1m, alertname: FulcrumMetadataUnreachable }
      - eval_time: 6m
        alertname: FulcrumMetadataUnreachable
        exp_alerts:
          - exp_labels: { severity: page, cluster: lost }
            exp_annotations:
              summary: "processes of lost cannot reach the metadata store: if none can, only raft and paxos groups can fail over"
              runbook_url: docs/runbooks/metadata-unreachable.md
          - exp_labels: { severity: page, cluster: relayed }
            exp_annotations:
              summary: "processes of relayed cannot reach the metadata store: if none can, only raft and paxos groups can fail over"
              runbook_url: docs/runbooks/metadata-unreachable.md
          - exp_labels: { severity: page, cluster: quiet }
            exp_annotations:
              summary: "processes of quiet cannot reach the metadata store: if none can, only raft and paxos groups can fail over"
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
          - exp_labels: { severity: page, cluster: leaderless }
            exp_annotations:
              summary: "processes of leaderless cannot reach the metadata store: if none can, only raft and paxos groups can fail over"
              runbook_url: docs/runbooks/metadata-unreachable.md
          - exp_labels: { severity: page, cluster: gone }
            exp_annotations:
              summary: "processes of gone cannot reach the metadata store: if none can, only raft and paxos groups can fail over"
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
          - exp_labels: { severity: page, cluster: c, keyspace: bank }
            exp_annotations:
              summary: a transaction in bank has been in doubt for 2m 45s and keeps its locks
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
          - exp_labels: { severity: page, cluster: c, keyspace: bank }
            exp_annotations:
              summary: "a committed transaction in bank received an abort request: this is a bug"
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

  - name: fires for missing replicas, but not for invalid requests, rare errors or idle keyspaces
    interval: 15s
    input_series:
      - series: fulcrum_router_errors_total{cluster="c",instance="r1",keyspace="users",mode="sync",cause="no_quorum"}
        values: "0+30x40"
      - series: fulcrum_router_requests_total{cluster="c",instance="r1",keyspace="users",mode="sync",level="write",operation="write",outcome="retry"}
        values: "0+30x40"
      - series: fulcrum_router_requests_total{cluster="c",instance="r1",keyspace="users",mode="sync",level="write",operation="write",outcome="ok"}
        values: "0+270x40"
      - series: fulcrum_router_errors_total{cluster="c",instance="r1",keyspace="mistaken",mode="sync",cause="request"}
        values: "0+150x40"
      - series: fulcrum_router_requests_total{cluster="c",instance="r1",keyspace="mistaken",mode="sync",level="write",operation="write",outcome="fix_request"}
        values: "0+150x40"
      - series: fulcrum_router_errors_total{cluster="c",instance="r1",keyspace="rare",mode="sync",cause="deadline"}
        values: "0+1x40"
      - series: fulcrum_router_requests_total{cluster="c",instance="r1",keyspace="rare",mode="sync",level="write",operation="write",outcome="ok"}
        values: "0+999x40"
      - series: fulcrum_router_errors_total{cluster="c",instance="r1",keyspace="quiet",mode="async",cause="deadline"}
        values: "0+1x40"
      - series: fulcrum_router_requests_total{cluster="c",instance="r1",keyspace="quiet",mode="async",level="write",operation="write",outcome="ok"}
        values: "0+2x40"
    alert_rule_test:
      - eval_time: 9m
        alertname: FulcrumRequestErrors
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, keyspace: users, mode: sync, cause: no_quorum }
            exp_annotations:
              summary: "10% of the requests to users fail: no_quorum"
              runbook_url: docs/runbooks/request-errors.md

  - name: fires for transactions that an unavailable group aborts, but not for conflicts
    interval: 15s
    input_series:
      - series: fulcrum_router_errors_total{cluster="c",keyspace="bank",mode="raft",cause="not_prepared"}
        values: "0+30x40"
      - series: fulcrum_router_requests_total{cluster="c",keyspace="bank",mode="raft",level="transaction",operation="commit",outcome="retry"}
        values: "0+30x40"
      - series: fulcrum_router_errors_total{cluster="c",keyspace="contended",mode="raft",cause="aborted"}
        values: "0+30x40"
      - series: fulcrum_router_requests_total{cluster="c",keyspace="contended",mode="raft",level="transaction",operation="commit",outcome="restart_transaction"}
        values: "0+30x40"
    alert_rule_test:
      - { eval_time: 1m, alertname: FulcrumRequestErrors }
      - eval_time: 9m
        alertname: FulcrumRequestErrors
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, keyspace: bank, mode: raft, cause: not_prepared }
            exp_annotations:
              summary: "100% of the requests to bank fail: not_prepared"
              runbook_url: docs/runbooks/request-errors.md

  # In `slow`, 20 % of the requests are slow, which is 20 times the budget. In `quiet`, half of them are slow, but there is
  # only one request every two seconds.
  - name: fires if the latency budget burns fast, but not without traffic
    interval: 1m
    input_series:
      - series: fulcrum_router_requests_within_goal_total{cluster="slow",instance="r1",operation="commit"}
        values: "0+480x140"
      - series: fulcrum_router_requests_total{cluster="slow",instance="r1",operation="commit"}
        values: "0+600x140"
      - series: fulcrum_router_requests_within_goal_total{cluster="well",instance="r1",operation="get"}
        values: "0+597x140"
      - series: fulcrum_router_requests_total{cluster="well",instance="r1",operation="get"}
        values: "0+600x140"
      - series: fulcrum_router_requests_within_goal_total{cluster="quiet",instance="r1",operation="get"}
        values: "0+15x140"
      - series: fulcrum_router_requests_total{cluster="quiet",instance="r1",operation="get"}
        values: "0+30x140"
      # Polls of watches wait for changes.
      - series: fulcrum_router_requests_within_goal_total{cluster="well",instance="r1",operation="changes"}
        values: "0x140"
      - series: fulcrum_router_requests_total{cluster="well",instance="r1",operation="changes"}
        values: "0+600x140"
    alert_rule_test:
      - eval_time: 2h
        alertname: FulcrumLatencyBudgetBurns
        exp_alerts:
          - exp_labels: { severity: page, window: 1h, cluster: slow }
            exp_annotations:
              summary: 20% of the requests to slow missed the latency goal in the last hour
              runbook_url: docs/runbooks/latency-budget-burns.md
          - exp_labels: { severity: page, window: 6h, cluster: slow }
            exp_annotations:
              summary: 20% of the requests to slow missed the latency goal in the last 6 hours
              runbook_url: docs/runbooks/latency-budget-burns.md
          - exp_labels: { severity: ticket, window: 3d, cluster: slow }
            exp_annotations:
              summary: 20% of the requests to slow missed the latency goal in the last 3 days
              runbook_url: docs/runbooks/latency-budget-burns.md

  - name: opens a ticket if the budget burns slowly, and stops paging once it no longer burns
    interval: 1m
    input_series:
      - series: fulcrum_router_requests_within_goal_total{cluster="slowly",instance="r1",operation="get"}
        values: "0+588x600"
      - series: fulcrum_router_requests_total{cluster="slowly",instance="r1",operation="get"}
        values: "0+600x600"
      - series: fulcrum_router_requests_within_goal_total{cluster="over",instance="r1",operation="get"}
        values: "0+300x60 18600+600x40"
      - series: fulcrum_router_requests_total{cluster="over",instance="r1",operation="get"}
        values: "0+600x101"
    alert_rule_test:
      - eval_time: 58m
        alertname: FulcrumLatencyBudgetBurns
        exp_alerts:
          - exp_labels: { severity: page, window: 1h, cluster: over }
            exp_annotations:
              summary: 50% of the requests to over missed the latency goal in the last hour
              runbook_url: docs/runbooks/latency-budget-burns.md
          - exp_labels: { severity: page, window: 6h, cluster: over }
            exp_annotations:
              summary: 50% of the requests to over missed the latency goal in the last 6 hours
              runbook_url: docs/runbooks/latency-budget-burns.md
      - { eval_time: 1h34m, alertname: FulcrumLatencyBudgetBurns }
      - eval_time: 10h
        alertname: FulcrumLatencyBudgetBurns
        exp_alerts:
          - exp_labels: { severity: ticket, window: 3d, cluster: slowly }
            exp_annotations:
              summary: 2% of the requests to slowly missed the latency goal in the last 3 days
              runbook_url: docs/runbooks/latency-budget-burns.md

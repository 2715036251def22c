# The alert about the scrub of groups. Its tests cover a day, so the rules are evaluated only once per hour.
rule_files:
  - ../rules/alerts.yml
evaluation_interval: 1h

tests:
  - name: fires for a day after the scrub has found a difference
    interval: 5m
    input_series:
      - series: fulcrum_shard_node_scrub_differences_total{cluster="c",instance="n1",keyspace="carts"}
        values: "0x15 1x320"
    alert_rule_test:
      - { eval_time: 1h, alertname: FulcrumScrubDifferences }
      - eval_time: 23h
        alertname: FulcrumScrubDifferences
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, keyspace: carts }
            exp_annotations:
              summary: "the scrub found differences between the replicas of carts: a disk is faulty, or this is a bug"
              runbook_url: docs/runbooks/scrub-differences.md
      - { eval_time: 26h, alertname: FulcrumScrubDifferences }

  - name: fires if the first comparison of a primary finds a difference, and not for equal replicas
    interval: 5m
    input_series:
      - series: fulcrum_shard_node_scrub_differences_total{cluster="c",instance="n1",keyspace="orders"}
        values: "_x15 2x30"
      - series: fulcrum_shard_node_scrub_differences_total{cluster="c",instance="n2",keyspace="users"}
        values: "_x15 0x30"
    alert_rule_test:
      - { eval_time: 1h, alertname: FulcrumScrubDifferences }
      - eval_time: 2h
        alertname: FulcrumScrubDifferences
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, keyspace: orders }
            exp_annotations:
              summary: "the scrub found differences between the replicas of orders: a disk is faulty, or this is a bug"
              runbook_url: docs/runbooks/scrub-differences.md

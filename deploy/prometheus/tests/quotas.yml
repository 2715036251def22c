# The alert about the quotas of keyspaces.
rule_files:
  - ../rules/alerts.yml
evaluation_interval: 1m

tests:
  - name: fires once per keyspace while a node reports at least 80 %
    interval: 1m
    input_series:
      - series: fulcrum_shard_node_quota_used_ratio{cluster="c",instance="n1",keyspace="orders"}
        values: 0.79x4 0.8x4 0.5
      - series: fulcrum_shard_node_quota_used_ratio{cluster="c",instance="n2",keyspace="orders"}
        values: 0.79x9 0.5
      - series: fulcrum_shard_node_quota_used_ratio{cluster="c",instance="n1",keyspace="carts"}
        values: 0.5x10
    alert_rule_test:
      - { eval_time: 4m, alertname: FulcrumQuotaAlmostFull }
      - eval_time: 6m
        alertname: FulcrumQuotaAlmostFull
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, keyspace: orders }
            exp_annotations:
              summary: keyspace orders of c uses 80% of its quota
              runbook_url: docs/runbooks/quota-almost-full.md
      - { eval_time: 10m, alertname: FulcrumQuotaAlmostFull }

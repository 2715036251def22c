# Alerts about restarts, clocks and missing targets.
rule_files:
  - ../rules/alerts.yml
evaluation_interval: 15s

tests:
  - name: fires after 3 restarts within 30 minutes, although every scrape succeeds
    interval: 1m
    input_series:
      - series: process_start_time_seconds{cluster="c",service="shard-node",instance="n1"}
        values: "1x2 2x2 3x2 4x40"
      - series: process_start_time_seconds{cluster="c",service="other",instance="x"}
        values: "1+1x50"
    alert_rule_test:
      - { eval_time: 8m, alertname: FulcrumProcessRestarts }
      - eval_time: 10m
        alertname: FulcrumProcessRestarts
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, service: shard-node, instance: n1 }
            exp_annotations:
              summary: shard-node n1 of c has restarted 3 times in 30 minutes
              runbook_url: docs/runbooks/process-down.md
      - { eval_time: 40m, alertname: FulcrumProcessRestarts }

  - name: names a node whose clock was wrong in one scrape, but not one with slow scrapes
    interval: 15s
    input_series:
      - { series: 'fulcrum_shard_node_info{cluster="c",instance="a",shard_node="n1"}', values: "1x40" }
      - { series: 'fulcrum_shard_node_info{cluster="c",instance="b",shard_node="n2"}', values: "1x40" }
      - { series: 'fulcrum_shard_node_clock_seconds{cluster="c",instance="a"}', values: "10+15x40" }
      - { series: 'fulcrum_shard_node_clock_seconds{cluster="c",instance="b"}', values: "0+15x7 0 135+15x31" }
    alert_rule_test:
      - { eval_time: 1m, alertname: FulcrumClockOff }
      - eval_time: 4m
        alertname: FulcrumClockOff
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, shard_node: n2 }
            exp_annotations:
              summary: the clock of n2 of c is off by 2m 0s
              runbook_url: docs/runbooks/clock-off.md
      - { eval_time: 8m, alertname: FulcrumClockOff }

  - name: a primary that is no target is a ticket, and pages only when its backup no longer hears it
    interval: 15s
    input_series:
      - { series: 'up{cluster="c",service="shard-node",instance="a"}', values: "1x60" }
      - { series: 'fulcrum_shard_node_info{cluster="c",instance="a",shard_node="n1"}', values: "1x60" }
      - { series: 'fulcrum_shard_node_link_up{cluster="c",instance="a",peer="n2"}', values: "1x40 0x20" }
      - { series: 'fulcrum_shard_node_epoch{cluster="c",instance="a",keyspace="k",group="1"}', values: "1x60" }
      - series: fulcrum_shard_node_hears_primary{cluster="c",instance="a",keyspace="k",group="1"}
        values: "1x40 0x20"
    alert_rule_test:
      - { eval_time: 9m, alertname: FulcrumGroupWithoutPrimary }
      - eval_time: 9m
        alertname: FulcrumTargetMissing
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, shard_node: n2 }
            exp_annotations:
              summary: n2 of c is running, but is no target of Prometheus
              runbook_url: docs/runbooks/process-down.md
      - { eval_time: 12m, alertname: FulcrumTargetMissing }
      - eval_time: 12m
        alertname: FulcrumGroupWithoutPrimary
        exp_alerts:
          - exp_labels: { severity: page, cluster: c, kind: outage, incident: "1" }
            exp_annotations:
              summary: "groups of c have no primary that serves requests"
              description: "Problems: outage k"
              runbook_url: docs/runbooks/group-without-primary.md

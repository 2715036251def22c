# Alerts about certificates, rejected connections and rejected calls. The clock of the tests starts at 0, so expiry
# times are counted from 0.
rule_files:
  - ../rules/recording.yml
  - ../rules/alerts.yml
evaluation_interval: 1m

tests:
  - name: fires for a transition that lasts 30 minutes, but not for a finished one
    interval: 1m
    input_series:
      - series: fulcrum_tls_accepts_plain_text{cluster="c",service="router",instance="r"}
        values: "1x40"
      - series: fulcrum_tls_accepts_plain_text{cluster="c",service="shard-node",instance="n"}
        values: "1x40"
      - series: fulcrum_tls_accepts_plain_text{cluster="closed",service="router",instance="r"}
        values: "1x20 0x19"
    alert_rule_test:
      - eval_time: 29m
        alertname: FulcrumPlainTextAccepted
      - eval_time: 31m
        alertname: FulcrumPlainTextAccepted
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c }
            exp_annotations:
              summary: "2 processes of c accept plain text: finish closing the cluster, or choose an open one"
              runbook_url: docs/runbooks/plain-text-accepted.md

  - name: fires for certificates that expire within 14 days or 2 days, but not after a renewal
    interval: 1m
    input_series:
      - series: fulcrum_tls_certificate_expires_seconds{cluster="c",service="router",instance="soon"}
        values: "1123200x60"
      - series: fulcrum_tls_certificate_expires_seconds{cluster="c",service="router",instance="well"}
        values: "1296000x60"
      - series: fulcrum_tls_certificate_expires_seconds{cluster="c",service="shard-node",instance="now"}
        values: "86400x60"
      - series: fulcrum_tls_certificate_expires_seconds{cluster="c",service="router",instance="renewed"}
        values: "1123200x9 7776000x50"
    alert_rule_test:
      - eval_time: 10m
        alertname: FulcrumCertificateExpires
        exp_alerts:
          - exp_labels: { severity: page, cluster: c }
            exp_annotations:
              summary: a certificate of c expires in 23h 50m 0s
              runbook_url: docs/runbooks/certificate-expires.md
      - eval_time: 20m
        alertname: FulcrumCertificateExpires
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, service: router, instance: soon }
            exp_annotations:
              summary: the certificate of router soon of c expires in 12d 23h 40m 0s
              runbook_url: docs/runbooks/certificate-expires.md
          - exp_labels: { severity: ticket, cluster: c, service: shard-node, instance: now }
            exp_annotations:
              summary: the certificate of shard-node now of c expires in 23h 40m 0s
              runbook_url: docs/runbooks/certificate-expires.md
          - exp_labels: { severity: page, cluster: c }
            exp_annotations:
              summary: a certificate of c expires in 23h 40m 0s
              runbook_url: docs/runbooks/certificate-expires.md

  - name: fires for a client that is rejected repeatedly, but not for a single rejection or port probes
    interval: 1m
    input_series:
      - series: fulcrum_tls_refused_total{cluster="c",service="router",instance="r1",reason="no_certificate"}
        values: "0+30x40"
      - series: fulcrum_tls_refused_total{cluster="c",service="router",instance="r1",reason="expired"}
        values: "0x5 6x35"
      - series: fulcrum_tls_refused_total{cluster="c",service="router",instance="r1",reason="hung_up"}
        values: "0+60x40"
    alert_rule_test:
      - { eval_time: 8m, alertname: FulcrumConnectionsRefused }
      - eval_time: 20m
        alertname: FulcrumConnectionsRefused
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, service: router, reason: no_certificate }
            exp_annotations:
              summary: "500m connections per second to routers of c are rejected: no_certificate"
              runbook_url: docs/runbooks/connections-refused.md

  - name: fires for many calls without a token and for any call without the cluster secret
    interval: 1m
    input_series:
      - series: fulcrum_auth_refused_total{cluster="c",service="router",instance="r1",reason="missing"}
        values: "0+120x40"
      - series: fulcrum_auth_refused_total{cluster="c",service="router",instance="r1",reason="expired"}
        values: "0+6x40"
      - series: fulcrum_auth_refused_total{cluster="c",service="shard-node",instance="n1",reason="not_internal"}
        values: "0+6x40"
      - series: fulcrum_auth_refused_total{cluster="well",service="shard-node",instance="n1",reason="not_internal"}
        values: "0x40"
    alert_rule_test:
      - { eval_time: 8m, alertname: FulcrumCallsRejected }
      - eval_time: 20m
        alertname: FulcrumCallsRejected
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, service: router, reason: missing }
            exp_annotations:
              summary: "2 calls per second to routers of c are rejected: missing"
              runbook_url: docs/runbooks/calls-rejected.md
          - exp_labels: { severity: ticket, cluster: c, service: shard-node, reason: not_internal }
            exp_annotations:
              summary: "100m calls per second to shard-nodes of c are rejected: not_internal"
              runbook_url: docs/runbooks/calls-rejected.md

  - name: fires while tokens cannot be read
    interval: 1m
    input_series:
      - series: fulcrum_auth_tokens_unreadable{cluster="c",service="router",instance="r1"}
        values: "0x4 1x10 0x20"
      - series: fulcrum_auth_tokens_unreadable{cluster="c",service="router",instance="r2"}
        values: "0x40"
    alert_rule_test:
      - { eval_time: 4m, alertname: FulcrumTokensUnreadable }
      - eval_time: 10m
        alertname: FulcrumTokensUnreadable
        exp_alerts:
          - exp_labels: { severity: page, cluster: c }
            exp_annotations:
              summary: "processes of c cannot read the tokens in the metadata store: revocations have no effect"
              runbook_url: docs/runbooks/tokens-unreadable.md
      - { eval_time: 20m, alertname: FulcrumTokensUnreadable }

  - name: fires while a process rejects connections because of its limit
    interval: 1m
    input_series:
      - series: fulcrum_connections_refused_total{cluster="c",service="router",instance="r1"}
        values: "0x4 0+30x30"
      - series: fulcrum_connections_refused_total{cluster="c",service="shard-node",instance="n1"}
        values: "7x40"
    alert_rule_test:
      - { eval_time: 4m, alertname: FulcrumConnectionsFull }
      - eval_time: 20m
        alertname: FulcrumConnectionsFull
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, service: router }
            exp_annotations:
              summary: "routers of c are at their connection limit: they reject 500m connections per second"
              runbook_url: docs/runbooks/connections-full.md

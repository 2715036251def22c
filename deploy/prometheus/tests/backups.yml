# Alerts about backups. The tests cover more than a day, so the rules are evaluated only every 5 minutes.
rule_files:
  - ../rules/alerts.yml
evaluation_interval: 5m

tests:
  - name: fires 26 hours after the last backup until the next one, but not in a cluster without backups
    interval: 5m
    input_series:
      # Backups at 1 h and 30 h.
      - series: fulcrum_router_last_verified_backup_timestamp_seconds{cluster="c",instance="r1"}
        values: "0x11 3600x347 108000x24"
      - series: fulcrum_router_last_verified_backup_timestamp_seconds{cluster="d",instance="r1"}
        values: "0x384"
    alert_rule_test:
      - { eval_time: 27h, alertname: FulcrumBackupTooOld }
      - eval_time: 28h
        alertname: FulcrumBackupTooOld
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c }
            exp_annotations:
              summary: the last verified backup of c is 1d 3h 0m 0s old
              runbook_url: docs/runbooks/backup-too-old.md
      - { eval_time: 31h, alertname: FulcrumBackupTooOld }
      - { eval_time: 31h, alertname: FulcrumBackupMissing }

  - name: uses the limit that the chart records, and fires if scheduled backups never succeed
    interval: 5m
    input_series:
      - series: cluster:backup_age_limit:seconds{cluster="c"}
        values: "7200x330"
      - series: fulcrum_router_last_verified_backup_timestamp_seconds{cluster="c",instance="r1"}
        values: "0x11 3600x318"
      - series: cluster:backup_age_limit:seconds{cluster="d"}
        values: "7200x330"
      - series: fulcrum_router_last_verified_backup_timestamp_seconds{cluster="d",instance="r1"}
        values: "0x330"
    alert_rule_test:
      - { eval_time: 3h, alertname: FulcrumBackupTooOld }
      - eval_time: 4h
        alertname: FulcrumBackupTooOld
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c }
            exp_annotations:
              summary: the last verified backup of c is 3h 0m 0s old
              runbook_url: docs/runbooks/backup-too-old.md
      - { eval_time: 25h, alertname: FulcrumBackupMissing }
      - eval_time: 27h
        alertname: FulcrumBackupMissing
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: d }
            exp_annotations:
              summary: d has scheduled backups, but no verified backup
              runbook_url: docs/runbooks/backup-too-old.md

  - name: fires while no router has a moment of the last 5 minutes, but not in a cluster without a continuous backup
    interval: 5m
    input_series:
      # The continuous backup reports to r1 until 10 min, and to r2 from 30 min on.
      - series: fulcrum_router_restorable_timestamp_seconds{cluster="c",instance="r1"}
        values: 0 300 600x6
      - series: fulcrum_router_restorable_timestamp_seconds{cluster="c",instance="r2"}
        values: 0x5 1800+300x2
      - series: fulcrum_router_restorable_timestamp_seconds{cluster="d",instance="r1"}
        values: 0x8
    alert_rule_test:
      - { eval_time: 20m, alertname: FulcrumRestorableMomentTooOld }
      - eval_time: 25m
        alertname: FulcrumRestorableMomentTooOld
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c }
            exp_annotations:
              summary: the newest restorable moment of c is 15m 0s old
              runbook_url: docs/runbooks/restorable-moment-too-old.md
      - { eval_time: 30m, alertname: FulcrumRestorableMomentTooOld }

  - name: names a keyspace that the moments omit, but no leaderless one that is saved
    interval: 5m
    input_series:
      - series: fulcrum_router_restorable_timestamp_seconds{cluster="c",instance="r1"}
        values: 0+300x6
      - series: fulcrum_router_keyspace_restorable_timestamp_seconds{cluster="c",keyspace="orders",mode="sync"}
        values: 0+300x6
      - series: fulcrum_router_keyspace_restorable_timestamp_seconds{cluster="c",keyspace="cache",mode="async"}
        values: 0 300x4 1800
      - series: fulcrum_router_keyspace_restorable_timestamp_seconds{cluster="c",keyspace="carts",mode="leaderless"}
        values: 1x6
      - series: fulcrum_router_keyspace_restorable_timestamp_seconds{cluster="c",keyspace="unsaved",mode="leaderless"}
        values: 0x5 1800
    alert_rule_test:
      - eval_time: 25m
        alertname: FulcrumRestorableMomentTooOld
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c, keyspace: cache }
            exp_annotations:
              summary: the newest restorable moment of c lacks the writes to keyspace cache
              runbook_url: docs/runbooks/restorable-moment-too-old.md
          - exp_labels: { severity: ticket, cluster: c, keyspace: unsaved }
            exp_annotations:
              summary: the newest restorable moment of c lacks the writes to keyspace unsaved
              runbook_url: docs/runbooks/restorable-moment-too-old.md
      - { eval_time: 30m, alertname: FulcrumRestorableMomentTooOld }

  - name: ignores a moment from a router whose clock was ahead
    interval: 5m
    input_series:
      - series: fulcrum_router_restorable_timestamp_seconds{cluster="c",instance="r1"}
        values: 0 173100 600x6
    alert_rule_test:
      - eval_time: 25m
        alertname: FulcrumRestorableMomentTooOld
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c }
            exp_annotations:
              summary: the newest restorable moment of c is 15m 0s old
              runbook_url: docs/runbooks/restorable-moment-too-old.md

  - name: keeps the restorable moment for a day after a restart of the router
    interval: 5m
    input_series:
      - series: fulcrum_router_restorable_timestamp_seconds{cluster="c",instance="r1"}
        values: 0 300 600 0x300
    alert_rule_test:
      - eval_time: 24h
        alertname: FulcrumRestorableMomentTooOld
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: c }
            exp_annotations:
              summary: the newest restorable moment of c is 23h 50m 0s old
              runbook_url: docs/runbooks/restorable-moment-too-old.md
      - { eval_time: 25h, alertname: FulcrumRestorableMomentTooOld }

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

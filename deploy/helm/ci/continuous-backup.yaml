# Recovery to a time, with two full backups per day.
backup:
  target: s3://backups/fulcrum
  follow: true
  existingSecret: fulcrum-s3
  extraArgs: [--full-every=12h]

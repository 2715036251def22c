# refused: move it to backup.serviceAccount.annotations
serviceAccount: {annotations: {eks.amazonaws.com/role-arn: "arn:aws:iam::123456789012:role/backup"}}
backup: {target: s3://backups/fulcrum}

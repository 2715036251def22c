{{- $env := dict "REPLICATION_FACTOR" .Values.test.replicationFactor -}}
# `helm test` creates a keyspace, writes and reads a value, moves it in a transaction, and drops the keyspace.
{{ include "fulcrum.clientPod" (dict "root" $ "name" "test" "hook" "test" "seconds" 120 "script" "files/test.sh" "env" $env) }}

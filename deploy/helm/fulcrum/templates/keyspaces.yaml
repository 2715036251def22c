{{- if .Values.keyspaces }}
{{- $nodes := include "fulcrum.nodeNames" .Values.shardNode | fromJsonArray }}
{{- $env := dict "NODES" (join " " $nodes) "KEYSPACES" (dict "keyspaces" .Values.keyspaces | toJson) }}
{{- /* A new cluster has no tokens yet. */}}
{{- $hook := ternary "post-upgrade" "post-install,post-upgrade" (and .Values.auth.enabled .Values.auth.required) }}
{{ include "fulcrum.clientPod" (dict "root" $ "name" "keyspaces" "hook" $hook "weight" 1 "seconds" 1200 "script" "files/keyspaces.sh" "env" $env) }}
{{- end }}

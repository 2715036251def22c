{{- /*
Hooks for a change of shardNode.replicas. They exist only in an upgrade that changes the number, so that other upgrades
do not depend on a working cluster.
*/ -}}
{{- $name := include "fulcrum.fullname" . -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-shard-node" $name) -}}
{{- $before := int (dig "spec" "replicas" .Values.shardNode.resize.from $running) -}}
{{- $after := int .Values.shardNode.replicas -}}
{{- if and .Values.shardNode.resize.hooks $before (ne $before $after) -}}
{{- $nodes := list -}}
{{- range untilStep (int (min $before $after)) (int (max $before $after)) 1 -}}
{{- $nodes = append $nodes (printf "n%d" (add1 .)) -}}
{{- end -}}
{{- $drain := int .Values.shardNode.resize.drainSeconds -}}
{{- $steps := list (dict "step" "admit" "hook" "pre-upgrade" "seconds" 120) -}}
{{- if lt $after $before -}}
{{- $steps = list (dict "step" "drain" "hook" "pre-upgrade" "seconds" $drain) (dict "step" "remove" "hook" "post-upgrade" "seconds" (add .Values.shardNode.handOverSeconds 180)) -}}
{{- end -}}
{{- range $steps }}
{{- $env := dict "STEP" .step "NODES" (join " " $nodes) "WITHIN" (printf "%ds" $drain) }}
---
{{ include "fulcrum.clientPod" (dict "root" $ "name" (printf "%s-nodes" .step) "hook" .hook "seconds" .seconds "script" "files/resize.sh" "env" $env) }}
{{- end }}
{{- end }}

{{- /*
Hooks for a change of shardNode.replicas or shardNode.nodesPerPod. They exist only in an upgrade that adds or removes
nodes, so that other upgrades do not depend on a working cluster.
*/ -}}
{{- $before := include "fulcrum.runningSize" . | fromJson | include "fulcrum.nodeNames" | fromJsonArray -}}
{{- $after := include "fulcrum.nodeNames" .Values.shardNode | fromJsonArray -}}
{{- if and .Values.shardNode.resize.hooks $before -}}
{{- $joining := $after -}}
{{- range $before }}{{ $joining = without $joining . }}{{ end -}}
{{- $leaving := $before -}}
{{- range $after }}{{ $leaving = without $leaving . }}{{ end -}}
{{- $drain := int .Values.shardNode.resize.drainSeconds -}}
{{- $steps := list (dict "step" "admit" "nodes" $joining "hook" "pre-upgrade" "seconds" 120) -}}
{{- $steps = append $steps (dict "step" "drain" "nodes" $leaving "hook" "pre-upgrade" "seconds" $drain) -}}
{{- /* With fewer nodes per pod, the last node stops only at the end of the rollout. */ -}}
{{- $steps = append $steps (dict "step" "remove" "nodes" $leaving "hook" "post-upgrade" "seconds" (add $drain .Values.shardNode.handOverSeconds 180)) -}}
{{- range $steps }}
{{- if .nodes }}
{{- $env := dict "STEP" .step "NODES" (join " " .nodes) "WITHIN" (printf "%ds" $drain) }}
---
{{ include "fulcrum.clientPod" (dict "root" $ "name" (printf "%s-nodes" .step) "hook" .hook "seconds" .seconds "script" "files/resize.sh" "env" $env) }}
{{- end }}
{{- end }}
{{- end }}

{{- /*
Hooks for a change of shardNode.replicas or shardNode.nodesPerPod. Those of an upgrade exist only if it adds or removes
nodes, so that other upgrades do not depend on a working cluster.

A rollback runs the hooks that Helm once rendered for the revision that returns. Every revision therefore has them, and
they read the running nodes from the ConfigMap of the revision that they replace.
*/ -}}
{{- $after := include "fulcrum.nodeNames" .Values.shardNode | fromJsonArray -}}
{{- $list := dict "root" $ "component" "shard-node" "suffix" "-names" -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "fulcrum.metadata" $list | nindent 2 }}
data:
  nodes: {{ join " " $after }}
{{- if .Values.shardNode.resize.hooks -}}
{{- $before := include "fulcrum.runningSize" . | fromJson | include "fulcrum.nodeNames" | fromJsonArray | default $after -}}
{{- $joining := $after -}}
{{- range $before }}{{ $joining = without $joining . }}{{ end -}}
{{- $leaving := $before -}}
{{- range $after }}{{ $leaving = without $leaving . }}{{ end -}}
{{- $drain := int .Values.shardNode.resize.drainSeconds -}}
{{- /* With fewer nodes per pod, the last node stops only at the end of the rollout. */ -}}
{{- $remove := add $drain .Values.shardNode.handOverSeconds 180 -}}
{{- $steps := list (dict "step" "admit" "nodes" $joining "hook" "pre-upgrade" "seconds" 120) -}}
{{- $steps = append $steps (dict "step" "drain" "nodes" $leaving "hook" "pre-upgrade" "seconds" $drain) -}}
{{- $steps = append $steps (dict "step" "remove" "nodes" $leaving "hook" "post-upgrade" "seconds" $remove) -}}
{{- $steps = append $steps (dict "step" "pre-rollback" "nodes" $after "hook" "pre-rollback" "seconds" $drain) -}}
{{- $steps = append $steps (dict "step" "post-rollback" "nodes" $after "hook" "post-rollback" "seconds" $remove) -}}
{{- $running := dict "configMapKeyRef" (dict "name" (include "fulcrum.metadata" $list | fromYaml).name "key" "nodes" "optional" true) -}}
{{- range $steps }}
{{- if .nodes }}
{{- $env := dict "STEP" .step "NODES" (join " " .nodes) "RUNNING_NODES" $running "WITHIN" (printf "%ds" $drain) }}
---
{{ include "fulcrum.clientPod" (dict "root" $ "name" (printf "%s-nodes" .step) "hook" .hook "seconds" .seconds "script" "files/resize.sh" "env" $env) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The shard-nodes of a pod. Each runs in its own container, and has an index from 0. */}}

{{/* What follows the names of a node's container, ports and data directory. Takes the index. */}}
{{- define "fulcrum.indexSuffix" -}}
{{- with . }}-{{ . }}{{ end -}}
{{- end -}}

{{/* The names of all nodes, as JSON. Takes a dict with replicas and nodesPerPod. */}}
{{- define "fulcrum.nodeNames" -}}
{{- $names := list -}}
{{- range $pod := until (int .replicas) -}}
{{- range $index := until (int $.nodesPerPod) -}}
{{- $names = append $names (printf "n%d" (add (mul (add1 $pod) 100) $index)) -}}
{{- end -}}
{{- end -}}
{{- toJson $names -}}
{{- end -}}

{{/* replicas and nodesPerPod before this upgrade, as JSON. replicas is 0 if it is unknown. */}}
{{- define "fulcrum.runningSize" -}}
{{- $values := .Values.shardNode -}}
{{- $size := dict "replicas" $values.resize.from "nodesPerPod" ($values.resize.fromNodesPerPod | default $values.nodesPerPod) -}}
{{- if $values.resize.fromNodesPerPod -}}
{{- $_ := set $size "replicas" ($values.resize.from | default $values.replicas) -}}
{{- end -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-shard-node" (include "fulcrum.fullname" .)) -}}
{{- $nodes := 0 -}}
{{- range .spec.template.spec.containers -}}
{{- if regexMatch `^shard-node(-\d+)?$` .name }}{{ $nodes = add1 $nodes }}{{ end -}}
{{- end -}}
{{- $size = dict "replicas" .spec.replicas "nodesPerPod" $nodes -}}
{{- end -}}
{{- toJson $size -}}
{{- end -}}

{{/* Converts a quantity of Kubernetes, such as 2Gi, to MiB. */}}
{{- define "fulcrum.mebibytes" -}}
{{- $units := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 -}}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) -}}
{{- div (mulf (trimSuffix $unit (toString .)) (get $units $unit) | int64) 0x100000 -}}
{{- end -}}

{{/*
The setting `memory` of each node. Empty: the default applies. That default is a quarter of the container's limit, divided
by nodes_per_machine. Here each node has a limit of its own, so the chart sets the undivided quarter.
*/}}
{{- define "fulcrum.nodeMemory" -}}
{{- $limit := dig "limits" "memory" "" .resources -}}
{{- if .memory -}}
{{- .memory -}}
{{- else if and $limit (gt (int .nodesPerPod) 1) (not (regexMatch `(?m)^\s*(shard_node\.)?memory\s*=` .config)) -}}
{{- max 32 (div (include "fulcrum.mebibytes" $limit) 4) }}MiB
{{- end -}}
{{- end -}}

{{- define "fulcrum.peer" -}}
- podSelector:
    matchLabels:
      {{- include "fulcrum.selectorLabels" . | nindent 6 }}
{{- end -}}

{{/* Access to the metrics of the processes of a pod. Probes come from the machine itself, so no policy blocks them. */}}
{{- define "fulcrum.metricsRule" -}}
- ports:
    {{- range until (int .processes) }}
    - {port: metrics{{ include "fulcrum.indexSuffix" . }}, protocol: TCP}
    {{- end }}
  {{- with .root.Values.networkPolicy.metricsFrom }}
  from:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end -}}

{{- if .Values.networkPolicy.enabled }}
{{- $services := list "shard-node" "router" -}}
{{- $clientFacing := list "router" -}}
{{- if .Values.coordinator.enabled -}}
{{- $services = append $services "coordinator" -}}
{{- $clientFacing = append $clientFacing "coordinator" -}}
{{- end -}}
{{- $shardNode := dict "root" $ "component" "shard-node" -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "fulcrum.metadata" $shardNode | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "fulcrum.selectorLabels" $shardNode | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        {{- range until (int .Values.shardNode.nodesPerPod) }}
        - {port: grpc{{ include "fulcrum.indexSuffix" . }}, protocol: TCP}
        {{- end }}
      from:
        {{- range $services }}
        {{- include "fulcrum.peer" (dict "root" $ "component" .) | nindent 8 }}
        {{- end }}
    {{- include "fulcrum.metricsRule" (dict "root" $ "processes" .Values.shardNode.nodesPerPod) | nindent 4 }}
{{- range $clientFacing }}
{{- $own := dict "root" $ "component" . }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "fulcrum.selectorLabels" $own | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: grpc, protocol: TCP}
      from:
        {{- with $.Values.networkPolicy.clientsFrom }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- include "fulcrum.peer" (dict "root" $ "component" "test") | nindent 8 }}
        {{- if eq . "router" }}
        {{- include "fulcrum.peer" $shardNode | nindent 8 }}
        {{- if $.Values.backup.target }}
        {{- include "fulcrum.peer" (dict "root" $ "component" "backup") | nindent 8 }}
        {{- end }}
        {{- end }}
    {{- if and (eq . "router") $.Values.console.enabled }}
    - ports:
        - {port: console, protocol: TCP}
      from:
        {{- toYaml $.Values.console.clientsFrom | nindent 8 }}
    {{- end }}
    {{- include "fulcrum.metricsRule" (dict "root" $ "processes" 1) | nindent 4 }}
{{- end }}
{{- if .Values.etcd.enabled }}
{{- $etcd := dict "root" $ "component" "etcd" }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "fulcrum.metadata" $etcd | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "fulcrum.selectorLabels" $etcd | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: client, protocol: TCP}
        - {port: client-tls, protocol: TCP}
      from:
        {{- range $services }}
        {{- include "fulcrum.peer" (dict "root" $ "component" .) | nindent 8 }}
        {{- end }}
    - ports:
        - {port: client, protocol: TCP}
        - {port: client-tls, protocol: TCP}
        - {port: peer, protocol: TCP}
        - {port: peer-tls, protocol: TCP}
      from:
        {{- include "fulcrum.peer" $etcd | nindent 8 }}
        {{- include "fulcrum.peer" (dict "root" $ "component" "setup") | nindent 8 }}
    {{- include "fulcrum.metricsRule" (dict "root" $ "processes" 1) | nindent 4 }}
{{- end }}
{{- end }}

{{- $own := dict "root" $ "component" "monitoring" -}}
{{- with .Values.monitoring.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # Sets `job` to the component: shard-node, router, coordinator or etcd.
  jobLabel: app.kubernetes.io/component
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ include "fulcrum.name" $ }}
      app.kubernetes.io/instance: {{ $.Release.Name }}
  endpoints:
    - port: metrics
      interval: {{ .interval }}
      {{- if and $.Values.tls.enabled $.Values.tls.metrics }}
      scheme: https
      tlsConfig:
        serverName: {{ include "fulcrum.role" $ }}
        ca: {secret: {name: {{ include "fulcrum.tlsSecret" (dict "root" $ "component" "router") }}, key: ca.crt}}
      {{- end }}
      # Rules and dashboards need these two labels.
      relabelings:
        - {targetLabel: cluster, replacement: {{ $.Values.clusterId | quote }}}
        - {sourceLabels: [__meta_kubernetes_service_label_app_kubernetes_io_component], targetLabel: service}
        - {sourceLabels: [service], regex: etcd, targetLabel: service, replacement: metadata}
        # Panels and alerts then name pods, not their changing addresses.
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
        {{- if and $.Values.tls.enabled $.Values.tls.metrics }}
        # etcd's metrics are not encrypted.
        - {sourceLabels: [service], regex: metadata, targetLabel: __scheme__, replacement: http}
        {{- end }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  groups:
    {{- range list "files/recording.yml" "files/alerts.yml" }}
    {{- ($.Files.Get . | fromYaml).groups | toYaml | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}

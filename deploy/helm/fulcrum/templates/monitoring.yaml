{{- $own := dict "root" $ "component" "monitoring" -}}
{{- /* Unlike clusterId, this name differs between any two releases. */ -}}
{{- $cluster := printf "%s/%s" .Release.Namespace .Release.Name -}}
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
    {{- $monitor := . }}
    {{- range $index := until (int $.Values.shardNode.nodesPerPod) }}
    - port: metrics{{ include "fulcrum.indexSuffix" $index }}
      interval: {{ $monitor.interval }}
      {{- if (include "fulcrum.security" $ | fromJson).metricsTls }}
      scheme: https
      tlsConfig:
        serverName: {{ include "fulcrum.role" $ }}
        {{- if $.Values.tls.trustBundle.configMap }}
        ca: {configMap: {name: {{ $.Values.tls.trustBundle.configMap }}, key: {{ $.Values.tls.trustBundle.key }}}}
        {{- else }}
        ca: {secret: {name: {{ include "fulcrum.tlsSecret" (dict "root" $ "component" "router") }}, key: ca.crt}}
        {{- end }}
      {{- end }}
      # Rules and dashboards need these two labels.
      relabelings:
        - {targetLabel: cluster, replacement: {{ $cluster | quote }}}
        - {sourceLabels: [__meta_kubernetes_service_label_app_kubernetes_io_component], targetLabel: service}
        - {sourceLabels: [service], regex: etcd, targetLabel: service, replacement: metadata}
        # Panels and alerts then name pods, not their changing addresses. Further nodes of a pod add their container.
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance{{ if $index }}, replacement: "${1}/shard-node-{{ $index }}"{{ end }}}
        {{- if (include "fulcrum.security" $ | fromJson).metricsTls }}
        # etcd's metrics are not encrypted.
        - {sourceLabels: [service], regex: metadata, targetLabel: __scheme__, replacement: http}
        {{- end }}
        {{- with $monitor.relabelings }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with $monitor.metricRelabelings }}
      metricRelabelings:
        {{- toYaml . | nindent 8 }}
      {{- end }}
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
    # Tells the alerts what this release should have, even if Prometheus has never seen it.
    - name: release
      rules:
        {{- range list "shard-node" "router" }}
        - {record: "service:expected", expr: vector(1), labels: {cluster: {{ $cluster | quote }}, service: {{ . }}}}
        {{- end }}
        {{- if $.Values.etcd.enabled }}
        - record: cluster:metadata_members:expected
          expr: vector({{ $.Values.etcd.replicas }})
          labels: {cluster: {{ $cluster | quote }}}
        {{- end }}
        {{- if $.Values.backup.target }}
        - record: cluster:backup_age_limit:seconds
          expr: vector({{ mul $.Values.backup.maxAgeHours 3600 }})
          labels: {cluster: {{ $cluster | quote }}}
        {{- end }}
    {{- $disabled := .disabledAlerts }}
    {{- range $disabled }}
    {{- if not (contains (printf "- alert: %s\n" .) ($.Files.Get "files/rules/alerts.yml")) }}
    {{- fail (printf "monitoring.prometheusRule.disabledAlerts names %s, which is no alert; docs/runbooks lists the alerts" .) }}
    {{- end }}
    {{- end }}
    {{- $base := .runbookBaseUrl | trimSuffix "/" }}
    {{- /* A quote or a bar precedes the value of a label, such as "process_down", which is no metric. */}}
    {{- $metric := `(^|[^"|\w:])(up|ALERTS|service:expected|(cluster:|etcd_|process_|(\w+:)?fulcrum_)[\w:]+)\b` }}
    {{- range list "files/rules/recording.yml" "files/rules/alerts.yml" }}
    {{- $text := $.Files.Get . }}
    {{- if $base }}
    {{- $text = replace `{{ or $externalLabels.runbook_base "docs/runbooks" }}` $base $text }}
    {{- end }}
    {{- $groups := (fromYaml $text).groups }}
    {{- /* Each selector gets this release's cluster. Otherwise, each release would repeat the alerts of all others. */}}
    {{- range $groups }}
    {{- $enabled := list }}
    {{- range .rules }}
    {{- $_ := regexReplaceAll $metric .expr (printf "${1}${2}{cluster=%q}" $cluster) | replace "}{" ", " | set . "expr" }}
    {{- /* An AlertmanagerConfig receives only the alerts of its own namespace. */}}
    {{- if .alert }}
    {{- $_ := set .labels "namespace" $.Release.Namespace }}
    {{- end }}
    {{- if not (has .alert $disabled) }}
    {{- $enabled = append $enabled . }}
    {{- end }}
    {{- end }}
    {{- $_ := set . "rules" $enabled }}
    {{- end }}
    {{- toYaml $groups | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.dashboards }}
{{- if .enabled }}
{{- /* Releases can share a Grafana, in which uids, titles and file names must be unique. A uid has at most 40 characters. */}}
{{- $id := sha256sum $cluster | trunc 8 }}
{{- $tags := list "fulcrum" (print "fulcrum-" $id) }}
{{- range $path, $_ := $.Files.Glob "dashboards/*.json" }}
{{- $dashboard := $.Files.Get $path | mustFromJson }}
{{- $_ := set $dashboard "uid" (printf "%s-%s" $dashboard.uid $id) }}
{{- $_ := set $dashboard "title" (printf "%s (%s)" $dashboard.title $cluster) }}
{{- $_ := set $dashboard "tags" $tags }}
{{- range $dashboard.links }}
{{- $_ := set . "tags" $tags }}
{{- end }}
{{- /* The ServiceMonitor sets the label. Grafana would replace a selected cluster whose targets have vanished. */}}
{{- if $.Values.monitoring.serviceMonitor.enabled }}
{{- $variables := list }}
{{- range $dashboard.templating.list }}
{{- $variables = append $variables (ternary (dict "name" .name "type" "constant" "query" $cluster "hide" 2) . (eq .name "cluster")) }}
{{- end }}
{{- $_ := set $dashboard.templating "list" $variables }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- $suffix := base $path | trimPrefix "fulcrum" | trimSuffix ".json" }}
  {{- include "fulcrum.metadata" (dict "root" $ "component" "dashboard" "suffix" $suffix) | nindent 2 }}
    {{- with $.Values.monitoring.dashboards.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- with $.Values.monitoring.dashboards.folder }}
  annotations: {grafana_folder: {{ . | quote }}}
  {{- end }}
data:
  {{ $dashboard.uid }}.json: {{ toRawJson $dashboard | quote }}
{{- end }}
{{- end }}
{{- end }}

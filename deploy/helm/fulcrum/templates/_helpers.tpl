{{/* Names, labels and common parts of all pods. The components are shard-node, router, coordinator, etcd, setup and test. */}}

{{- define "fulcrum.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 40 | trimSuffix "-" -}}
{{- end -}}

{{/* At most 40 characters. The chart and Kubernetes append suffixes, and labels have at most 63 characters. */}}
{{- define "fulcrum.fullname" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 40 | trimSuffix "-" -}}
{{- else if contains (include "fulcrum.name" .) .Release.Name -}}
{{- .Release.Name | trunc 40 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name (include "fulcrum.name" .) | trunc 40 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{/* Labels that must never change, because selectors are immutable. Argument: (dict "root" $ "component" "router"). */}}
{{- define "fulcrum.selectorLabels" -}}
app.kubernetes.io/name: {{ include "fulcrum.name" .root }}
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/component: {{ .component }}
{{- end -}}

{{- define "fulcrum.labels" -}}
{{ include "fulcrum.selectorLabels" . }}
app.kubernetes.io/part-of: fulcrum
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .root.Chart.Name .root.Chart.Version | replace "+" "_" }}
{{- end -}}

{{- define "fulcrum.metadata" -}}
name: {{ include "fulcrum.fullname" .root }}-{{ .component }}{{ .suffix }}
namespace: {{ .root.Release.Namespace }}
labels:
  {{- include "fulcrum.labels" . | nindent 2 }}
{{- end -}}

{{/* The values of each enabled service, by its component, as JSON. */}}
{{- define "fulcrum.services" -}}
{{- $services := dict "shard-node" .Values.shardNode "router" .Values.router -}}
{{- if .Values.coordinator.enabled -}}
{{- $services = set $services "coordinator" .Values.coordinator -}}
{{- end -}}
{{- toJson $services -}}
{{- end -}}

{{/* Checks of values that the schema cannot express. */}}
{{- define "fulcrum.checkValues" -}}
{{- if gt (int .Values.test.replicationFactor) (int .Values.shardNode.replicas) -}}
{{- fail "test.replicationFactor must not exceed shardNode.replicas" -}}
{{- end -}}
{{- if and .Values.router.autoscaling.enabled (gt (int .Values.router.autoscaling.minReplicas) (int .Values.router.autoscaling.maxReplicas)) -}}
{{- fail "router.autoscaling.minReplicas must not exceed router.autoscaling.maxReplicas" -}}
{{- end -}}
{{- if and .Values.etcd.enabled .Values.externalEtcd.endpoints -}}
{{- fail "externalEtcd.endpoints has no effect while etcd.enabled is true; disable etcd.enabled, or remove the endpoints" -}}
{{- end -}}
{{- include "fulcrum.checkTls" . -}}
{{- include "fulcrum.checkAuth" . -}}
{{- include "fulcrum.checkExposure" . -}}
{{- include "fulcrum.checkStage" . -}}
{{- end -}}

{{- define "fulcrum.serviceAccountName" -}}
{{- if .Values.serviceAccount.create -}}
{{- default (include "fulcrum.fullname" .) .Values.serviceAccount.name -}}
{{- else -}}
{{- default "default" .Values.serviceAccount.name -}}
{{- end -}}
{{- end -}}

{{/* Takes (dict "root" $ "image" .Values.image). */}}
{{- define "fulcrum.image" -}}
{{- $repository := include "fulcrum.inRegistry" (dict "root" .root "name" .image.repository) -}}
{{- if .image.digest -}}
{{- printf "%s@%s" $repository .image.digest -}}
{{- else -}}
{{- printf "%s:%s" $repository (default .root.Chart.AppVersion .image.tag) -}}
{{- end -}}
{{- end -}}

{{/* Moves an image to global.imageRegistry. A first part of its name is a registry if it has a dot or a port. */}}
{{- define "fulcrum.inRegistry" -}}
{{- with .root.Values.global.imageRegistry -}}
{{- printf "%s/%s" (trimSuffix "/" .) (regexReplaceAll `^([^/]*[.:][^/]*|localhost)/` $.name "") -}}
{{- else -}}
{{- .name -}}
{{- end -}}
{{- end -}}

{{/*
The fields of `defaults`, where those of `values` replace them, as YAML. Helm's `merge` would keep a part of a replaced
field, such as the old type of a seccomp profile.
*/}}
{{- define "fulcrum.override" -}}
{{- $fields := .defaults -}}
{{- range $name, $value := .values -}}
{{- $_ := set $fields $name $value -}}
{{- end -}}
{{- toYaml $fields -}}
{{- end -}}

{{/* Domain of the pods behind a headless Service. Full names avoid lookups in every search domain. */}}
{{- define "fulcrum.podDomain" -}}
{{- printf "%s-%s.$(POD_NAMESPACE).svc.%s" (include "fulcrum.fullname" .root) .component .root.Values.clusterDomain -}}
{{- end -}}

{{/* All members of this release's etcd, or externalEtcd.endpoints. With a ClusterIP, clients could not skip failed members. */}}
{{- define "fulcrum.etcdEndpoints" -}}
{{- if .Values.etcd.enabled -}}
{{- $etcd := dict "root" . "component" "etcd" -}}
{{- $endpoints := list -}}
{{- range $member := until (int .Values.etcd.replicas) -}}
{{- $host := printf "%s-etcd-%d.%s" (include "fulcrum.fullname" $) $member (include "fulcrum.podDomain" $etcd) -}}
{{- $endpoints = append $endpoints (include "fulcrum.etcdUrl" (dict "root" $ "host" $host "port" "client")) -}}
{{- end -}}
{{- join "," $endpoints -}}
{{- else -}}
{{- join "," (required "externalEtcd.endpoints is missing; set it, or set etcd.enabled" .Values.externalEtcd.endpoints) -}}
{{- end -}}
{{- end -}}

{{/* Common flags of the three services. */}}
{{- define "fulcrum.flags" -}}
{{- $security := include "fulcrum.security" .root | fromJson -}}
- --listen={{ .root.Values.listenAddress }}:{{ .port }}
- --metrics-listen={{ .root.Values.listenAddress }}:9400
{{- if not $security.metricsTls }}
# {{ ternary "The metrics port is" "Connections are" $security.tls }} not encrypted. NetworkPolicies restrict access.
- --insecure-listen
{{- end }}
- --cluster-id={{ .root.Values.clusterId }}
- --etcd={{ include "fulcrum.etcdEndpoints" .root }}
- --log={{ .root.Values.log.filter }}
- --log-format={{ .root.Values.log.format }}
{{- if .values.config }}
- --config=/etc/fulcrum/config/settings.toml
{{- end }}
{{- end -}}

{{/* Common environment variables of the three services. */}}
{{- define "fulcrum.env" -}}
- name: POD_NAMESPACE
  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
{{- with .root.Values.traces.endpoint }}
- {name: FULCRUM__TELEMETRY__OTLP_ENDPOINT, value: {{ . | quote }}}
- {name: FULCRUM__TELEMETRY__TRACE_RATIO, value: {{ $.root.Values.traces.ratio | quote }}}
{{- end }}
{{- if .root.Values.etcd.enabled }}
- {name: FULCRUM__ETCD__QUOTA_BYTES, value: {{ .root.Values.etcd.quotaBytes | int64 | quote }}}
{{- else }}
{{- with .root.Values.externalEtcd }}
{{- with .prefix }}
- {name: FULCRUM__ETCD__PREFIX, value: {{ . | quote }}}
{{- end }}
{{- with .auth.existingSecret }}
- name: FULCRUM__ETCD__USER
  valueFrom: {secretKeyRef: {name: {{ . }}, key: user}}
- name: FULCRUM__ETCD__PASSWORD
  valueFrom: {secretKeyRef: {name: {{ . }}, key: password}}
{{- end }}
{{- if .tls.existingSecret }}
- {name: FULCRUM__ETCD__CA_FILE, value: /etc/fulcrum/etcd/ca.crt}
{{- if .tls.clientCertificate }}
- {name: FULCRUM__ETCD__CERTIFICATE_FILE, value: /etc/fulcrum/etcd/tls.crt}
- {name: FULCRUM__ETCD__KEY_FILE, value: /etc/fulcrum/etcd/tls.key}
{{- end }}
{{- with .tls.serverName }}
- {name: FULCRUM__ETCD__SERVER_NAME, value: {{ . | quote }}}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if and (eq .component "router") .root.Values.console.enabled }}
{{- $service := dict "root" .root "name" (printf "%s-console" (include "fulcrum.fullname" .root)) }}
{{- with .root.Values.console }}
- {name: FULCRUM__ROUTER__CONSOLE_LISTEN, value: "{{ $.root.Values.listenAddress }}:7480"}
- {name: FULCRUM__ROUTER__CONSOLE_HOSTS, value: {{ include "fulcrum.serviceNames" $service | fromYamlArray | concat .hosts | join "," | quote }}}
- {name: FULCRUM__ROUTER__CONSOLE_VALUES, value: {{ .values | quote }}}
{{- with .prefix }}
- {name: FULCRUM__ROUTER__CONSOLE_PREFIX, value: {{ . | quote }}}
{{- end }}
{{- end }}
{{- end }}
{{- include "fulcrum.tlsEnv" . }}
{{- include "fulcrum.authEnv" . }}
{{- with .values.extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* Name of the secret with the certificates for etcd. Empty: none. */}}
{{- define "fulcrum.etcdSecret" -}}
{{- if (include "fulcrum.security" . | fromJson).etcdTls -}}
{{- include "fulcrum.fullname" . }}-setup-etcd
{{- else if not .Values.etcd.enabled -}}
{{- .Values.externalEtcd.tls.existingSecret -}}
{{- end -}}
{{- end -}}

{{- define "fulcrum.mounts" -}}
{{- if .values.config }}
- {name: config, mountPath: /etc/fulcrum/config, readOnly: true}
{{- end }}
{{- if include "fulcrum.etcdSecret" .root }}
- {name: etcd-tls, mountPath: /etc/fulcrum/etcd, readOnly: true}
{{- end }}
{{- if (include "fulcrum.security" .root | fromJson).tls }}
- {name: tls, mountPath: /etc/fulcrum/tls, readOnly: true}
{{- end }}
{{- if .root.Values.auth.enabled }}
- {name: auth, mountPath: /etc/fulcrum/auth, readOnly: true}
{{- end }}
{{- if include "fulcrum.hasToken" . }}
- {name: token, mountPath: /etc/fulcrum/token, readOnly: true}
{{- end }}
{{- if include "fulcrum.readsZone" . }}
- {name: zone, mountPath: /etc/fulcrum/zone, readOnly: true}
{{- end }}
{{- if include "fulcrum.hasAuditFile" . }}
- {name: audit, mountPath: /var/log/fulcrum}
{{- end }}
{{- with .values.extraVolumeMounts }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{- define "fulcrum.volumes" -}}
{{- if .values.config }}
- name: config
  configMap: {name: {{ include "fulcrum.fullname" .root }}-{{ .component }}}
{{- end }}
{{- with include "fulcrum.etcdSecret" .root }}
- name: etcd-tls
  secret: {secretName: {{ . }}, defaultMode: 0440}
{{- end }}
{{- if (include "fulcrum.security" .root | fromJson).tls }}
{{ include "fulcrum.tlsVolume" (dict "root" .root "secret" (include "fulcrum.tlsSecret" .) "hasCertificate" true) }}
{{- end }}
{{- if .root.Values.auth.enabled }}
{{- include "fulcrum.authVolume" . }}
{{- end }}
{{- if include "fulcrum.hasToken" . }}
- name: token
  secret: {secretName: {{ .root.Values.test.auth.existingSecret }}, defaultMode: 0440, optional: true}
{{- end }}
{{- if include "fulcrum.readsZone" . }}
{{- include "fulcrum.zoneVolumes" . }}
{{- end }}
{{- if include "fulcrum.hasAuditFile" . }}
- name: audit
  {{- toYaml .root.Values.audit.volume | nindent 2 }}
{{- end }}
{{- with .values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* The checksum restarts pods when their settings change. */}}
{{- define "fulcrum.podMetadata" -}}
labels:
  {{- include "fulcrum.selectorLabels" . | nindent 2 }}
  {{- with .values.podLabels }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- $annotations := deepCopy .values.podAnnotations -}}
{{- with .values.config }}
{{- $annotations = set $annotations "fulcrum/config-checksum" (sha256sum .) -}}
{{- end }}
{{- with $annotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "fulcrum.podSecurity" -}}
{{- $defaults := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- with int .root.Values.userId -}}
{{- $defaults = merge $defaults (dict "runAsUser" . "runAsGroup" . "fsGroup" .) -}}
{{- end -}}
{{- include "fulcrum.override" (dict "defaults" $defaults "values" .values.podSecurityContext) -}}
{{- end -}}

{{- define "fulcrum.containerSecurity" -}}
{{- $defaults := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) -}}
{{- include "fulcrum.override" (dict "defaults" $defaults "values" .values.securityContext) -}}
{{- end -}}

{{/*
Service account, security and machines of all pods. Only shard-nodes get Kubernetes' environment variables for Services,
for can-stop.sh.
*/}}
{{- define "fulcrum.podSpec" -}}
serviceAccountName: {{ .account | default (include "fulcrum.serviceAccountName" .root) }}
automountServiceAccountToken: {{ .hasApiToken | default false }}
enableServiceLinks: {{ eq (.component | default "") "shard-node" }}
securityContext:
  {{- include "fulcrum.podSecurity" . | nindent 2 }}
{{- with .root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - {name: {{ . }}}
  {{- end }}
{{- end }}
{{- with .values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- with .values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Distributes pods evenly over zones, with one pod per machine. `hard` requires this, `soft` only prefers it. */}}
{{- define "fulcrum.spread" -}}
{{- $hard := eq .values.spread "hard" -}}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" $hard }}
    labelSelector:
      matchLabels:
        {{- include "fulcrum.selectorLabels" . | nindent 8 }}
  {{- $machines := int .root.Values.distinctMachines }}
  {{- if and (has .component (list "shard-node" "etcd")) (gt $machines 1) }}
  # The first pods never share a machine, because Kubernetes would not separate them again. Further pods can run anywhere.
  - maxSkew: 1
    minDomains: {{ $machines }}
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: DoNotSchedule
    labelSelector:
      matchExpressions:
        - key: statefulset.kubernetes.io/pod-name
          operator: In
          values:
            {{- range until $machines }}
            - {{ include "fulcrum.fullname" $.root }}-{{ $.component }}-{{ . }}
            {{- end }}
  {{- end }}
affinity:
  {{- $defaults := include "fulcrum.antiAffinity" . | fromYaml }}
  {{- include "fulcrum.override" (dict "defaults" $defaults "values" .values.affinity) | nindent 2 }}
{{- end -}}

{{- define "fulcrum.antiAffinity" -}}
podAntiAffinity:
  {{- /* Shard-nodes can share a machine if they know it, because placement then keeps their replicas apart. */}}
  {{- if and (eq .values.spread "hard") (or (ne .component "shard-node") (lt (int .root.Values.distinctMachines) 3)) }}
  requiredDuringSchedulingIgnoredDuringExecution:
    - topologyKey: kubernetes.io/hostname
      labelSelector:
        matchLabels:
          {{- include "fulcrum.selectorLabels" . | nindent 10 }}
  {{- else }}
  preferredDuringSchedulingIgnoredDuringExecution:
    - weight: 100
      podAffinityTerm:
        topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels:
            {{- include "fulcrum.selectorLabels" . | nindent 12 }}
  {{- end }}
{{- end -}}

{{/*
The liveness probe checks only that the process responds, because Kubernetes must not restart a node that waits for a map or
recovers. No probe depends on etcd. A shard-node is ready when it has caught up, so that the next node can be stopped. The gRPC health service
does not suit these probes, because it reports "serving" as soon as the port is open.
*/}}
{{- define "fulcrum.probes" -}}
{{- $scheme := ternary ", scheme: HTTPS" "" (include "fulcrum.security" .root | fromJson).metricsTls -}}
{{- $port := print "metrics" (include "fulcrum.indexSuffix" .index) -}}
startupProbe:
  httpGet: {path: /healthz, port: {{ $port }}{{ $scheme }}}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 300
  {{- include "fulcrum.probeGrace" . }}
livenessProbe:
  httpGet: {path: /healthz, port: {{ $port }}{{ $scheme }}}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
  {{- include "fulcrum.probeGrace" . }}
readinessProbe:
  httpGet: {path: /readyz, port: {{ $port }}{{ $scheme }}}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 2
{{- end -}}

{{/* The restart of a node that hangs must not wait until the cluster can spare the other nodes of its machine. */}}
{{- define "fulcrum.probeGrace" -}}
{{- if eq .component "shard-node" }}
  terminationGracePeriodSeconds: {{ add .values.handOverSeconds 30 }}
{{- end -}}
{{- end -}}

{{- define "fulcrum.ports" -}}
{{- $suffix := include "fulcrum.indexSuffix" .index -}}
- {name: grpc{{ $suffix }}, containerPort: {{ add .port .index }}, protocol: TCP}
- {name: metrics{{ $suffix }}, containerPort: {{ add 9400 .index }}, protocol: TCP}
{{- if and (eq .component "router") .root.Values.console.enabled }}
- {name: console, containerPort: 7480, protocol: TCP}
{{- end }}
{{- end -}}

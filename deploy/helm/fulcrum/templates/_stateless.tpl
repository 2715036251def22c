{{/* Services, Deployment and PodDisruptionBudget of routers or coordinators. They differ in name, port and replicas. */}}
{{- define "fulcrum.stateless" -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "fulcrum.metadata" . | nindent 2 }}
  {{- with .values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .values.service.type }}
  {{- if and .values.service.preferSameZone (semverCompare ">=1.31.0-0" .root.Capabilities.KubeVersion.Version) }}
  trafficDistribution: PreferClose
  {{- end }}
  selector:
    {{- include "fulcrum.selectorLabels" . | nindent 4 }}
  ports:
    - {name: grpc, port: {{ .port }}, targetPort: grpc, protocol: TCP}
---
# Exposes the address of every pod, for Prometheus and for clients with their own load balancing. The Service above can be
# public, so it omits the metrics port.
apiVersion: v1
kind: Service
metadata:
  {{- include "fulcrum.metadata" (dict "root" .root "component" .component "suffix" "-pods") | nindent 2 }}
spec:
  clusterIP: None
  selector:
    {{- include "fulcrum.selectorLabels" . | nindent 4 }}
  ports:
    - {name: grpc, port: {{ .port }}, targetPort: grpc, protocol: TCP}
    - {name: metrics, port: 9400, targetPort: metrics, protocol: TCP}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "fulcrum.metadata" . | nindent 2 }}
spec:
  {{- if not .scaled }}
  replicas: {{ .values.replicas }}
  {{- end }}
  minReadySeconds: {{ .values.minReadySeconds }}
  strategy:
    type: RollingUpdate
    {{- if eq .values.spread "hard" }}
    # An additional pod may find no free machine, so an old pod stops first.
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
    {{- else }}
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
    {{- end }}
  selector:
    matchLabels:
      {{- include "fulcrum.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      {{- include "fulcrum.podMetadata" . | nindent 6 }}
    spec:
      {{- include "fulcrum.podSpec" . | nindent 6 }}
      {{- include "fulcrum.spread" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ add .values.preStopSeconds 15 }}
      {{- if include "fulcrum.readsZone" . }}
      {{- include "fulcrum.zoneReader" . | trim | nindent 6 }}
      {{- end }}
      containers:
        - name: {{ .component }}
          image: {{ include "fulcrum.image" (dict "root" .root "image" .root.Values.image) }}
          imagePullPolicy: {{ .root.Values.image.pullPolicy }}
          {{- if include "fulcrum.readsZone" . }}
          command: [/bin/sh, -c, 'exec fulcrum-router --zone "$(cat /etc/fulcrum/zone/name)" "$@"', fulcrum-router]
          {{- else }}
          command: [fulcrum-{{ .component }}]
          {{- end }}
          args:
            {{- include "fulcrum.flags" . | nindent 12 }}
            {{- /* For a start without etcd. The list is fixed, so that a change of the number of nodes restarts no pod. */}}
            {{- $domain := include "fulcrum.podDomain" (dict "root" .root "component" "shard-node") }}
            - --nodes={{ range until 3 }}{{ include "fulcrum.fullname" $.root }}-shard-node-{{ . }}.{{ $domain }}:7401,{{ end }}{{ $domain }}:7401
          {{- include "fulcrum.stageEnvFrom" .root | nindent 10 }}
          env:
            {{- with and (eq .component "router") (include "fulcrum.zoneField" .root) }}
            - name: FULCRUM__ROUTER__ZONE
              valueFrom: {fieldRef: {fieldPath: {{ . | quote }}}}
            {{- end }}
            {{- with .values.memory }}
            - {name: FULCRUM__{{ upper $.component }}__MEMORY, value: {{ . }}}
            {{- end }}
            {{- include "fulcrum.env" . | nindent 12 }}
          ports:
            {{- include "fulcrum.ports" . | nindent 12 }}
          {{- include "fulcrum.probes" . | nindent 10 }}
          {{- if gt (int .values.preStopSeconds) 0 }}
          # Continues to serve until all load balancers have removed this pod.
          lifecycle: {preStop: {exec: {command: [sleep, {{ .values.preStopSeconds | quote }}]}}}
          {{- end }}
          resources:
            {{- toYaml .values.resources | nindent 12 }}
          securityContext:
            {{- include "fulcrum.containerSecurity" . | nindent 12 }}
          {{- with include "fulcrum.mounts" . }}
          volumeMounts:
            {{- . | trim | nindent 12 }}
          {{- end }}
        {{- if and (eq .component "router") .root.Values.console.enabled (include "fulcrum.security" .root | fromJson).tls }}
        # Serves the console without a certificate on the pod's loopback, which only `kubectl port-forward` reaches.
        - name: console
          image: {{ include "fulcrum.image" (dict "root" .root "image" .root.Values.image) }}
          imagePullPolicy: {{ .root.Values.image.pullPolicy }}
          command: [fulcrum, console, 127.0.0.1, --no-check, --tls-server-name={{ include "fulcrum.role" . }}]
          args: [--tls-ca=/etc/fulcrum/tls/ca.crt, --tls-cert=/etc/fulcrum/tls/tls.crt, --tls-key=/etc/fulcrum/tls/tls.key]
          {{- include "fulcrum.hookResources" . | nindent 10 }}
          securityContext:
            {{- include "fulcrum.containerSecurity" . | nindent 12 }}
          volumeMounts: [{name: tls, mountPath: /etc/fulcrum/tls, readOnly: true}]
        {{- end }}
      {{- with include "fulcrum.volumes" . }}
      volumes:
        {{- . | trim | nindent 8 }}
      {{- end }}
{{- if gt (int .fewest) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "fulcrum.metadata" . | nindent 2 }}
spec:
  maxUnavailable: {{ .values.podDisruptionBudget.maxUnavailable }}
  selector:
    matchLabels:
      {{- include "fulcrum.selectorLabels" . | nindent 6 }}
{{- end }}
{{- end -}}

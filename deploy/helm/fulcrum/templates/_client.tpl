{{/*
Pods that run the `fulcrum` tool. Hooks belong to the component `test`, so they share its certificate, its token and its
access in the NetworkPolicies. They take the machines, labels and security contexts of the routers.
*/}}

{{/* Metadata and common settings of a hook. Takes a dict with root, name, hook, seconds and optionally weight. */}}
{{- define "fulcrum.hookPod" -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "fulcrum.fullname" .root }}-{{ .name }}
  namespace: {{ .root.Release.Namespace }}
  labels:
    {{- include "fulcrum.labels" (dict "root" .root "component" "test") | nindent 4 }}
    {{- with .root.Values.router.podLabels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  annotations:
    helm.sh/hook: {{ .hook }}
    helm.sh/hook-weight: {{ .weight | default 0 | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
    {{- with .annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  restartPolicy: Never
  activeDeadlineSeconds: {{ .seconds }}
  terminationGracePeriodSeconds: 1
  {{- include "fulcrum.podSpec" (dict "root" .root "values" .root.Values.router) | nindent 2 }}
  {{- with .root.Values.router.affinity.nodeAffinity }}
  affinity:
    nodeAffinity:
      {{- toYaml . | nindent 6 }}
  {{- end }}
{{- end -}}

{{/* A hook that runs a script. Takes the dict of fulcrum.hookPod, with script and env. */}}
{{- define "fulcrum.clientPod" -}}
{{- $own := dict "root" .root "values" (pick .root.Values.router "securityContext") -}}
{{ include "fulcrum.hookPod" . }}
  containers:
    - name: client
      command: [/bin/sh, -ceu]
      args:
        - |
          {{- if and .root.Values.auth.enabled (not (include "fulcrum.security" .root | fromJson).clientTls) }}
          fulcrum() { command fulcrum --token-in-clear "$@"; }
          {{- end }}
          {{- .root.Files.Get .script | trim | nindent 10 }}
      {{- include "fulcrum.hookResources" . | nindent 6 }}
      {{- include "fulcrum.client" (dict "root" .root "values" $own.values "tokenSecret" .root.Values.test.auth.existingSecret "env" .env) | nindent 6 }}
  {{- with include "fulcrum.clientVolumes" $own }}
  {{- . | trim | nindent 2 }}
  {{- end }}
{{- end -}}

{{- define "fulcrum.hookResources" -}}
resources:
  requests: {cpu: 50m, memory: 64Mi}
  limits: {memory: 64Mi}
{{- end -}}

{{/* Image, address and credentials of a container with the tool. Takes a dict with root, values, tokenSecret and env. */}}
{{- define "fulcrum.client" -}}
{{- $values := .root.Values -}}
{{- $security := include "fulcrum.security" .root | fromJson -}}
image: {{ include "fulcrum.image" (dict "root" .root "image" $values.image) }}
imagePullPolicy: {{ $values.image.pullPolicy }}
env:
  - {name: FULCRUM_ROUTER, value: "{{ include "fulcrum.fullname" .root }}-router:7400"}
  {{- if $security.clientTls }}
  - {name: FULCRUM_TLS_CA, value: /etc/fulcrum/tls/ca.crt}
  {{- if include "fulcrum.testHasCertificate" .root }}
  - {name: FULCRUM_TLS_CERT, value: /etc/fulcrum/tls/tls.crt}
  - {name: FULCRUM_TLS_KEY, value: /etc/fulcrum/tls/tls.key}
  {{- end }}
  {{- end }}
  {{- if and $values.auth.enabled .tokenSecret }}
  # The secret is optional, because only a running cluster can create its token.
  - name: FULCRUM_TOKEN
    valueFrom: {secretKeyRef: {name: {{ .tokenSecret }}, key: token, optional: true}}
  {{- end }}
  {{- range $name, $value := .env }}
  {{- if kindIs "map" $value }}
  - {name: {{ $name }}, valueFrom: {{ toJson $value }}}
  {{- else }}
  - {name: {{ $name }}, value: {{ $value | quote }}}
  {{- end }}
  {{- end }}
securityContext:
  {{- include "fulcrum.containerSecurity" . | nindent 2 }}
{{- if or $security.clientTls .values.extraVolumeMounts }}
volumeMounts:
  {{- if $security.clientTls }}
  - {name: tls, mountPath: /etc/fulcrum/tls, readOnly: true}
  {{- end }}
  {{- with .values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
{{- end -}}

{{- define "fulcrum.clientVolumes" -}}
{{- $security := include "fulcrum.security" .root | fromJson -}}
{{- if or $security.clientTls .values.extraVolumes }}
volumes:
  {{- if $security.clientTls }}
  {{- $secret := include "fulcrum.testTlsSecret" (dict "root" .root "component" "test") }}
  {{- include "fulcrum.tlsVolume" (dict "root" .root "secret" $secret "hasCertificate" (include "fulcrum.testHasCertificate" .root)) | nindent 2 }}
  {{- end }}
  {{- with .values.extraVolumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
{{- end -}}

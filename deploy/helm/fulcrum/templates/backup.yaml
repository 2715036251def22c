{{/* The backup has an account of its own, so that no other pod gets its role in the cloud. Empty: that of all pods. */}}
{{- define "fulcrum.backupAccount" -}}
{{- $created := ternary (print (include "fulcrum.fullname" .) "-backup") "" .Values.serviceAccount.create -}}
{{- .Values.backup.serviceAccount.name | default $created -}}
{{- end -}}

{{/* The pod of the Deployment or the CronJob. */}}
{{- define "fulcrum.backupPod" -}}
{{- $own := dict "root" $ "component" "backup" "values" .Values.backup "account" (include "fulcrum.backupAccount" $) -}}
{{- with .Values.backup -}}
metadata:
  {{- include "fulcrum.podMetadata" $own | nindent 2 }}
spec:
  restartPolicy: {{ if .follow }}Always{{ else }}Never{{ end }}
  {{- include "fulcrum.podSpec" $own | nindent 2 }}
  {{- with .affinity }}
  affinity:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  containers:
    - name: backup
      command: [fulcrum, backup, create]
      args:
        - {{ trimSuffix "/" .target | printf "%s/" | quote }}
        {{- if .follow }}
        - --follow
        {{- end }}
        - --verify
        - --keep={{ int .keep }}
        {{- if and $.Values.auth.enabled (not (include "fulcrum.security" $ | fromJson).clientTls) }}
        - --token-in-clear
        {{- end }}
        {{- with .extraArgs }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .existingSecret }}
      envFrom: [{secretRef: {name: {{ . }}}}]
      {{- end }}
      resources:
        {{- toYaml .resources | nindent 8 }}
      {{- $token := .auth.existingSecret | default $.Values.test.auth.existingSecret }}
      {{- include "fulcrum.client" (dict "root" $ "values" . "tokenSecret" $token "env" .env) | nindent 6 }}
  {{- with include "fulcrum.clientVolumes" $own }}
  {{- . | trim | nindent 2 }}
  {{- end }}
{{- end }}
{{- end -}}

{{- with .Values.backup }}
{{- if .target }}
{{- $own := dict "root" $ "component" "backup" }}
{{- if $.Values.serviceAccount.create }}
{{- $annotations := .serviceAccount.annotations }}
{{- if and (hasKey $.Values.serviceAccount.annotations "eks.amazonaws.com/role-arn") (not $annotations) (not .existingSecret) }}
{{- fail "the backup does not get the role in serviceAccount.annotations; move it to backup.serviceAccount.annotations, and let the role trust that account" }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "fulcrum.backupAccount" $ }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "fulcrum.labels" $own | nindent 4 }}
  {{- with $annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
---
{{- end }}
{{- if .follow }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
spec:
  # Two continuous backups are safe, but store everything twice.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "fulcrum.selectorLabels" $own | nindent 6 }}
  template:
    {{- include "fulcrum.backupPod" $ | nindent 4 }}
{{- else }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
spec:
  schedule: {{ .schedule | quote }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: {{ int .deadlineSeconds }}
      template:
        {{- include "fulcrum.backupPod" $ | nindent 8 }}
{{- end }}
{{- end }}
{{- end }}

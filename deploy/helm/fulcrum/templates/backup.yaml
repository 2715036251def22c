{{- with .Values.backup }}
{{- if .target }}
{{- $own := dict "root" $ "component" "backup" -}}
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
        metadata:
          labels:
            {{- include "fulcrum.selectorLabels" $own | nindent 12 }}
        spec:
          restartPolicy: Never
          {{- include "fulcrum.podSpec" (dict "root" $ "values" $.Values.router) | nindent 10 }}
          containers:
            - name: backup
              command: [fulcrum, backup, create]
              args:
                - {{ trimSuffix "/" .target | printf "%s/" | quote }}
                - --verify
                - --keep={{ int .keep }}
                {{- if and $.Values.auth.enabled (not $.Values.tls.enabled) }}
                - --token-in-clear
                {{- end }}
                {{- with .extraArgs }}
                {{- toYaml . | nindent 16 }}
                {{- end }}
              {{- with .existingSecret }}
              envFrom: [{secretRef: {name: {{ . }}}}]
              {{- end }}
              resources:
                {{- toYaml .resources | nindent 16 }}
              {{- $token := .auth.existingSecret | default $.Values.test.auth.existingSecret }}
              {{- include "fulcrum.client" (dict "root" $ "tokenSecret" $token "env" .env) | nindent 14 }}
          {{- with include "fulcrum.clientVolumes" $ }}
          {{- . | trim | nindent 10 }}
          {{- end }}
{{- end }}
{{- end }}

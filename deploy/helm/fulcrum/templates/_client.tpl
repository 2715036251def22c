{{/*
A hook that runs a script with the `fulcrum` tool. Takes a dict with root, name, hook, seconds, script and env. All such
pods belong to the component `test`, so they share its certificate, its token and its access in the NetworkPolicies.
*/}}
{{- define "fulcrum.clientPod" -}}
{{- $pod := . -}}
{{- with .root -}}
{{- $own := dict "root" . "component" "test" -}}
{{- $hasToken := and .Values.auth.enabled .Values.test.auth.existingSecret -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $pod.name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fulcrum.labels" $own | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $pod.hook }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  activeDeadlineSeconds: {{ $pod.seconds }}
  serviceAccountName: {{ include "fulcrum.serviceAccountName" . }}
  automountServiceAccountToken: false
  enableServiceLinks: false
  {{- with .Values.image.pullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - {name: {{ . }}}
    {{- end }}
  {{- end }}
  securityContext:
    {{- include "fulcrum.podSecurity" $own | nindent 4 }}
  containers:
    - name: client
      image: {{ include "fulcrum.image" (dict "image" .Values.image "tag" .Chart.AppVersion) }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [/bin/sh, -ceu]
      args:
        - |
          {{- .Files.Get $pod.script | nindent 10 }}
      env:
        - {name: FULCRUM_ROUTER, value: "{{ include "fulcrum.fullname" . }}-router:7400"}
        {{- if .Values.tls.enabled }}
        - {name: FULCRUM_TLS_CA, value: /etc/fulcrum/tls/ca.crt}
        {{- if include "fulcrum.testHasCertificate" . }}
        - {name: FULCRUM_TLS_CERT, value: /etc/fulcrum/tls/tls.crt}
        - {name: FULCRUM_TLS_KEY, value: /etc/fulcrum/tls/tls.key}
        {{- end }}
        {{- end }}
        {{- if $hasToken }}
        - name: FULCRUM_TOKEN
          valueFrom: {secretKeyRef: {name: {{ .Values.test.auth.existingSecret }}, key: token}}
        {{- if not .Values.tls.enabled }}
        - {name: TOKEN_IN_CLEAR, value: "yes"}
        {{- end }}
        {{- end }}
        {{- range $name, $value := $pod.env }}
        - {name: {{ $name }}, value: {{ $value | quote }}}
        {{- end }}
      resources:
        requests: {cpu: 50m, memory: 64Mi}
        limits: {memory: 64Mi}
      securityContext:
        {{- include "fulcrum.containerSecurity" $own | nindent 8 }}
      {{- if .Values.tls.enabled }}
      volumeMounts:
        - {name: tls, mountPath: /etc/fulcrum/tls, readOnly: true}
  volumes:
    - name: tls
      secret:
        secretName: {{ include "fulcrum.testTlsSecret" $own }}
        defaultMode: 0440
        {{- if not (include "fulcrum.testHasCertificate" .) }}
        # This client has no certificate. It needs the authority, but must not receive the key of the processes.
        items: [{key: ca.crt, path: ca.crt}]
        {{- end }}
      {{- end }}
{{- end -}}
{{- end -}}

{{- with .Values.console }}
{{- if .enabled }}
{{- $own := dict "root" $ "component" "console" -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
spec:
  selector:
    {{- include "fulcrum.selectorLabels" (dict "root" $ "component" "router") | nindent 4 }}
  ports:
    - {name: console, port: 7480, targetPort: console, protocol: TCP, appProtocol: {{ ternary "https" "http" (include "fulcrum.security" $ | fromJson).clientTls }}}
{{- if .ingress.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
  {{- with .ingress.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with .ingress.className }}
  ingressClassName: {{ . }}
  {{- end }}
  {{- with .ingress.tlsSecret }}
  tls: [{hosts: {{ toJson $.Values.console.hosts }}, secretName: {{ . }}}]
  {{- end }}
  rules:
    {{- range .hosts | default nil | required "console.hosts is missing; set the host name of the Ingress" }}
    - host: {{ . }}
      http:
        paths:
          - path: {{ $.Values.console.prefix | default "/" }}
            pathType: Prefix
            backend: {service: {name: {{ include "fulcrum.fullname" $ }}-console, port: {name: console}}}
    {{- end }}
{{- end }}
{{- end }}
{{- end }}

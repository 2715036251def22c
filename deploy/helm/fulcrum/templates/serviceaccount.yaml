{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "fulcrum.serviceAccountName" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "fulcrum.labels" (dict "root" $ "component" "account") | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
{{- if eq .Values.shardNode.zoneFrom "nodeLabel" }}
{{- $name := printf "%s-%s-zones" .Release.Namespace (include "fulcrum.fullname" .) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels:
    {{- include "fulcrum.labels" (dict "root" $ "component" "account") | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "fulcrum.labels" (dict "root" $ "component" "account") | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "fulcrum.serviceAccountName" . }}, namespace: {{ .Release.Namespace }}}
{{- end }}

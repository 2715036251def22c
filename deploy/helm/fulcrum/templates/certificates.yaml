{{- $tls := .Values.tls -}}
{{- if and $tls.enabled $tls.certManager.enabled }}
{{- $name := include "fulcrum.fullname" . -}}
{{- $components := list "shard-node" "router" -}}
{{- if .Values.coordinator.enabled -}}
{{- $components = append $components "coordinator" -}}
{{- end -}}
{{- range $component := append $components "test" }}
{{- $own := dict "root" $ "component" $component }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
spec:
  secretName: {{ include "fulcrum.tlsSecret" $own }}
  issuerRef:
    {{- toYaml $tls.certManager.issuerRef | nindent 4 }}
  duration: {{ $tls.certManager.duration }}
  renewBefore: {{ $tls.certManager.renewBefore }}
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  {{- if eq $component "test" }}
  # A client certificate must not contain the role.
  usages: [digital signature, client auth]
  dnsNames: [{{ $name }}-test]
  {{- else }}
  usages: [digital signature, server auth, client auth]
  dnsNames:
    # The role, which identifies the cluster's own processes.
    - {{ include "fulcrum.role" . }}
    - localhost
    {{- include "fulcrum.serviceNames" (dict "root" $ "name" (printf "%s-%s" $name $component)) | nindent 4 }}
    {{- if eq $component "shard-node" }}
    # The names of all pods.
    - "*.{{ $name }}-shard-node.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}"
    {{- else }}
    {{- include "fulcrum.serviceNames" (dict "root" $ "name" (printf "%s-%s-pods" $name $component)) | nindent 4 }}
    {{- if and (eq $component "router") $.Values.console.enabled }}
    {{- include "fulcrum.serviceNames" (dict "root" $ "name" (printf "%s-console" $name)) | nindent 4 }}
    {{- end }}
    {{- with $tls.certManager.dnsNames }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
    {{- end }}
  ipAddresses: [127.0.0.1, "::1"]
  {{- end }}
{{- end }}
{{- end }}

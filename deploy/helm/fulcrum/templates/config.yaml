{{- range $component, $values := include "fulcrum.services" . | fromJson }}
{{- with $values.config }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "fulcrum.metadata" (dict "root" $ "component" $component) | nindent 2 }}
data:
  settings.toml: |
    {{- . | trim | nindent 4 }}
{{- end }}
{{- end }}

{{/* Tokens and the audit log. See docs/guides/security.md. */}}

{{- define "fulcrum.checkAuth" -}}
{{- if and .Values.auth.existingSecret (not .Values.auth.enabled) -}}
{{- fail "auth.enabled is false, but auth.existingSecret is set; set auth.enabled, or remove auth.existingSecret" -}}
{{- end -}}
{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) -}}
{{- fail "auth.existingSecret is missing; set a secret with internal-secret from `fulcrum token generate internal`" -}}
{{- end -}}
{{- if and .Values.auth.enabled .Values.auth.required (not .Values.test.auth.existingSecret) -}}
{{- fail "test.auth.existingSecret is missing; set a secret with a token for helm test, because auth.required is true" -}}
{{- end -}}
{{- end -}}

{{- define "fulcrum.hasAuditFile" -}}
{{- if and .root.Values.audit.volume (ne .component "shard-node") }}yes{{ end -}}
{{- end -}}

{{/* A stopping shard-node uses the token of `helm test` to ask a router whether the cluster can spare it. */}}
{{- define "fulcrum.hasToken" -}}
{{- if and (eq .component "shard-node") .root.Values.auth.enabled .root.Values.test.auth.existingSecret }}yes{{ end -}}
{{- end -}}

{{/* Each pod writes its own file, because pods can share the volume. */}}
{{- define "fulcrum.authEnv" -}}
{{- with .root.Values.auth }}
{{- if .enabled }}
- {name: FULCRUM__AUTH__REQUIRED, value: {{ .required | quote }}}
- {name: FULCRUM__AUTH__INTERNAL_SECRET_FILE, value: /etc/fulcrum/auth/internal-secret}
{{- if .rootToken }}
- {name: FULCRUM__AUTH__ROOT_TOKEN_FILE, value: /etc/fulcrum/auth/root-token-hash}
{{- end }}
{{- end }}
{{- end }}
{{- if include "fulcrum.hasAuditFile" . }}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- {name: FULCRUM__AUDIT__FILE, value: /var/log/fulcrum/$(POD_NAME).jsonl}
- {name: FULCRUM__AUDIT__REQUIRED, value: {{ .root.Values.audit.required | quote }}}
{{- end }}
{{- end -}}

{{/* Mounts only the needed keys, because the secret can contain others, such as the root token. */}}
{{- define "fulcrum.authVolume" -}}
{{- with .root.Values.auth }}
- name: auth
  secret:
    secretName: {{ .existingSecret }}
    defaultMode: 0440
    items:
      - {key: internal-secret, path: internal-secret}
      {{- if .rootToken }}
      - {key: root-token-hash, path: root-token-hash}
      {{- end }}
{{- end }}
{{- end -}}

{{/* Certificates from the pod `setup`, from a secret or from cert-manager. See docs/guides/security.md. */}}

{{- define "fulcrum.role" -}}fulcrum-service{{- end -}}

{{/* Checks of values that the schema cannot express. */}}
{{- define "fulcrum.checkTls" -}}
{{- with .Values.tls -}}
{{- if and (not .enabled) (or .existingSecret .certManager.enabled) -}}
{{- fail "tls.enabled is false, but certificates are configured; set tls.enabled, or remove tls.existingSecret and tls.certManager.enabled" -}}
{{- end -}}
{{- if and .trustBundle.configMap (not (include "fulcrum.security" $ | fromJson).tls) -}}
{{- fail "tls.trustBundle.configMap has no effect with security=open; remove one of them" -}}
{{- end -}}
{{- if and .existingSecret .certManager.enabled -}}
{{- fail "tls.existingSecret and tls.certManager.enabled are both set; use only one of them" -}}
{{- end -}}
{{- if and .enabled (not .existingSecret) (not .certManager.enabled) -}}
{{- fail "tls.existingSecret is missing; set a secret with tls.crt, tls.key and ca.crt, or set tls.certManager.enabled; without tls.enabled, the chart creates the certificates" -}}
{{- end -}}
{{- if and .certManager.enabled (not .certManager.issuerRef.name) -}}
{{- fail "tls.certManager.issuerRef.name is missing; set the name of the issuer" -}}
{{- end -}}
{{- if le (trimSuffix "h" .certManager.duration | int) (trimSuffix "h" .certManager.renewBefore | int) -}}
{{- fail "tls.certManager.renewBefore must be shorter than tls.certManager.duration" -}}
{{- end -}}
{{- if and .existingSecret (eq .clientCertificates "required") (not $.Values.test.tls.existingSecret) -}}
{{- fail "test.tls.existingSecret is missing; set a secret with a client certificate for helm test, because tls.clientCertificates is required" -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Name of the secret with the certificate of a component. */}}
{{- define "fulcrum.tlsSecret" -}}
{{- if .root.Values.tls.enabled -}}
{{- default (printf "%s-%s-tls" (include "fulcrum.fullname" .root) .component) .root.Values.tls.existingSecret -}}
{{- else -}}
{{- include "fulcrum.fullname" .root }}-setup-service
{{- end -}}
{{- end -}}

{{/*
The volume with ca.crt, tls.crt and tls.key. Takes a dict with root, secret and hasCertificate. A client without a
certificate needs the authority, but must not receive the key of the processes.
*/}}
{{- define "fulcrum.tlsVolume" -}}
- name: tls
  {{- if .root.Values.tls.trustBundle.configMap }}
  projected:
    defaultMode: 0440
    sources:
      {{- with .root.Values.tls.trustBundle }}
      - configMap: {name: {{ .configMap }}, items: [{key: {{ .key }}, path: ca.crt}]}
      {{- end }}
      {{- if .hasCertificate }}
      - secret: {name: {{ .secret }}, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
      {{- end }}
  {{- else }}
  secret:
    secretName: {{ .secret }}
    defaultMode: 0440
    {{- if not .hasCertificate }}
    items: [{key: ca.crt, path: ca.crt}]
    {{- end }}
  {{- end }}
{{- end -}}

{{/*
Processes identify each other by the role in their certificates, because the addresses of pods change. Coordinators always
accept clients. Shard-nodes accept them only with tls.directClients.
The tool reads FULCRUM_TLS_*, for example in `kubectl exec`.
*/}}
{{- define "fulcrum.tlsEnv" -}}
{{- $security := include "fulcrum.security" .root | fromJson -}}
{{- with .root.Values.tls }}
{{- if $security.tls }}
- {name: FULCRUM__TLS__CERT, value: /etc/fulcrum/tls/tls.crt}
- {name: FULCRUM__TLS__KEY, value: /etc/fulcrum/tls/tls.key}
- {name: FULCRUM__TLS__CA, value: /etc/fulcrum/tls/ca.crt}
- {name: FULCRUM__TLS__SERVER_NAME, value: {{ include "fulcrum.role" $ }}}
- {name: FULCRUM_TLS_CERT, value: /etc/fulcrum/tls/tls.crt}
- {name: FULCRUM_TLS_KEY, value: /etc/fulcrum/tls/tls.key}
- {name: FULCRUM_TLS_CA, value: /etc/fulcrum/tls/ca.crt}
- {name: FULCRUM_TLS_SERVER_NAME, value: {{ include "fulcrum.role" $ }}}
{{- if eq $.component "router" }}
- {name: FULCRUM__TLS__CLIENT_CERTIFICATES, value: {{ .clientCertificates }}}
{{- else }}
- {name: FULCRUM__TLS__DIRECT_CLIENTS, value: {{ or .directClients (eq $.component "coordinator") | quote }}}
{{- end }}
{{- if $security.metricsTls }}
- {name: FULCRUM__TLS__METRICS, value: "true"}
{{- end }}
{{- if and $security.staged (not $security.stagedPorts) }}
# The stage applies only to etcd.
- {name: FULCRUM__TLS__TRANSITION, value: "$(STORE_TRANSITION)"}
{{- end }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Secret that `helm test` mounts: its client certificate, or else only ca.crt of the processes' secret. */}}
{{- define "fulcrum.testTlsSecret" -}}
{{- if not .root.Values.tls.enabled -}}
{{- include "fulcrum.fullname" .root }}-client
{{- else if .root.Values.tls.certManager.enabled -}}
{{- include "fulcrum.tlsSecret" . -}}
{{- else -}}
{{- default .root.Values.tls.existingSecret .root.Values.test.tls.existingSecret -}}
{{- end -}}
{{- end -}}

{{/* Whether `helm test` has a client certificate. */}}
{{- define "fulcrum.testHasCertificate" -}}
{{- if or (not .Values.tls.enabled) .Values.tls.certManager.enabled .Values.test.tls.existingSecret }}yes{{ end -}}
{{- end -}}

{{/* All DNS names of a Service. */}}
{{- define "fulcrum.serviceNames" -}}
{{- $namespace := .namespace | default .root.Release.Namespace -}}
- {{ .name }}
- {{ .name }}.{{ $namespace }}
- {{ .name }}.{{ $namespace }}.svc
- {{ .name }}.{{ $namespace }}.svc.{{ .root.Values.clusterDomain }}
{{- end -}}

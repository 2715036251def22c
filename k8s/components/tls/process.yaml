- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: FULCRUM__TLS__CERT, value: /etc/fulcrum/tls/tls.crt}
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: FULCRUM__TLS__KEY, value: /etc/fulcrum/tls/tls.key}
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: FULCRUM__TLS__CA, value: /etc/fulcrum/tls/ca.crt}
# Processes identify each other by the role in their certificates, because the addresses of pods change.
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: FULCRUM__TLS__SERVER_NAME, value: fulcrum-service}
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: FULCRUM__TLS__METRICS, value: "true"}
- {op: add, path: /spec/template/spec/containers/0/startupProbe/httpGet/scheme, value: HTTPS}
- {op: add, path: /spec/template/spec/containers/0/livenessProbe/httpGet/scheme, value: HTTPS}
- {op: add, path: /spec/template/spec/containers/0/readinessProbe/httpGet/scheme, value: HTTPS}
- op: add
  path: /spec/template/spec/volumes
  value: [{name: tls, secret: {secretName: fulcrum-tls, defaultMode: 0440}}]

# Removes --insecure-listen, because all ports are encrypted. The `test` operation fails the build if another flag is at
# this index.
- {op: test, path: /spec/template/spec/containers/0/args/4, value: --insecure-listen}
- {op: remove, path: /spec/template/spec/containers/0/args/4}
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: FULCRUM__TLS__DIRECT_CLIENTS, value: "false"}
- op: add
  path: /spec/template/spec/containers/0/volumeMounts/-
  value: {name: tls, mountPath: /etc/fulcrum/tls, readOnly: true}

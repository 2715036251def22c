# Declared keyspaces, nightly backups, zones from the labels of the machines, and the console behind an Ingress.
keyspaces:
  orders: {mode: raft, groups: 4, max_bytes: 10GB}
  carts: {mode: leaderless}
backup:
  target: s3://backups/fulcrum
  existingSecret: fulcrum-s3
  env: {AWS_REGION: eu-west-1}
shardNode: {zoneFrom: nodeLabel}
console:
  enabled: true
  hosts: [tools.example.com]
  prefix: /fulcrum
  clientsFrom:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: ingress}}
  ingress: {enabled: true, tlsSecret: tools-tls}
monitoring:
  prometheusRule: {enabled: true}

# An existing etcd with encryption, a user and client certificates. Also sets TOML settings and enables traces.
etcd: {enabled: false}
externalEtcd:
  endpoints: ["https://etcd-a.db:2379", "https://etcd-b.db:2379", "https://etcd-c.db:2379"]
  prefix: /tenant-7
  auth: {existingSecret: etcd-user}
  tls: {existingSecret: etcd-tls, clientCertificate: true, serverName: etcd.db}
traces: {endpoint: "http://collector.observe:4317", ratio: 0.1}
image: {digest: "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef", pullSecrets: [registry]}
shardNode:
  config: |
    [shard_node]
    limits.queued_requests = 16384
  extraEnv: [{name: FULCRUM__SHARD_NODE__TIMES__NODE_LEASE, value: 15s}]
  tolerations: [{key: data, operator: Exists, effect: NoSchedule}]
  nodeSelector: {disk: nvme}
router:
  config: |
    [router]
    requests_max = 40000
  service: {type: LoadBalancer, annotations: {example.com/internal: "true"}}
  podAnnotations: {example.com/team: storage}
  preStopSeconds: 0

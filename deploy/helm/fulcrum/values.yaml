# The line above each value describes it, after `# --`. `cargo xtask deploy write` generates the table in README.md from
# these lines. `cargo xtask deploy check` compares this file with README.md and values.schema.json.

# -- Replaces the chart's name in names and labels
nameOverride: ""
# -- Replaces the names of release and chart in object names
fullnameOverride: ""
# -- DNS domain of the Kubernetes cluster
clusterDomain: cluster.local
# -- Name of the Fulcrum cluster. It is created when the first node starts
clusterId: fulcrum
# -- Listen address of all processes: `0.0.0.0`, or `[::]` in clusters with IPv6
listenAddress: 0.0.0.0
# -- The first this many pods of shard-nodes never share a machine, and stay pending instead. The same holds for etcd. Use 1 on a single machine. Below 3, replicas of a group can share a machine, but never a pod
distinctMachines: 3
# -- Keyspaces by name, with the options of `fulcrum apply`, for example `{orders: {mode: raft, groups: 4}}`. `groups` is a minimum, and `max_groups` limits splits. Removing an entry drops nothing
keyspaces: {}
# -- User and group of all processes. 0: the platform assigns them, as OpenShift does
userId: 10001
# -- Empty: a new release is closed, so every connection needs a certificate. `open`: every pod that can connect has full access. `accept`, `connect` and `closed` are the steps that close a running release
security: ""

global:
  # -- Replaces the registry of all images, for example `registry.example.com/mirror`
  imageRegistry: ""

image:
  # -- Image with all programs, without its tag. `cargo xtask image` builds it
  repository: fulcrum
  # -- Tag of the image. Empty: the chart's appVersion
  tag: ""
  # -- Digest of the image (`sha256:...`). Takes precedence over the tag
  digest: ""
  # -- Pull policy of the image
  pullPolicy: IfNotPresent
  # -- Names of the secrets that are needed to pull the image
  pullSecrets: []

log:
  # -- Log level: `info`, or levels by module
  filter: info
  # -- Log format: `json` or `human`
  format: json

traces:
  # -- OTLP endpoint (gRPC) for traces, for example `http://collector:4317`. Empty: no traces
  endpoint: ""
  # -- Fraction of requests to trace, from 0 to 1, if the client has made no sampling decision
  ratio: 0.01

tls:
  # -- Uses your own certificates, from `tls.existingSecret` or `tls.certManager`. `false`: the chart creates them, unless `security` is `open`
  enabled: false
  # -- With your own certificates, applies the steps of `security` to Fulcrum's ports too, and not only to etcd
  transition: false
  # -- Additional names or addresses of the routers in the certificate that the chart creates, for example that of a load balancer
  dnsNames: []
  # -- Secret with `tls.crt`, `tls.key` and `ca.crt` for all processes. Empty: use `tls.certManager`
  existingSecret: ""
  certManager:
    # -- Lets cert-manager create a certificate for each component, and a client certificate for `helm test`
    enabled: false
    issuerRef:
      # -- Name of the issuer. Its authority should sign only for this cluster
      name: ""
      # -- Kind of the issuer: `Issuer` or `ClusterIssuer`
      kind: Issuer
      # -- API group of the issuer
      group: cert-manager.io
    # -- Validity of a certificate, in hours
    duration: 2160h
    # -- Renews a certificate this long before it expires. Use more than 14 days, because an alert fires 14 days before expiry
    renewBefore: 720h
    # -- Additional names by which clients connect to routers and coordinators, for example that of a load balancer
    dnsNames: []
  trustBundle:
    # -- ConfigMap with the authorities that all pods trust, for example from trust-manager. Empty: `ca.crt` of each pod's secret
    configMap: ""
    # -- Key of the authorities in that ConfigMap
    key: ca.crt
  # -- Whether clients of routers need a certificate: `required`, `optional` or `none`
  clientCertificates: required
  # -- Allows clients with a certificate to use shard-nodes directly. NetworkPolicies still block them
  directClients: false
  # -- Encrypts metrics and probes, too. `null`: only with your own certificates
  metrics: null

auth:
  # -- Gives all services the internal secret, with which they authenticate each other
  enabled: false
  # -- Secret with `internal-secret`, and with `root-token-hash` if `auth.rootToken` is set
  existingSecret: ""
  # -- Requires clients to send tokens. In a running release, set `auth.enabled` first, and set this value in a later upgrade
  required: true
  # -- Accepts the root token, which creates the first tokens. Disable the root token once they exist
  rootToken: true

audit:
  # -- Volume for the audit logs of routers and coordinators, for example `{persistentVolumeClaim: {claimName: audit}}`. Each pod writes its own file. Empty: only the normal log
  volume: {}
  # -- Rejects operator actions that cannot be written to the audit file
  required: true

serviceAccount:
  # -- Creates a service account. It has no permissions, except to read machines for `shardNode.zoneFrom=nodeLabel`
  create: true
  # -- Name of the service account. Empty: the name of the release
  name: ""
  # -- Annotations of the service account
  annotations: {}

shardNode:
  # -- Number of pods. Run one per machine. New nodes receive their share of the replicas. A hook drains the nodes that a smaller number removes
  replicas: 3
  # -- Number of shard-nodes in each pod. Each has its own container and uses about one core. They share the pod's volume. A hook drains the nodes that a smaller number removes
  nodesPerPod: 1
  resize:
    # -- Runs hooks if an upgrade or a rollback changes `shardNode.replicas` or `shardNode.nodesPerPod`. They use the certificate and the token of `helm test`
    hooks: true
    # -- Time limit for draining the nodes, in seconds. Helm's `--timeout` must be at least as long
    drainSeconds: 3600
    # -- `shardNode.replicas` before this upgrade, for tools that render the chart without access to the cluster. Ignored if Helm can read the StatefulSet. 0: unchanged
    from: 0
    # -- The same for `shardNode.nodesPerPod`
    fromNodesPerPod: 0
  rollout:
    # -- How long a pod waits to stop while other replicas of its groups are missing, in seconds. After that, it stops anyway
    waitSeconds: 86400
    # -- Stops shard-nodes without waiting, including those that already wait. Groups can lose their majority
    force: false
  # -- Zone of shard-nodes and routers: `nodeName` (their machine), `nodeLabel` (a label of the machine), `podLabel` (a label of the pod) or `none`
  zoneFrom: nodeName
  # -- Label with the zone. Since Kubernetes 1.35, pods inherit the default label from their machine
  zoneLabel: topology.kubernetes.io/zone
  # -- Image with `sh` and `curl` that reads the label of the machine, for `nodeLabel`
  zoneImage: quay.io/curl/curl:8.11.1
  # -- Maximum time in seconds for a stopping node to transfer its primaries. The pod's termination grace period is 30 s longer
  handOverSeconds: 3
  # -- How long a pod must be ready before a rolling upgrade continues, in seconds
  minReadySeconds: 5
  # -- Memory for the data of each node, for example `512MiB`. Empty: a quarter of its memory limit
  memory: ""
  # -- Further settings in TOML, as in docs/reference/settings.md
  config: ""
  persistence:
    # -- Volume size of each pod. Its nodes share the space
    size: 20Gi
    # -- Storage class. Empty: the cluster's default
    storageClass: ""
    # -- What happens to the volumes of removed pods: `Retain` or `Delete`
    whenScaled: Retain
    # -- What happens to the volumes when the StatefulSet is deleted: `Retain` or `Delete`
    whenDeleted: Retain
  # -- Resource requests and limits of each node, not of the pod. Set the memory request equal to the memory limit, and set no CPU limit
  resources:
    requests: {cpu: "1", memory: 2Gi}
    limits: {memory: 2Gi}
  # -- Distribution of pods over zones: `soft` (preferred) or `hard` (required; pods that cannot be placed stay pending). Pods prefer the machine with the fewest shard-nodes
  spread: soft
  podDisruptionBudget:
    # -- Maximum number of pods that can be evicted at once. With more than 1, groups can lose their majority
    maxUnavailable: 1
  # The other components have the following ten values too.
  # -- Labels that a machine needs to run these pods
  nodeSelector: {}
  # -- Taints of machines that these pods tolerate
  tolerations: []
  # -- Affinity of the pods. A `podAntiAffinity` replaces that of `spread`
  affinity: {}
  # -- Priority class of the pods
  priorityClassName: ""
  # -- Additional labels of the pods
  podLabels: {}
  # -- Additional annotations of the pods
  podAnnotations: {}
  # -- Fields that replace or extend the security context of the pods
  podSecurityContext: {}
  # -- Fields that replace or extend the security context of their containers
  securityContext: {}
  # -- Additional volumes of the pods
  extraVolumes: []
  # -- Mounts of these volumes
  extraVolumeMounts: []
  # -- Additional environment variables
  extraEnv: []

router:
  # -- Number of routers without autoscaling
  replicas: 2
  # -- How long a stopping router continues to serve after its removal from the Service, in seconds
  preStopSeconds: 5
  # -- How long a pod must be ready before a rolling upgrade continues, in seconds
  minReadySeconds: 5
  # -- Memory for requests and responses, for example `256MiB`. Empty: half of the memory limit, from 64 to 256 MiB
  memory: ""
  # -- Further settings in TOML, as in docs/reference/settings.md
  config: ""
  service:
    # -- Type of the Service for clients
    type: ClusterIP
    # -- Annotations of the Service
    annotations: {}
    # -- Prefers the routers in the client's zone, so that reads can stay there. Needs Kubernetes 1.31
    preferSameZone: true
  autoscaling:
    # -- Scales the routers by CPU usage. Needs the metrics API
    enabled: false
    # -- Minimum number of routers
    minReplicas: 2
    # -- Maximum number of routers
    maxReplicas: 8
    # -- Target CPU usage, in percent of the requested CPU
    targetCPUUtilizationPercentage: 70
  # -- Resource requests and limits
  resources:
    requests: {cpu: 500m, memory: 512Mi}
    limits: {memory: 512Mi}
  # -- Distribution of pods over zones and machines: `soft` (preferred) or `hard` (required)
  spread: soft
  podDisruptionBudget:
    # -- Maximum number of pods that can be evicted at once
    maxUnavailable: 1
  # As in shardNode.
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}
  podSecurityContext: {}
  securityContext: {}
  extraVolumes: []
  extraVolumeMounts: []
  # -- Additional environment variables
  extraEnv: []

coordinator:
  # -- Runs separate coordinators. Every router also contains a coordinator
  enabled: true
  # -- Number of coordinators
  replicas: 2
  # -- How long a stopping coordinator continues to serve after its removal from the Service, in seconds
  preStopSeconds: 5
  # -- How long a pod must be ready before a rolling upgrade continues, in seconds
  minReadySeconds: 5
  # -- Memory for requests and responses, for example `256MiB`. Empty: half of the memory limit, from 64 to 256 MiB
  memory: ""
  # -- Further settings in TOML, as in docs/reference/settings.md
  config: ""
  service:
    # -- Type of the Service
    type: ClusterIP
    # -- Annotations of the Service
    annotations: {}
  # -- Resource requests and limits
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {memory: 256Mi}
  # -- Distribution of pods over zones and machines: `soft` (preferred) or `hard` (required)
  spread: soft
  podDisruptionBudget:
    # -- Maximum number of pods that can be evicted at once
    maxUnavailable: 1
  # As in shardNode.
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}
  podSecurityContext: {}
  securityContext: {}
  extraVolumes: []
  extraVolumeMounts: []
  # -- Additional environment variables
  extraEnv: []

etcd:
  # -- Runs an etcd for this release. `false`: use `externalEtcd`
  enabled: true
  # -- Number of members: 1, 3 or 5. An upgrade that changes it fails
  replicas: 3
  # -- How long a member must be ready before the next one restarts, in seconds. DNS can return its old address for 30 s
  minReadySeconds: 30
  image:
    # -- Image of etcd 3.5 to 3.7, without its tag
    repository: quay.io/coreos/etcd
    # -- Tag of the image. Its version selects etcd's settings, also beside a digest. Upgrade by one minor version at a time
    tag: v3.5.37
    # -- Digest of the image. Takes precedence over the tag
    digest: ""
    # -- Pull policy of the image
    pullPolicy: IfNotPresent
  # -- How much history etcd keeps, for example `1h`
  autoCompactionRetention: 1h
  # -- Size limit of the database in bytes. Above it, etcd rejects writes
  quotaBytes: 2147483648
  persistence:
    # -- Volume size of each member
    size: 4Gi
    # -- Storage class. Empty: the cluster's default
    storageClass: ""
  # -- Resource requests and limits
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 512Mi}
  # -- Distribution of pods over zones and machines: `soft` (preferred) or `hard` (required)
  spread: soft
  podDisruptionBudget:
    # -- Maximum number of pods that can be evicted at once. Must be a minority
    maxUnavailable: 1
  # As in shardNode.
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}
  podSecurityContext: {}
  securityContext: {}
  extraVolumes: []
  extraVolumeMounts: []

externalEtcd:
  # -- Endpoints of an existing etcd
  endpoints: []
  # -- Prefix of all keys. Each cluster in one etcd needs its own
  prefix: ""
  auth:
    # -- Secret with the keys `user` and `password`. Empty: no authentication
    existingSecret: ""
  tls:
    # -- Secret with `ca.crt`, for `https://` endpoints. Empty: no encryption
    existingSecret: ""
    # -- The secret also contains `tls.crt` and `tls.key`, for an etcd that requires client certificates
    clientCertificate: false
    # -- Name in etcd's certificates, if it differs from the endpoints
    serverName: ""

networkPolicy:
  # -- Restricts connections to the necessary peers, if the cluster's network enforces NetworkPolicies
  enabled: true
  # -- Peers that can connect to routers and coordinators, as in a NetworkPolicy. In an open release, they have full access
  clientsFrom:
    - podSelector: {}
  # -- Peers that can read metrics. Empty: all
  metricsFrom: []

monitoring:
  serviceMonitor:
    # -- Creates a ServiceMonitor. Needs the Prometheus operator
    enabled: false
    # -- Scrape interval
    interval: 15s
    # -- Relabelings of the targets, after those of the chart. Rules and dashboards need `cluster`, `service` and `instance`
    relabelings: []
    # -- Relabelings of the samples, for example to drop a metric
    metricRelabelings: []
    # -- Additional labels, by which Prometheus selects the object
    labels: {}
  prometheusRule:
    # -- Creates a PrometheusRule with the rules in deploy/prometheus, for targets with `cluster="NAMESPACE/RELEASE"`
    enabled: false
    # -- URL of a copy of docs/runbooks, for the links of alerts. Empty: Prometheus's external label `runbook_base`
    runbookBaseUrl: ""
    # -- Names of alerts to omit, for example `[FulcrumHotSlot]`
    disabledAlerts: []
    # -- Additional labels, by which Prometheus selects the object
    labels: {}
  dashboards:
    # -- Creates a ConfigMap for each Grafana dashboard
    enabled: false
    # -- Additional labels, by which Grafana's sidecar selects the objects
    labels: {grafana_dashboard: "1"}
    # -- Folder in Grafana. The sidecar needs `folderAnnotation: grafana_folder`
    folder: ""

backup:
  # -- Where to write verified backups, for example `s3://BUCKET/PREFIX`. Empty: no backups
  target: ""
  # -- Also stores the changes every 10 s, for recovery to a time. A Deployment then replaces the CronJob
  follow: false
  # -- Schedule of the CronJob in cron format, in UTC
  schedule: "0 3 * * *"
  # -- Number of full backups to keep. Older ones are deleted after a new one is verified
  keep: 7
  # -- Age of the last verified backup at which an alert fires, in hours. Needs `monitoring.prometheusRule`
  maxAgeHours: 26
  # -- Time limit of one backup of the CronJob with its retries, in seconds
  deadlineSeconds: 21600
  # -- Secret with environment variables, such as `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`
  existingSecret: ""
  # -- Further environment variables by name, such as `AWS_REGION` and `AWS_ENDPOINT`
  env: {}
  # -- Further arguments of `fulcrum backup create`, such as `--rate=50000000`
  extraArgs: []
  auth:
    # -- Secret with `token`, which needs the right `*:read`. Empty: that of `helm test`
    existingSecret: ""
  serviceAccount:
    # -- Name of the backup's own service account. Empty: `RELEASE-backup`, or `serviceAccount.name` if the chart creates no accounts
    name: ""
    # -- Annotations of that account, such as its role in the cloud
    annotations: {}
  # -- Resource requests and limits
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 512Mi}
  # As in shardNode.
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}
  podSecurityContext: {}
  securityContext: {}
  extraVolumes: []
  extraVolumeMounts: []

console:
  # -- Serves the read-only web console on the routers, behind a Service with port 7480
  enabled: false
  # -- Shows keys and values. Without `auth`, every accepted visitor can then read all data
  values: false
  # -- Host names under which browsers reach the console, in addition to those of the Service
  hosts: []
  # -- Path prefix, such as `/fulcrum`, for a reverse proxy that does not remove it
  prefix: ""
  # -- Peers that can connect to the console, as in a NetworkPolicy. Add the pods of the reverse proxy
  clientsFrom:
    - podSelector: {}
  ingress:
    # -- Creates an Ingress for `console.hosts` and `console.prefix`
    enabled: false
    # -- Class of the Ingress. Empty: the cluster's default
    className: ""
    # -- Annotations of the Ingress
    annotations: {}
    # -- Secret with the certificate of the Ingress. Empty: no encryption
    tlsSecret: ""

test:
  # -- Replication factor of the keyspace that `helm test` creates. At most `shardNode.replicas`
  replicationFactor: 3
  tls:
    # -- Secret with `tls.crt`, `tls.key` and `ca.crt` of a client. Needed if `tls.existingSecret` is set and clients need a certificate
    existingSecret: ""
  auth:
    # -- Secret with `token`, which needs the right `*:admin`. Hooks and stopping shard-nodes also use it. Needed if tokens are required. You can create it after the installation
    existingSecret: ""

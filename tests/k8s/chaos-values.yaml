# Additional values for `cargo xtask chaos` on Kubernetes. They place the pods of a component on different machines,
# enable failpoints, and open the routers' Service to clients outside. Do not use them for a release with valuable data.
shardNode:
  nodesPerPod: 2
  spread: hard
  # Volumes that cannot move. Otherwise a pod that must stay down could start on the machine of another killed pod.
  persistence: {storageClass: standard}
  config: |
    [shard_node]
    failpoints = "/var/lib/fulcrum/failpoints"
router:
  replicas: 2
  spread: hard
  service: {type: NodePort}
  # First attempts on idle keys then use the parallel schedule, and all others let the home group vote last.
  config: |
    [router]
    parallel_votes_from = "0ms"
coordinator: {enabled: false}
etcd: {replicas: 3, spread: hard}
networkPolicy: {enabled: false}

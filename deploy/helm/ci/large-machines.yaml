# Three machines with 16 cores, 64 GiB and a local disk of 1 TB. Each runs one pod with 12 shard-nodes, a router and a
# member of etcd. Each node supports 30 GB, so the cluster holds 360 GB with 3 replicas.
shardNode:
  replicas: 3
  nodesPerPod: 12
  resources: {requests: {cpu: "1", memory: 4Gi}, limits: {memory: 4Gi}}
  persistence: {size: 800Gi, storageClass: local}
router:
  replicas: 3
  spread: hard
  resources: {requests: {cpu: "2", memory: 1Gi}, limits: {memory: 1Gi}}
coordinator: {enabled: false}
etcd:
  spread: hard
  persistence: {storageClass: local}

# Six small machines in three zones, as in k8s/overlays/production. large-machines.yaml runs several nodes in each pod.
shardNode:
  replicas: 6
  spread: hard
  zoneFrom: podLabel
  persistence: {size: 50Gi, storageClass: fast}
  resources: {requests: {cpu: "1", memory: 4Gi}, limits: {memory: 4Gi}}
  priorityClassName: fulcrum-data
router:
  spread: hard
  autoscaling: {enabled: true, minReplicas: 3, maxReplicas: 12}
  resources: {requests: {cpu: "2", memory: 1Gi}, limits: {memory: 1Gi}}
etcd:
  spread: hard
  persistence: {size: 8Gi, storageClass: fast}
  priorityClassName: fulcrum-data
networkPolicy:
  clientsFrom:
    - namespaceSelector: {matchLabels: {fulcrum-clients: "true"}}
      podSelector: {}
  metricsFrom:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}

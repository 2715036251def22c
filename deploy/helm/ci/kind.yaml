# A cluster on one machine, as in k8s/overlays/kind, with a preloaded image and little memory.
distinctMachines: 1
image: {pullPolicy: Never}
shardNode:
  zoneFrom: nodeName
  persistence: {size: 1Gi}
  resources: {requests: {cpu: 100m, memory: 512Mi}, limits: {memory: 512Mi}}
router:
  resources: {requests: {cpu: 100m, memory: 256Mi}, limits: {memory: 256Mi}}
coordinator:
  resources: {requests: {cpu: 50m, memory: 128Mi}, limits: {memory: 128Mi}}
etcd:
  persistence: {size: 1Gi}
  resources: {requests: {cpu: 50m, memory: 256Mi}, limits: {memory: 256Mi}}

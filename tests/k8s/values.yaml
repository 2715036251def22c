# Values for all tests on Kubernetes: the images of test.sh, and CPU requests that fit on one small machine.
image: {repository: fulcrum, tag: local, pullPolicy: Never}
shardNode: {resources: {requests: {cpu: 50m}}}
router: {resources: {requests: {cpu: 50m}}}
coordinator: {resources: {requests: {cpu: 50m}}}
etcd:
  image: {repository: etcd, tag: local, pullPolicy: Never}
  resources: {requests: {cpu: 50m}}

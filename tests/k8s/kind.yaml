# A kind cluster for fault injection. Five workers in five zones keep the replicas of a group apart. Faults do not affect
# the control plane, where clients enter the routers' Service. test.sh omits the last workers if `--nodes` is below 5.
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes:
  - role: control-plane
  - {role: worker, labels: {topology.kubernetes.io/zone: a}}
  - {role: worker, labels: {topology.kubernetes.io/zone: b}}
  - {role: worker, labels: {topology.kubernetes.io/zone: c}}
  - {role: worker, labels: {topology.kubernetes.io/zone: d}}
  - {role: worker, labels: {topology.kubernetes.io/zone: e}}

# A kind cluster for fault injection. Five workers in five zones keep the replicas of a group apart. Faults do not affect
# the control plane. Routers stay on the first two workers, because clients address a router by its machine.
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes:
  - role: control-plane
  - {role: worker, labels: {topology.kubernetes.io/zone: a, hosts: router}}
  - {role: worker, labels: {topology.kubernetes.io/zone: b, hosts: router}}
  - {role: worker, labels: {topology.kubernetes.io/zone: c}}
  - {role: worker, labels: {topology.kubernetes.io/zone: d}}
  - {role: worker, labels: {topology.kubernetes.io/zone: e}}

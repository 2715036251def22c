# A cluster on one machine, with a preloaded image, little memory and small volumes. The chart renders the same objects with
# deploy/helm/ci/kind.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../base]
patches:
  - {path: shard-node.yaml, target: {kind: StatefulSet, name: fulcrum-shard-node}}
  - {path: router.yaml, target: {kind: Deployment, name: fulcrum-router}}
  - {path: coordinator.yaml, target: {kind: Deployment, name: fulcrum-coordinator}}
  - {path: etcd.yaml, target: {kind: StatefulSet, name: fulcrum-etcd}}
  - target: {kind: StatefulSet}
    patch: |-
      - {op: replace, path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage, value: 1Gi}
      - {op: remove, path: /spec/template/spec/topologySpreadConstraints/1}
  - target: {kind: StatefulSet, name: fulcrum-shard-node}
    patch: |-
      - {op: test, path: /spec/template/spec/containers/0/env/2/name, value: FULCRUM__SHARD_NODE__MACHINE}
      - {op: replace, path: /spec/template/spec/containers/0/env/2/valueFrom/fieldRef/fieldPath, value: metadata.name}
  - target: {kind: Deployment, name: fulcrum-setup}
    patch: |-
      - {op: replace, path: /spec/template/spec/initContainers/0/imagePullPolicy, value: Never}
      - {op: replace, path: /spec/template/spec/containers/0/imagePullPolicy, value: Never}

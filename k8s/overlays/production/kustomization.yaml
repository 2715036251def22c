# Three zones, and a shard-node on each of 6 machines. Routers run on different machines and are scaled by CPU. Zones
# come from a pod label, which Kubernetes sets since 1.35. In older versions, set the label yourself. The chart renders
# the same objects with deploy/helm/ci/production.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: fulcrum
resources: [../../base, router-scaling.yaml]
patches:
  - {path: shard-node.yaml, target: {kind: StatefulSet, name: fulcrum-shard-node}}
  - {path: router.yaml, target: {kind: Deployment, name: fulcrum-router}}
  - {path: etcd.yaml, target: {kind: StatefulSet, name: fulcrum-etcd}}
  - target: {name: fulcrum-(shard-node|router|etcd), kind: (StatefulSet|Deployment)}
    patch: |-
      - {op: replace, path: /spec/template/spec/topologySpreadConstraints/0/whenUnsatisfiable, value: DoNotSchedule}
  - target: {kind: StatefulSet, name: fulcrum-shard-node}
    patch: |-
      - op: replace
        path: /spec/template/spec/containers/0/env/1
        value: {name: ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
      - {op: replace, path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage, value: 50Gi}
      - {op: add, path: /spec/volumeClaimTemplates/0/spec/storageClassName, value: fast}
  - target: {kind: Deployment, name: fulcrum-router}
    patch: |-
      - op: replace
        path: /spec/template/spec/containers/0/env/0
        value: {name: FULCRUM__ROUTER__ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
  - target: {kind: StatefulSet, name: fulcrum-etcd}
    patch: |-
      - {op: replace, path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage, value: 8Gi}
      - {op: add, path: /spec/volumeClaimTemplates/0/spec/storageClassName, value: fast}
  # The HorizontalPodAutoscaler sets the number of routers.
  - target: {kind: Deployment, name: fulcrum-router}
    patch: |-
      - {op: remove, path: /spec/replicas}
  - target: {kind: NetworkPolicy, name: fulcrum-(router|coordinator)}
    patch: |-
      - op: replace
        path: /spec/ingress/0/from/0
        value: {namespaceSelector: {matchLabels: {fulcrum-clients: "true"}}, podSelector: {}}
  - target: {kind: NetworkPolicy, name: fulcrum-(shard-node|router|coordinator)}
    patch: |-
      - op: add
        path: /spec/ingress/1/from
        value: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
  - target: {kind: NetworkPolicy, name: fulcrum-etcd}
    patch: |-
      - op: add
        path: /spec/ingress/2/from
        value: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]

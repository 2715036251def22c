# Encrypts connections with the secret fulcrum-tls (tls.crt, tls.key, ca.crt), which all processes mount.
# docs/reference/security.md lists what the certificate needs. Add this component to an overlay with
# `components: [../../components/tls]`. The chart renders the same objects with deploy/helm/ci/tls-values.yaml.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  # Common variables come before those of one component, as in the chart.
  - {path: process.yaml, target: {kind: (StatefulSet|Deployment), name: fulcrum-(shard-node|router|coordinator)}}
  - {path: shard-node.yaml, target: {kind: StatefulSet, name: fulcrum-shard-node}}
  - {path: stateless.yaml, target: {kind: Deployment, name: fulcrum-(router|coordinator)}}
  - {path: router.yaml, target: {kind: Deployment, name: fulcrum-router}}
  - {path: coordinator.yaml, target: {kind: Deployment, name: fulcrum-coordinator}}

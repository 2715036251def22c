# The `production` overlay with encryption. The chart renders the same objects with deploy/helm/ci/production.yaml and
# tls-values.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../production]
components: [../../components/tls]

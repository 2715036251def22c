# Sends all manifests to the API server as dry runs. Installs the chart, writes, upgrades, deletes a pod and reads back.

step "dry runs of the chart with each file of deploy/helm/ci, and of k8s/overlays"
mkdir "$K8S_RUN/manifests"
for values in deploy/helm/ci/*.yaml; do
    helm template fulcrum $CHART --namespace fulcrum --values "$values" >"$K8S_RUN/manifests/${values##*/}"
done
for overlay in k8s/overlays/*; do kubectl kustomize "$overlay" >"$K8S_RUN/manifests/kustomize-${overlay##*/}.yaml"; done
# The definitions of the operators' kinds are not available. These accept any content.
for kind in ServiceMonitor.monitoring.coreos.com PrometheusRule.monitoring.coreos.com Certificate.cert-manager.io; do
    jq -n --arg kind "${kind%%.*}" --arg group "${kind#*.}" '($kind + "s" | ascii_downcase) as $plural |
        {apiVersion: "apiextensions.k8s.io/v1", kind: "CustomResourceDefinition", metadata: {name: "\($plural).\($group)"},
         spec: {$group, scope: "Namespaced", names: {$kind, $plural}, versions: [{name: "v1", served: true, storage: true,
           schema: {openAPIV3Schema: {type: "object", "x-kubernetes-preserve-unknown-fields": true}}}]}}'
done | kubectl create --filename - >/dev/null
eventually 60 kubectl get servicemonitors,prometheusrules,certificates
# The API server accepts the pod of a hook only if its service account exists.
accounts=$(sed -n 's/^ *serviceAccountName: //p' "$K8S_RUN"/manifests/* | tr -d '"' | sort -u | grep -vx default)
for account in $accounts; do kubectl create serviceaccount "$account" >/dev/null; done
# Warnings name deprecated fields, and pods that violate the Pod Security Standard `restricted`.
for file in "$K8S_RUN"/manifests/*; do
    kubectl apply --server-side --dry-run=server --validate=strict --warnings-as-errors --filename "$file" >/dev/null ||
        fail "the API server does not accept $file"
done
xargs kubectl delete serviceaccount <<<"$accounts" >/dev/null

step "install, and run helm test"
install_release
helm test fulcrum >/dev/null
refused "" without_certificate status
refused "would replace the authority" upgrade_release --values deploy/helm/ci/tls-values.yaml

step "write"
for mode in sync raft; do
    client keyspace create $mode --mode $mode >/dev/null
    client put $mode key "written in $mode" >/dev/null
done

step "upgrade"
replace_pods

step "delete a pod"
kubectl delete pod fulcrum-shard-node-0 >/dev/null
eventually 120 kubectl wait --for condition=Ready pod/fulcrum-shard-node-0
settled

step "read back"
for mode in sync raft; do equal "written in $mode" "$(client get $mode key)"; done

# Runs the commands of the chart's README and of the guides on Kubernetes, as they are written.

# The documents use the default images, and write files to the current folder.
tests/k8s/image.sh quay.io/coreos/etcd:v3.5.37 "$(type -P "${FULCRUM_ETCD:-etcd}")" >"$K8S_RUN/image.tar"
machine load "$K8S_RUN/image.tar"
tests/k8s/image.sh fulcrum:0.3.0 "$PROGRAMS"/fulcrum{,-shard-node,-router,-coordinator} >"$K8S_RUN/image.tar"
machine load "$K8S_RUN/image.tar"
root=$PWD PATH=$PROGRAMS:$PATH
mkdir "$K8S_RUN/reader" && cd "$K8S_RUN/reader" && ln -s "$root"/{deploy,k8s} .

# Only placeholders and the requests for CPU change.
placeholders='s|REGISTRY/fulcrum|fulcrum --set={shardNode,router,coordinator,etcd}.resources.requests.cpu=50m|
    s/MACHINE/node-2/; s/& *# wait.*/\& sleep 5/'
start_over() {
    helm uninstall fulcrum >/dev/null
    kubectl delete pvc,secrets --all >/dev/null
}

step "the chart's README"
follow "$placeholders" <$CHART/README.md
refused UNAUTHENTICATED kubectl exec deployment/fulcrum-router -- \
    fulcrum --tls-ca /etc/fulcrum/tls/ca.crt status -o json

step "a stopping shard-node can ask an encrypted router that requires tokens"
hook=$(kubectl get pod fulcrum-shard-node-0 --output json | jq -r '.spec.containers[0].lifecycle.preStop.exec.command[2]')
kubectl exec fulcrum-shard-node-0 -- sh -c "$hook"'; echo "$answer"' can-stop fulcrum-router-can-stop:7400 | grep -q 'can stop$'
start_over

step "the guide"
follow "$placeholders" <"$root/docs/guides/kubernetes.md"
in_router() { kubectl exec deployment/fulcrum-router -- fulcrum --deadline 30s "$@"; }
in_router put orders key value >/dev/null
for section in Upgrades "More or fewer" "Taking a machine"; do
    step "the guide: $section"
    sed -sn "/^## $section/,/^##/p" "$root"/docs/guides/kubernetes-{changes,machines}.md | follow "$placeholders"
done
eventually 300 rolled_out
eventually 120 in_router node can-stop
equal '[1,1,1]' "$(in_router status -o json | jq -c '[.groups[].replicas[]] | group_by(.node) | map(map(.keys) | add)')"
start_over

step "kustomize"
kubectl apply --kustomize k8s/overlays/kind >/dev/null
eventually 300 rolled_out
in_router keyspace create orders >/dev/null
in_router put orders key value >/dev/null

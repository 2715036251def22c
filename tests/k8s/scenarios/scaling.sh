# Changes the numbers of pods in ways that must be rejected before they cause harm.

install_release --set coordinator.enabled=false,etcd.replicas=1,shardNode.replicas=5
client keyspace create accounts >/dev/null

step "an upgrade after kubectl scale fails before its drain, and names the remedy"
client node drain n500 >/dev/null 2>&1
kubectl scale statefulset fulcrum-shard-node --replicas 4 >/dev/null
eventually 60 client node remove n500
error=$(upgrade_release --set shardNode.replicas=3 2>&1) && fail "the upgrade succeeded"
equal '[]' "$(client status -o json | jq -c '[.nodes[] | select(.draining)]')"
eval "$(grep '^kubectl ' <<<"$error")" >/dev/null
upgrade_release --set shardNode.replicas=3
equal 3 "$(client status -o json | jq '.nodes | length')"

step "the number of etcd's members cannot change"
refused "etcd.replicas cannot change" upgrade_release --set etcd.replicas=3
apply_without_helm() {
    helm template fulcrum $CHART --values tests/k8s/values.yaml --show-only templates/etcd.yaml "$@" |
        kubectl apply --server-side --force-conflicts --dry-run=server --filename -
}
apply_without_helm --set etcd.replicas=1 >/dev/null
refused "updates to statefulset spec" apply_without_helm --set etcd.replicas=3
helm uninstall fulcrum >/dev/null
refused "etcd.replicas cannot change" install_release --set etcd.replicas=3

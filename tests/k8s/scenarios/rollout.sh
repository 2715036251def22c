# Upgrades and restarts while a shard-node is down. The rollout must wait, unless it is forced.

install_release --set coordinator.enabled=false
client keyspace create accounts --mode raft >/dev/null
before=$(pod_ids)

step "a misspelt setting changes nothing"
refused misspelt upgrade_release --set 'shardNode.config=misspelt = 1'
equal "$before" "$(pod_ids)"

step "an upgrade waits for the node that is down"
volume=$(kubectl get pvc data-fulcrum-shard-node-0 --output 'jsonpath={.spec.volumeName}')
data=$(kubectl get pv "$volume" --output 'jsonpath={.spec.local.path}')/data
break_first_node() { chmod 000 "$data" && kubectl delete pod fulcrum-shard-node-0 >/dev/null; }
break_first_node
refused "replicas on n1 are down" upgrade_release --set log.filter=warn --timeout 25s
client put accounts key "after the upgrade" >/dev/null

step "a restart without Helm waits, too"
last_pod() { kubectl get pod fulcrum-shard-node-2 --output 'jsonpath={.metadata.uid}'; }
is_waiting() { kubectl logs fulcrum-shard-node-2 | grep "cannot spare n3"; }
restart_and_wait() {
    waiting=$(last_pod)
    kubectl rollout restart statefulset/fulcrum-shard-node >/dev/null
    eventually 60 is_waiting
}
restart_and_wait
under_load sleep 20
equal "$waiting" "$(last_pod)"

step "the rollout continues when the node is back"
chmod 700 "$data" && kubectl delete pod fulcrum-shard-node-0 >/dev/null
under_load settled
[ "$waiting" != "$(last_pod)" ] || fail "the last pod was not replaced"

step "the override releases a pod that waits"
break_first_node
restart_and_wait
upgrade_release --set shardNode.rollout.force=true
eventually 90 eval '[ "$waiting" != "$(last_pod)" ]'

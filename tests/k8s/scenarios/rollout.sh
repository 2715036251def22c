# Upgrades and restarts while one of a pod's two shard-nodes is down. The rollout must wait, unless it is forced.

install_release --set coordinator.enabled=false,shardNode.nodesPerPod=2
# One group leaves half of the nodes without a replica. They must wait with the other node of their pod.
client keyspace create accounts --mode raft --groups 1 >/dev/null
client placement set --rebalance-interval 0s >/dev/null
first_node=$(client status -o json | jq '[.groups[].replicas[].node] | min')
before=$(pod_ids)

step "a misspelt setting changes nothing"
refused misspelt upgrade_release --set 'shardNode.config=misspelt = 1'
equal "$before" "$(pod_ids)"

step "an upgrade waits for the node that is down"
volume=$(kubectl get pvc data-fulcrum-shard-node-0 --output 'jsonpath={.spec.volumeName}')
data=$(kubectl get pv "$volume" --output 'jsonpath={.spec.local.path}')/data
[ "$first_node" = 100 ] || data+=-1
break_first_node() { chmod 000 "$data" && kubectl delete pod fulcrum-shard-node-0 >/dev/null; }
break_first_node
refused "replicas on n$first_node are down" upgrade_release --set log.filter=warn --timeout 25s
client put accounts key "after the upgrade" >/dev/null

step "a restart without Helm waits, too"
last_pod() { kubectl get pod fulcrum-shard-node-2 --output 'jsonpath={.metadata.uid}'; }
is_waiting() {
    for container in shard-node shard-node-1; do
        kubectl logs fulcrum-shard-node-2 --container $container | grep "cannot spare machine" || return
    done
}
restart_and_wait() {
    waiting=$(last_pod)
    kubectl rollout restart statefulset/fulcrum-shard-node >/dev/null
    eventually 60 is_waiting
}
restart_and_wait
under_load sleep 20
equal "$waiting" "$(last_pod)"
equal 2 "$(kubectl get pod fulcrum-shard-node-2 --output json | jq '[.status.containerStatuses[].state.running | values] | length')"

step "the decision of one container to stop releases the other, until it expires"
hook=$(kubectl get pod fulcrum-shard-node-1 --output json | jq -r '.spec.containers[0].lifecycle.preStop.exec.command[2]')
before_stop() { kubectl exec fulcrum-shard-node-1 --container "$1" -- timeout "$2" sh -c "$hook" can-stop "$3"; }
before_stop shard-node 60 localhost:1
before_stop shard-node-1 10 fulcrum-router-can-stop:7400
kubectl exec fulcrum-shard-node-1 --container shard-node -- sh -c 'echo $(($(date +%s) - 60)) >/dev/shm/fulcrum-stop'
refused "exit code 124" before_stop shard-node-1 10 fulcrum-router-can-stop:7400

step "the rollout continues when the node is back"
chmod 700 "$data" && kubectl delete pod fulcrum-shard-node-0 >/dev/null
under_load settled
[ "$waiting" != "$(last_pod)" ] || fail "the last pod was not replaced"

step "the override releases a pod that waits"
break_first_node
restart_and_wait
upgrade_release --set shardNode.rollout.force=true
eventually 90 eval '[ "$waiting" != "$(last_pod)" ]'

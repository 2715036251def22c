# Deletes pods together, and rolls back to fewer pods and nodes. No request may fail. It also runs on kind.

install_release --set coordinator.enabled=false,etcd.replicas=1,router.replicas=1,router.service.type=NodePort \
    --set shardNode.minReadySeconds=0,distinctMachines=1
client placement set --rebalance-after 2s --failover-cooldown 2s >/dev/null
client keyspace create load --mode raft --groups 6 >/dev/null
nodes() { client status -o json | jq -r '[.nodes[].id] | sort | join(" ")'; }
has_replicas_on() { equal "$1" "$(client status -o json | jq -r '[.groups[].in_sync[]] | unique | join(" ")')"; }
# grow VALUES NODES
grow() {
    upgrade_release --set "$1"
    settled
    eventually 240 has_replicas_on "$2"
}
roll_back() {
    helm rollback fulcrum "$@" --timeout 10m >/dev/null
    settled
}

step "all pods are deleted at once, and stop one at a time"
before=$(pod_ids)
delete_together() {
    kubectl delete pod fulcrum-shard-node-{0..2} --timeout 5m >/dev/null
    settled
}
under_load delete_together
equal 1 "$(pod_ids | grep -cFx "$before")"

step "a rollback from 5 pods to 3 is refused if it cannot drain"
grow shardNode.replicas=5 "100 200 300 400 500"
client keyspace create wide --groups 1 --replication-factor 4 >/dev/null
refused "was not drained" helm rollback fulcrum 1
equal 5 "$(kubectl get statefulset fulcrum-shard-node --output 'jsonpath={.spec.replicas}')"
equal '[]' "$(client status -o json | jq -c '[.nodes[] | select(.draining)]')"
helm rollback fulcrum 2 >/dev/null
equal deployed "$(helm status fulcrum --output json | jq -r .info.status)"
client keyspace drop wide --yes >/dev/null 2>&1

step "otherwise it drains and removes the nodes, and keeps data with one replica"
client keyspace create single --groups 5 --replication-factor 1 >/dev/null 2>&1
client status single -o json | jq -e 'any(.groups[].in_sync[]; . >= 400)' >/dev/null
for key in {1..20}; do client put single "key-$key" value >/dev/null; done
under_load roll_back 1
equal "100 200 300" "$(nodes)"
equal 20 "$(client scan single 2>/dev/null | grep -c 'key-.*value')"
client keyspace drop single --yes >/dev/null 2>&1

step "a rollback from 2 nodes per pod to 1"
grow shardNode.nodesPerPod=2 "100 101 200 201 300 301"
under_load roll_back
equal "100 200 300" "$(nodes)"

step "without hooks, the second pod waits until the replicas of the first are rebuilt"
grow shardNode.replicas=5 "100 200 300 400 500"
client keyspace create everywhere --mode raft --groups 6 >/dev/null
client status -o json | jq -e 'any(.groups[].in_sync; contains([400, 500]))' >/dev/null
roll_back_and_wait() {
    helm rollback fulcrum --no-hooks >/dev/null
    sleep 20
    equal 4 "$(kubectl get pods --output name | grep -c shard-node)"
    client placement set --rebuild-after 5s >/dev/null
    settled
}
under_load roll_back_and_wait
eventually 120 has_replicas_on "100 200 300"

step "without a router, a rollback succeeds only if it keeps the numbers"
break_routers() {
    upgrade_release --no-hooks --set-json 'router.nodeSelector={"absent": "label"}' "$@"
    kubectl delete replicaset --selector app.kubernetes.io/component=router --cascade=foreground >/dev/null
    DEADLINE=2s refused "" client status
}
break_routers
roll_back
break_routers --set shardNode.replicas=4
refused "no router responded" helm rollback fulcrum
equal 4 "$(kubectl get statefulset fulcrum-shard-node --output 'jsonpath={.spec.replicas}')"

# Raises and lowers the number of nodes per pod, on local disks. Drains a machine with two pods, and with one.
# Needs: prometheus

install_release --set coordinator.enabled=false,shardNode.persistence.storageClass=standard \
    --set-json 'keyspaces={"sync": {"groups": 4}, "raft": {"mode": "raft", "groups": 4}}'
equal 12 "$(helm get notes fulcrum | awk '$1 == 16 {print $NF}')"
client placement set --rebalance-after 5s --failover-cooldown 5s >/dev/null
for keyspace in sync raft; do
    for key in {1..20}; do client put $keyspace "key-$key" "value-$key" >/dev/null; done
done
records() { for keyspace in sync raft; do client scan $keyspace 2>/dev/null | sort; done; }
written=$(records)
equal 40 "$(grep -c value- <<<"$written")"

nodes() { client status -o json | jq -r '[.nodes[].id] | sort | join(" ")'; }
has_replicas_on() { equal "$1" "$(client status -o json | jq -r '[.groups[].in_sync[]] | unique | join(" ")')"; }
no_pod_has_two_replicas() { client status -o json | jq -e 'all(.groups[]; [.replicas[].node / 100 | floor] | unique == sort)'; }
# resize VALUES NODES: the upgrade must leave exactly these nodes, with replicas on each, and keep the data.
resize() {
    upgrade_release --timeout 10m --set "$1"
    settled
    equal "$2" "$(nodes)"
    eventually 240 has_replicas_on "$2"
    eventually 120 no_pod_has_two_replicas
    equal "$written" "$(records)"
}

step "raise the number to 2"
equal "100 200 300" "$(nodes)"
under_load resize shardNode.nodesPerPod=2 "100 101 200 201 300 301"

step "Prometheus scrapes each node"
start_prometheus
scraped() {
    curl --silent http://127.0.0.1:9090/api/v1/query --data 'query=count by (shard_node) (fulcrum_shard_node_info)' |
        jq -e '.data.result | length == 6'
}
eventually 60 scraped

step "with a second pod on a machine, its drain cannot end"
kubectl get pv node-2 --output json | jq --arg path "$(mktemp -d -p "$K8S_RUN/volumes")" \
    '.metadata = {name: "second"} | .spec.local.path = $path | del(.spec.claimRef, .status)' | kubectl create --filename - >/dev/null
resize shardNode.replicas=4 "100 101 200 201 300 301 400 401"
refused "disruption budget" kubectl drain node-2 --timeout 45s
equal 1 "$(kubectl get pods --field-selector spec.nodeName=node-2 --output name | grep -c shard-node)"
kubectl uncordon node-2 >/dev/null
settled

step "fewer pods: the hook drains both nodes of the last one"
under_load resize shardNode.replicas=3 "100 101 200 201 300 301"

step "with one pod on the machine, its drain ends"
drain() { kubectl drain node-2 --timeout 120s >/dev/null && kubectl uncordon node-2 >/dev/null && settled; }
under_load drain

step "lower the number to 1: the hook drains the second node of each pod"
under_load resize shardNode.nodesPerPod=1 "100 200 300"

step "lower a number that is too large for the machines"
upgrade_release --no-hooks --set shardNode.nodesPerPod=2,shardNode.resources.requests.cpu=1000
eventually 90 kubectl wait pod/fulcrum-shard-node-2 --for 'jsonpath={.status.phase}=Pending' --timeout 1s
resize shardNode.nodesPerPod=1,shardNode.resources.requests.cpu=50m "100 200 300"

# Destroys a machine with a member of etcd, and follows the guide. An alert must fire meanwhile. It runs only on kind.
# Needs: prometheus

values=(--set "coordinator.enabled=false,router.service.type=NodePort")
install_release "${values[@]}"
for mode in sync raft; do
    client keyspace create $mode --mode $mode --groups 1 >/dev/null
    client put $mode key "written in $mode" >/dev/null
done
# The chart's rules, with a shorter wait.
helm template fulcrum $CHART --set monitoring.prometheusRule.enabled=true --show-only templates/monitoring.yaml |
    sed '1,/^spec:/d; s/for: 5m/for: 20s/' >"$K8S_RUN/chart.yml"
start_prometheus "$K8S_RUN/chart.yml"
query() { curl --silent http://127.0.0.1:9090/api/v1/query --data-urlencode "query=$1" | jq -r '.data.result[0].value[1]'; }
is_complete() {
    equal "3 0 null" "$(query 'max(fulcrum_placement_metadata_members)') $(query 'max(fulcrum_placement_metadata_members_silent)') $(
        query 'ALERTS{alertname="FulcrumMetadataMemberMissing"}')"
}
eventually 90 is_complete

step "destroy the machine of the second member"
machine_of() { kubectl get pod "$1" --output 'jsonpath={.spec.nodeName}'; }
lost=$(machine_of fulcrum-etcd-1)
pod=$(kubectl get pods --field-selector "spec.nodeName=$lost" --output name | grep -o 'fulcrum-shard-node-.')
docker rm --force --volumes "$lost" >/dev/null
eventually 180 alert_fires FulcrumMetadataMemberMissing
eventually 60 eval '[ "$(query "max(fulcrum_placement_metadata_members_silent)")" = 1 ]'

step "follow the guide, with the control plane as the new machine"
kubectl taint nodes --selector node-role.kubernetes.io/control-plane node-role.kubernetes.io/control-plane- >/dev/null
sed -n '/^## A lost machine/,/^##/p' docs/guides/kubernetes-machines.md | follow "s/MACHINE/$lost/; s/fulcrum-shard-node-1/$pod/"
settled
eventually 90 is_complete
eventually 90 client node can-stop
equal '[2,2,2]' "$(client status -o json | jq -c '[.groups[].replicas[]] | group_by(.node) | map(map(.keys) | add)')"

step "the new member restarts without the ConfigMap"
kubectl delete pod fulcrum-etcd-1 >/dev/null
settled

step "etcd loses all volumes"
kubectl delete pvc data-fulcrum-etcd-{0..2} --wait=false >/dev/null
kubectl delete pod fulcrum-etcd-{0..2} >/dev/null
eventually 300 rolled_out
eventually 120 eval 'client status -o json | jq -e .metadata_rollback'
eventually 120 client metadata repair
settled
client keyspace create later --groups 1 >/dev/null
for mode in sync raft; do equal "written in $mode" "$(client get $mode key)"; done

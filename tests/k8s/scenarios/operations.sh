# Upgrades, drains a machine and scales under load. Then crashes a machine, and installs the release again.

install_release
client keyspace create kept >/dev/null
client put kept key value >/dev/null

step "upgrade"
under_load replace_pods

step "drain a machine"
drain() { kubectl drain "$1" >/dev/null; kubectl uncordon "$1" >/dev/null; settled; }
under_load drain node-2

step "scale to 4 shard-nodes and back"
scale() {
    upgrade_release --set "shardNode.replicas=$1"
    settled
    equal "$1" "$(client status -o json | jq '.nodes | length')"
}
under_load scale 4
under_load scale 3

step "delete the release and install it again"
helm uninstall fulcrum --wait >/dev/null
eventually 120 eval '[ -z "$(kubectl get pods --output name)" ]'
install_release
equal value "$(client get kept key)"

step "crash a machine"
machine stop node-3
DEADLINE=5s eventually 90 client put kept key "during the crash"
machine start node-3
eventually 120 machine on node-3 pgrep -f ^fulcrum-shard-node
settled
equal "during the crash" "$(client get kept key)"

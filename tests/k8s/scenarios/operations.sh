# Upgrades, drains a machine, splits and scales under load. Then crashes a machine, and installs the release again.

install_release
client keyspace create kept >/dev/null
client put kept key value >/dev/null

groups_of() { client status "$1" -o json | jq '.groups | length'; }
has_groups() { (($(groups_of "$1") >= $2)); }

# while_splitting KEYSPACE COMMAND...: requests one split after another while the command runs. Some must succeed.
while_splitting() {
    local before loop flag=$K8S_RUN/splitting
    before=$(groups_of "$1")
    touch "$flag"
    while [ -e "$flag" ]; do
        # A fault can make a request fail.
        client keyspace scale "$1" --no-wait --groups $(($(groups_of "$1" || true) + 1)) || true
        sleep 2
    done >"$flag.log" 2>&1 &
    loop=$!
    "${@:2}"
    rm "$flag"
    wait $loop
    has_groups "$1" $((before + 2)) || fail "$1 has split less than twice: $(tail -n 20 "$flag.log")"
}

step "upgrade during splits"
under_load while_splitting load replace_pods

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
install_release
equal value "$(client get kept key)"

step "crash a machine during splits"
crash() {
    machine stop node-3
    DEADLINE=5s eventually 90 client put kept key "during the crash"
    machine start node-3
    eventually 120 machine on node-3 pgrep -f ^fulcrum-shard-node
    settled
    eventually 120 has_groups kept $(($(groups_of kept) + 2))
}
while_splitting kept crash
equal "during the crash" "$(client get kept key)"

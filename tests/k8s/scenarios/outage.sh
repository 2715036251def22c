# Leaves all routers and shard-nodes pending. An alert must fire, and the dashboard must not look healthy.
# Needs: prometheus

panel() {
    local query && query=$(jq -r --arg title "$1" '.panels[] | select(.title == $title).targets[0].expr' \
        $CHART/dashboards/fulcrum-cluster.json | sed 's/\$cluster\|\$keyspace/.*/g')
    curl --silent http://127.0.0.1:9090/api/v1/query --data-urlencode "query=$query" | jq -r '.data.result[0].value[1]'
}
install_release --set coordinator.enabled=false
client keyspace create accounts >/dev/null
start_prometheus
eventually 90 eval 'equal "5 0" "$(panel "Processes up") $(panel "Groups without primary")"'

step "delete the pods"
kubectl cordon --selector kubernetes.io/hostname >/dev/null
kubectl delete pod --selector 'app.kubernetes.io/component in (router, shard-node)' --timeout 90s >/dev/null
eventually 150 alert_fires FulcrumServiceDown
equal "null null" "$(panel "Processes up") $(panel "Groups without primary")"

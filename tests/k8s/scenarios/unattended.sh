# Installs declared keyspaces, zones from labels, dashboards, the console with a prefix, and both kinds of backups.
# Needs: prometheus seaweedfs

tests/k8s/image.sh curl:local "$(type -P curl)" >"$K8S_RUN/curl.tar"
machine load "$K8S_RUN/curl.tar"
start_s3
install_release --values deploy/helm/ci/unattended.yaml --set shardNode.zoneImage=curl:local,backup.keep=2 \
    --set "backup.env.AWS_ENDPOINT=$S3_FOR_PODS,backup.env.AWS_ALLOW_HTTP=true" \
    --set monitoring.prometheusRule.enabled=false,monitoring.dashboards.enabled=true,coordinator.enabled=false

step "keyspaces"
keyspaces() { client status -o json | jq -c '[.keyspaces[].name]'; }
equal '["carts","orders"]' "$(keyspaces)"
client put orders key value >/dev/null
upgrade_release --set-json 'keyspaces={"orders": null, "users": {"groups": 1}}'
equal '["carts","orders","users"]' "$(keyspaces)"

step "zones"
equal '["zone-1","zone-2","zone-3"]' "$(client status -o json | jq -c '[.nodes[].zone] | sort')"
kubectl exec deployment/fulcrum-router --container router -- grep -qa zone-[123] /proc/1/cmdline

step "dashboards"
equal "$(jq -S . $CHART/dashboards/*.json)" \
    "$(kubectl get configmaps --selector grafana_dashboard=1 --output json | jq -S '.items[].data[] | fromjson')"

step "console"
console=$(kubectl get service fulcrum-console --output 'jsonpath={.spec.clusterIP}'):7480
browse() {
    curl --silent --fail --location --max-time 5 --connect-to "::$console" --insecure \
        --cert "$FULCRUM_TLS_CERT" --key "$FULCRUM_TLS_KEY" "https://$1"
}
[[ $(browse tools.example.com/fulcrum) == *"<title>Fulcrum console"* ]] || fail "the console does not serve its page"
[[ $(browse tools.example.com/fulcrum/api/events) == *orders* ]] || fail "the console does not send its events"
refused '' browse other.example.com/fulcrum/

step "backups"
for job in first second third; do
    kubectl create job $job --from cronjob/fulcrum-backup >/dev/null
    kubectl wait job/$job --for condition=Complete --timeout 120s >/dev/null
done
equal 2 "$(client backup list s3://backups/fulcrum/ -o json | jq 'map(select(.state == "complete")) | length')"

step "the chart's rules report an old backup"
helm template fulcrum $CHART --values deploy/helm/ci/unattended.yaml --show-only templates/monitoring.yaml |
    sed '1,/^spec:/d; s/vector(93600)/vector(1)/; s/for: 5m/for: 1s/' >"$K8S_RUN/chart.yml"
start_prometheus "$K8S_RUN/chart.yml"
eventually 120 alert_fires FulcrumBackupTooOld

step "a continuous backup replaces the CronJob, and reports a restorable moment"
upgrade_release --set backup.follow=true
eventually 30 refused NotFound kubectl get cronjob fulcrum-backup
has_restorable_moment() {
    curl --silent http://127.0.0.1:9090/api/v1/query --data query=fulcrum_router_restorable_timestamp_seconds |
        jq -e 'any(.data.result[]; .value[1] != "0")'
}
eventually 120 has_restorable_moment

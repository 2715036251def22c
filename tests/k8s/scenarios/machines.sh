# Rolls out one router per machine, and drains a machine. Replicas must not stay together without a sign.
# Needs: prometheus

install_release --set coordinator.enabled=false,router.replicas=3,router.spread=hard
client keyspace create accounts --groups 2 >/dev/null
zones() { client status -o json | jq '[.nodes[].zone] | unique | length'; }

step "roll out 3 routers on 3 machines"
replace_routers() { upgrade_release --set-string router.podAnnotations.again=1 && settled; }
under_load replace_routers

step "after a drain, the pods return to different machines"
kubectl drain node-2 >/dev/null
sleep 15
client put accounts key value >/dev/null
kubectl uncordon node-2 >/dev/null
settled
equal 3 "$(zones)"

step "without that rule, the metric of the alert counts the groups"
upgrade_release --set distinctMachines=1,router.replicas=2
settled
kubectl drain node-2 >/dev/null
settled
equal 2 "$(zones)"
start_prometheus
alert_is_pending() { curl --silent http://127.0.0.1:9090/api/v1/alerts | grep FulcrumReplicasShareZone; }
eventually 90 alert_is_pending

# Closes an open installation of the previous release with Helm, by the guide's steps. No request may fail. It also runs on kind.
# shellcheck shell=bash

upgrade() { helm upgrade fulcrum "$CHART" --reset-then-reuse-values --set image.tag=local --timeout 10m "$@" >/dev/null; }
enter() {
    upgrade --set "security=$1,etcd.minReadySeconds=5"
    settled
    equal "$1" "$(recorded_stage)"
}

step "install the chart and the programs of the previous release"
CHART=$PREVIOUS/source/$CHART install_release --set image.tag=previous,router.service.type=NodePort \
    --set security=open,shardNode.minReadySeconds=0,coordinator.replicas=1
create_marked_keyspaces
mark installed

step "an upgrade changes nothing unless it chooses the next stage"
before=$(pod_ids)
refused "--set security=accept" upgrade --set security=
refused "cannot go from open to closed" upgrade --set security=closed
refused "tls.transition" upgrade --values deploy/helm/ci/tls-values.yaml --set security=accept
equal "$before 1" "$(pod_ids) $(helm history fulcrum --output json | jq length)"

step "accept"
under_load enter accept
mark accept
eventually 60 reports_plain_text
refused "adds no LoadBalancer" upgrade --set router.service.type=LoadBalancer
refused "cannot go from accept to closed" upgrade --set security=closed
refused "--set security=connect" upgrade --set security=

step "connect, with a client that still uses plain text"
under_load enter connect
equal "https https https" "$(peer_schemes)"
mark connect

step "closed"
use_client_certificate
under_load enter closed
mark closed
refused "" without_certificate status
refused "" reports_plain_text
helm test fulcrum >/dev/null
refused "cannot go from closed to open" upgrade --set security=open
upgrade --set security= --dry-run=server

step "roll back one step"
roll_back() { helm rollback fulcrum --timeout 10m >/dev/null && settled; }
under_load roll_back
without_certificate status >/dev/null
mark rolled-back

# Upgrades open installations of the previous release with kustomize and `helm template`, without an outage. It also runs on kind.
# shellcheck shell=bash

connect() {
    kubectl expose service fulcrum-router --name routers --type NodePort >/dev/null
    FULCRUM_ROUTER=$(address_of routers) && export FULCRUM_ROUTER
    eventually 300 rolled_out
    DEADLINE=3s eventually 60 client status
    create_marked_keyspaces
    mark installed
}
apply() { "$@" && settled; }

step "kustomize: the previous release, and then this one without a choice"
IMAGE_TAG=previous apply_kustomize "$PREVIOUS/source/k8s" open
connect
under_load apply apply_kustomize k8s
equal accept "$(recorded_stage)"
eventually 60 reports_plain_text
mark upgraded

step "a skipped stage stops the rollout, and the right one continues it"
skip_and_connect() {
    apply_kustomize k8s closed
    eventually 90 eval 'kubectl logs deployment/fulcrum-setup --container stage | grep "skips the stage connect"'
    apply apply_kustomize k8s connect
}
under_load skip_and_connect
equal "https https https" "$(peer_schemes)"
mark connect

step "going back to accept returns etcd to plain text"
under_load apply apply_kustomize k8s accept
equal "http http http" "$(peer_schemes)"
mark accept

step "helm template: the previous release, and then this one without a choice"
kubectl delete --kustomize "$K8S_RUN/overlay" >/dev/null
kubectl delete service routers >/dev/null
kubectl delete pvc --all --timeout 120s >/dev/null
eventually 60 refused NotFound recorded_stage
apply_template() {
    helm template fulcrum "$@" --no-hooks --values tests/k8s/values.yaml --set coordinator.enabled=false |
        kubectl apply --server-side --filename - >/dev/null
}
apply_template "$PREVIOUS/source/$CHART" --set image.tag=previous,security=open
connect
under_load apply apply_template "$CHART" --set etcd.minReadySeconds=5
equal accept "$(recorded_stage)"
eventually 60 reports_plain_text
mark upgraded

# Installs by Helm and by kustomize. Tries each port, renews, and reinstalls at once. It also runs on kind.
# shellcheck shell=bash

values=(--set "router.service.type=NodePort,console.enabled=true")
in_router() { kubectl exec deployment/fulcrum-router --container router -- fulcrum --deadline 30s "$@"; }
notes() { helm get notes fulcrum | sed -n "$1"; }
secret_ids() { kubectl get secrets --selector fulcrum/setup=fulcrum --output json | jq -c '[.items[].data]' | sha256sum; }
# start_pod NAME IMAGE: takes `containers` and `volumes` on standard input.
start_pod() {
    kubectl create --dry-run=client --validate=false --output json --filename - <<END |
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  terminationGracePeriodSeconds: 0
  securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
$(cat)
END
        jq --arg image "$2" '.spec.containers[0] += {name: "main", $image, imagePullPolicy: "Never",
            securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: ["ALL"]}}}' | kubectl create --filename - >/dev/null
    kubectl wait "pod/$1" --for condition=Ready --timeout 120s >/dev/null
}

step "install with Helm"
install_release "${values[@]}" --set-json 'keyspaces={"shop": {"groups": 6}}'
helm test fulcrum >/dev/null
in_router put shop tea 10 >/dev/null

step "the notes connect an application, a laptop and a browser"
notes '/^  containers:/,/^  volumes:/p' | start_pod application fulcrum:local
equal 10 "$(kubectl exec application -- fulcrum get shop tea)"
mkdir "$K8S_RUN/laptop"
laptop=$(notes '/^To connect from/,/^To open/ { /^  /p }' | sed 's/& *# wait.*/\& until fulcrum status; do sleep 1; done/')
(unset "${!FULCRUM_@}" && cd "$K8S_RUN/laptop" && PATH=$PROGRAMS:$PATH timeout 60 bash -ec "$laptop; kill %%" >log 2>&1) ||
    fail "$(cat "$K8S_RUN/laptop/log")"
eval "exec $(notes '/port-forward deployment/p')" >/dev/null &
eventually 60 eval 'curl --silent --fail http://localhost:7480/ | grep "<title>Fulcrum console"'
kill $!

step "each port serves only the certificates that it should"
tests/k8s/image.sh curl:local "$(type -P curl)" >"$K8S_RUN/curl.tar"
load_image "$K8S_RUN/curl.tar"
echo '  containers: [{}]' | start_pod stranger curl:local
start_pod holder curl:local <<END
  containers: [{volumeMounts: [{name: client, mountPath: /client}, {name: service, mountPath: /service}, {name: etcd, mountPath: /etcd}]}]
  volumes: [{name: client, secret: {secretName: fulcrum-client}}, {name: service, secret: {secretName: fulcrum-setup-service}},
    {name: etcd, secret: {secretName: fulcrum-setup-etcd}}]
END
# admitted HOST:PORT/PATH FLAG...: prints the kinds of callers that get a response.
admitted() {
    local curl=(curl --silent --fail --insecure --max-time 10 --output /dev/null "${@:2}") kind
    ! kubectl exec stranger -- "${curl[@]}" "http://$1" 2>/dev/null || echo plain
    ! kubectl exec stranger -- "${curl[@]}" "https://$1" 2>/dev/null || echo anonymous
    for kind in client service etcd; do
        ! kubectl exec holder -- "${curl[@]}" --cert /$kind/tls.crt --key /$kind/tls.key "https://$1" 2>/dev/null || echo $kind
    done
}
grpc() { admitted "$1/grpc.health.v1.Health/Check" --http2-prior-knowledge --header content-type:application/grpc --data ''; }
equal "client service" "$(grpc fulcrum-router:7400 | xargs)"
equal "client service" "$(grpc fulcrum-coordinator:7450 | xargs)"
equal service "$(grpc fulcrum-shard-node:7401)"
equal "client service" "$(admitted fulcrum-console:7480/ | xargs)"
equal "" "$(admitted fulcrum-router-pods:7481/)"
equal "" "$(admitted fulcrum-etcd:2379/version)"
equal etcd "$(admitted fulcrum-etcd:2383/version)"
equal "" "$(admitted fulcrum-etcd:2380/version)"
equal etcd "$(admitted fulcrum-etcd:2382/version --http1.1)"
equal "" "$(admitted fulcrum-etcd:2381/v3/kv/range --data '{"key": "AA=="}')"
equal plain "$(admitted fulcrum-etcd:2381/metrics)"
equal plain "$(admitted fulcrum-router-pods:9400/metrics)"

step "the pod setup reaches no other Secret"
as_setup=(kubectl --as system:serviceaccount:fulcrum:fulcrum-setup)
refused forbidden "${as_setup[@]}" get secret sh.helm.release.v1.fulcrum.v1
refused forbidden "${as_setup[@]}" create secret generic other

step "renew the certificates that are due, while a client keeps its copy"
serial_at() {
    kubectl exec holder -- curl --silent --insecure --max-time 5 --output /dev/null --write-out '%{certs}' \
        --cert "/$2/tls.crt" --key "/$2/tls.key" "https://$1" | openssl x509 -noout -serial
}
serves_secret() {
    equal "$(kubectl get secret "fulcrum-setup-$2" --template '{{index .data "tls.crt" | base64decode}}' | openssl x509 -noout -serial)" \
        "$(serial_at "$@")"
}
renew() {
    kubectl annotate secret --overwrite fulcrum-{client,setup-service,setup-etcd} fulcrum/renew-after=2000-01-01T00:00:00Z >/dev/null
    equal 3 "$(kubectl exec deployment/fulcrum-setup --container renew -- fulcrum setup kubernetes renew | grep -c ^wrote)"
    # A change of a pod makes the kubelet update its volumes at once, and not within 90 s.
    kubectl annotate pods --all renewed=yes >/dev/null
    eventually 180 serves_secret fulcrum-router:7400 service
    for pod in 0 1 2; do
        eventually 180 serves_secret fulcrum-shard-node-$pod.fulcrum-shard-node:7401 service
        eventually 180 serves_secret fulcrum-etcd-$pod.fulcrum-etcd:2383 etcd
    done
}
before=$(pod_ids)
under_load renew
equal "$before" "$(pod_ids)"
equal 10 "$(client get shop tea)"
kubectl delete pod application stranger holder >/dev/null

step "uninstall, and install at once"
before=$(secret_ids)
for _ in 1 2; do
    helm uninstall fulcrum --wait >/dev/null
    install_release "${values[@]}" --timeout 3m
    equal 10 "$(client get shop tea)"
    step "ready again"
done
equal "$before" "$(secret_ids)"

step "install with kustomize"
helm uninstall fulcrum --wait >/dev/null
kubectl delete pvc,secrets --all --timeout 120s >/dev/null
apply_kustomize k8s
eventually 300 rolled_out
equal closed "$(recorded_stage)"
in_router keyspace create shop --groups 6 >/dev/null
in_router put shop tea 11 >/dev/null
refused "" kubectl exec deployment/fulcrum-router -- env -i fulcrum get shop tea

step "delete with kustomize, and apply at once"
kubectl delete --kustomize "$K8S_RUN/overlay" >/dev/null
apply_kustomize k8s
eventually 180 rolled_out
equal 11 "$(in_router get shop tea)"

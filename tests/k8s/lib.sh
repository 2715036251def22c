# The functions of scenarios. test.sh loads this file inside the cluster's namespaces, in the root of the repository.
set -Eeuo pipefail
CHART=deploy/helm/fulcrum
SECONDS=0

step() { printf '%4d s  %s\n' "$SECONDS" "$*"; }
fail() { echo "FAILED: $*" >&2 && exit 1; }
equal() { [ "$1" = "$2" ] || fail "expected '$1', found '$2'"; }
machine() { tests/k8s/cluster.sh "$@"; }

# Shows the state of the cluster after a failure. Exit code 3 of a command must not look like a skipped test.
trap 'echo "FAILED: ${BASH_SOURCE[0]}:$LINENO: $BASH_COMMAND" >&2' ERR
trap '[ $? = 0 ] || { diagnose >&2; exit 1; }' EXIT
diagnose() {
    echo "$0 failed. The logs of the cluster and its pods are in $K8S_RUN"
    kubectl get pods --output wide || true
    kubectl events --types Warning | tail -n 20 || true
    kubectl logs --selector app.kubernetes.io/instance=fulcrum --prefix --tail 3 --ignore-errors || true
}

# eventually SECONDS COMMAND...: repeats the command until it succeeds.
eventually() {
    local until=$((SECONDS + $1)) output
    until output=$("${@:2}" 2>&1); do
        ((SECONDS < until)) || fail "no success within $1 s: ${*:2}: $output"
        sleep 1
    done
}

# refused TEXT COMMAND...: the command must fail and print the text.
refused() {
    local output
    ! output=$("${@:2}" 2>&1) || fail "succeeded, but must fail: ${*:2}"
    [[ $output == *"$1"* ]] || fail "the error of '${*:2}' does not contain '$1': $output"
}

# Runs `fulcrum` against the routers' Service, which it reaches through node-1. The deadline allows for a busy machine.
client() { "$PROGRAMS/fulcrum" --deadline "${DEADLINE:-30s}" "$@"; }

install_release() {
    helm install fulcrum $CHART --values tests/k8s/values.yaml --wait "$@" >/dev/null
    FULCRUM_ROUTER=$(address_of fulcrum-router)
    export FULCRUM_ROUTER
    [ -z "$(kubectl get secret fulcrum-client --ignore-not-found)" ] || use_client_certificate
    DEADLINE=3s eventually 60 client status
}

# Lets `client` use a copy of the certificate that the chart has created.
use_client_certificate() {
    local file
    for file in ca.crt tls.crt tls.key; do
        kubectl get secret fulcrum-client --template "{{index .data \"$file\" | base64decode}}" >"$K8S_RUN/$file"
    done
    export FULCRUM_TLS_CA=$K8S_RUN/ca.crt FULCRUM_TLS_CERT=$K8S_RUN/tls.crt FULCRUM_TLS_KEY=$K8S_RUN/tls.key
    export FULCRUM_TLS_SERVER_NAME=fulcrum-router
}
without_certificate() { (unset "${!FULCRUM_TLS_@}" && DEADLINE=5s client "$@"); }

recorded_stage() { kubectl get secret fulcrum-setup-stage --template '{{.data.STAGE | base64decode}}'; }
peer_schemes() { kubectl exec fulcrum-etcd-0 -- etcdctl member list | cut -d, -f4 | cut -d: -f1 | xargs; }
reports_plain_text() { client status | grep plain-text-accepted; }

# apply_kustomize FOLDER COMPONENT...: applies the overlay `kind` of a folder like k8s/, with the images of the tests.
apply_kustomize() {
    local overlay=$K8S_RUN/overlay folder
    mkdir -p "$overlay"
    folder=$(realpath --relative-to "$overlay" "$1")
    jq -n --arg folder "$folder" --arg tag "${IMAGE_TAG:-local}" '{resources: ["\($folder)/overlays/kind"],
        components: [$ARGS.positional[] | "\($folder)/components/\(.)"],
        images: [{name: "fulcrum", newTag: $tag}, {name: "quay.io/coreos/etcd", newName: "etcd", newTag: "local"}],
        patches: [{target: {kind: "(StatefulSet|Deployment)"}, patch: ([
            {op: "add", path: "/spec/template/spec/containers/0/resources/requests/cpu", value: "20m"},
            {op: "add", path: "/spec/minReadySeconds", value: 5}] | tojson)}]}' --args "${@:2}" >"$overlay/kustomization.yaml"
    kubectl apply --kustomize "$overlay" >/dev/null
}

load_image() {
    if [[ $(kubectl config current-context) == kind-* ]]; then kind load image-archive --name fulcrum-chaos "$1"; else machine load "$1"; fi
}

MODES=(sync raft paxos async leaderless)
create_marked_keyspaces() {
    marks=()
    for mode in "${MODES[@]}"; do client keyspace create "$mode" --mode "$mode" --groups 2 >/dev/null; done
}
# Checks the keys of all earlier marks in these keyspaces, and writes those of this one.
mark() {
    for mode in "${MODES[@]}"; do
        for key in "${marks[@]}"; do equal "$key in $mode" "$(client get "$mode" "$key")"; done
        client put "$mode" "$1" "$1 in $mode" >/dev/null
    done
    marks+=("$1")
}

# Prints the address of a Service. From outside kind, only a NodePort can be reached.
address_of() {
    kubectl get service "$1" --output json | jq -r --arg machine "$(first_machine)" \
        '.spec | if .type == "NodePort" then "\($machine):\(.ports[0].nodePort)" else "\(.clusterIP):\(.ports[0].port)" end'
}
first_machine() { kubectl get nodes --output 'jsonpath={.items[0].status.addresses[0].address}'; }

# Waits for the hooks of the upgrade, but not for its rollouts.
upgrade_release() { helm upgrade fulcrum $CHART --reuse-values "$@" >/dev/null; }

# Waits until all rollouts have ended, and all replicas are in sync.
settled() {
    eventually 300 rolled_out
    eventually 120 in_sync
}
rolled_out() {
    kubectl get statefulsets,deployments --output json | jq -e 'all(.items[]; .status.observedGeneration == .metadata.generation
        and ([.spec.replicas, (.status | .replicas, .updatedReplicas, .readyReplicas) | . // 0] | unique | length == 1))'
}
in_sync() { client status -o json | jq -e 'all(.groups[]?; (.in_sync | length) == (.replicas | length))'; }

# Prints the ids of the pods of Fulcrum's services, which change when a pod is replaced.
pod_ids() {
    kubectl get pods --selector 'app.kubernetes.io/component in (shard-node, router, coordinator)' --output json |
        jq -r '.items[].metadata | select(.deletionTimestamp | not) | .uid'
}

# Replaces all pods of Fulcrum's services by an upgrade.
replace_pods() {
    local before after
    before=$(pod_ids)
    upgrade_release --set-string={shardNode,router,coordinator}".podAnnotations.upgrade=$SECONDS"
    settled
    after=$(pod_ids)
    ! grep -Fx "$before" <<<"$after" || fail "the upgrade did not replace these pods"
}

# under_load COMMAND...: sends reads and writes while the command runs. No request may fail.
under_load() {
    local bench=(client bench load --clients 2 --records 1000 -o json) results=$K8S_RUN/load.json loop
    "${bench[@]}" --duration 1s >/dev/null 2>"$results.log"
    touch "$results.on"
    while [ -e "$results.on" ]; do DEADLINE=5s "${bench[@]}" --skip-load --duration 5s || exit; done >"$results" 2>>"$results.log" &
    loop=$!
    "$@"
    rm "$results.on"
    wait $loop || fail "the load ended early: $(tail -n 20 "$results" "$results.log")"
    equal '[]' "$(jq -cs '[.[].errors[]]' "$results")"
    step "none of $(jq -s '[.[].operations[].answered] | add' "$results") requests failed"
}

# Runs the commands in the text on standard input. The argument is a script for sed that replaces their placeholders.
follow() {
    local commands && commands=$(sed -n '/^```console/,/^```$/ { /^```/d; s/^\$ //; p }' | sed "$1")
    [ -n "$commands" ] || fail "the document has no commands"
    bash -exo pipefail -c "$commands" >>"$K8S_RUN/followed.log" 2>&1 </dev/null || fail "$(tail -n 20 "$K8S_RUN/followed.log")"
}

# Starts object storage with the bucket `backups`, and creates the secret fulcrum-s3. Pods reach it at $S3_FOR_PODS. That is
# a NodePort, because this machine may have no route to the pods of kind.
start_s3() {
    local host && host=$(ip -json route get "$(first_machine)" | jq -r '.[0].prefsrc')
    export AWS_ACCESS_KEY_ID=backup AWS_SECRET_ACCESS_KEY=secret AWS_ENDPOINT=http://$host:8333 AWS_ALLOW_HTTP=true
    mkdir "$K8S_RUN/s3"
    setpriv --pdeathsig KILL "$K8S/seaweedfs/bin/weed" server -s3 -ip "$host" -dir "$K8S_RUN/s3" -volume.max 32 \
        -master.{telemetry=false,raftHashicorp,electionTimeout=1s,volumeSizeLimitMB=64} >"$K8S_RUN/s3.log" 2>&1 &
    disown
    kubectl create secret generic fulcrum-s3 --from-literal={AWS_ACCESS_KEY_ID=backup,AWS_SECRET_ACCESS_KEY=secret} >/dev/null
    kubectl create --filename - >/dev/null <<END
---
{apiVersion: v1, kind: Service, metadata: {name: s3}, spec: {type: NodePort, ports: [{port: 8333}]}}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: s3, labels: {kubernetes.io/service-name: s3}},
  addressType: IPv4, ports: [{name: "", port: 8333}], endpoints: [{addresses: [$host]}]}
END
    S3_FOR_PODS=http://$(address_of s3)
    eventually 90 curl --silent --fail --aws-sigv4 aws:amz:eu-west-1:s3 --user backup:secret --request PUT \
        --header x-amz-content-sha256:UNSIGNED-PAYLOAD "$AWS_ENDPOINT/backups"
}

# Starts Prometheus at 127.0.0.1:9090, with the project's rules, or with the rule file in the argument.
start_prometheus() {
    cp -rL deploy/prometheus/rules tests/k8s/prometheus.yml "$K8S_RUN"
    [ $# = 0 ] || { rm "$K8S_RUN"/rules/* && cp "$1" "$K8S_RUN/rules"; }
    [ "$KUBECONFIG" = "$K8S_RUN/kubeconfig" ] || cp "$KUBECONFIG" "$K8S_RUN/kubeconfig"
    setpriv --pdeathsig KILL kubectl proxy >"$K8S_RUN/proxy.log" 2>&1 &
    disown
    setpriv --pdeathsig KILL env --chdir "$K8S_RUN" "$K8S/prometheus/bin/prometheus" >"$K8S_RUN/prometheus.log" 2>&1 &
    disown
    eventually 60 curl --silent --fail http://127.0.0.1:9090/-/ready
}
alert_fires() {
    curl --silent http://127.0.0.1:9090/api/v1/alerts |
        jq -e --arg name "$1" 'any(.data.alerts[]; .labels.alertname == $name and .state == "firing")'
}

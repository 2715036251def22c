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
    FULCRUM_ROUTER=$(kubectl get service fulcrum-router --output 'jsonpath={.spec.clusterIP}'):7400
    export FULCRUM_ROUTER
    DEADLINE=3s eventually 60 client status
}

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

# Starts Prometheus at 127.0.0.1:9090, with the project's rules, or with the rule file in the argument.
start_prometheus() {
    cp -rL deploy/prometheus/rules tests/k8s/prometheus.yml "$K8S_RUN"
    [ $# = 0 ] || { rm "$K8S_RUN"/rules/* && cp "$1" "$K8S_RUN/rules"; }
    (cd "$K8S_RUN" && setsid --fork "$K8S/prometheus/bin/prometheus" >prometheus.log 2>&1)
    eventually 60 curl --silent --fail http://127.0.0.1:9090/-/ready
}
alert_fires() {
    curl --silent http://127.0.0.1:9090/api/v1/alerts |
        jq -e --arg name "$1" 'any(.data.alerts[]; .labels.alertname == $name and .state == "firing")'
}

#!/bin/bash
# Runs scenarios of the folder scenarios/, each on a new cluster: test.sh NAME...
#   test.sh --kind NAME              runs a scenario on kind, if its description allows that
#   test.sh --up                     only starts a cluster with the images, which keeps running
#   test.sh --chaos kubernetes|kind FLAG...  installs the chart on a new cluster, and runs fulcrum-chaos with the flags
# $PROGRAMS is the folder with Fulcrum's programs. Exit code 3: this machine cannot run the cluster.
# The scenarios `releases`, `closing` and `applied` also need PREVIOUS=$(cargo xtask release previous).
set -euo pipefail
PROGRAMS=$(realpath "${PROGRAMS:?set PROGRAMS to the folder with the programs}")
cd "$(dirname "$(realpath "$0")")/../.."
export PROGRAMS K8S=${K8S:-$PWD/target/k8s}
cluster=$PWD/tests/k8s/cluster.sh images=$(mktemp -d) stop=true
trap '$stop; rm -rf "$images"' EXIT
trap 'exit 130' INT TERM

build_images() {
    [ ! -e "$images/fulcrum.tar" ] || return 0
    local etcd && etcd=$(type -P "${FULCRUM_ETCD:-etcd}")
    tests/k8s/image.sh etcd:local "$etcd" $(type -P "${etcd%/*}/etcdctl") >"$images/etcd.tar"
    tests/k8s/image.sh fulcrum:local "$PROGRAMS"/fulcrum{,-shard-node,-router,-coordinator} >"$images/fulcrum.tar"
    [ -z "${PREVIOUS:-}" ] || tests/k8s/image.sh fulcrum:previous "$PREVIOUS"/programs/* >"$images/previous.tar"
}

stop_local() { "$cluster" down; }
start_local() {
    stop=stop_local
    "$cluster" up
    build_images
    for image in "$images"/*.tar; do "$cluster" run "$cluster" load "$image"; done
}

stop_kind() { kind export logs --name fulcrum-chaos target/chaos/kind/cluster || true; kind delete cluster --name fulcrum-chaos; }
# start_kind WORKERS
start_kind() {
    for tool in docker kind kubectl helm; do type -P $tool >/dev/null || { echo "$tool is missing; install it" >&2 && exit 3; }; done
    export KUBECONFIG=$images/kubeconfig
    awk -v wanted="$1" '!/role: worker/ || ++workers <= wanted' tests/k8s/kind.yaml >"$images/kind.yaml"
    stop=stop_kind
    kind create cluster --name fulcrum-chaos --image "$(cat deploy/kind/node-image)" --config "$images/kind.yaml" --wait 5m || exit 3
    kubectl create namespace fulcrum && kubectl config set-context --current --namespace fulcrum
    build_images
    for image in "$images"/*.tar; do kind load image-archive --name fulcrum-chaos "$image"; done
}

chaos() {
    local inside=() on_machine="docker exec -i" nodes=5 values=(-f tests/k8s/values.yaml -f tests/k8s/chaos-values.yaml)
    [ "$1" = kind ] || nodes=3
    local machines=$nodes flags=("${@:2}")
    if [[ " $* " =~ \ --nodes[\ =]([0-9]+)\  ]]; then nodes=${BASH_REMATCH[1]}; else flags+=(--nodes "$nodes"); fi
    # Rejects wrong flags before the cluster starts.
    "$PROGRAMS/fulcrum-chaos" --list "${flags[@]}" >/dev/null
    ((nodes <= machines)) || { echo "this cluster has $machines machines; lower --nodes" >&2 && exit 2; }
    if [ "$1" = kind ]; then
        start_kind "$nodes"
    else
        export K8S_RUN=$K8S/chaos
        inside=("$cluster" run) on_machine="tests/k8s/cluster.sh on"
        start_local
    fi
    "${inside[@]}" helm install fulcrum deploy/helm/fulcrum "${values[@]}" \
        --set "shardNode.replicas=$nodes,distinctMachines=$nodes" --wait >/dev/null || exit 3
    "${inside[@]}" "$PROGRAMS/fulcrum-chaos" --on-machine "$on_machine" "${flags[@]}"
}

# scenarios local|kind NAME...
scenarios() {
    local backend=$1 inside=("$cluster" run) && shift
    export K8S_RUN=$K8S/test
    for name; do
        [ -f "tests/k8s/scenarios/$name.sh" ] && continue
        echo "unknown scenario '$name'; choose from:" >&2
        (cd tests/k8s/scenarios && grep -m 1 '' -- *.sh | sed 's/\.sh:#/:/; s/^/  /' >&2) && exit 2
    done
    for name; do
        # The cluster's network cannot reach the package registries.
        sed -n 's/^# Needs: //p' "tests/k8s/scenarios/$name.sh" | xargs tests/k8s/install.sh || exit 3
        SECONDS=0
        if [ "$backend" = kind ]; then
            inside=() K8S_RUN=$images/run && mkdir "$K8S_RUN"
            start_kind 3
        else
            start_local
        fi
        echo "$name: the cluster is ready after $SECONDS s"
        "${inside[@]}" bash -c 'source tests/k8s/lib.sh; source "$0"' "tests/k8s/scenarios/$name.sh"
        echo "$name: passed in $SECONDS s"
    done
}

case ${1:-} in
--up) start_local; stop=true ;;
--chaos) chaos "${@:2}" ;;
--kind) scenarios kind "${2:?name a scenario}" ;;
*) scenarios local "${@:-smoke}" ;;
esac

#!/usr/bin/env bash
# Builds Fulcrum and installs it on a kind cluster with one machine. A second call upgrades it, and keeps the data.
#
#   deploy/kind/up.sh [--programs DIR]     DIR has programs that are already built (only on Linux)
#
# Needs docker, kind 0.31 or later, kubectl and helm, 2 cores and 4 GiB.
# ROUTER_PORT (7400) and CONSOLE_PORT (7480) select the ports of a new cluster on 127.0.0.1.
set -euo pipefail

usage() { sed -n '2,/^set/s/^# \{0,1\}//p' "$0"; }
fail() { echo "error: $*" >&2 && exit 3; }
step() { echo "[$SECONDS s] $*"; }
kube() { kubectl --context kind-fulcrum --namespace fulcrum "$@"; }

# On Linux, the image takes its libraries from this machine. Other systems compile in a container.
build_image() {
    if [ "$(uname)" != Linux ]; then
        [ -z "$programs" ] || fail "--programs works only on Linux; omit it"
        docker build --file deploy/Dockerfile --tag "fulcrum:$version" .
        docker save --output "$images/fulcrum.tar" "fulcrum:$version"
        return
    fi
    if [ -z "$programs" ]; then
        # Linking the command line takes 3 GiB, so no other program may link beside it.
        cargo build --release --locked --bin fulcrum
        cargo programs
        programs=${CARGO_TARGET_DIR:-target}/release
    fi
    tests/k8s/image.sh "fulcrum:$version" "$programs"/fulcrum{,-shard-node,-router,-coordinator} >"$images/fulcrum.tar"

    # If this machine has etcd, the cluster needs no registry. Otherwise it pulls the image that the chart names.
    if etcd=$(PATH=$PATH:target/etcd/usr/bin && type -P "${FULCRUM_ETCD:-etcd}"); then
        tests/k8s/image.sh etcd:local "$etcd" >"$images/etcd.tar"
        values+=(--set "etcd.image.repository=etcd,etcd.image.tag=local")
    fi
}

create_cluster() {
    kind create cluster --name fulcrum --image "$(cat deploy/kind/node-image)" --wait 5m --config - <<END
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes:
  - role: control-plane
    extraPortMappings:
      - {containerPort: 30400, listenAddress: 127.0.0.1, hostPort: ${ROUTER_PORT:-7400}}
      - {containerPort: 30480, listenAddress: 127.0.0.1, hostPort: ${CONSOLE_PORT:-7480}}
END
}

install_chart() {
    # The tag of the image stays the same, so only a new annotation makes an upgrade replace the pods.
    values+=(--set-string={shardNode,router,coordinator}".podAnnotations.built=$(date +%s)")
    helm upgrade --install fulcrum deploy/helm/fulcrum --kube-context kind-fulcrum --namespace fulcrum --create-namespace \
        --wait --timeout 10m "${values[@]}" >/dev/null && return
    kube get pods >&2
    fail "the installation failed; the cluster keeps running; see kubectl -n fulcrum describe pods"
}

case "$# ${1:-}" in
"0 ") programs="" ;;
"2 --programs") programs=$(cd "$2" && pwd) ;;
"1 --help" | "1 -h") usage && exit ;;
*) usage >&2 && exit 2 ;;
esac
for tool in docker kind kubectl helm; do type -P $tool >/dev/null || fail "$tool is missing; install it"; done
docker version >/dev/null || fail "the docker daemon does not respond; start it"

cd "$(dirname "$0")/../.."
version=$(sed -n 's/^appVersion: //p' deploy/helm/fulcrum/Chart.yaml | tr -d '"')
values=(--values deploy/helm/ci/kind.yaml --set "console.enabled=true,console.values=true,networkPolicy.enabled=false")
# A trial on one machine, whose ports are published only on loopback.
values+=(--set security=open)
# An upgrade needs room for additional pods.
values+=(--set "coordinator.replicas=1,etcd.replicas=1")
images=$(mktemp -d)
trap 'rm -rf "$images"' EXIT

step "building the image"
build_image

step "starting Kubernetes"
kind export kubeconfig --name fulcrum 2>/dev/null || create_cluster
for image in "$images"/*.tar; do kind load image-archive --name fulcrum "$image"; done

step "installing the chart, and waiting for its pods"
install_chart
kube apply --filename deploy/kind/service.yaml >/dev/null
kube exec deployment/fulcrum-router -- fulcrum --deadline 30s status

router=$(docker port fulcrum-control-plane 30400)
client="kubectl -n fulcrum exec deployment/fulcrum-router -- fulcrum"
[ -z "$programs" ] || client="$programs/fulcrum --router $router"
step "Fulcrum is ready"
cat <<END

  router    $router
  console   http://$(docker port fulcrum-control-plane 30480)

  $client keyspace create shop
  $client put shop tea 10

To delete the cluster and its data: kind delete cluster --name fulcrum
END

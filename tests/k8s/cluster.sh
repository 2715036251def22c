#!/bin/bash
# A Kubernetes cluster with the machines node-1 to node-3, in network, mount and PID namespaces of its own.
#   cluster.sh up | down                    starts or removes the cluster. Its state and logs are in $K8S_RUN
#   cluster.sh run COMMAND...               runs a command that has helm and kubectl, and reaches pods and Services
# These commands work only inside `run`:
#   cluster.sh on MACHINE COMMAND...        runs a command on a machine
#   cluster.sh stop MACHINE | start MACHINE cuts the power of a machine, or starts it again
#   cluster.sh load FILE                    loads an image archive into all machines
set -euo pipefail
self=$(realpath "$0") && here=${self%/*}
export K8S=${K8S:-$(realpath -m "$here/../../target/k8s")}
export K8S_RUN=${K8S_RUN:-$K8S/run}
export PATH=$K8S_RUN/bin:$K8S/client/bin:$K8S/server/bin:$K8S/debian/usr/bin:$PATH:/usr/sbin
export KUBECONFIG=$K8S_RUN/kubeconfig KUBECACHEDIR=$K8S_RUN/cache no_proxy='*' NO_PROXY='*'
run=$K8S_RUN machines=(node-1 node-2 node-3)

# Prints the first process of a PID namespace, from the PID file of its `unshare`. Ignores a PID that was reused.
first() { pgrep -P "$(cat "$1" 2>/dev/null || echo 1)" -f "cluster.sh (control_plane|machine) $run( |$)"; }

wait_for() {
    local until=$((SECONDS + 120))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < until)) || { echo "no success within 120 s: $*; see the logs in $run" >&2 && exit 1; }
        sleep 0.5
    done
}

# Ends with exit code 3 if this machine cannot run the cluster.
prepare() {
    cannot() { echo "cannot run Kubernetes on this machine: $1" >&2 && exit 3; }
    [ "$(id -u)" = 0 ] || cannot "it needs root"
    for tool in "${FULCRUM_ETCD:-etcd}" findmnt flock ip jq nsenter openssl pgrep sysctl unshare; do
        type -P "$tool" >/dev/null || cannot "$tool is missing"
    done
    "$here/install.sh" client cluster
    mkdir -p "$run/bin"
    local with_libraries="#!/bin/sh"$'\n'"LD_LIBRARY_PATH='$(echo "$K8S"/debian/usr/lib/*-linux-gnu)' exec"
    echo "$with_libraries '$K8S/debian/usr/bin/crun' --cgroup-manager=disabled \"\$@\"" >"$run/bin/crun"
    echo "$with_libraries '$K8S/debian/usr/sbin/nft' \"\$@\"" >"$run/bin/nft"
    echo "$with_libraries env XTABLES_LIBDIR='$(echo "$K8S"/debian/usr/lib/*/xtables)' '$K8S/debian/usr/sbin/iptables-nft' \"\$@\"" >"$run/bin/iptables"
    chmod +x "$run"/bin/*
    unshare --net --mount-proc --pid --fork sh -c 'ip link add lan type bridge && ip link add type veth && nft add table ip probe' ||
        cannot "it needs namespaces, bridges and nftables"
}

control_plane() {
    # The kubelet would change these settings for the whole machine. It gets copies, and read-only cgroups.
    for pair in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        mkdir -p "sysctl/${pair%/*}" && echo "${pair#*=}" >"sysctl/${pair%=*}"
    done
    for cgroup in $(findmnt -rno TARGET -t cgroup,cgroup2); do mount -o remount,bind,ro "$cgroup"; done
    ! mountpoint -q /sys/fs/cgroup/unified || umount /sys/fs/cgroup/unified # crun refuses the hybrid layout
    # Images and the state of Kubernetes stay in memory, so that a busy disk delays only the volumes.
    mkdir memory && mount -t tmpfs none memory
    ip link set lo up && ip link add lan type bridge && ip address add 172.30.0.1/24 dev lan && ip link set lan up
    sysctl -qew net.bridge.bridge-nf-call-iptables=0
    for n in "${machines[@]#node-}"; do ip route add "10.244.$n.0/24" via "172.30.0.1$n"; done
    ip route add 10.96.0.0/16 via 172.30.0.11
    local token && token=$(openssl rand -hex 16)
    openssl genrsa -out accounts.key 2048 && echo "$token,admin,admin,system:masters" >tokens.csv
    cat >kubeconfig <<END
current-context: local
clusters: [{name: local, cluster: {server: "https://172.30.0.1:6443", insecure-skip-tls-verify: true}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: local, context: {cluster: local, user: admin, namespace: fulcrum}}]
END
    chmod 600 kubeconfig
    "${FULCRUM_ETCD:-etcd}" --data-dir memory/etcd >etcd.log 2>&1 &
    # OpenShift has this admission plugin.
    supervise kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 172.30.0.1 --cert-dir certs \
        --enable-admission-plugins OwnerReferencesPermissionEnforcement \
        --token-auth-file tokens.csv --authorization-mode RBAC --service-cluster-ip-range 10.96.0.0/16 \
        --kubelet-preferred-address-types InternalIP --service-account-{key,signing-key}-file=accounts.key --service-account-issuer local
    wait_for kubectl get --raw /readyz
    supervise kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
        --service-account-private-key-file accounts.key --root-ca-file certs/apiserver.crt --flex-volume-plugin-dir "$run/flex"
    supervise kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
    printf '%s\n' '. {' 'kubernetes cluster.local {' "kubeconfig $KUBECONFIG local" 'ttl 30' '}' '}' >Corefile
    supervise coredns
    wait
}

# Runs a program in the background and restarts it when it ends, as systemd does on a real machine.
supervise() { while true; do "$@" || sleep 1; done >>"$1.log" 2>&1 & }

machine() {
    local name=$2 n=${2#node-}
    echo "$name" >/proc/sys/kernel/hostname && mkdir -p "$run/$name"/{log,cni} "$run/memory/$name" && cd "$run/$name"
    mount -t tmpfs none /run && mount --bind "$run/memory/$name" /var/lib && mount --bind log /var/log && mount --make-rshared /
    # crun gives the standard input of a container to its user. That would change the owner of the host's /dev/null.
    mknod -m 666 /run/null c 1 3 && mount --bind /run/null /dev/null
    (cd "$run/sysctl" && find . -type f -exec mount --bind {} /proc/sys/{} \;)
    wait_for ip link set eth0 up
    ip link set lo up && ip address add "172.30.0.1$n/24" dev eth0 && ip route add default via 172.30.0.1
    sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.{all,eth0}.rp_filter=0
    for peer in "${machines[@]#node-}"; do [ "$peer" = "$n" ] || ip route add "10.244.$peer.0/24" via "172.30.0.1$peer"; done
    # As in kind, the machine routes between its pods, so that its packet filter sees all their traffic.
    cat >cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp",
  "ipam": {"type": "host-local", "subnet": "10.244.$n.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
    cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:1"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni = {bin_dir = "$K8S/debian/usr/lib/cni", conf_dir = "$PWD/cni"}
containerd.runtimes.runc = {runtime_type = "io.containerd.runc.v2", options = {BinaryName = "$run/bin/crun"}}
END
    cat >kubelet.yaml <<END
---
{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, clusterDNS: [172.30.0.1], clusterDomain: cluster.local,
 authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}, authorization: {mode: AlwaysAllow}, resolvConf: "",
 cgroupsPerQOS: false, enforceNodeAllocatable: [], oomScoreAdj: 0, failSwapOn: false, evictionHard: {memory.available: 50Mi},
 imageGCHighThresholdPercent: 100, localStorageCapacityIsolation: false, makeIPTablesUtilChains: false, volumePluginDir: $PWD/flex}
END
    supervise containerd --config containerd.toml
    wait_for ctr version
    supervise kube-proxy --kubeconfig "$KUBECONFIG" --proxy-mode nftables --cluster-cidr 10.244.0.0/16 --oom-score-adj 0 \
        --conntrack-max-per-core 0 --conntrack-tcp-timeout-{established,close-wait}=0
    supervise kubelet --kubeconfig "$KUBECONFIG" --config kubelet.yaml --node-ip "172.30.0.1$n" --housekeeping-interval 10m \
        --node-labels "topology.kubernetes.io/zone=zone-$n"
    wait
}

# volume NAME CLASS MACHINE...: prints a volume that these machines can mount.
volume() {
    mkdir -p "$run/volumes/$1"
    echo "---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $1}, spec: {storageClassName: $2, capacity: {storage: 200Gi},
  accessModes: [ReadWriteOnce], local: {path: $run/volumes/$1}, nodeAffinity: {required: {nodeSelectorTerms: [
    {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [$(IFS=, && echo "${*:3}")]}]}]}}}}"
}

# Prints the namespace of the release, and the volumes. Those of the default class can move, like network disks. Those of
# the class `standard` belong to one machine, as in kind.
objects() {
    echo '---
{apiVersion: v1, kind: Namespace, metadata: {name: fulcrum,
  labels: {pod-security.kubernetes.io/enforce: restricted, pod-security.kubernetes.io/warn: restricted}}}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: kubernetes.io/no-provisioner,
  metadata: {name: disk, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: kubernetes.io/no-provisioner,
  metadata: {name: standard}, volumeBindingMode: WaitForFirstConsumer}'
    for v in $(seq 24); do volume "disk-$v" disk "${machines[@]}"; done
    for name in "${machines[@]}"; do volume "$name" standard "$name"; done
}

# Starts the machines, and waits until pods can start.
furnish() {
    for name in "${machines[@]}"; do "$self" start "$name"; done
    objects | kubectl create --filename - >/dev/null
    "$here/image.sh" pause:1 >"$run/pause.tar"
    wait_for kubectl wait --for condition=Ready "${machines[@]/#/node/}"
    "$self" load "$run/pause.tar"
    wait_for kubectl get serviceaccount default
}

case ${1:-} in
up)
    "$self" down && rm -rf "$run" && prepare && cd "$run"
    setsid unshare --net --mount-proc --pid --kill-child "$self" control_plane "$run" </dev/null >control-plane.log 2>&1 &
    echo $! >pid
    wait_for test -s Corefile
    "$self" run "$self" furnish
    ;;
down)
    # The kernel ends all processes of a PID namespace with its first one, and then removes their networks and mounts.
    if pid=$(first "$run/pid"); then kill -KILL "$pid" && wait_for test ! -e "/proc/$pid"; fi
    rm -rf "$run/volumes"
    ;;
run)
    pid=$(first "$run/pid") || { echo "no cluster runs in $run; start one with \`cargo xtask k8s up\`" >&2 && exit 1; }
    exec nsenter --target "$pid" --net --mount --pid env --chdir="$PWD" "${@:2}"
    ;;
on) pid=$(first "$run/$2.pid") && exec nsenter --target "$pid" --net --mount --pid --uts "${@:3}" ;;
start)
    ip link show lan >/dev/null
    setsid unshare --net --uts --mount-proc --pid --kill-child "$self" machine "$run" "$2" </dev/null >>"$run/$2.log" 2>&1 &
    echo $! >"$run/$2.pid" && wait_for first "$run/$2.pid"
    ip link add "$2" master lan up type veth peer eth0 netns "$(first "$run/$2.pid")"
    ;;
stop) ip link delete "$2" && kill -KILL "$(first "$run/$2.pid")" ;;
load) printf '%s\n' "${machines[@]}" | xargs -P 0 -I {} "$self" on {} ctr -n k8s.io images import "$(realpath "$2")" >/dev/null ;;
control_plane | machine | furnish) "$@" ;;
*) sed -n '2,8s/^# //p' "$self" >&2 && exit 2 ;;
esac

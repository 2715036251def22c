#!/bin/bash
# Unpacks programs into $K8S, without installing them: install.sh client | cluster | prometheus | seaweedfs ...
# Exit code 3: this machine cannot get the programs.
set -euo pipefail
mkdir -p "${K8S:?set K8S to the folder for the programs}" && cd "$K8S"
exec 9>install.lock && flock 9

conda() { timeout 300 micromamba create --yes --quiet --prefix "$1" --channel conda-forge "${@:2}"; }

# apt's lists stay in the folder, so the download does not depend on the state of the system's lists.
debian() {
    local apt=(timeout 300 apt-get -qq -o APT::Sandbox::User=root -o "Dir::State::Lists=$1/apt/lists" -o "Dir::Cache=$1/apt") deb
    mkdir -p "$1"/apt/{lists,archives}/partial && (cd "$1/apt" && "${apt[@]}" update && "${apt[@]}" download "${@:2}") || return
    for deb in "$1"/apt/*.deb; do dpkg-deb --extract "$deb" "$1" || return; done
    rm -r "$1/apt"
}

# unpack FOLDER conda|debian PACKAGE...: does nothing if the folder has these packages.
unpack() {
    [ "$(cat "$1/packages" 2>/dev/null)" != "${*:3}" ] || return 0
    echo "downloading into $K8S/$1: ${*:3}" >&2
    rm -rf "$1" && "$2" "$K8S/$1" "${@:3}" >&2 && echo "${*:3}" >"$1/packages" && return
    echo "cannot download ${*:3}; this needs micromamba for conda-forge, and apt-get of Debian 12" >&2
    exit 3
}

for part; do
    case $part in
    client) unpack client conda kubernetes-client=1.34 kubernetes-helm=4 ;;
    cluster)
        unpack server conda kubernetes-{server,node}=1.34 coredns
        unpack debian debian containerd containernetworking-plugins crun libyajl2 nftables libnftables1 libnftnl11 libjansson4 libedit2 \
            iptables
        ;;
    # Debian's Prometheus cannot discover targets in Kubernetes.
    prometheus) unpack prometheus conda prometheus ;;
    seaweedfs) unpack seaweedfs conda seaweedfs ;;
    *) sed -n '2s/^# //p' "$0" >&2 && exit 2 ;;
    esac
done

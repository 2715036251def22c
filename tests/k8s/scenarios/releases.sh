# Upgrades from the previous release, rolls back, upgrades again and finalizes. No request may fail. It also runs on kind.
# shellcheck shell=bash

previous_version=$("$PREVIOUS/programs/fulcrum" --version | cut -d ' ' -f 2)
version=$("$PROGRAMS/fulcrum" --version | cut -d ' ' -f 2)

cluster_version() { client status -o json | jq .cluster_version; }
runs_only() { equal "$1" "$(client status -o json | jq -r '[(.nodes[], .processes[]).release.name] | unique | join(" ")')"; }
upgrade() {
    helm upgrade fulcrum "$CHART" --reset-then-reuse-values --set image.tag=local,etcd.minReadySeconds=5 \
        --timeout 10m >/dev/null
    settled
    eventually 60 runs_only "$version"
}
roll_back() {
    helm rollback fulcrum 1 --timeout 10m >/dev/null
    settled
    eventually 60 runs_only "$previous_version"
}

step "install the chart and the programs of $previous_version"
CHART=$PREVIOUS/source/$CHART install_release --set image.tag=previous,router.service.type=NodePort \
    --set shardNode.minReadySeconds=0
eventually 60 runs_only "$previous_version"
first=$(cluster_version)
create_marked_keyspaces
mark installed

step "helm upgrade to $version"
under_load upgrade
equal "$first" "$(cluster_version)"
mark upgraded

step "helm rollback"
under_load roll_back
mark rolled-back

step "helm upgrade again, and finalize"
under_load upgrade
under_load client upgrade finalize
equal "$(client status -o json | jq '.nodes[0].release.newest_version')" "$(cluster_version)"
mark finalized
helm test fulcrum >/dev/null

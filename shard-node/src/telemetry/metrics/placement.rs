//! Prometheus metrics of placement. The gauges are zero on all nodes except the one where placement is active.

use fulcrum_metadata::{StoreMember, StoreSpace};
use fulcrum_placement::{Assessment, Placement};
use fulcrum_server::metrics::{NO_LABELS, gauge};

fulcrum_server::declare_metrics! {
    pub(crate) struct PlacementMetrics("fulcrum_placement_") {
        active: IntGauge = "1 on the node where placement is active, otherwise 0.",
        under_replicated_groups: IntGauge =
            "Groups with fewer live in-sync replicas than the replication factor of their keyspace.",
        concentrated_groups: IntGauge =
            "Groups with several and at least half of their replicas in a zone whose loss stops their writes. An even \
             spread over the zones that a keyspace lists does not count.",
        replicas_outside_zones: IntGauge = "Replicas that must still move into the zones that their keyspace lists.",
        zone_shortage: IntGaugeVec[keyspace, lacking] =
            "1 while the zones that a keyspace lists cannot hold all its replicas, by what is lacking: machines or room.",
        groups_sharing_machine: IntGauge =
            "Groups with two replicas on one machine, other than a replica and its replacement.",
        rebuilds_running: IntGauge = "Replicas that are being built to replace others.",
        draining_nodes: IntGauge = "Draining nodes that still hold replicas.",
        rebuild_blocked: IntGauge =
            "1 while groups are under-replicated and cannot be rebuilt. The log gives the reason.",
        unbalanced: IntGauge = "1 while relocating replicas would even out the nodes or widen the spread over zones.",
        splits_wanted: IntGauge = "Groups that should split, for their size, their load or a scale.",
        needs_disks: IntGauge =
            "1 while no relocation can bring a disk below 80 %, or no disk has room for a replica that must be replaced.",
        metadata_used_bytes: IntGauge = "Size of etcd's database, including its history.",
        metadata_quota_bytes: IntGauge = "Size at which etcd rejects writes.",
        metadata_members: IntGauge = "Voting members of etcd. 0 while the node has no connection of its own to etcd.",
        metadata_members_silent: IntGauge =
            "Voting members of etcd that do not respond. It needs an entry in `etcd.endpoints` for each member.",
        rebuilds_done_total: IntCounterVec = "Rebuilt replicas that joined the in-sync set.",
        changes_total: IntCounterVec[change] =
            "Changes that placement made, by kind: rebuild (add a replica), move (add a replica in the zones of its \
             keyspace), rebalance (add a replica for balance), remove (remove a replica), release (let a node delete \
             the data of a removed replica), hand_over (move a primary) or split (plan a split).",
    }
}

impl PlacementMetrics {
    /// Begins the series of changes at 0, so that the first change shows as an increase.
    pub(crate) fn with_zero_counts(self) -> Self {
        for change in ["rebuild", "move", "rebalance", "remove", "release", "hand_over", "split"] {
            self.changes_total.with_label_values(&[change]);
        }
        self
    }

    /// Resets the gauges, because placement is not active on this node.
    pub(crate) fn reset(&self) {
        let gauges = [
            &self.active,
            &self.under_replicated_groups,
            &self.concentrated_groups,
            &self.groups_sharing_machine,
            &self.replicas_outside_zones,
            &self.rebuilds_running,
            &self.draining_nodes,
            &self.rebuild_blocked,
            &self.unbalanced,
            &self.splits_wanted,
            &self.needs_disks,
            &self.metadata_used_bytes,
            &self.metadata_quota_bytes,
            &self.metadata_members,
            &self.metadata_members_silent,
        ];
        for gauge in gauges {
            gauge.set(0);
        }
        self.zone_shortage.reset();
    }

    /// Exports what a placement check has found.
    pub(crate) fn record_check(&self, assessment: &Assessment, placement: &Placement) {
        self.active.set(1);
        self.under_replicated_groups.set(gauge(assessment.under_replicated.len()));
        self.concentrated_groups.set(gauge(assessment.concentrated.len()));
        self.groups_sharing_machine.set(gauge(assessment.sharing_machine.len()));
        self.rebuilds_running.set(gauge(assessment.rebuilds.len()));
        let draining = assessment.draining.values().filter(|left| left.replicas > 0);
        self.draining_nodes.set(gauge(draining.count()));

        self.replicas_outside_zones
            .set(gauge(assessment.moves.iter().map(|status| status.replicas_outside).sum::<usize>()));
        self.zone_shortage.reset();
        for status in &assessment.moves {
            let Some(shortage) = status.shortage else { continue };
            self.zone_shortage.with_label_values(&[status.keyspace.as_str(), shortage.into()]).set(1);
        }

        self.needs_disks.set(i64::from(!assessment.disk_shortage.is_empty()));
        self.rebuild_blocked.set(i64::from(placement.rebuild_blocked().is_some()));
        self.unbalanced.set(i64::from(placement.is_unbalanced()));
        self.splits_wanted.set(gauge(placement.splits_wanted()));
        let rebuilt = self.rebuilds_done_total.with_label_values(NO_LABELS);
        rebuilt.inc_by(placement.rebuilt().len() as u64);
    }

    pub(crate) fn set_store_space(&self, space: StoreSpace) {
        self.metadata_used_bytes.set(gauge(space.used_bytes));
        self.metadata_quota_bytes.set(gauge(space.quota_bytes));
    }

    pub(crate) fn set_store_members(&self, members: &[StoreMember]) {
        let silent = members.iter().filter(|member| member.reachable == Some(false));
        self.metadata_members.set(gauge(members.len()));
        self.metadata_members_silent.set(gauge(silent.count()));
    }

    pub(crate) fn is_active(&self) -> bool {
        self.active.get() == 1
    }

    pub(crate) fn count_change(&self, change: &str) {
        self.changes_total.with_label_values(&[change]).inc();
    }
}

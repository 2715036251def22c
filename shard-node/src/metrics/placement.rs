//! Prometheus metrics of placement. The gauges are zero on all nodes except the one where placement is active.

use fulcrum_cluster::placement::{Assessment, Placement};
use fulcrum_server::metrics::{MetricError, Metrics};
use prometheus::{IntCounterVec, IntGauge};

pub(crate) struct PlacementMetrics {
    active: IntGauge,
    under_replicated: IntGauge,
    rebuilds: IntGauge,
    draining: IntGauge,
    rebuild_blocked: IntGauge,
    unbalanced: IntGauge,
    rebuilt: IntCounterVec,
    changes: IntCounterVec,
}

impl PlacementMetrics {
    pub(crate) fn new(metrics: &Metrics) -> Result<Self, MetricError> {
        let gauge = |name: &str, help: &str| {
            let gauge = metrics.gauge(&format!("fulcrum_placement_{name}"), help, &[])?;
            Ok::<_, MetricError>(gauge.with_label_values(&[] as &[&str]))
        };
        let counter = |name: &str, help: &str, labels: &[&str]| {
            metrics.counter(&format!("fulcrum_placement_{name}"), help, labels)
        };
        Ok(Self {
            active: gauge("active", "1 on the node where placement is active, otherwise 0.")?,
            under_replicated: gauge(
                "under_replicated_groups",
                "Groups with fewer live in-sync replicas than the replication factor of their keyspace.",
            )?,
            rebuilds: gauge("rebuilds_running", "Replicas that are being built to replace others.")?,
            draining: gauge("draining_nodes", "Draining nodes that still hold replicas.")?,
            rebuild_blocked: gauge(
                "rebuild_blocked",
                "1 while groups are under-replicated and cannot be rebuilt. The log gives the reason.",
            )?,
            unbalanced: gauge(
                "unbalanced",
                "1 while relocating replicas would even out the nodes or widen the spread over zones.",
            )?,
            rebuilt: counter("rebuilds_done_total", "Rebuilt replicas that joined the in-sync set.", &[])?,
            changes: counter(
                "changes_total",
                "Changes that placement made, by kind: rebuild (add a replica), rebalance (add a replica for \
                 balance), remove (remove a replica), release (let a node delete the data of a removed replica) or \
                 hand_over (move a primary).",
                &["change"],
            )?,
        })
    }

    /// Resets the gauges, because placement is not active on this node.
    pub(crate) fn rest(&self) {
        let gauges = [
            &self.active,
            &self.under_replicated,
            &self.rebuilds,
            &self.draining,
            &self.rebuild_blocked,
            &self.unbalanced,
        ];
        gauges.into_iter().for_each(|gauge| gauge.set(0));
    }

    pub(crate) fn looked(&self, assessment: &Assessment, placement: &Placement) {
        let count = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
        self.active.set(1);
        self.under_replicated.set(count(assessment.under_replicated.len()));
        self.rebuilds.set(count(assessment.rebuilds.len()));
        let draining = assessment.draining.values().filter(|left| left.replicas > 0);
        self.draining.set(count(draining.count()));
        self.rebuild_blocked.set(i64::from(placement.rebuild_blocked().is_some()));
        self.unbalanced.set(i64::from(placement.is_unbalanced()));
        let rebuilt = self.rebuilt.with_label_values(&[] as &[&str]);
        rebuilt.inc_by(placement.rebuilt().len() as u64);
    }

    pub(crate) fn changed(&self, change: &str) {
        self.changes.with_label_values(&[change]).inc();
    }
}

//! Prometheus metrics of the leaderless replicas on this node.

use super::Maker;
use super::refresh::gauge;
use crate::event::Observation;
use crate::node::GroupStatus;
use fulcrum_server::metrics::{MetricError, Metrics};
use prometheus::{GaugeVec, HistogramVec, IntCounterVec, IntGaugeVec};

const SIBLING_BUCKETS: &[f64] = &[2.0, 4.0, 8.0, 16.0, 32.0, 64.0];

pub(super) struct LeaderlessMetrics {
    siblings: HistogramVec,
    dropped_writes: IntCounterVec,
    read_repairs: IntCounterVec,
    repair_bytes: IntCounterVec,
    scrub_differences: IntCounterVec,
    timelines: IntCounterVec,
    ready: IntGaugeVec,
    accepts_writes: IntGaugeVec,
    keys_with_siblings: IntGaugeVec,
    indexed: IntGaugeVec,
    backlog: IntGaugeVec,
    blocked: GaugeVec,
}

impl LeaderlessMetrics {
    pub(super) fn new(metrics: &Metrics) -> Result<Self, MetricError> {
        let make = Maker(metrics);
        let (by_keyspace, by_group, by_peer) = (&["keyspace"], &["keyspace", "group"], &["keyspace", "peer"]);
        Ok(Self {
            siblings: make.histogram(
                "sibling_entries",
                "Number of values of each key for which a get returned more than one.",
                by_keyspace,
                SIBLING_BUCKETS,
            )?,
            dropped_writes: metrics.counter(
                "fulcrum_concurrent_writes_dropped_total",
                "Values that lost against a concurrent write under last_writer_wins. Each replica counts for itself.",
                by_keyspace,
            )?,
            read_repairs: make.counter(
                "read_repairs_total",
                "Objects that a read found outdated on a replica, and repaired.",
                by_keyspace,
            )?,
            repair_bytes: make.counter(
                "repair_bytes_total",
                "Bytes that this node sent for background repair, including clocks and full copies.",
                by_keyspace,
            )?,
            scrub_differences: make.counter(
                "scrub_differences_total",
                "Objects that a scrub found to be wrong. Any value above 0 means a bug or a bad disk.",
                by_keyspace,
            )?,
            timelines: make.counter(
                "timelines_total",
                "Times that all members of a leaderless group may have lost data. Each member counts for itself.",
                by_keyspace,
            )?,
            accepts_writes: make.gauge(
                "leaderless_accepts_writes",
                "1 while the leaderless replica on this node is ready and reaches the write quorum.",
                by_group,
            )?,
            ready: make.gauge(
                "leaderless_ready",
                "1 while the leaderless replica on this node counts for quorums, 0 while it takes over the data.",
                by_group,
            )?,
            keys_with_siblings: make.gauge(
                "keys_with_siblings",
                "Keys with more than one value, per replica on this node.",
                by_group,
            )?,
            indexed: make.gauge(
                "dot_index_entries",
                "Writes that stay in the dot index until all replicas have them, per replica on this node.",
                by_group,
            )?,
            backlog: make.gauge(
                "repair_backlog",
                "Writes that this node has and the peer is not known to have: the sum over the keyspace's groups.",
                by_peer,
            )?,
            blocked: metrics.float_gauge(
                "fulcrum_shard_node_garbage_collection_blocked_seconds",
                "How long the peer has blocked garbage collection: the maximum over the keyspace's groups.",
                by_peer,
            )?,
        })
    }

    /// Updates the counters for an observation about a group of `keyspace`.
    pub(super) fn observe(&self, keyspace: &str, observation: &Observation) {
        let count = |counter: &IntCounterVec, by: &u64| counter.with_label_values(&[keyspace]).inc_by(*by);
        // Each report creates the series, so that rates include the first conflict.
        let histogram = self.siblings.with_label_values(&[keyspace]);
        match observation {
            Observation::SiblingsRead { siblings, .. } => histogram.observe(*siblings as f64),
            Observation::TimelineBegun { .. } => count(&self.timelines, &1),
            Observation::LeaderlessCounts { dropped_writes, read_repairs, repair_bytes, scrub_differences, .. } => {
                count(&self.timelines, &0);
                count(&self.dropped_writes, dropped_writes);
                count(&self.read_repairs, read_repairs);
                count(&self.repair_bytes, repair_bytes);
                count(&self.scrub_differences, scrub_differences);
            }
            _ => {}
        }
    }

    /// Replaces the gauges of all replicas.
    pub(super) fn set(&self, statuses: &[GroupStatus]) {
        let gauges = [&self.ready, &self.accepts_writes, &self.keys_with_siblings, &self.indexed, &self.backlog];
        gauges.into_iter().for_each(IntGaugeVec::reset);
        self.blocked.reset();
        for replica in statuses {
            let Some(status) = &replica.leaderless else { continue };
            let labels = [replica.name.as_str(), &replica.group.0.to_string()];
            let set = |series: &IntGaugeVec, value| series.with_label_values(&labels).set(gauge(value));
            set(&self.ready, u64::from(status.ready));
            set(&self.accepts_writes, u64::from(status.accepts_writes));
            set(&self.keys_with_siblings, status.totals.keys_with_siblings);
            set(&self.indexed, status.indexed);
            for peer in &status.peers {
                let labels = [replica.name.as_str(), &peer.node.to_string()];
                self.backlog.with_label_values(&labels).add(gauge(peer.backlog));
                let blocked = self.blocked.with_label_values(&labels);
                blocked.set(blocked.get().max(peer.blocking.as_secs_f64()));
            }
        }
    }
}

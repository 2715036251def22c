//! Prometheus metrics of the leaderless replicas on this node.

use fulcrum_node::GroupStatus;
use fulcrum_node::event::Observation;
use fulcrum_server::metric;
use fulcrum_server::metrics::gauge;
use prometheus::{IntCounterVec, IntGaugeVec};

const SIBLING_BUCKETS: &[f64] = &[2.0, 4.0, 8.0, 16.0, 32.0, 64.0];

fulcrum_server::declare_metrics! {
    pub(super) struct LeaderlessMetrics("fulcrum_shard_node_") {
        sibling_entries: HistogramVec[keyspace](SIBLING_BUCKETS) =
            "Number of values of each key for which a get returned more than one.",
        read_repairs_total: IntCounterVec[keyspace] = "Objects that a read found outdated on a replica, and repaired.",
        repair_bytes_total: IntCounterVec[keyspace] =
            "Bytes that this node sent for background repair, including clocks and full copies.",
        leaderless_needs_forced_start: IntGaugeVec[keyspace, group] =
            "1 while the leaderless replica on this node rejects requests, because too many members have lost data.",
        leaderless_accepts_writes: IntGaugeVec[keyspace, group] =
            "1 while the leaderless replica on this node is ready and reaches the write quorum.",
        leaderless_ready: IntGaugeVec[keyspace, group] =
            "1 while the leaderless replica on this node counts for quorums, 0 while it takes over the data.",
        keys_with_siblings: IntGaugeVec[keyspace, group] = "Keys with more than one value, per replica on this node.",
        repair_backlog: IntGaugeVec[keyspace, peer] =
            "Writes that this node has and the peer is not known to have: the sum over the keyspace's groups.",
        garbage_collection_blocked_seconds: GaugeVec[keyspace, peer] =
            "How long the peer has blocked garbage collection: the maximum over the keyspace's groups.",
    }
    with(registry) {
        dropped_writes: IntCounterVec = registry.add(metric!(
            "fulcrum_concurrent_writes_dropped_total",
            IntCounterVec[keyspace],
            "Values that lost against a concurrent write under last_writer_wins. Each replica counts for itself."
        )),
    }
}

impl LeaderlessMetrics {
    /// Updates the counters for an observation about a group of `keyspace`.
    pub(super) fn observe(&self, keyspace: &str, observation: &Observation) {
        let count = |counter: &IntCounterVec, by: &u64| counter.with_label_values(&[keyspace]).inc_by(*by);
        // Each report creates the series, so that rates include the first conflict.
        let histogram = self.sibling_entries.with_label_values(&[keyspace]);

        match observation {
            Observation::SiblingsRead { siblings, .. } => histogram.observe(*siblings as f64),
            Observation::LeaderlessCounts { dropped_writes, read_repairs, repair_bytes, .. } => {
                count(&self.dropped_writes, dropped_writes);
                count(&self.read_repairs_total, read_repairs);
                count(&self.repair_bytes_total, repair_bytes);
            }
            _ => {}
        }
    }

    /// Replaces the gauges of all replicas.
    pub(super) fn set(&self, statuses: &[GroupStatus]) {
        let gauges = [
            &self.leaderless_ready,
            &self.leaderless_accepts_writes,
            &self.leaderless_needs_forced_start,
            &self.keys_with_siblings,
            &self.repair_backlog,
        ];
        for series in gauges {
            series.reset();
        }
        self.garbage_collection_blocked_seconds.reset();

        for replica in statuses {
            let Some(status) = &replica.leaderless else { continue };
            let labels = [replica.name.as_str(), &replica.group.number().to_string()];
            let set = |series: &IntGaugeVec, value: u64| series.with_label_values(&labels).set(gauge(value));
            set(&self.leaderless_ready, u64::from(status.ready));
            set(&self.leaderless_accepts_writes, u64::from(status.accepts_writes));
            set(&self.leaderless_needs_forced_start, u64::from(status.needs_forced_start));
            set(&self.keys_with_siblings, status.totals.keys_with_siblings);

            // The groups of a keyspace share the series of a peer.
            for peer in &status.peers {
                let labels = [replica.name.as_str(), &peer.node.to_string()];
                self.repair_backlog.with_label_values(&labels).add(gauge(peer.backlog));
                let blocked = self.garbage_collection_blocked_seconds.with_label_values(&labels);
                blocked.set(blocked.get().max(peer.blocking.as_secs_f64()));
            }
        }
    }
}

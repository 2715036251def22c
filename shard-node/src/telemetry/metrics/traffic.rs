//! Gauges of the request rates on this node, per keyspace and for its hottest slots.

use fulcrum_node::GroupStatus;
use fulcrum_server::metrics::gauge;
use fulcrum_types::{Rate, Traffic};
use prometheus::IntGaugeVec;
use prometheus::core::Collector;
use std::collections::BTreeMap;

/// Number of slots that each gauge lists per keyspace.
const SLOTS_LISTED: usize = 3;

fulcrum_server::declare_metrics! {
    pub(super) struct TrafficMetrics("fulcrum_shard_node_") {
        key_requests_per_second: IntGaugeVec[keyspace] =
            "Keys that this node reads or writes for clients per second, averaged over about 20 s.",
        hot_slot_requests_per_second: IntGaugeVec[keyspace, slot] =
            "Keys read or written per second in the 3 slots of each keyspace with the most requests on this node.",
        key_bytes_per_second: IntGaugeVec[keyspace] =
            "Bytes of keys and values that this node reads or writes for clients per second, averaged over about 20 s.",
        hot_slot_bytes_per_second: IntGaugeVec[keyspace, slot] =
            "Bytes read or written per second in the 3 slots of each keyspace with the most bytes on this node.",
    }
}

impl TrafficMetrics {
    pub(super) fn has_series(&self) -> bool {
        let families = self.key_requests_per_second.collect();
        families.iter().any(|family| !family.get_metric().is_empty())
    }

    /// Replaces all series. Idle keyspaces have none.
    pub(super) fn set(&self, statuses: &[GroupStatus]) {
        let mut keyspaces: BTreeMap<&str, Vec<&Traffic>> = BTreeMap::new();
        for status in statuses.iter().filter(|status| status.traffic != Traffic::default()) {
            keyspaces.entry(&status.name).or_default().push(&status.traffic);
        }
        let sums: Vec<_> = keyspaces.into_iter().map(|(name, parts)| (name, Traffic::sum(parts))).collect();

        export(&sums, |rate| rate.requests, &self.key_requests_per_second, &self.hot_slot_requests_per_second);
        export(&sums, |rate| rate.bytes, &self.key_bytes_per_second, &self.hot_slot_bytes_per_second);
    }
}

/// Replaces the series of one measure: requests or bytes.
fn export(keyspaces: &[(&str, Traffic)], measure: fn(&Rate) -> u64, total: &IntGaugeVec, hot_slots: &IntGaugeVec) {
    total.reset();
    hot_slots.reset();
    for (keyspace, traffic) in keyspaces {
        total.with_label_values(&[keyspace]).set(gauge(measure(&traffic.total)));
        for (slot, rate) in traffic.ranked_by(measure).iter().take(SLOTS_LISTED) {
            hot_slots.with_label_values(&[*keyspace, &slot.0.to_string()]).set(gauge(measure(rate)));
        }
    }
}

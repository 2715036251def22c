//! Gauges of the request rates on this node, per keyspace and for its hottest slots.

use crate::node::GroupStatus;
use fulcrum_server::metrics::{MetricError, Metrics};
use fulcrum_types::{Rate, Traffic};
use prometheus::IntGaugeVec;
use prometheus::core::Collector;
use std::collections::BTreeMap;

/// Number of slots that each gauge lists per keyspace.
const SLOTS_LISTED: usize = 3;

/// The gauges of one measure: requests or bytes.
struct Gauges {
    measure: fn(&Rate) -> u64,
    total: IntGaugeVec,
    hot_slots: IntGaugeVec,
}

pub(super) struct TrafficMetrics([Gauges; 2]);

impl TrafficMetrics {
    pub(super) fn new(metrics: &Metrics) -> Result<Self, MetricError> {
        let gauge =
            |name: &str, help, labels: &[&str]| metrics.gauge(&format!("fulcrum_shard_node_{name}"), help, labels);
        let requests = Gauges {
            measure: |rate| rate.requests,
            total: gauge(
                "key_requests_per_second",
                "Keys that this node reads or writes for clients per second, averaged over about 20 s.",
                &["keyspace"],
            )?,
            hot_slots: gauge(
                "hot_slot_requests_per_second",
                "Keys read or written per second in the 3 slots of each keyspace with the most requests on this node.",
                &["keyspace", "slot"],
            )?,
        };
        let bytes = Gauges {
            measure: |rate| rate.bytes,
            total: gauge(
                "key_bytes_per_second",
                "Bytes of keys and values that this node reads or writes for clients per second, averaged over about \
                 20 s.",
                &["keyspace"],
            )?,
            hot_slots: gauge(
                "hot_slot_bytes_per_second",
                "Bytes read or written per second in the 3 slots of each keyspace with the most bytes on this node.",
                &["keyspace", "slot"],
            )?,
        };
        Ok(Self([requests, bytes]))
    }

    pub(super) fn has_series(&self) -> bool {
        let families = self.0[0].total.collect();
        families.iter().any(|family| !family.get_metric().is_empty())
    }

    /// Replaces all series. Idle keyspaces have none.
    pub(super) fn set(&self, statuses: &[GroupStatus]) {
        let mut keyspaces: BTreeMap<&str, Vec<&Traffic>> = BTreeMap::new();
        for status in statuses.iter().filter(|status| status.traffic != Traffic::default()) {
            keyspaces.entry(&status.name).or_default().push(&status.traffic);
        }
        let sums = keyspaces.into_iter().map(|(name, parts)| (name, Traffic::sum(parts)));
        let sums: Vec<_> = sums.collect();
        for gauges in &self.0 {
            let value = |rate: &Rate| i64::try_from((gauges.measure)(rate)).unwrap_or(i64::MAX);
            gauges.total.reset();
            gauges.hot_slots.reset();
            for (keyspace, traffic) in &sums {
                gauges.total.with_label_values(&[keyspace]).set(value(&traffic.total));
                for (slot, rate) in traffic.ranked_by(gauges.measure).iter().take(SLOTS_LISTED) {
                    let slot = slot.0.to_string();
                    gauges.hot_slots.with_label_values(&[*keyspace, &slot]).set(value(rate));
                }
            }
        }
    }
}

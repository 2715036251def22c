//! How much a group weighs on its nodes, and whether shifting it to another node improves the balance.
//!
//! A replica weighs 1, plus 4 for the mean size and 4 for the mean load, in proportion to its own. The primary role has
//! the same weight without the size. Every shift that [`Totals::gain`] accepts lowers the sum of the squares of the
//! nodes' totals. With constant weights, balancing therefore ends and never returns to an earlier state.

use crate::placement::cluster_state::{ClusterState, Usage};
use fulcrum_types::{GroupId, Mono, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Weight of an empty, idle replica.
const UNIT: i64 = 1000;
/// Weight of the mean size, and of the mean load. A few idle groups must not offset a busy one.
const MEAN_WEIGHT: u128 = 4000;
/// Lower bound for the mean size, so that differences between small groups cause no changes.
const MEAN_BYTES_MIN: u64 = 256 << 20;
/// Lower bound for the mean load, in requests per second.
const MEAN_LOAD_MIN: u64 = 400;
/// This many bytes of traffic count as one request.
const BYTES_PER_REQUEST: u64 = 4096;
/// Share of a size that counts as noise, in percent.
const BYTES_NOISE: i64 = 5;
/// Share of a load that counts as noise, in percent.
const LOAD_NOISE: i64 = 20;
/// A removed replica takes its averages with it. The other replicas need this long to measure the whole load again.
const LOAD_RECOVERS_AFTER: Duration = Duration::from_secs(90);

/// The weight of a replica or a primary role, or a sum of such weights.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Weight {
    value: i64,
    /// The part of `value` that may be noise. It provides the hysteresis.
    noise: i64,
}

/// The sustained size and load of each group: the lowest measurements of the last complete period of `rebalance_after`.
/// Shorter bursts therefore have no effect. Until the first period ends, all groups weigh the same.
#[derive(Clone, Debug, Default)]
pub(crate) struct Weights {
    period_start: Option<Mono>,
    /// The lowest measurements of the current period.
    lowest: BTreeMap<GroupId, Usage>,
    /// The lowest measurements of the last complete period.
    sustained: BTreeMap<GroupId, Usage>,
    /// When each group last had a surplus replica. Such groups keep their sustained load for a while.
    changed: BTreeMap<GroupId, Mono>,
    /// The weights of each group's size and load.
    relative: BTreeMap<GroupId, (i64, i64)>,
}

impl Weights {
    pub(crate) fn observe(&mut self, now: Mono, cluster_state: &ClusterState) {
        if !cluster_state.settings.relocates() {
            *self = Self::default();
            return;
        }
        self.changed.retain(|_, at| now.since(*at) < LOAD_RECOVERS_AFTER);
        for (id, group) in &cluster_state.groups {
            let mut usage = cluster_state.measured.groups.get(id).copied().unwrap_or_default();
            if group.configuration.replicas.len() > group.wanted {
                self.changed.insert(*id, now);
            }
            if let Some(before) = self.sustained.get(id).filter(|_| self.changed.contains_key(id)) {
                usage.rate = before.rate;
            }
            let lowest = self.lowest.entry(*id).or_insert(usage);
            lowest.bytes = lowest.bytes.min(usage.bytes);
            lowest.rate.requests = lowest.rate.requests.min(usage.rate.requests);
            lowest.rate.bytes = lowest.rate.bytes.min(usage.rate.bytes);
        }
        if now.since(*self.period_start.get_or_insert(now)) >= cluster_state.settings.rebalance_after {
            self.period_start = Some(now);
            self.sustained = std::mem::take(&mut self.lowest);
            self.relative = relative(&self.sustained);
        }
    }

    pub(crate) fn of_replica(&self, group: GroupId) -> Weight {
        let (bytes, load) = self.relative.get(&group).copied().unwrap_or_default();
        weight(bytes, load)
    }

    pub(crate) fn of_primary(&self, group: GroupId) -> Weight {
        weight(0, self.relative.get(&group).map_or(0, |(_, load)| *load))
    }
}

fn weight(bytes: i64, load: i64) -> Weight {
    Weight { value: UNIT + bytes + load, noise: (bytes * BYTES_NOISE + load * LOAD_NOISE) / 100 }
}

fn relative(groups: &BTreeMap<GroupId, Usage>) -> BTreeMap<GroupId, (i64, i64)> {
    let scale = |measure: fn(&Usage) -> u64, mean_min: u64| {
        let sum: u128 = groups.values().map(|usage| u128::from(measure(usage))).sum();
        let mean = (sum / groups.len().max(1) as u128).max(mean_min.into());
        move |usage: &Usage| i64::try_from(u128::from(measure(usage)) * MEAN_WEIGHT / mean).unwrap_or(0)
    };
    let bytes = scale(|usage| usage.bytes, MEAN_BYTES_MIN);
    let load = scale(|usage| usage.rate.requests.saturating_add(usage.rate.bytes / BYTES_PER_REQUEST), MEAN_LOAD_MIN);
    let both = groups.iter().map(|(id, usage)| (*id, (bytes(usage), load(usage))));
    both.collect()
}

/// The sum of the weights on each node.
#[derive(Debug, Default)]
pub(crate) struct Totals(BTreeMap<NodeId, Weight>);

impl Totals {
    pub(crate) fn add(&mut self, node: NodeId, weight: Weight) {
        let total = self.0.entry(node).or_default();
        total.value += weight.value;
        total.noise += weight.noise;
    }

    /// The node with the lowest total.
    pub(crate) fn lightest(&self, nodes: impl Iterator<Item = NodeId>) -> Option<NodeId> {
        nodes.min_by_key(|node| self.0.get(node).map_or(0, |total| total.value))
    }

    /// How much the balance improves if `weight` shifts between two nodes. `None` unless `from`, without `weight` and
    /// without its noise, still outweighs `to` by half a unit.
    pub(crate) fn gain(&self, weight: Weight, from: NodeId, to: NodeId) -> Option<i64> {
        let total = |node| self.0.get(&node).copied().unwrap_or_default();
        let (from, to) = (total(from), total(to));
        let excess = from.value - weight.value - to.value;
        (excess - (from.noise - weight.noise) >= UNIT / 2).then(|| excess.saturating_mul(weight.value))
    }
}

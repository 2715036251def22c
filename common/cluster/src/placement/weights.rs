//! How much a group weighs on its nodes, and whether shifting it to another node improves the balance.
//!
//! ```text
//! replica = 1 + 4 * size / mean size + 4 * load / mean load
//! primary = 1                        + 4 * load / mean load
//! ```
//!
//! An average replica thus weighs 9, and an empty, idle one 1. The code counts in thousandths.
//!
//! Every shift that [`Totals::gain`] accepts lowers the sum of the squares of the nodes' totals. With constant
//! weights, balancing therefore ends and never returns to an earlier state.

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
/// Each replica measures its own share of a group's load. After one is removed, the sum is too low for up to this long.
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
    last_surplus: BTreeMap<GroupId, Mono>,
    /// The weights of each group's size and load.
    relative: BTreeMap<GroupId, RelativeUsage>,
}

/// The size and load of a group, on a scale on which the mean of all groups is [`MEAN_WEIGHT`].
#[derive(Clone, Copy, Debug, Default)]
struct RelativeUsage {
    bytes: i64,
    load: i64,
}

impl Weights {
    /// Records the current measurements. At the end of a period, its lowest measurements become the new weights.
    pub(crate) fn observe(&mut self, now: Mono, cluster_state: &ClusterState) {
        if !cluster_state.settings.relocates() {
            *self = Self::default();
            return;
        }

        // While a group exchanges a replica, its measured load is too low. Use its last sustained load instead.
        self.last_surplus.retain(|_, seen_at| now.since(*seen_at) < LOAD_RECOVERS_AFTER);
        for (id, group) in &cluster_state.groups {
            let mut usage = cluster_state.measured.groups.get(id).copied().unwrap_or_default();
            if group.configuration.replicas.len() > group.wanted {
                self.last_surplus.insert(*id, now);
            }
            if self.last_surplus.contains_key(id)
                && let Some(before) = self.sustained.get(id)
            {
                usage.rate = before.rate;
            }

            // Keep the lowest value of each measurement.
            let lowest = self.lowest.entry(*id).or_insert(usage);
            lowest.bytes = lowest.bytes.min(usage.bytes);
            lowest.rate.requests = lowest.rate.requests.min(usage.rate.requests);
            lowest.rate.bytes = lowest.rate.bytes.min(usage.rate.bytes);
        }

        // End the period.
        let period_start = *self.period_start.get_or_insert(now);
        if now.since(period_start) >= cluster_state.settings.rebalance_after {
            self.period_start = Some(now);
            self.sustained = std::mem::take(&mut self.lowest);
            self.relative = relative_to_mean(&self.sustained);
        }
    }

    /// The weight of one replica of the group.
    pub(crate) fn of_replica(&self, group: GroupId) -> Weight {
        let usage = self.relative.get(&group).copied().unwrap_or_default();
        weight(usage.bytes, usage.load)
    }

    /// The weight of the group's primary role. It moves no data, so only the load counts.
    pub(crate) fn of_primary(&self, group: GroupId) -> Weight {
        weight(0, self.relative.get(&group).map_or(0, |usage| usage.load))
    }
}

fn weight(bytes: i64, load: i64) -> Weight {
    Weight { value: UNIT + bytes + load, noise: (bytes * BYTES_NOISE + load * LOAD_NOISE) / 100 }
}

/// Compares the usage of each group with the mean of all groups.
fn relative_to_mean(groups: &BTreeMap<GroupId, Usage>) -> BTreeMap<GroupId, RelativeUsage> {
    let mean_bytes = mean(groups.values().map(|usage| usage.bytes)).max(MEAN_BYTES_MIN.into());
    let mean_load = mean(groups.values().map(load_of)).max(MEAN_LOAD_MIN.into());
    let scale = |value: u64, mean: u128| i64::try_from(u128::from(value) * MEAN_WEIGHT / mean).unwrap_or(0);

    groups
        .iter()
        .map(|(id, usage)| {
            let bytes = scale(usage.bytes, mean_bytes);
            let load = scale(load_of(usage), mean_load);
            (*id, RelativeUsage { bytes, load })
        })
        .collect()
}

/// Combines requests and traffic into one number, in requests per second.
fn load_of(usage: &Usage) -> u64 {
    usage.rate.requests.saturating_add(usage.rate.bytes / BYTES_PER_REQUEST)
}

fn mean(values: impl ExactSizeIterator<Item = u64>) -> u128 {
    let count = values.len().max(1) as u128;
    values.map(u128::from).sum::<u128>() / count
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
        let excess = total(from).value - weight.value - total(to).value;
        let noise = total(from).noise - weight.noise;
        if excess - noise < UNIT / 2 {
            return None;
        }
        Some(excess.saturating_mul(weight.value))
    }
}

//! How much a group weighs on its nodes, and whether shifting it to another node improves the balance.
//!
//! | weight of | space | load |
//! | --- | --- | --- |
//! | a replica | `1 + 4 * size / mean size` | `4 * load / mean load` |
//! | a primary | | `1 + 4 * load / mean load` |
//!
//! The code counts in thousandths. The two parts have separate totals, so that a node's low load does not excuse its
//! full disk. Replicas are spread in proportion to the capacities of the nodes, and primaries equally. The
//! [overhead](super::overheads) of a node weighs as much as replicas of the same size.
//!
//! Every shift that [`Weight::gain`] accepts lowers the sum of `total² / capacity` over all nodes and both parts. With
//! constant weights, balancing therefore ends and never returns to an earlier state.

use crate::cluster_state::{ClusterState, Usage};
use crate::disks::{Disks, LARGE_FACTOR, counted_capacities};
use crate::overheads::Overheads;
use fulcrum_types::{GroupId, Mono, NodeId, Rate};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Weight of an empty, idle replica.
const UNIT: i64 = 1000;
/// Weight of the mean size, and of the mean load. A few idle groups must not offset a busy one.
const MEAN_WEIGHT: u128 = 4000;
/// Lower bound for the mean size, so that differences between small groups cause no changes.
const MEAN_BYTES_MIN: u64 = 256 << 20;
/// On small disks, that bound is the mean capacity divided by this number.
const SMALL_GROUPS_PER_DISK: u128 = 64;
/// A change of a capacity counts as noise up to this percentage. Logs and garbage take a varying part of a disk.
const CAPACITY_NOISE: u64 = 10;
/// Lower bound for the mean load, in requests per second.
const MEAN_LOAD_MIN: u64 = 400;
/// This many bytes of traffic count as one request.
const BYTES_PER_REQUEST: u64 = 4096;
/// Share of a size that counts as noise, in percent.
const BYTES_NOISE: i64 = 5;
/// Share of an overhead that counts as noise, in percent. Logs and garbage come and go with the writes.
const OVERHEAD_NOISE: i64 = 25;
/// Share of a load that counts as noise, in percent.
const LOAD_NOISE: i64 = 20;
/// Each replica measures its own share of a group's load. After one is removed, the sum is too low for up to this long.
const LOAD_RECOVERS_AFTER: Duration = Duration::from_secs(90);

/// The weight of a replica or a primary role, or a sum of such weights.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Weight {
    space: Part,
    load: Part,
}

#[derive(Clone, Copy, Debug, Default)]
struct Part {
    value: f64,
    /// The share of `value` that may be noise. It provides the hysteresis.
    noise: f64,
}

impl Part {
    fn new(constant: i64, measured: i64, noise_percent: i64) -> Self {
        Self { value: (constant + measured) as f64, noise: (measured * noise_percent / 100) as f64 }
    }

    fn add(&mut self, other: Self) {
        self.value += other.value;
        self.noise += other.noise;
    }
}

impl Weight {
    /// How much the balance improves if this weight shifts between two nodes. `None` unless the improvement exceeds
    /// the noise of `from` and half a unit.
    pub(crate) fn gain(&self, from: &Total, to: &Total) -> Option<i64> {
        let mut gain = 0.0;
        let mut threshold = 0.0;
        for (part, source, target) in
            [(self.space, from.sum.space, to.sum.space), (self.load, from.sum.load, to.sum.load)]
        {
            let half = part.value / 2.0;
            gain += part.value * ((source.value - half) * from.scale - (target.value + half) * to.scale);
            threshold += part.value * ((source.noise - part.noise) * from.scale + (UNIT / 2) as f64);
        }
        (gain >= threshold).then_some(gain as i64)
    }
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
    /// When each group last split or had a surplus replica. Such groups keep their sustained load for a while.
    last_change: BTreeMap<GroupId, Mono>,
    /// The weights of each group's size and load.
    relative: BTreeMap<GroupId, RelativeUsage>,
    /// The highest capacity of each node in the current period, in bytes.
    highest_capacities: BTreeMap<NodeId, u64>,
    /// The capacities without their noise.
    capacities: BTreeMap<NodeId, u64>,
    overheads: Overheads,
}

/// The size and load of a group, on a scale on which the mean of all groups is [`MEAN_WEIGHT`].
#[derive(Clone, Copy, Debug, Default)]
struct RelativeUsage {
    bytes: i64,
    load: i64,
}

impl Weights {
    /// Records the current measurements. At the end of a period, its lowest measurements become the new weights.
    pub(crate) fn observe(&mut self, now: Mono, cluster_state: &ClusterState, disks: &Disks) {
        if !cluster_state.settings.relocates() {
            *self = Self::default();
            return;
        }

        // While a group exchanges a replica, its measured load is too low. Use its last sustained load instead.
        self.last_change.retain(|_, seen_at| now.since(*seen_at) < LOAD_RECOVERS_AFTER);
        for (id, group) in &cluster_state.groups {
            let is_new =
                self.period_start.is_some() && !self.lowest.contains_key(id) && !self.sustained.contains_key(id);
            if is_new && let Some(parent) = group.parent {
                self.divide(now, parent, *id);
            }

            // A child has no measurement until the next survey.
            let inherited = group.parent.and(self.lowest.get(id).or(self.sustained.get(id)));
            let mut usage = cluster_state.measured.groups.get(id).or(inherited).copied().unwrap_or_default();
            if group.configuration.replicas.len() > group.wanted {
                self.last_change.insert(*id, now);
            }
            if self.last_change.contains_key(id)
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

        self.observe_disks(now, cluster_state, disks);
        let period_start = *self.period_start.get_or_insert(now);
        if now.since(period_start) >= cluster_state.settings.rebalance_after {
            self.period_start = Some(now);
            self.end_period();
        }
    }

    fn observe_disks(&mut self, now: Mono, cluster_state: &ClusterState, disks: &Disks) {
        self.overheads.observe(now, cluster_state, disks);
        self.capacities.retain(|node, _| cluster_state.measured.disks.contains_key(node));
        for &node in cluster_state.measured.disks.keys() {
            let bytes = disks.of(node).gross_capacity_per_node();
            self.capacities.entry(node).or_insert(bytes);
            let highest = self.highest_capacities.entry(node).or_default();
            *highest = bytes.max(*highest);
        }
    }

    /// Gives half of a parent's weights to its new child, so that a split leaves the totals of the nodes unchanged.
    fn divide(&mut self, now: Mono, parent: GroupId, child: GroupId) {
        for usages in [&mut self.lowest, &mut self.sustained] {
            if let Some(&Usage { bytes, rate }) = usages.get(&parent) {
                let half =
                    Usage { bytes: bytes / 2, rate: Rate { requests: rate.requests / 2, bytes: rate.bytes / 2 } };
                usages.extend([(parent, half), (child, half)]);
            }
        }
        if let Some(whole) = self.relative.get(&parent) {
            let half = RelativeUsage { bytes: whole.bytes / 2, load: whole.load / 2 };
            self.relative.extend([(parent, half), (child, half)]);
        }
        self.last_change.extend([(parent, now), (child, now)]);
    }

    fn end_period(&mut self) {
        for (node, bytes) in std::mem::take(&mut self.highest_capacities) {
            if let Some(known) = self.capacities.get_mut(&node)
                && known.abs_diff(bytes) > *known / 100 * CAPACITY_NOISE
            {
                *known = bytes;
            }
        }

        let mut mean_bytes_min = u128::from(MEAN_BYTES_MIN);
        if !self.capacities.is_empty() {
            mean_bytes_min = (mean(self.capacities.values().copied()) / SMALL_GROUPS_PER_DISK).clamp(1, mean_bytes_min);
        }
        self.sustained = std::mem::take(&mut self.lowest);
        self.relative = relative_to_mean(&self.sustained, mean_bytes_min);
    }

    /// The weight of one replica of the group.
    pub(crate) fn of_replica(&self, group: GroupId) -> Weight {
        let usage = self.relative.get(&group).copied().unwrap_or_default();
        Weight { space: Part::new(UNIT, usage.bytes, BYTES_NOISE), load: Part::new(0, usage.load, LOAD_NOISE) }
    }

    /// The weight of the group's primary role. It moves no data, so only the load counts.
    pub(crate) fn of_primary(&self, group: GroupId) -> Weight {
        let load = self.relative.get(&group).map_or(0, |usage| usage.load);
        Weight { space: Part::default(), load: Part::new(UNIT, load, LOAD_NOISE) }
    }

    /// Returns totals that compare `nodes` in proportion to their capacities. They hold only the overheads.
    pub(crate) fn totals_by_capacity(&self, cluster_state: &ClusterState, nodes: &BTreeSet<NodeId>) -> Totals {
        let mut stored_bytes: u64 = 0;
        let mut stored_weight = 0.0;
        for (id, usage) in &self.sustained {
            let replicas = cluster_state.groups.get(id).map_or(0, |group| group.wanted as u64);
            stored_bytes = stored_bytes.saturating_add(usage.bytes.saturating_mul(replicas));
            stored_weight += self.of_replica(*id).space.value * replicas as f64;
        }

        let counted = counted_capacities(nodes.iter().copied(), &self.capacities, stored_bytes);
        let mean_bytes = mean(counted.values().copied()) as f64;
        let weight_per_byte = stored_weight / stored_bytes.max(1) as f64;
        let overhead_max = self.counted_overhead_max(stored_bytes);
        let mut totals = BTreeMap::new();
        for (node, bytes) in counted {
            let mut total = Total { scale: mean_bytes / bytes as f64, ..Total::default() };
            let overhead = weight_per_byte * overhead_max.min(self.overheads.of(node) as f64);
            total.sum.space = Part::new(0, overhead as i64, OVERHEAD_NOISE);
            totals.insert(node, total);
        }
        Totals(totals)
    }

    /// An overhead counts up to the mean data of a node. That limit falls to 0 on nearly empty disks, where the journal
    /// of a busy node is no reason to relocate replicas.
    fn counted_overhead_max(&self, stored_bytes: u64) -> f64 {
        let mean_data = stored_bytes as f64 / self.capacities.len().max(1) as f64;
        let mean_share = mean_data / mean(self.capacities.values().copied()).max(1) as f64;
        mean_data * (mean_share * LARGE_FACTOR as f64).min(1.0)
    }
}

/// Compares the usage of each group with the mean of all groups.
fn relative_to_mean(groups: &BTreeMap<GroupId, Usage>, mean_bytes_min: u128) -> BTreeMap<GroupId, RelativeUsage> {
    let mean_bytes = mean(groups.values().map(|usage| usage.bytes)).max(mean_bytes_min);
    let mean_load = mean(groups.values().map(|usage| load_of(usage.rate))).max(MEAN_LOAD_MIN.into());
    let scale = |value: u64, mean: u128| i64::try_from(u128::from(value) * MEAN_WEIGHT / mean).unwrap_or(i64::MAX);

    groups
        .iter()
        .map(|(id, usage)| {
            let bytes = scale(usage.bytes, mean_bytes);
            let load = scale(load_of(usage.rate), mean_load);
            (*id, RelativeUsage { bytes, load })
        })
        .collect()
}

/// Combines requests and traffic into one number, in requests per second.
pub(crate) fn load_of(rate: Rate) -> u64 {
    rate.requests.saturating_add(rate.bytes / BYTES_PER_REQUEST)
}

fn mean(values: impl ExactSizeIterator<Item = u64>) -> u128 {
    let count = values.len().max(1) as u128;
    values.map(u128::from).sum::<u128>() / count
}

/// The sum of the weights on a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Total {
    sum: Weight,
    /// The mean capacity divided by that of the node.
    scale: f64,
}

impl Total {
    /// Returns a destination with which no shift gains less than with any of `totals`.
    pub(crate) fn lower_bound(totals: impl Iterator<Item = Self> + Clone) -> Self {
        let lowest = |value: fn(Self) -> f64| totals.clone().map(value).fold(f64::MAX, f64::min);
        let scale = lowest(|total| total.scale);
        let part = |scaled: f64| Part { value: (scaled / scale).floor(), noise: 0.0 };
        let space = part(lowest(|total| total.sum.space.value * total.scale));
        let load = part(lowest(|total| total.sum.load.value * total.scale));
        Self { sum: Weight { space, load }, scale }
    }
}

impl Default for Total {
    fn default() -> Self {
        Self { sum: Weight::default(), scale: 1.0 }
    }
}

/// The total of each node. By default, all nodes count as equal.
#[derive(Clone, Debug, Default)]
pub(crate) struct Totals(BTreeMap<NodeId, Total>);

impl Totals {
    pub(crate) fn add(&mut self, node: NodeId, weight: Weight) {
        let sum = &mut self.0.entry(node).or_default().sum;
        sum.space.add(weight.space);
        sum.load.add(weight.load);
    }

    /// Moves a weight between two nodes.
    pub(crate) fn shift(&mut self, from: NodeId, to: NodeId, weight: Weight) {
        let negated = |part: Part| Part { value: -part.value, noise: -part.noise };
        self.add(from, Weight { space: negated(weight.space), load: negated(weight.load) });
        self.add(to, weight);
    }

    /// The [gain](Weight::gain) of moving a weight between two nodes.
    pub(crate) fn gain(&self, from: NodeId, to: NodeId, weight: Weight) -> Option<i64> {
        weight.gain(&self.of(from), &self.of(to))
    }

    pub(crate) fn of(&self, node: NodeId) -> Total {
        self.0.get(&node).copied().unwrap_or_default()
    }
}

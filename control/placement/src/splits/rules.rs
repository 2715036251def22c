//! Chooses the groups of a keyspace that should split.
//!
//! | reason | a group splits if |
//! | --- | --- |
//! | scale | it is among those with the most slots |
//! | size | without its largest slot, it exceeds the size of the keyspace divided by twice the number of machines |
//! | load | it clearly exceeds one node's share of the keyspace's load, and each half would get a third of it |
//!
//! Only the [load that a split divides](Traffic::divisible) counts.
//!
//! The placement settings bound both thresholds. Between these bounds, a keyspace has 2 to 4 groups per machine,
//! and a busy one has a group for each node. Size does not count nodes, because each further group slows all scans.
//! The upper bound of the size still spreads a large keyspace over all nodes.

use crate::cluster_state::{ClusterState, Contents, GroupEntry, KeyspaceEntry};
use crate::effect::SplitReason;
use crate::ring::split_slots;
use crate::weights::load_of;
use fulcrum_types::{GroupId, SLOTS, SlotSet, Traffic};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// A load must exceed one node's share by this factor. Rates are noisy, and the ring gives a group up to 10 % more.
const LOAD_MARGIN: f64 = 1.25;

/// A keyspace with its groups.
pub(super) struct KeyspaceGroups<'a> {
    cluster_state: &'a ClusterState,
    pub(super) keyspace: &'a KeyspaceEntry,
    groups: Vec<(GroupId, &'a GroupEntry)>,
    /// The number of live nodes in the keyspace's zones that are not draining, at least 1.
    nodes: usize,
    /// The number of machines on which these nodes run, at least 1.
    machines: usize,
}

impl<'a> KeyspaceGroups<'a> {
    pub(super) fn all(cluster_state: &'a ClusterState) -> impl Iterator<Item = Self> {
        cluster_state.groups_by_keyspace().into_iter().filter_map(move |(id, groups)| {
            let suitable = cluster_state.suitable_nodes_in(&groups.first()?.1.zones);
            let nodes = suitable.clone().count().max(1);
            let machines = cluster_state.machines(suitable).max(1);
            Some(Self { cluster_state, keyspace: cluster_state.keyspaces.get(&id)?, groups, nodes, machines })
        })
    }

    fn planned_groups(&self) -> usize {
        self.keyspace.groups + self.groups.iter().filter(|(_, group)| group.planned_child.is_some()).count()
    }

    /// How many more splits `max_groups` allows.
    pub(super) fn room(&self) -> usize {
        self.keyspace.max_groups.saturating_sub(self.planned_groups())
    }

    /// Returns the groups without a plan that the scale must split, those with the most slots first.
    ///
    /// Calculates all remaining splits, also of halves that do not exist yet. Otherwise fast groups would use up the
    /// splits that a slow group needs.
    pub(super) fn to_scale(&self) -> Vec<GroupId> {
        let Some(target) = self.keyspace.target_groups else { return Vec::new() };
        let halves = |slots: usize| [(slots / 2, None), (slots.div_ceil(2), None)];
        let mut by_slots = BinaryHeap::new();
        for (id, group) in &self.groups {
            match group.planned_child {
                Some(_) => by_slots.extend(halves(group.slots.len())),
                None => by_slots.push((group.slots.len(), Some(Reverse(*id)))),
            }
        }

        let mut chosen = Vec::new();
        for _ in self.planned_groups()..target {
            let Some((slots @ 2.., group)) = by_slots.pop() else { break };
            chosen.extend(group.map(|Reverse(id)| id));
            by_slots.extend(halves(slots));
        }
        chosen
    }

    /// Returns each group with the threshold that it exceeds now, the largest group first.
    pub(super) fn excesses(&self) -> Vec<(GroupId, Option<SplitReason>)> {
        let settings = &self.cluster_state.settings;
        let bytes_max = (self.share(self.machines, |contents| contents.bytes) / 2.0) as u64;
        let bytes_max = bytes_max.max(settings.split_min_bytes).min(settings.split_max_bytes);
        let load_per_node = self.share(self.nodes, |contents| load_of(contents.traffic.divisible()));
        let load_max = ((load_per_node * LOAD_MARGIN) as u64).max(settings.split_load);

        let excess = |id: GroupId, group: &GroupEntry| {
            let contents = self.contents(id, group).filter(|contents| contents.slots > 1)?;
            if contents.bytes.saturating_sub(contents.largest_slot_bytes) > bytes_max {
                return Some(SplitReason::Size);
            }
            let is_overloaded = load_of(contents.traffic.divisible()) > load_max;
            (is_overloaded && halves_share(&contents.traffic, &group.slots)).then_some(SplitReason::Load)
        };
        let mut excesses = Vec::from_iter(self.groups.iter().map(|(id, group)| (*id, excess(*id, group))));
        excesses.sort_by_cached_key(|(id, _)| Reverse(self.cluster_state.measured.bytes_of(*id)));
        excesses
    }

    /// The measurements of a group, unless they are from before its last split.
    fn contents(&self, id: GroupId, group: &GroupEntry) -> Option<&'a Contents> {
        self.cluster_state.measured.contents.get(&id).filter(|contents| contents.slots == group.slots.len())
    }

    /// Divides a measure of the keyspace into equal parts. Slots without a measurement count as average ones.
    fn share(&self, parts: usize, measure: impl Fn(&Contents) -> u64) -> f64 {
        let mut sum = 0.0;
        let mut slots = 0;
        for contents in self.groups.iter().filter_map(|(id, group)| self.contents(*id, group)) {
            sum += measure(contents) as f64;
            slots += contents.slots;
        }
        sum * f64::from(SLOTS) / (slots.max(1) * parts) as f64
    }
}

/// Whether each half would get at least a third of the load. They share the load outside the hot slots equally.
fn halves_share(traffic: &Traffic, owned: &SlotSet) -> bool {
    let hot_load = |slots: SlotSet| {
        load_of(traffic.hot_slots.iter().filter(|(slot, _)| slots.contains(*slot)).map(|(_, rate)| *rate).sum())
    };
    let child = split_slots(owned);
    hot_load(child).abs_diff(hot_load(*owned - child)) <= load_of(traffic.divisible()) / 3
}

//! Chooses the nodes for the replicas of a group.
//!
//! A machine that has a replica of the group is never chosen.
//!
//! Placement prefers healthy nodes first, then zones with the fewest replicas of the group, then disks that are not
//! overfull, then nodes with the fewest replicas for their capacity. A rendezvous hash breaks ties, so that two groups
//! that share one node do not always share their other nodes too. The chosen node with the fewest primaries comes first
//! in the resulting list, and becomes the primary. Replacement replicas use the same order of preference.
//!
//! A group with a primary zone gets one replica and its first primary in that zone, if a healthy node is there.

use crate::ring::StableHasher;
use fulcrum_types::{GroupId, NodeId};
use std::collections::BTreeMap;
use std::hash::Hasher;

/// The load of a node: its numbers of replicas and primaries, its zone and its health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Failure zone, if the node names one.
    pub zone: Option<String>,
    /// The machine, if the node names one.
    pub machine: Option<String>,
    /// Whether the node is dead, draining or full. Such a node is chosen only if no other is available.
    pub unsuitable: bool,
    /// Number of replicas on the node.
    pub replicas: usize,
    /// Number of groups whose primary is on this node. Includes new groups that list this node first, because the first
    /// replica becomes the primary.
    pub primaries: usize,
    /// How many of these primaries belong to keyspaces without a primary zone.
    pub unconstrained_primaries: usize,
    /// Nodes get replicas in proportion to this size.
    pub capacity_bytes: u64,
    /// Whether replicas take more than 80 % of the capacity of the node's disk.
    pub is_overfull: bool,
}

impl Load {
    /// Counts the primary of a group with this primary zone.
    pub(crate) fn add_primary(&mut self, primary_zone: Option<&str>) {
        self.primaries += 1;
        self.unconstrained_primaries += usize::from(primary_zone.is_none());
    }

    /// Number of primaries that count against another one with this primary zone.
    pub(crate) fn competing_primaries(&self, primary_zone: Option<&str>) -> usize {
        if primary_zone.is_some() { self.primaries } else { self.unconstrained_primaries }
    }

    /// Orders nodes by their replicas per capacity. The next replica counts half, as in Sainte-Laguë's method, which
    /// favours neither large nor small disks.
    fn density(&self) -> u128 {
        self.per_capacity(2 * self.replicas + 1)
    }

    /// Whether this node is at most half a replica fuller than `other`.
    pub(crate) fn is_as_empty_as(&self, other: &Self) -> bool {
        self.per_capacity(2 * self.replicas) <= other.density() && (other.is_overfull || !self.is_overfull)
    }

    fn per_capacity(&self, count: usize) -> u128 {
        ((count as u128) << u64::BITS) / u128::from(self.capacity_bytes.max(1))
    }
}

/// Chooses `count` nodes for `group` and counts the new replicas in `loads`. Returns `None` if `loads` has fewer than
/// `count` machines.
#[must_use]
pub fn place(
    group: GroupId,
    count: usize,
    primary_zone: Option<&str>,
    loads: &mut BTreeMap<NodeId, Load>,
) -> Option<Vec<NodeId>> {
    if count == 0 || loads.len() < count {
        return None;
    }

    // Choose one node at a time, because each choice changes which zones and machines are free.
    let mut chosen: Vec<NodeId> = Vec::with_capacity(count);
    for _ in 0..count {
        let node = best_node(group, primary_zone, loads, &chosen, |node| !chosen.contains(&node))?;
        chosen.push(node);
    }

    // The future primary goes to the front.
    let first = (0..count).min_by_key(|position| {
        let load = &loads[&chosen[*position]];
        let is_outside_zone = primary_zone.is_some() && load.zone.as_deref() != primary_zone;
        (load.unsuitable, is_outside_zone, load.competing_primaries(primary_zone), *position)
    })?;
    chosen.swap(0, first);

    count_replicas(loads, &chosen, primary_zone);
    Some(chosen)
}

/// Adds the replicas of one group to the loads of their nodes. The first replica counts as the primary.
pub(crate) fn count_replicas(loads: &mut BTreeMap<NodeId, Load>, replicas: &[NodeId], primary_zone: Option<&str>) {
    for (position, node) in replicas.iter().enumerate() {
        let Some(load) = loads.get_mut(node) else { continue };
        load.replicas += 1;
        if position == 0 {
            load.add_primary(primary_zone);
        }
    }
}

/// Returns the best eligible node for another replica of `group`. `beside` lists the nodes that already have a replica.
pub(crate) fn best_node(
    group: GroupId,
    primary_zone: Option<&str>,
    loads: &BTreeMap<NodeId, Load>,
    beside: &[NodeId],
    is_eligible: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let neighbours = Neighbours::new(primary_zone, loads, beside);
    let candidates = loads.iter().filter(|(node, load)| is_eligible(**node) && !neighbours.share_machine_with(load));
    let best = candidates.min_by_key(|(node, load)| {
        // The tuple lists the preferences in their order. For each of them, lower is better.
        let crowding = neighbours.crowding(load);
        let primaries = load.competing_primaries(primary_zone);
        (load.unsuitable, crowding, load.is_overfull, load.density(), primaries, rendezvous_hash(group, **node))
    });
    best.map(|(node, _)| *node)
}

/// The replicas of a group beside which another one is placed.
pub(crate) struct Neighbours<'a> {
    loads: Vec<&'a Load>,
    /// The group's primary zone, if none of these replicas is in it.
    missing_zone: Option<&'a str>,
}

impl<'a> Neighbours<'a> {
    pub(crate) fn new(primary_zone: Option<&'a str>, loads: &'a BTreeMap<NodeId, Load>, nodes: &[NodeId]) -> Self {
        let loads: Vec<&Load> = nodes.iter().filter_map(|node| loads.get(node)).collect();
        let missing_zone = primary_zone.filter(|zone| loads.iter().all(|load| load.zone.as_deref() != Some(zone)));
        Self { loads, missing_zone }
    }

    pub(crate) fn share_machine_with(&self, node: &Load) -> bool {
        node.machine.is_some() && self.loads.iter().any(|other| other.machine == node.machine)
    }

    /// Measures how badly a replica on `node` would spread its group over the zones. 0 is best.
    ///
    /// Number of neighbours in the zone of `node`, plus 1 if none of all these nodes is in the primary zone. A node
    /// without a zone counts as a zone of its own.
    pub(crate) fn crowding(&self, node: &Load) -> usize {
        let in_zone = self.loads.iter().filter(|other| node.zone.is_some() && other.zone == node.zone).count();
        let lacks_primary_zone = self.missing_zone.is_some() && node.zone.as_deref() != self.missing_zone;
        if lacks_primary_zone { in_zone + 1 } else { in_zone }
    }
}

/// Whether `node` runs on the machine of one of the nodes in `beside`.
pub(crate) fn shares_machine(loads: &BTreeMap<NodeId, Load>, beside: &[NodeId], node: NodeId) -> bool {
    loads.get(&node).is_some_and(|load| Neighbours::new(None, loads, beside).share_machine_with(load))
}

/// Number of occurrences of each zone.
#[must_use]
pub fn zone_counts<'a>(zones: impl IntoIterator<Item = &'a str>) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    for zone in zones {
        *counts.entry(zone).or_insert(0) += 1;
    }
    counts
}

/// Gives each group its own fixed order of the nodes.
fn rendezvous_hash(group: GroupId, node: NodeId) -> u64 {
    let mut hasher = StableHasher::default();
    hasher.write_u64(group.0);
    hasher.write_u64(node.0);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn nodes(n: u64, zones: u64) -> BTreeMap<NodeId, Load> {
        (1..=n)
            .map(|i| {
                let zone = (zones > 0).then(|| format!("z{}", i % zones));
                (NodeId(i), Load { zone, ..Load::default() })
            })
            .collect()
    }

    #[test]
    fn replicas_and_primaries_are_spread_evenly() {
        for (n, groups) in [(5, 8), (5, 16), (3, 8), (7, 64)] {
            let mut loads = nodes(n, 0);
            for group in 1..=groups {
                let chosen = place(GroupId(group), 3, None, &mut loads).unwrap();
                assert_eq!(chosen.iter().collect::<BTreeSet<_>>().len(), 3);
            }
            let spread = |count: fn(&Load) -> usize| {
                let (least, most) =
                    (loads.values().map(count).min().unwrap(), loads.values().map(count).max().unwrap());
                most - least
            };
            assert!(spread(|l| l.replicas) <= 1, "{n} nodes, {groups} groups: {loads:?}");
            assert!(spread(|l| l.primaries) <= 1, "{n} nodes, {groups} groups: {loads:?}");
        }
    }

    #[test]
    fn replicas_of_a_group_are_in_different_zones_if_possible() {
        let mut loads = nodes(9, 3);
        for group in 1..=20 {
            let chosen = place(GroupId(group), 3, None, &mut loads).unwrap();
            let zones: BTreeSet<u64> = chosen.iter().map(|n| n.0 % 3).collect();
            assert_eq!(zones.len(), 3, "{chosen:?}");
        }
    }

    #[test]
    fn fewer_zones_than_replicas_are_used_evenly() {
        let mut loads = nodes(8, 2);
        for group in 1..=20 {
            let chosen = place(GroupId(group), 4, None, &mut loads).unwrap();
            assert_eq!(chosen.iter().filter(|n| n.0 % 2 == 0).count(), 2, "{chosen:?}");
        }
    }

    #[test]
    fn a_new_keyspace_gets_primaries_in_the_primary_zone_of_another() {
        let mut loads = nodes(3, 3);
        for group in 1..=18 {
            place(GroupId(group), 3, (group <= 9).then_some("z1"), &mut loads).unwrap();
        }
        assert_eq!(Vec::from_iter(loads.values().map(|load| load.primaries)), [12, 3, 3]);
    }

    #[test]
    fn first_primaries_are_spread_over_the_healthy_nodes_of_the_primary_zone() {
        let mut loads = nodes(10, 5);
        for group in 1..=20 {
            place(GroupId(group), 3, Some("z2"), &mut loads).unwrap();
        }
        assert_eq!((loads[&NodeId(2)].primaries, loads[&NodeId(7)].primaries), (10, 10));
        for node in [2, 7] {
            loads.get_mut(&NodeId(node)).unwrap().unsuitable = true;
        }
        let chosen = place(GroupId(21), 3, Some("z2"), &mut loads).unwrap();
        assert!(chosen.iter().all(|node| node.0 % 5 != 2), "{chosen:?}");
    }

    #[test]
    fn dead_and_draining_nodes_are_chosen_last() {
        let mut loads = nodes(4, 0);
        loads.get_mut(&NodeId(2)).unwrap().unsuitable = true;
        for group in 1..=8 {
            assert!(!place(GroupId(group), 3, None, &mut loads).unwrap().contains(&NodeId(2)));
        }
        let all = place(GroupId(9), 4, None, &mut loads).unwrap();
        assert!(all.contains(&NodeId(2)) && all[0] != NodeId(2), "{all:?}");
    }

    #[test]
    fn replicas_never_share_a_machine_even_if_the_others_are_down() {
        let mut loads = nodes(12, 0);
        for (node, load) in &mut loads {
            load.machine = Some(format!("m{}", node.0 % 3));
            load.unsuitable = node.0 % 3 == 1;
        }
        for group in 1..=20 {
            let chosen = place(GroupId(group), 3, None, &mut loads).unwrap();
            assert_eq!(chosen.iter().map(|node| node.0 % 3).collect::<BTreeSet<_>>().len(), 3, "{chosen:?}");
        }
        assert!(loads.values().all(|load| load.replicas == 5), "{loads:?}");
        assert_eq!(place(GroupId(21), 4, None, &mut loads), None);
    }

    #[test]
    fn placement_fails_with_too_few_nodes() {
        assert_eq!(place(GroupId(1), 3, None, &mut nodes(2, 0)), None);
        assert_eq!(place(GroupId(1), 0, None, &mut nodes(2, 0)), None);
    }

    #[test]
    fn placement_of_a_known_cluster_does_not_change() {
        let mut loads = nodes(5, 0);
        let placed: Vec<Vec<u64>> =
            (1..=4).map(|g| place(GroupId(g), 3, None, &mut loads).unwrap().iter().map(|n| n.0).collect()).collect();
        assert_eq!(placed, [[5, 3, 1], [4, 2, 1], [2, 3, 5], [1, 4, 3]]);
    }
}

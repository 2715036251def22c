//! Chooses the replicas to relocate and the primaries to transfer. It skips the groups that are not healthy.
//!
//! A relocation adds a learner on one node, and then removes the replica on another. Only the memory of the active
//! placement node records it. If that node changes, the next one sees a surplus replica and removes it.
//!
//! Only **suitable** nodes take part: those that are alive and not draining. `search` finds the best relocation.
//! Among equally useful changes, the lowest group id wins, which is the purpose of `Reverse` in the rankings.
//!
//! A group without a primary zone is **unconstrained**. Its primary is balanced only against other such primaries.
//! Otherwise one keyspace's primary zone would drive all other primaries out of that zone, and away from their clients.
//! Transfers still end: the unconstrained primaries settle by themselves, and the others settle around them.

mod search;

use crate::cluster_state::{ClusterState, GroupEntry};
use crate::disks::Disks;
use crate::effect::{Effect, Reason, Shift};
use crate::members::{electable_members, living_members};
use crate::stalls::Rebuild;
use crate::turn::Turn;
use crate::weights::{Totals, Weight, Weights};
use fulcrum_types::{GroupId, KeyspaceId, Mono, NodeId};
use search::Search;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A disk that was overfull receives no relocation for this many times `rebalance_after`. A replica's log and its
/// merges also take space, so a small disk can seem to have room for the replica that it has just given up.
const OVERFULL_PERIODS: u32 = 10;

/// The weights of the primaries on each node.
#[derive(Default)]
struct PrimaryTotals {
    all: Totals,
    unconstrained: Totals,
    by_keyspace: BTreeMap<KeyspaceId, Totals>,
}

impl PrimaryTotals {
    /// Returns the totals in which the group's primary counts.
    fn containing(&mut self, group: &GroupEntry) -> impl Iterator<Item = &mut Totals> {
        let unconstrained = group.primary_zone.is_none().then_some(&mut self.unconstrained);
        [&mut self.all, self.by_keyspace.entry(group.keyspace).or_default()].into_iter().chain(unconstrained)
    }

    /// Ranks a transfer, if it is useful. One that also evens out its own keyspace comes first, so that the keyspace
    /// which crowds a node gives way.
    fn rank(&self, group: &GroupEntry, shift: Shift, weight: Weight) -> Option<(bool, i64)> {
        let competing = if group.primary_zone.is_some() { &self.all } else { &self.unconstrained };
        let gain = competing.gain(shift.from, shift.to, weight)?;
        let evens_keyspace = self.by_keyspace[&group.keyspace].gain(shift.from, shift.to, weight).is_some();
        Some((evens_keyspace, gain))
    }
}

/// The part of placement that evens out the nodes. It keeps its measurements and relocations between steps.
#[derive(Clone, Debug, Default)]
pub(crate) struct Balancer {
    weights: Weights,
    /// The relocations in progress.
    pub(crate) relocations: BTreeMap<GroupId, Shift>,
    /// Live nodes that are not draining.
    suitable_nodes: BTreeSet<NodeId>,
    /// When the disk of each node was last overfull, if that is recent.
    last_overfull: BTreeMap<NodeId, Mono>,
    /// Since when the cluster has been unbalanced, with the same suitable nodes.
    unbalanced_since: Option<Mono>,
    /// Whether the last step found a useful relocation, or one was in progress.
    pub(crate) unbalanced: bool,
}

impl Balancer {
    /// Records the measurements. Forgets relocations that are complete, stalled, not applied or on an unsuitable node.
    pub(crate) fn observe(
        &mut self,
        now: Mono,
        cluster_state: &ClusterState,
        disks: &Disks,
        stalled: &BTreeSet<Rebuild>,
    ) {
        self.weights.observe(now, cluster_state, disks);

        // A node that joins or fails restarts the wait of `rebalance_after`.
        let nodes = cluster_state.nodes.iter().filter(|(_, node)| node.alive && !node.draining);
        let suitable_nodes: BTreeSet<NodeId> = nodes.map(|(id, _)| *id).collect();
        if suitable_nodes != self.suitable_nodes {
            self.suitable_nodes = suitable_nodes;
            self.unbalanced_since = None;
        }

        // A relocation continues only while its group has exactly one extra replica, and needs no repair or move.
        self.relocations.retain(|id, shift| !stalled.contains(&Rebuild { group: *id, node: shift.to }));
        self.relocations.retain(|id, shift| {
            cluster_state.groups.get(id).is_some_and(|group| {
                let replicas = &group.configuration.replicas;
                let running = replicas.contains(&shift.from) && replicas.contains(&shift.to);
                let healthy = replicas.len() == group.wanted + 1
                    && replicas.iter().all(|node| self.suitable_nodes.contains(node));
                let staying = replicas.iter().copied().filter(|node| *node != shift.from);
                let on_distinct_machines = cluster_state.machines(staying) == group.wanted;
                let is_wanted = cluster_state.settings.relocates() && !cluster_state.must_move(group);
                running && healthy && on_distinct_machines && is_wanted
            })
        });
    }

    /// Starts at most `max_starts` relocations, if the cluster has been unbalanced for `rebalance_after`. The relief of
    /// an overfull disk starts at once.
    pub(crate) fn relocate(&mut self, now: Mono, turn: &mut Turn, mut max_starts: usize, effects: &mut Vec<Effect>) {
        let pause = turn.cluster_state.settings.rebalance_after * OVERFULL_PERIODS;
        self.last_overfull.retain(|_, seen_at| now.since(*seen_at) < pause);
        self.last_overfull.extend(turn.loads.iter().filter(|(_, load)| load.is_overfull).map(|(node, _)| (*node, now)));

        // Wait until the imbalance has lasted, so that a restart of a node moves no data.
        let mut next = self.best_relocation(turn);
        self.unbalanced = next.is_some() || !self.relocations.is_empty();
        if !self.unbalanced {
            // Splits can hide an imbalance.
            if turn.splitting.is_empty() {
                self.unbalanced_since = None;
            }
            return;
        }

        let unbalanced_since = *self.unbalanced_since.get_or_insert(now);
        let has_lasted = now.since(unbalanced_since) >= turn.cluster_state.settings.rebalance_after;

        // If the best relocation must wait, all others wait too. A worse one might have to be corrected later.
        while let Some(shift) = next
            && max_starts > 0
            && (has_lasted || turn.disks.of(shift.from).is_overfull())
            && !turn.changed_groups.contains(&shift.group)
            && turn.copies.may_send(shift.group)
            && turn.may_receive(shift.to)
        {
            max_starts -= 1;
            self.relocations.insert(shift.group, shift);
            turn.add(shift.group, shift.to, Reason::Rebalance, effects);
            turn.disks.remove_replica(shift.group, shift.from);
            next = self.best_relocation(turn);
        }
    }

    /// Forgets the relocations that are still copying. The next step removes their learners as surplus replicas.
    pub(crate) fn cancel_copies(&mut self, cluster_state: &ClusterState) {
        self.relocations.retain(|id, shift| cluster_state.groups[id].configuration.is_in_sync(shift.to));
        self.unbalanced_since = None;
    }

    /// Whether a group has exactly its replicas, all in sync on suitable nodes, in its zones and on distinct machines,
    /// and a primary if it needs one.
    fn is_healthy(&self, cluster_state: &ClusterState, group: &GroupEntry) -> bool {
        let configuration = &group.configuration;
        let is_working = |node: &NodeId| self.suitable_nodes.contains(node) && configuration.is_in_sync(*node);
        let is_complete = configuration.replicas.len() == group.wanted && configuration.replicas.iter().all(is_working);
        is_complete && !group.is_unfounded() && !cluster_state.lacks_machines(group) && !cluster_state.must_move(group)
    }

    /// Finds the best relocation of a healthy group. Relocations in progress count as complete.
    fn best_relocation(&self, turn: &Turn) -> Option<Shift> {
        let cluster_state = turn.cluster_state;
        if !cluster_state.settings.relocates() {
            return None;
        }

        let mut totals = self.weights.totals_by_capacity(cluster_state, &self.suitable_nodes);
        let mut unconstrained = totals.clone();
        for (id, group) in &cluster_state.groups {
            let weight = self.weights.of_replica(*id);
            let shift = self.relocations.get(id);
            let stays = |node: &&NodeId| shift.is_none_or(|shift| ![shift.from, shift.to].contains(node));
            for node in group.configuration.replicas.iter().filter(stays).chain(shift.map(|shift| &shift.to)) {
                totals.add(*node, weight);
                if group.primary_zone.is_none() {
                    unconstrained.add(*node, weight);
                }
            }
        }

        // Relocations wait for each other, but not for the repair of another group, which may never end.
        let is_relocating = |node: &NodeId| self.relocations.values().any(|shift| shift.to == *node);
        let targets =
            self.suitable_nodes.iter().copied().filter(|node| !turn.receiving.contains(node) || is_relocating(node));
        let targets = targets.filter(|node| !self.last_overfull.contains_key(node));

        let mut search = Search::new(turn, &totals, &unconstrained, targets);
        for (id, group) in &cluster_state.groups {
            if self.may_rebalance(*id, turn) && self.is_healthy(cluster_state, group) {
                search.consider(*id, group, self.weights.of_replica(*id));
            }
        }
        search.best()
    }

    /// Whether the group takes part in neither a split nor a relocation.
    fn may_rebalance(&self, id: GroupId, turn: &Turn) -> bool {
        !turn.splitting.contains(&id) && !self.relocations.contains_key(&id)
    }

    /// Returns the members to which balancing may transfer the primary role of `from`.
    fn possible_primaries(
        &self,
        cluster_state: &ClusterState,
        group: &GroupEntry,
        from: NodeId,
    ) -> impl Iterator<Item = NodeId> {
        let in_zone = move |node: NodeId| cluster_state.is_in_primary_zone(group, node);
        // A primary that will return to its zone must not take a detour.
        let will_return = !in_zone(from) && electable_members(cluster_state, group).any(in_zone);
        let stays = |node: &NodeId| self.suitable_nodes.contains(node) && !cluster_state.is_outside(group, *node);
        electable_members(cluster_state, group)
            .filter(move |to| stays(to) && in_zone(*to) == in_zone(from) && !will_return)
    }

    /// Finds up to `count` transfers that most improve the balance of primaries. No transfer enters or leaves a
    /// primary zone.
    pub(crate) fn best_transfers(&self, turn: &Turn, count: usize) -> Vec<Shift> {
        let cluster_state = turn.cluster_state;

        // Sum the weights of the primaries on each node, and list the possible transfers.
        let mut totals = PrimaryTotals::default();
        let mut shifts = Vec::new();
        for (id, group) in &cluster_state.groups {
            let Some(from) = group.configuration.primary else {
                continue;
            };
            totals.containing(group).for_each(|totals| totals.add(from, self.weights.of_primary(*id)));
            let required_members = group.wanted.min(group.configuration.replicas.len());
            let is_complete = living_members(cluster_state, group).count() >= required_members;
            if is_complete && self.may_rebalance(*id, turn) && cluster_state.is_alive(from) {
                let successors = self.possible_primaries(cluster_state, group, from);
                shifts.extend(successors.map(|to| Shift { group: *id, from, to }));
            }
        }

        // The gains depend on the complete sums, so the ranking needs a second pass.
        let mut chosen = Vec::new();
        while chosen.len() < count {
            let ranked = shifts.iter().filter_map(|shift| {
                let group = &cluster_state.groups[&shift.group];
                let rank = totals.rank(group, *shift, self.weights.of_primary(shift.group))?;
                Some((rank, Reverse(shift.group), *shift))
            });
            let Some((_, _, best)) = ranked.max() else { break };
            for totals in totals.containing(&cluster_state.groups[&best.group]) {
                totals.shift(best.from, best.to, self.weights.of_primary(best.group));
            }
            shifts.retain(|shift| shift.group != best.group);
            chosen.push(best);
        }
        chosen
    }
}

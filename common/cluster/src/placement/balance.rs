//! Chooses the replicas to relocate and the primaries to transfer in a healthy cluster.
//!
//! A relocation adds a learner on one node, and then removes the replica on another. Only the memory of the active
//! placement node records it. If that node changes, the next one sees a surplus replica and removes it.
//!
//! Only **fit** nodes take part: those that are alive and not draining. A relocation is useful if it lowers the
//! [`crowding`] of its group in one zone, or else evens out the [`Weights`] on the nodes. Among equally useful changes,
//! the lowest group id wins, which is the purpose of `Reverse` in the rankings.

use crate::placement::assessment::{learners, living_members};
use crate::placement::choose::{Load, crowding, shares_machine};
use crate::placement::cluster_state::{ClusterState, GroupEntry};
use crate::placement::weights::{Totals, Weights};
use fulcrum_types::{GroupId, Mono, NodeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A replica or a primary role that changes its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Shift {
    pub(crate) group: GroupId,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
}

/// Orders relocations by their benefit. The fields are compared in this order, and a higher rank is better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// How much wider the group is spread over zones.
    zone_gain: usize,
    /// See [`Totals::gain`].
    balance_gain: Option<i64>,
    /// A backup is preferred, because it needs no transfer of the primary role.
    moves_backup: bool,
}

/// The part of placement that evens out the nodes. It keeps its measurements and relocations between steps.
#[derive(Clone, Debug, Default)]
pub(crate) struct Balancer {
    weights: Weights,
    /// The relocations in progress.
    pub(crate) relocations: BTreeMap<GroupId, Shift>,
    /// Live nodes that are not draining.
    fit_nodes: BTreeSet<NodeId>,
    /// Since when the cluster has been healthy and unbalanced, with the same fit nodes.
    unbalanced_since: Option<Mono>,
    /// Whether the last step found a useful relocation, or one was in progress.
    pub(crate) unbalanced: bool,
}

impl Balancer {
    /// Records the measurements. Forgets relocations that are complete, were not applied or involve an unfit node.
    pub(crate) fn observe(&mut self, now: Mono, cluster_state: &ClusterState) {
        self.weights.observe(now, cluster_state);

        // A node that joins or fails restarts the wait of `rebalance_after`.
        let nodes = cluster_state.nodes.iter().filter(|(_, node)| node.alive && !node.draining);
        let fit_nodes: BTreeSet<NodeId> = nodes.map(|(id, _)| *id).collect();
        if fit_nodes != self.fit_nodes {
            self.fit_nodes = fit_nodes;
            self.unbalanced_since = None;
        }

        // A relocation continues only while its group has exactly one extra replica, and needs no repair.
        self.relocations.retain(|id, shift| {
            cluster_state.groups.get(id).is_some_and(|group| {
                let replicas = &group.configuration.replicas;
                let running = replicas.contains(&shift.from) && replicas.contains(&shift.to);
                let healthy =
                    replicas.len() == group.wanted + 1 && replicas.iter().all(|node| self.fit_nodes.contains(node));
                let staying = replicas.iter().copied().filter(|node| *node != shift.from);
                let on_distinct_machines = cluster_state.machines(staying) == group.wanted;
                running && healthy && on_distinct_machines && cluster_state.settings.relocates()
            })
        });
    }

    /// Starts at most `max_starts` relocations, if the cluster has been healthy and unbalanced for `rebalance_after`.
    /// Skips the groups in `busy`.
    pub(crate) fn relocate(
        &mut self,
        now: Mono,
        cluster_state: &ClusterState,
        busy: &BTreeSet<GroupId>,
        max_starts: usize,
    ) -> Vec<Shift> {
        // Wait until the imbalance has lasted, so that a restart of a node moves no data.
        let mut next = self.best_relocation(cluster_state);
        self.unbalanced = next.is_some() || !self.relocations.is_empty();
        if !self.unbalanced || !self.is_healthy(cluster_state) {
            self.unbalanced_since = None;
            return Vec::new();
        }

        let unbalanced_since = *self.unbalanced_since.get_or_insert(now);
        if now.since(unbalanced_since) < cluster_state.settings.rebalance_after {
            return Vec::new();
        }

        // A node receives only one replica at a time.
        let groups = cluster_state.groups.values();
        let mut receiving: BTreeSet<NodeId> = groups.flat_map(|group| learners(cluster_state, group)).collect();
        let mut started = Vec::new();
        // If the best relocation must wait, all others wait too. A worse one might have to be corrected later.
        while let Some(shift) = next
            && started.len() < max_starts
            && !busy.contains(&shift.group)
            && !receiving.contains(&shift.to)
        {
            receiving.insert(shift.to);
            self.relocations.insert(shift.group, shift);
            started.push(shift);
            next = self.best_relocation(cluster_state);
        }
        started
    }

    /// Whether every group has exactly its replicas, all in sync on fit nodes, and a primary if it needs one.
    /// Relocations do not count.
    fn is_healthy(&self, cluster_state: &ClusterState) -> bool {
        cluster_state.groups.iter().all(|(id, group)| {
            let configuration = &group.configuration;
            let learner = self.relocations.get(id).map(|shift| shift.to);
            let others = || configuration.replicas.iter().filter(|node| Some(**node) != learner);
            let in_sync = others().all(|node| self.fit_nodes.contains(node) && configuration.is_in_sync(*node));
            (configuration.primary.is_some() || group.is_leaderless()) && in_sync && others().count() == group.wanted
        })
    }

    /// Finds the relocation that most improves the spread over zones or, failing that, the balance. No relocation
    /// narrows the spread over zones. Relocations in progress count as complete.
    fn best_relocation(&self, cluster_state: &ClusterState) -> Option<Shift> {
        if !cluster_state.settings.relocates() {
            return None;
        }

        // Sum the weights on each node, without the replicas that relocations are replacing.
        let mut totals = Totals::default();
        for (id, group) in &cluster_state.groups {
            let replaced = self.relocations.get(id).map(|shift| shift.from);
            for node in group.configuration.replicas.iter().filter(|node| Some(**node) != replaced) {
                totals.add(*node, self.weights.of_replica(*id));
            }
        }

        // Each group proposes its best relocation, and the best of these wins.
        let loads = cluster_state.loads();
        let lightest = totals.lightest(self.fit_nodes.iter().copied())?;
        cluster_state
            .groups
            .iter()
            .filter(|(id, group)| self.may_rebalance(**id, group) && !cluster_state.lacks_machines(group))
            .filter_map(|(id, _)| self.best_of_group(cluster_state, &loads, &totals, lightest, *id))
            .max()
            .map(|(_, Reverse(shift))| shift)
    }

    /// Returns the best relocation within one group.
    fn best_of_group(
        &self,
        cluster_state: &ClusterState,
        loads: &BTreeMap<NodeId, Load>,
        totals: &Totals,
        lightest: NodeId,
        id: GroupId,
    ) -> Option<(Rank, Reverse<Shift>)> {
        let group = &cluster_state.groups[&id];
        let weight = self.weights.of_replica(id);
        let configuration = &group.configuration;
        let primary_zone = group.primary_zone.as_deref();

        let mut best = None;
        for from in configuration.replicas.iter().copied().filter(|node| self.fit_nodes.contains(node)) {
            let others: Vec<NodeId> = configuration.replicas.iter().copied().filter(|node| *node != from).collect();
            let crowding_before = crowding(primary_zone, loads, &others, from);

            // If not even the lightest node improves the balance, no node does.
            if crowding_before == 0 && totals.gain(weight, from, lightest).is_none() {
                continue;
            }

            // Rank each possible destination. One with more crowding is excluded, whatever its gain in balance.
            for to in self.fit_nodes.iter().copied().filter(|to| !shares_machine(loads, &others, *to)) {
                let gain = totals.gain(weight, from, to);
                let is_useless = gain.is_none() && crowding_before == 0;
                if is_useless || group.involves(to) || !cluster_state.measured.fits(id, to) {
                    continue;
                }

                let Some(zone_gain) = crowding_before.checked_sub(crowding(primary_zone, loads, &others, to)) else {
                    continue;
                };
                if zone_gain > 0 || gain.is_some() {
                    let rank =
                        Rank { zone_gain, balance_gain: gain, moves_backup: configuration.primary != Some(from) };
                    best = best.max(Some((rank, Reverse(Shift { group: id, from, to }))));
                }
            }
        }
        best
    }

    /// Whether the group takes part in neither a slot move nor a relocation.
    fn may_rebalance(&self, id: GroupId, group: &GroupEntry) -> bool {
        !group.moving && !self.relocations.contains_key(&id)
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
        let will_return = !in_zone(from) && living_members(cluster_state, group).any(in_zone);
        living_members(cluster_state, group)
            .filter(move |to| self.fit_nodes.contains(to) && in_zone(*to) == in_zone(from) && !will_return)
    }

    /// Finds the primary transfer that most improves the balance of primaries. No transfer enters or leaves a
    /// primary zone.
    pub(crate) fn best_transfer(&self, cluster_state: &ClusterState) -> Option<Shift> {
        // Sum the weights of the primaries on each node, and list the possible transfers.
        let mut totals = Totals::default();
        let mut shifts = Vec::new();
        for (id, group) in &cluster_state.groups {
            let Some(from) = group.configuration.primary else {
                continue;
            };
            totals.add(from, self.weights.of_primary(*id));
            if self.may_rebalance(*id, group) && cluster_state.is_alive(from) {
                let successors = self.possible_primaries(cluster_state, group, from);
                shifts.extend(successors.map(|to| Shift { group: *id, from, to }));
            }
        }

        // The gains depend on the complete sums, so the ranking needs a second pass.
        let ranked = shifts.into_iter().filter_map(|shift| {
            let gain = totals.gain(self.weights.of_primary(shift.group), shift.from, shift.to)?;
            Some((gain, Reverse(shift.group), shift))
        });
        ranked.max().map(|(_, _, shift)| shift)
    }
}

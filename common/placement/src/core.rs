//! Decides which replicas to add, remove or release, and which primaries to transfer.

use crate::assessment::{Rebuild, learners, living_members, rebuilds_of};
use crate::choose::{Load, best, crowding, zone_counts};
use crate::cluster_state::{ClusterState, GroupEntry};
use fulcrum_types::{ConfigVersion, Epoch, GroupId, Mono, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of replicas that a group may have beyond its replication factor. The limit holds even if more nodes
/// die during a rebuild.
const MORE_AT_MOST: usize = 2;
/// A transfer of the primary role that has not completed after this time counts as failed.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(10);
/// How long a rebuild counts towards the limit of concurrent rebuilds. A slower rebuild continues, but no longer blocks
/// new ones.
const REBUILD_COUNTS_FOR: Duration = Duration::from_secs(1800);

/// A change that the caller must carry out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Changes the cluster map and the group's configuration in one compare-and-swap.
    Place {
        /// The group.
        group: GroupId,
        /// [Store version](fulcrum_types::GroupConfiguration::store_version) of the configuration on which the decision
        /// is based.
        expected: ConfigVersion,
        /// Nodes that keep the group's data. This list is written to the cluster map.
        placed: Vec<NodeId>,
        /// Nodes that have a replica of the group. This list is written to the group's configuration.
        replicas: Vec<NodeId>,
        /// Reason for the change.
        reason: Reason,
    },
    /// Asks the primary to transfer its role.
    HandOver {
        /// The group.
        group: GroupId,
        /// The current primary.
        from: NodeId,
        /// The successor, a member of the in-sync set.
        to: NodeId,
    },
}

/// Why the replicas of a group change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// Adds a replica, because another one is lost or leaving.
    Rebuild,
    /// Removes a replica that the group no longer needs.
    Remove,
    /// Lets a node delete data of a replica that no longer belongs to the group.
    Release,
}

impl Reason {
    /// The reason's name in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Reason::Rebuild => "rebuild",
            Reason::Remove => "remove",
            Reason::Release => "release",
        }
    }
}

/// Why placement cannot start rebuilds for under-replicated groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RebuildBlocked {
    /// At least half of the nodes that hold replicas count as down, because they have no lease at the metadata store.
    /// This indicates a larger outage, not the loss of individual nodes.
    TooManyGone {
        /// Number of nodes that hold replicas and count as down.
        gone: usize,
        /// Number of nodes that hold replicas.
        of: usize,
    },
    /// No suitable live node is available for a new replica of these groups.
    NoRoom {
        /// The groups.
        groups: Vec<GroupId>,
    },
}

#[derive(Clone, Copy, Debug)]
struct Moving {
    group: GroupId,
    to: NodeId,
    since: Mono,
}

/// The placement state machine. It keeps only the results of its last step and some timers, such as how long each node
/// has had no lease.
#[derive(Clone, Debug)]
pub struct Placement {
    /// Maximum time between two steps. After a longer gap, placement resets the timers that measure how long each node
    /// has had no lease.
    gap_max: Duration,
    looked: Option<Mono>,
    gone: BTreeMap<NodeId, Mono>,
    epochs: BTreeMap<GroupId, Epoch>,
    /// Time of the last observed failover of any group.
    failed_over: Option<Mono>,
    rebuilding: BTreeMap<Rebuild, Mono>,
    rebuilt: Vec<Rebuild>,
    moving: Option<Moving>,
    next_move: Mono,
    rebuild_blocked: Option<RebuildBlocked>,
}

impl Placement {
    /// Creates a state machine that has observed nothing yet. The caller must call [`Placement::step`] at least once
    /// per `gap_max`.
    #[must_use]
    pub fn new(gap_max: Duration) -> Self {
        Self {
            gap_max,
            looked: None,
            gone: BTreeMap::new(),
            epochs: BTreeMap::new(),
            failed_over: None,
            rebuilding: BTreeMap::new(),
            rebuilt: Vec::new(),
            moving: None,
            next_move: Mono::default(),
            rebuild_blocked: None,
        }
    }

    /// Why the last step could not start rebuilds for under-replicated groups. `None` if nothing blocked them.
    #[must_use]
    pub fn rebuild_blocked(&self) -> Option<&RebuildBlocked> {
        self.rebuild_blocked.as_ref()
    }

    /// Rebuilds that were completed between the last two steps.
    #[must_use]
    pub fn rebuilt(&self) -> &[Rebuild] {
        &self.rebuilt
    }

    /// Evaluates a cluster state and returns the necessary changes. If the caller does not carry out a change, a later
    /// step returns it again.
    pub fn step(&mut self, now: Mono, cluster_state: &ClusterState, effects: &mut Vec<Effect>) {
        self.note_nodes(now, cluster_state);
        self.note_epochs(now, cluster_state);
        self.note_rebuilds(now, cluster_state);
        let mut turn = Turn::new(self.leaving(now, cluster_state), cluster_state);
        turn.release(effects);
        turn.remove(effects);
        self.rebuild(now, &mut turn, effects);
        self.hand_over(now, &turn, effects);
        self.looked = Some(now);
    }

    /// Records when each dead node was first seen without a lease. A gap between steps longer than `gap_max` resets
    /// these times.
    fn note_nodes(&mut self, now: Mono, cluster_state: &ClusterState) {
        if self.looked.is_none_or(|looked| now.since(looked) > self.gap_max) {
            self.gone.clear();
        }
        self.gone
            .retain(|node, _| cluster_state.nodes.get(node).is_some_and(|n| !n.alive));
        for (node, _) in cluster_state.nodes.iter().filter(|(_, n)| !n.alive) {
            self.gone.entry(*node).or_insert(now);
        }
    }

    /// Detects failovers. A new epoch counts as a failover unless placement itself requested the transfer. The first
    /// step counts every group as failed over.
    fn note_epochs(&mut self, now: Mono, cluster_state: &ClusterState) {
        self.epochs.retain(|group, _| cluster_state.groups.contains_key(group));
        for (id, group) in &cluster_state.groups {
            let c = &group.configuration;
            let moved = self.moving.is_some_and(|m| m.group == *id && Some(m.to) == c.primary);
            if self.epochs.insert(*id, c.epoch) != Some(c.epoch) && !moved {
                self.failed_over = Some(now);
            }
        }
        let over = |m: &mut Moving| {
            let primary = cluster_state.groups.get(&m.group).and_then(|g| g.configuration.primary);
            primary.is_none_or(|p| p == m.to) || now.since(m.since) > HAND_OVER_WITHIN
        };
        self.moving.take_if(over);
    }

    fn note_rebuilds(&mut self, now: Mono, cluster_state: &ClusterState) {
        let running = cluster_state.groups.iter().flat_map(|(group, entry)| {
            let rebuilt = rebuilds_of(cluster_state, entry);
            rebuilt.map(|node| Rebuild { group: *group, node })
        });
        let running: BTreeSet<Rebuild> = running.collect();
        let in_sync = |r: &&Rebuild| {
            let entry = cluster_state.groups.get(&r.group);
            entry.is_some_and(|entry| entry.configuration.is_in_sync(r.node))
        };
        self.rebuilt = self.rebuilding.keys().filter(in_sync).copied().collect();
        self.rebuilding.retain(|rebuild, _| running.contains(rebuild));
        for rebuild in running {
            self.rebuilding.entry(rebuild).or_insert(now);
        }
    }

    /// Returns the nodes that must give up all their replicas: draining nodes, and nodes that have had no lease for
    /// `rebuild_after`.
    fn leaving(&self, now: Mono, cluster_state: &ClusterState) -> BTreeSet<NodeId> {
        let long = |since: &Mono| now.since(*since) >= cluster_state.settings.rebuild_after;
        let gone = self.gone.iter().filter(|(_, since)| long(since)).map(|(node, _)| *node);
        let draining = cluster_state
            .nodes
            .iter()
            .filter(|(_, n)| n.draining)
            .map(|(node, _)| *node);
        gone.chain(draining).collect()
    }

    fn rebuild(&mut self, now: Mono, turn: &mut Turn, effects: &mut Vec<Effect>) {
        self.rebuild_blocked = turn.too_many_gone();
        if self.rebuild_blocked.is_some() {
            return;
        }
        let counts = |since: &&Mono| now.since(**since) < REBUILD_COUNTS_FOR;
        let running = self.rebuilding.values().filter(counts).count();
        let room = turn.cluster_state.settings.rebuilds.saturating_sub(running);
        let no_room = turn.rebuild(room, effects);
        if !no_room.is_empty() {
            self.rebuild_blocked = Some(RebuildBlocked::NoRoom { groups: no_room });
        }
    }

    /// Starts a primary transfer, unless one is already in progress. Moving primaries off draining nodes takes priority
    /// over balancing the number of primaries per node.
    fn hand_over(&mut self, now: Mono, turn: &Turn, effects: &mut Vec<Effect>) {
        if self.moving.is_some() {
            return;
        }
        let may_balance = self.may_balance(now, turn);
        let chosen = turn.primary_that_must_go();
        let chosen = chosen.or_else(|| turn.uneven_primary().filter(|_| may_balance));
        let Some((group, from, to)) = chosen else { return };
        self.moving = Some(Moving { group, to, since: now });
        self.next_move = now + turn.cluster_state.settings.rebalance_interval;
        effects.push(Effect::HandOver { group, from, to });
    }

    /// Whether placement may transfer a primary to balance the load. There must be no recent failover, no
    /// under-replicated group and no change in this step. Also, `rebalance_interval` must have passed since the last
    /// transfer.
    fn may_balance(&self, now: Mono, turn: &Turn) -> bool {
        let settings = &turn.cluster_state.settings;
        let cooled_down = self
            .failed_over
            .is_none_or(|at| now.since(at) >= settings.failover_cooldown);
        cooled_down && turn.is_quiet() && now >= self.next_move && !settings.rebalance_interval.is_zero()
    }
}

/// Working state of one placement step: the nodes whose replicas must move, and the decisions made so far.
struct Turn<'a> {
    cluster_state: &'a ClusterState,
    leaving: BTreeSet<NodeId>,
    loads: BTreeMap<NodeId, Load>,
    /// Groups that this step already changes. Further changes to them wait for the next step.
    touched: BTreeSet<GroupId>,
}

impl<'a> Turn<'a> {
    fn new(leaving: BTreeSet<NodeId>, cluster_state: &'a ClusterState) -> Self {
        Self {
            cluster_state,
            leaving,
            loads: cluster_state.loads(),
            touched: BTreeSet::new(),
        }
    }

    fn place(
        &mut self,
        id: GroupId,
        placed: Vec<NodeId>,
        replicas: Vec<NodeId>,
        reason: Reason,
        effects: &mut Vec<Effect>,
    ) {
        self.touched.insert(id);
        effects.push(Effect::Place {
            group: id,
            expected: self.cluster_state.groups[&id].configuration.store_version(),
            placed,
            replicas,
            reason,
        });
    }

    /// Lets nodes delete a group's data once they are neither replicas of the group nor in its in-sync set.
    fn release(&mut self, effects: &mut Vec<Effect>) {
        for (id, group) in &self.cluster_state.groups {
            let c = &group.configuration;
            let kept = |node: &NodeId| c.replicas.contains(node) || c.is_in_sync(*node);
            let placed: Vec<NodeId> = group.placed.iter().copied().filter(kept).collect();
            if placed.len() < group.placed.len() {
                self.place(*id, placed, c.replicas.clone(), Reason::Release, effects);
            }
        }
    }

    /// Removes replicas that are not needed, at most one per group and step.
    fn remove(&mut self, effects: &mut Vec<Effect>) {
        for (id, group) in &self.cluster_state.groups {
            if self.touched.contains(id) {
                continue;
            }
            let Some(node) = self.needless(group) else { continue };
            let c = &group.configuration;
            let replicas: Vec<NodeId> = c.replicas.iter().copied().filter(|n| *n != node).collect();
            let goes = |n: &NodeId| *n == node && !c.is_in_sync(*n);
            let placed = group.placed.iter().copied().filter(|n| !goes(n)).collect();
            self.place(*id, placed, replicas, Reason::Remove, effects);
        }
    }

    /// Finds a replica that can be removed. A replica qualifies if it [is replaced](Self::is_replaced), or if at least
    /// `wanted` other replicas are in sync on live nodes that are not draining.
    fn needless(&self, group: &GroupEntry) -> Option<NodeId> {
        let c = &group.configuration;
        if c.replicas.len() <= group.wanted {
            return None;
        }
        let primary = c.primary?;
        let zones = zone_counts(c.replicas.iter().filter_map(|node| self.cluster_state.zone(*node)));
        let whole_without = |node: NodeId| {
            let staying = living_members(self.cluster_state, group).filter(|n| *n != node && !self.leaving.contains(n));
            staying.count() >= group.wanted
        };
        let can_leave = |node: NodeId| whole_without(node) || self.is_replaced(group, node);
        let candidates = c.replicas.iter().copied();
        let candidates = candidates.filter(|node| *node != primary && can_leave(*node));
        candidates.max_by_key(|node| {
            let crowded = self.cluster_state.zone(*node).and_then(|zone| zones.get(zone)).copied();
            let (gone, leaving) = (!self.cluster_state.is_alive(*node), self.leaving.contains(node));
            let load = self.loads.get(node).map_or(0, |load| load.replicas);
            (leaving, gone, !c.is_in_sync(*node), crowded.unwrap_or(0), load, *node)
        })
    }

    /// Whether placement can remove the voter on `node` even though other voters are dead. `node` must be draining, or
    /// must have had no lease for `rebuild_after`. At least `wanted` voters must remain, and they must tolerate as many
    /// further failures as before the removal. Placement does not wait for the other dead voters to be replaced,
    /// because the group would only keep an even number of voters for longer.
    fn is_replaced(&self, group: &GroupEntry, node: NodeId) -> bool {
        let c = &group.configuration;
        if !group.is_voting() || !self.leaving.contains(&node) || !c.is_in_sync(node) {
            return false;
        }
        let mut voters: Vec<NodeId> = c.in_sync.iter().map(|m| m.node).collect();
        voters.retain(|voter| c.replicas.contains(voter));
        let usual = group.wanted.saturating_sub(1) / 2;
        let now = self.survivable(&voters).unwrap_or(0).min(usual);
        voters.retain(|voter| *voter != node);
        voters.len() >= group.wanted && self.survivable(&voters).is_some_and(|left| left >= now)
    }

    /// Number of further failures that these voters can tolerate. `None` if they have no live majority.
    fn survivable(&self, voters: &[NodeId]) -> Option<usize> {
        let alive = voters.iter().filter(|node| self.cluster_state.is_alive(**node)).count();
        alive.checked_sub(voters.len() / 2 + 1)
    }

    fn too_many_gone(&self) -> Option<RebuildBlocked> {
        let holds = |node: &NodeId| self.loads.get(node).is_some_and(|load| load.replicas > 0);
        let holders: Vec<NodeId> = self.cluster_state.nodes.keys().copied().filter(holds).collect();
        let gone = holders
            .iter()
            .filter(|node| !self.cluster_state.is_alive(**node))
            .count();
        (gone > 0 && gone * 2 >= holders.len()).then_some(RebuildBlocked::TooManyGone {
            gone,
            of: holders.len(),
        })
    }

    /// Adds a replacement replica to each group that has a replica on a draining or long-dead node. Starts at most
    /// `room` rebuilds, and handles the groups with the fewest live members first. Returns the groups for which no
    /// suitable node is left.
    fn rebuild(&mut self, mut room: usize, effects: &mut Vec<Effect>) -> Vec<GroupId> {
        let cluster_state = self.cluster_state;
        let mut receiving: BTreeSet<NodeId> = cluster_state
            .groups
            .values()
            .flat_map(|g| learners(cluster_state, g))
            .collect();
        let mut short: Vec<(usize, GroupId)> = cluster_state
            .groups
            .iter()
            .filter(|(id, group)| self.is_short(group) && !self.touched.contains(id))
            .map(|(id, group)| (living_members(cluster_state, group).count(), *id))
            .collect();
        short.sort_unstable();
        let mut no_room = Vec::new();
        for (_, id) in short {
            let group = &cluster_state.groups[&id];
            let staying: Vec<NodeId> = self.staying(group).collect();
            let may =
                |node: NodeId| cluster_state.is_alive(node) && !self.leaving.contains(&node) && !group.involves(node);
            let Some(ideal) = best(id, &self.loads, &staying, may) else {
                no_room.push(id);
                continue;
            };
            // Spreading over zones matters more than speed. If all candidates in the best zone are already receiving a
            // replica, the group waits for one of them.
            let crowd = |node: NodeId| crowding(&self.loads, &staying, node);
            let free = |node: NodeId| may(node) && !receiving.contains(&node) && crowd(node) == crowd(ideal);
            let Some(node) = best(id, &self.loads, &staying, free).filter(|_| room > 0) else {
                continue;
            };
            room -= 1;
            receiving.insert(node);
            if let Some(load) = self.loads.get_mut(&node) {
                load.replicas += 1;
            }
            let with = |nodes: &[NodeId]| nodes.iter().copied().chain([node]).collect();
            let (placed, replicas) = (with(&group.placed), with(&group.configuration.replicas));
            self.place(id, placed, replicas, Reason::Rebuild, effects);
        }
        no_room
    }

    /// Replicas that stay in the group, including those on nodes that have had no lease for less than `rebuild_after`.
    fn staying(&self, group: &GroupEntry) -> impl Iterator<Item = NodeId> {
        let replicas = group.configuration.replicas.iter().copied();
        replicas.filter(|node| !self.leaving.contains(node) || self.is_vouched_for(group, *node))
    }

    /// Whether the replica on `node` is still in sync although the node has lost its lease. Being in sync shows that
    /// the primary can still reach the replica, so the replica needs no rebuild. Always false for draining nodes. Also
    /// false in `raft` and `paxos`, where dead voters stay in the in-sync set.
    fn is_vouched_for(&self, group: &GroupEntry, node: NodeId) -> bool {
        !group.is_voting() && !self.cluster_state.is_draining(node) && group.configuration.is_in_sync(node)
    }

    /// Whether the group needs another replica and has a live primary that can bring the new replica up to date. In
    /// `raft` and `paxos`, the primary also needs a live majority.
    fn is_short(&self, group: &GroupEntry) -> bool {
        let c = &group.configuration;
        let voters: Vec<NodeId> = c.in_sync.iter().map(|m| m.node).collect();
        let able = !group.is_voting() || self.survivable(&voters).is_some();
        let led = able && c.primary.is_some_and(|primary| self.cluster_state.is_alive(primary));
        led && self.staying(group).count() < group.wanted && c.replicas.len() < group.wanted + MORE_AT_MOST
    }

    /// Whether no group is under-replicated and this step changes no group.
    fn is_quiet(&self) -> bool {
        let whole = |g: &GroupEntry| {
            living_members(self.cluster_state, g).count() >= g.wanted.min(g.configuration.replicas.len())
        };
        self.touched.is_empty() && self.cluster_state.groups.values().all(whole)
    }

    fn led(&self, node: NodeId) -> usize {
        self.loads.get(&node).map_or(0, |load| load.firsts)
    }

    /// In-sync members that can take over the primary role from `from`.
    fn successors(&self, group: &GroupEntry, from: NodeId) -> impl Iterator<Item = NodeId> {
        living_members(self.cluster_state, group).filter(move |node| *node != from && !self.leaving.contains(node))
    }

    /// Finds a group whose primary must move, because the primary's node is draining or is no longer a replica. Another
    /// member must be able to take over.
    fn primary_that_must_go(&self) -> Option<(GroupId, NodeId, NodeId)> {
        self.cluster_state.groups.iter().find_map(|(id, group)| {
            let from = group
                .configuration
                .primary
                .filter(|p| self.cluster_state.is_alive(*p))?;
            let stays = !self.cluster_state.is_draining(from) && group.configuration.replicas.contains(&from);
            if stays || self.touched.contains(id) {
                return None;
            }
            let to = self
                .successors(group, from)
                .min_by_key(|node| (self.led(*node), *node))?;
            Some((*id, from, to))
        })
    }

    /// Finds the primary transfer that most reduces the imbalance of primaries between nodes.
    fn uneven_primary(&self) -> Option<(GroupId, NodeId, NodeId)> {
        let moves = self.cluster_state.groups.iter().flat_map(|(id, group)| {
            let from = group.configuration.primary.filter(|p| self.cluster_state.is_alive(*p));
            let to = from
                .into_iter()
                .flat_map(|from| self.successors(group, from).map(move |to| (from, to)));
            to.map(|(from, to)| (*id, from, to))
        });
        let gain = |from: NodeId, to: NodeId| self.led(from).saturating_sub(self.led(to));
        let helps = moves.filter(|(_, from, to)| gain(*from, *to) >= 2);
        helps.max_by_key(|(id, from, to)| (gain(*from, *to), std::cmp::Reverse(*id)))
    }
}

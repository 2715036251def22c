//! A simulated cluster whose nodes fail and recover. Its groups fail over, evict replicas and admit replicas as the
//! `sync`, `raft` or `leaderless` protocol would.

use crate::{ClusterState, Effect, GroupEntry, Load, NodeEntry, Placement, PlacementTimeouts, Rebuild, place};
use fulcrum_types::{ConfigVersion, Epoch, GroupConfiguration, GroupId, KeyspaceId, Member, Mono, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The size of a new cluster.
pub struct Layout {
    pub nodes: u64,
    /// Node i is in the zone i modulo this number. With 0, the nodes have no zone.
    pub zones: u64,
    pub groups: u64,
    /// Replicas per group.
    pub replicas: usize,
}

pub struct World {
    pub cluster_state: ClusterState,
    pub placement: Placement,
    pub second: u64,
    /// Time that a learner needs to catch up, in seconds.
    pub catch_up: u64,
    /// Whether `sync` groups replace a dead primary.
    pub elects: bool,
    learning: BTreeMap<(GroupId, NodeId), u64>,
    /// The learners that receive no data.
    pub paused: BTreeSet<(GroupId, NodeId)>,
    pub hand_overs: usize,
    pub rebuilds: usize,
    pub rebuilt: usize,
    pub relocations: usize,
    /// For each group, how many seconds it has had an even number of voters.
    even: BTreeMap<GroupId, u64>,
    /// The longest time for which any group had an even number of voters, in seconds.
    pub longest_even: u64,
}

pub fn settings() -> PlacementTimeouts {
    PlacementTimeouts {
        rebuild_after: Duration::from_secs(30),
        rebuilds: 2,
        rebalance_interval: Duration::from_secs(3),
        failover_cooldown: Duration::from_secs(10),
        rebalance_after: Duration::from_secs(20),
        ..PlacementTimeouts::default()
    }
}

impl World {
    pub fn new(Layout { nodes, zones, groups, replicas: wanted }: Layout) -> Self {
        let zone = |i: u64| (zones > 0).then(|| format!("z{}", i % zones));
        let mut cluster_state = ClusterState { settings: settings(), ..ClusterState::default() };
        for i in 1..=nodes {
            let entry = NodeEntry { zone: zone(i), machine: None, alive: true, draining: false };
            cluster_state.nodes.insert(NodeId(i), entry);
        }
        let mut loads: BTreeMap<NodeId, Load> = cluster_state.loads();
        for id in (1..=groups).map(GroupId) {
            let replicas = place(id, wanted, None, &mut loads).unwrap();
            let member = |node: &NodeId| Member::new(*node, 1);
            let configuration = GroupConfiguration {
                version: ConfigVersion(1),
                epoch: Epoch(1),
                primary: Some(replicas[0]),
                in_sync: replicas.iter().map(member).collect(),
                replicas: replicas.clone(),
                ..GroupConfiguration::default()
            };
            let entry = GroupEntry {
                wanted,
                min_in_sync: wanted / 2 + 1,
                placed: replicas,
                configuration,
                ..GroupEntry::default()
            };
            cluster_state.groups.insert(id, entry);
        }
        Self {
            cluster_state,
            placement: Placement::new(Duration::from_secs(5)),
            second: 0,
            catch_up: 5,
            elects: true,
            learning: BTreeMap::new(),
            paused: BTreeSet::new(),
            hand_overs: 0,
            rebuilds: 0,
            rebuilt: 0,
            relocations: 0,
            even: BTreeMap::new(),
            longest_even: 0,
        }
    }

    /// Like [`World::new`], but simulates `raft` groups, which elect their primaries by majority vote.
    pub fn voting(layout: Layout) -> Self {
        let mut world = Self::new(layout);
        for group in world.cluster_state.groups.values_mut() {
            group.configuration.version = ConfigVersion::first_of(Epoch(1));
            group.configuration.replicas_version = ConfigVersion(1);
        }
        world
    }

    /// Like [`World::new`], but simulates `leaderless` groups with majorities as write quorums.
    pub fn leaderless(layout: Layout) -> Self {
        let mut world = Self::new(layout);
        for group in world.cluster_state.groups.values_mut() {
            (group.configuration.primary, group.configuration.epoch) = (None, Epoch::ZERO);
            group.write_quorum = Some(group.wanted / 2 + 1);
        }
        world
    }

    pub fn is_leaderless(&self) -> bool {
        self.cluster_state.groups.values().all(|g| g.write_quorum.is_some())
    }

    pub fn set_alive(&mut self, node: u64, alive: bool) {
        self.cluster_state.nodes.get_mut(&NodeId(node)).unwrap().alive = alive;
    }

    /// Adds a live node and returns its number.
    pub fn add_node(&mut self, zone: Option<String>) -> u64 {
        let number = self.cluster_state.nodes.len() as u64 + 1;
        let entry = NodeEntry { zone, machine: None, alive: true, draining: false };
        self.cluster_state.nodes.insert(NodeId(number), entry);
        number
    }

    /// Makes the selected groups a keyspace with this list of zones.
    pub fn set_zones(&mut self, zones: &str, selects: impl Fn(GroupId) -> bool) {
        self.cluster_state.keyspaces.entry(KeyspaceId(1)).or_default();
        for (_, group) in self.cluster_state.groups.iter_mut().filter(|(id, _)| selects(**id)) {
            group.keyspace = KeyspaceId(1);
            group.zones = zones.parse().unwrap();
        }
    }

    pub fn replicas_outside(&self) -> usize {
        crate::assess(&self.cluster_state).moves.iter().map(|status| status.replicas_outside).sum()
    }

    pub fn now(&self) -> Mono {
        Mono(self.second * 1_000_000_000)
    }

    /// Advances the clock by one second, runs a placement step and applies its effects. `lost` decides whether an
    /// effect gets lost.
    pub fn tick(&mut self, mut lost: impl FnMut() -> bool) -> Vec<Effect> {
        self.second += 1;
        self.replicate();
        self.count_even();
        let mut effects = Vec::new();
        self.placement.step(self.now(), &self.cluster_state, &mut effects);
        let has_zones = self.cluster_state.groups.values().any(|group| group.primary_zone.is_some());
        let hand_overs = effects.iter().filter(|e| matches!(e, Effect::HandOver { .. })).count();
        let limit = if has_zones { 8 } else { self.cluster_state.groups.len().div_ceil(16).min(8) };
        assert!(hand_overs <= limit, "{effects:?}");
        self.rebuilt += self.placement.rebuilt().len();
        self.check_rebuilds(&effects);
        for effect in &effects {
            self.check(effect);
            if !lost() {
                self.run(effect);
            }
        }
        effects
    }

    pub fn run_for(&mut self, seconds: u64) -> Vec<Effect> {
        (0..seconds).flat_map(|_| self.tick(|| false)).collect()
    }

    fn count_even(&mut self) {
        for (id, group) in &self.cluster_state.groups {
            let is_even = group.configuration.in_sync.len().is_multiple_of(2);
            let seconds = self.even.entry(*id).or_default();
            *seconds = if is_even { *seconds + 1 } else { 0 };
            self.longest_even = self.longest_even.max(*seconds);
        }
    }

    /// Simulates what the groups do without placement: failovers, and evicting and admitting replicas.
    fn replicate(&mut self) {
        self.learning.retain(|learner, _| !self.paused.contains(learner));
        let alive: BTreeSet<NodeId> =
            self.cluster_state.nodes.iter().filter(|(_, n)| n.alive).map(|(id, _)| *id).collect();
        for (id, group) in &mut self.cluster_state.groups {
            let c = &mut group.configuration;
            let before = c.clone();
            if is_voting(c) {
                for node in c.replicas.iter().filter(|n| alive.contains(n)) {
                    let learnt = self.learning.entry((*id, *node)).or_insert(0);
                    *learnt = if c.is_in_sync(*node) { 0 } else { *learnt + 1 };
                }
                let (learning, catch_up) = (&self.learning, self.catch_up);
                let joins = |node: NodeId| learning.get(&(*id, node)).is_some_and(|learnt| *learnt >= catch_up);
                vote(c, &alive, joins);
                if *c != before {
                    *c = c.clone().stored_in(before.store_version().next());
                }
                continue;
            }
            if let Some(write_quorum) = group.write_quorum {
                let stays = |m: &Member| before.replicas.contains(&m.node) || !alive.contains(&m.node);
                c.in_sync.retain(stays);
                let dead = c.in_sync.iter().filter(|m| !alive.contains(&m.node)).count();
                // A learner needs the data of all members, or of N - W + 1. With W = 1, N - 1 are enough.
                let sources = (group.wanted + 1).saturating_sub(write_quorum).min(group.wanted - 1);
                let can_join = dead == 0 || c.in_sync.len() - dead >= sources;
                for node in c.replicas.iter().filter(|n| alive.contains(n) && can_join) {
                    let learnt = self.learning.entry((*id, *node)).or_insert(0);
                    *learnt = if before.is_in_sync(*node) { 0 } else { *learnt + 1 };
                    if *learnt >= self.catch_up {
                        c.in_sync.push(Member::new(*node, 1));
                    }
                }
                c.in_sync.sort_unstable();
            } else if !c.primary.is_some_and(|p| alive.contains(&p)) {
                let Some(next) = c.in_sync.iter().map(|m| m.node).find(|n| alive.contains(n) && self.elects) else {
                    continue;
                };
                c.primary = Some(next);
                c.epoch = c.epoch.next();
            } else {
                let primary = c.primary;
                let listed = c.replicas.clone();
                c.in_sync.retain(|m| Some(m.node) == primary || listed.contains(&m.node));
                if c.in_sync.iter().filter(|m| alive.contains(&m.node)).count() >= group.min_in_sync {
                    c.in_sync.retain(|m| alive.contains(&m.node));
                }
                for node in c.replicas.iter().filter(|n| alive.contains(n)) {
                    let joined = c.in_sync.iter().any(|m| m.node == *node);
                    let learnt = self.learning.entry((*id, *node)).or_insert(0);
                    *learnt = if joined { 0 } else { *learnt + 1 };
                    if *learnt >= self.catch_up {
                        c.in_sync.push(Member::new(*node, 1));
                    }
                }
                c.in_sync.sort_unstable();
            }
            if *c != before {
                c.version = c.version.next();
            }
        }
    }

    /// Asserts that `effect` violates none of the placement invariants.
    fn check(&self, effect: &Effect) {
        let Effect::Place { group, expected, placed, replicas, .. } = effect else {
            return;
        };
        let entry = &self.cluster_state.groups[group];
        let c = &entry.configuration;
        assert_eq!(*expected, c.store_version());
        let distinct: BTreeSet<&NodeId> = replicas.iter().collect();
        assert_eq!(distinct.len(), replicas.len(), "two replicas on one node: {effect:?}");
        assert!(replicas.len() <= entry.wanted + 2, "{effect:?}");
        assert!(replicas.iter().all(|n| placed.contains(n)), "{effect:?}");
        let removed: Vec<&NodeId> = c.replicas.iter().filter(|n| !replicas.contains(n)).collect();
        if !removed.is_empty() {
            let left = c.in_sync.iter().map(|m| m.node).filter(|n| replicas.contains(n));
            let left: Vec<NodeId> = left.collect();
            let alive = left.iter().filter(|n| self.cluster_state.nodes[n].alive).count();
            let is_dead = |node: &NodeId| !self.cluster_state.nodes[node].alive;
            let dead = c.in_sync.iter().filter(|m| is_dead(&m.node)).count();
            let is_given_up = |node: &&NodeId| is_dead(node) && self.cluster_state.nodes[*node].draining;
            let is_forced = entry.write_quorum.is_some() && removed.iter().all(is_given_up);
            let loses_writes = entry.write_quorum.is_some_and(|quorum| dead >= quorum)
                && removed.iter().any(|n| is_dead(n) && c.is_in_sync(**n));
            assert!(is_forced || !loses_writes, "{effect:?} can lose writes of {c:?}");
            let enough = if is_voting(c) {
                left.len() >= entry.wanted && alive * 2 > left.len()
            } else {
                let living = || left.iter().copied().filter(|node| !is_dead(node));
                let with_removed = self.cluster_state.machines(living().chain(removed.iter().map(|node| **node)));
                let is_duplicate =
                    entry.write_quorum.is_none() && self.cluster_state.machines(living()) == with_removed;
                alive >= entry.wanted || (is_forced && alive > 0) || is_duplicate
            };
            // A dead replica outside the in-sync set may make room for its replacement.
            let makes_room = c.replicas.len() == entry.wanted + 2
                && removed.iter().all(|n| is_dead(n) && !c.is_in_sync(**n))
                && alive > 0;
            assert!(enough || makes_room, "{effect:?} leaves {left:?} of {c:?}, {alive} of them alive");
            assert!(removed.iter().all(|n| Some(**n) != c.primary), "{effect:?}");
        }
        let may_evict = |node: &NodeId| {
            let is_dead = !self.cluster_state.nodes[node].alive;
            entry.write_quorum.is_some_and(|quorum| quorum > 1 || is_dead)
        };
        for node in entry.placed.iter().filter(|n| !placed.contains(n)) {
            assert!(
                (!c.is_in_sync(*node) || may_evict(node)) && !replicas.contains(node),
                "{effect:?} drops data of {c:?}"
            );
        }
        for node in placed.iter().filter(|n| !entry.placed.contains(n)) {
            let added = &self.cluster_state.nodes[node];
            assert!(added.alive && entry.zones.allows(added.zone.as_deref()), "{effect:?}");
        }
    }

    /// Asserts the limits on rebuilds: the maximum of each machine, and one per receiving node. A node on which a
    /// learner is already catching up must not receive a rebuild.
    fn check_rebuilds(&self, effects: &[Effect]) {
        let mut receivers = BTreeSet::new();
        let mut started = Vec::new();
        for effect in effects {
            let Effect::Place { group, replicas, .. } = effect else {
                continue;
            };
            let before = &self.cluster_state.groups[group].configuration.replicas;
            for node in replicas.iter().filter(|n| !before.contains(n)) {
                let busy = self.cluster_state.groups.values().any(|g| {
                    let c = &g.configuration;
                    let has_source = c.in_sync.iter().any(|member| self.cluster_state.is_alive(member.node));
                    has_source && c.replicas.contains(node) && !c.is_in_sync(*node)
                });
                assert!(!busy && receivers.insert(*node), "{node} receives two replicas at a time: {effects:?}");
                started.push(Rebuild { group: *group, node: *node });
            }
        }
        if receivers.is_empty() {
            return;
        }

        let state = &self.cluster_state;
        let copies = [crate::assess(state).rebuilds, started.clone()].concat();
        let sender = |copy: &Rebuild| state.groups[&copy.group].configuration.primary.filter(|n| state.is_alive(*n));
        let same_machine = |a: NodeId, b: NodeId| a == b || state.machines([a, b]) == 1;
        for new in &started {
            let received = copies.iter().filter(|copy| same_machine(copy.node, new.node)).count();
            let senders = copies.iter().filter_map(|copy| sender(copy).zip(sender(new)));
            let sent = senders.filter(|(a, b)| same_machine(*a, *b)).count();
            assert!(sent.max(received) <= state.settings.rebuilds, "{new:?} overloads a machine: {copies:?}");
        }
    }

    fn run(&mut self, effect: &Effect) {
        match effect {
            Effect::Place { group, placed, replicas, reason, .. } => {
                let entry = self.cluster_state.groups.get_mut(group).unwrap();
                if let Some(keyspace) = self.cluster_state.keyspaces.get_mut(&entry.keyspace) {
                    keyspace.former_nodes.extend(entry.placed.iter().filter(|node| !placed.contains(node)));
                }
                entry.placed.clone_from(placed);
                let c = &mut entry.configuration;
                c.replicas.clone_from(replicas);
                if entry.write_quorum.is_some() {
                    c.in_sync.retain(|m| placed.contains(&m.node));
                }
                *c = c.clone().stored_in(c.store_version().next());
                self.rebuilds += usize::from(*reason == crate::Reason::Rebuild);
                self.relocations += usize::from(*reason == crate::Reason::Rebalance);
            }
            Effect::HandOver { group, from, to } => {
                let c = &mut self.cluster_state.groups.get_mut(group).unwrap().configuration;
                assert!(c.primary == Some(*from) && c.is_in_sync(*to));
                c.primary = Some(*to);
                c.epoch = c.epoch.next();
                if is_voting(c) {
                    c.version = ConfigVersion::first_of(c.epoch);
                }
                *c = c.clone().stored_in(c.store_version().next());
                self.hand_overs += 1;
            }
            // The tests of splits carry these out.
            Effect::PlanSplits(_) | Effect::AbortSplit { .. } => {}
            Effect::ForgetFormerNodes { keyspace, nodes } => {
                let keyspace = self.cluster_state.keyspaces.get_mut(keyspace).unwrap();
                keyspace.former_nodes.retain(|node| !nodes.contains(node));
            }
        }
    }

    pub fn led_by(&self, node: u64) -> usize {
        let groups = self.cluster_state.groups.values();
        groups.filter(|g| g.configuration.primary == Some(NodeId(node))).count()
    }

    pub fn replicas_of(&self, node: u64) -> usize {
        self.cluster_state.groups.values().filter(|g| g.involves(NodeId(node))).count()
    }

    /// Whether every group has exactly the required number of live replicas.
    pub fn is_whole(&self) -> bool {
        let assessment = crate::assess(&self.cluster_state);
        let exact = |g: &GroupEntry| g.configuration.replicas.len() == g.wanted && g.placed.len() == g.wanted;
        assessment.under_replicated.is_empty() && self.cluster_state.groups.values().all(exact)
    }
}

fn is_voting(configuration: &GroupConfiguration) -> bool {
    configuration.version.is_assigned_by_group()
}

/// Simulates a voting group for one second. If a majority of the voters is alive, the group elects a primary, or the
/// primary adds or removes one voter.
fn vote(c: &mut GroupConfiguration, alive: &BTreeSet<NodeId>, joins: impl Fn(NodeId) -> bool) {
    let has_majority = |voters: &[Member]| voters.iter().filter(|m| alive.contains(&m.node)).count() * 2 > voters.len();
    if !has_majority(&c.in_sync) {
        return;
    }
    if !c.primary.is_some_and(|primary| alive.contains(&primary)) {
        c.primary = c.in_sync.iter().map(|m| m.node).find(|node| alive.contains(node));
        c.epoch = c.epoch.next();
        c.version = ConfigVersion::first_of(c.epoch);
        return;
    }
    let mut voters = c.in_sync.clone();
    let is_new = |node: &&NodeId| alive.contains(node) && !c.is_in_sync(**node) && joins(**node);
    if let Some(node) = c.replicas.iter().find(is_new) {
        voters.push(Member::new(*node, 1));
        voters.sort_unstable();
    } else {
        let leaves = |m: &Member| !c.replicas.contains(&m.node) && Some(m.node) != c.primary;
        let removed = voters.iter().copied().find(leaves);
        voters.retain(|m| Some(*m) != removed);
    }
    if voters != c.in_sync && has_majority(&voters) {
        c.in_sync = voters;
        c.version = c.version.next();
    }
}

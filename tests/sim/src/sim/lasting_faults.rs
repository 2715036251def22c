//! Checks liveness while faults remain. Recovery after all faults have ended cannot show that a group depends on a
//! node that it should not need.
//!
//! After the safety phase, the run draws a **core**: nodes that meet the requirements of every group's mode. The faults
//! within the core end. Every other node gets a fault that stays: it is down, its disk hangs, or some of its links are
//! cut in one or both directions. Within the time limit for a recovery, both of the following must hold for 2 s:
//!
//! - Every group accepts writes, and reads at its strongest level.
//! - Every repair has ended, at each replica that can work with the serving ones.
//!
//! | mode | the core has |
//! | --- | --- |
//! | `sync`, `async` | an in-sync member with its data, `min_in_sync` replicas, and the metadata store |
//! | `raft`, `paxos` | a majority of the voters with their data. The metadata store can stay down |
//! | `leaderless` | R, W and N - W + 1 ready members, and the metadata store |
//!
//! A restarted replica may [wait](Status::waits_for) for a member outside the core. That node then joins the core.
//!
//! A node that does not hear the metadata store cannot send to it either. It could otherwise remove the core's members
//! from the in-sync set without learning of it. `docs/design/failover.md` states that limit.
//!
//! **Source.** TigerBeetle's simulator has such a liveness mode.

use super::network::Endpoint;
use super::plan::GroupPlan;
use super::rng::Rng;
use super::time::{MS, SEC, Time};
use super::world::{SimulationEvent, World};
use bytes::Bytes;
use fulcrum_replication::Status;
use fulcrum_types::{
    Fsync, GroupId, Index, Level, Member, Mode, Mutation, NodeId, Operation, Query, ReadRequest, WriteOp, WriteRequest,
};
use std::collections::{BTreeMap, BTreeSet};

/// Property: a group serves while faults remain.
pub const SERVES: &str = "liveness (every group serves)";
/// Property: repairs end while faults remain.
pub const REPAIRS_END: &str = "liveness (every repair ends)";
/// Event name: the check passed, and at least one node was still faulty.
pub const LIVE_WITH_FAULTS: &str = "served and repaired with lasting faults";

/// Both properties must hold for this long without interruption.
const STABLE_FOR: Time = 2 * SEC;
const PROBE_EVERY: Time = 200 * MS;

/// The fault of a node outside the core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LastingFault {
    Down,
    HangingDisk,
    /// Messages from the first end to the second are lost.
    CutLinks(Vec<(Endpoint, Endpoint)>),
}

/// Why a group does not count as live: the property, and the reason.
type Stall = (&'static str, String);

impl World {
    /// Ends the faults in a core, makes the others permanent, and checks liveness. Ends those faults afterwards.
    pub(super) fn check_liveness(&mut self) {
        let mut rng = Rng::new(self.plan.seed ^ 0x11fe);
        let outside = self.draw_nodes_outside_core(&mut rng);
        self.heal();
        for node in outside {
            let fault = self.draw_lasting_fault(node, &mut rng);
            self.begin_lasting_fault(node, fault);
        }
        let needs_no_store = |plan: &GroupPlan| self.plan.mode_of(plan.group).is_voting() && self.has_begun(plan);
        self.metadata.is_away = self.plan.groups.iter().all(needs_no_store) && rng.percent(50);

        self.await_liveness();
        if self.failure.is_none() && !self.lasting_faults.is_empty() {
            self.record.reached(LIVE_WITH_FAULTS);
        }

        self.metadata.is_away = false;
        for node in self.plan.nodes.clone() {
            self.end_lasting_fault(node);
        }
        // The later checks crash further nodes, so a restarted replica must first compare its log.
        self.run_until(self.now + SEC + 2 * self.plan.travel());
    }

    // ---- the core ----

    /// Takes random nodes out of the core while the rest meets the requirements.
    fn draw_nodes_outside_core(&self, rng: &mut Rng) -> BTreeSet<NodeId> {
        let mut outside = BTreeSet::new();
        for _ in 0..2 * self.plan.nodes.len() {
            let mut larger = outside.clone();
            larger.insert(rng.one_of(&self.plan.nodes));
            if self.plan.groups.iter().all(|plan| self.meets_requirements(plan, &larger)) {
                outside = larger;
            }
        }
        outside
    }

    /// Whether a group must work without these nodes.
    fn meets_requirements(&self, plan: &GroupPlan, outside: &BTreeSet<NodeId>) -> bool {
        let group = plan.group;
        let replicas = plan.replicas.iter().filter(|node| !outside.contains(node)).count();
        if replicas == plan.replicas.len() {
            return true;
        }

        let count_intact = |members: &[Member]| {
            members.iter().filter(|member| !outside.contains(&member.node) && self.is_intact(group, member)).count()
        };
        let stored = &self.metadata.read(group).in_sync;
        match self.plan.mode_of(group) {
            Mode::Sync | Mode::Async => {
                // A compare-and-swap in flight can still replace the in-sync set.
                let mut in_sync_sets = self.proposed_members(group).chain([stored]);
                replicas >= self.plan.options.min_in_sync && in_sync_sets.all(|members| count_intact(members) > 0)
            }
            Mode::Raft | Mode::Paxos => {
                let mut voters = self.known_voters(group).chain([stored.clone()]);
                replicas >= self.plan.options.min_in_sync && voters.all(|all| 2 * count_intact(&all) > all.len())
            }
            Mode::Leaderless => self.has_leaderless_quorums(group, outside),
        }
    }

    fn proposed_members(&self, group: GroupId) -> impl Iterator<Item = &Vec<Member>> {
        self.queue.iter().filter_map(move |event| match event {
            SimulationEvent::Swap(swap) if swap.group == group => Some(&swap.proposal.in_sync),
            _ => None,
        })
    }

    /// Whether the other members suffice for reads, for writes, and as the sources of a new replica.
    fn has_leaderless_quorums(&self, group: GroupId, outside: &BTreeSet<NodeId>) -> bool {
        let Some(keyspace) = self.plan.map.keyspace_of(group) else { return false };
        let options = &keyspace.options;
        let stored = self.metadata.read(group);
        let is_ready = |member: &&Member| {
            let status = self.leaderless_status(group, member.node);
            let has_data = status.is_some_and(|status| status.ready && status.data == member.data);
            has_data && !outside.contains(&member.node) && stored.replicas.contains(&member.node)
        };

        let sources = options.replication_factor - options.write_quorum + 1;
        let needed = options.read_quorum.max(options.write_quorum).max(sources);
        // A replacement adds a member, and removes one that may be in the core.
        let spare = u32::from(stored.replicas.len().max(stored.in_sync.len()) > options.replication_factor as usize);
        stored.in_sync.iter().filter(is_ready).count() >= (needed + spare) as usize
    }

    // ---- the faults ----

    fn draw_lasting_fault(&self, node: NodeId, rng: &mut Rng) -> LastingFault {
        // Without `fsync = always`, a crash would be a loss of data.
        let may_be_down = self.plan.fsync == Fsync::Always || self.hosts[&node].node.is_none();
        match rng.below(5) {
            0 if may_be_down => LastingFault::Down,
            1 => LastingFault::HangingDisk,
            _ => {
                let own = Endpoint::Node(node);
                let others = self.plan.nodes.iter().filter(|other| **other != node).map(|other| Endpoint::Node(*other));
                let links = others.chain([Endpoint::Metadata]).flat_map(|other| [(own, other), (other, own)]);
                let percent = rng.one_of(&[25, 50, 100]);
                let mut cut: Vec<_> = links.filter(|_| rng.percent(percent)).collect();
                if cut.contains(&(Endpoint::Metadata, own)) {
                    cut.push((own, Endpoint::Metadata));
                }
                LastingFault::CutLinks(cut)
            }
        }
    }

    fn begin_lasting_fault(&mut self, node: NodeId, fault: LastingFault) {
        self.record.event(self.now, &[94, node.0], || format!("LASTING FAULT at {node}: {fault:?}"));
        match &fault {
            LastingFault::Down => self.crash(node, MS),
            LastingFault::HangingDisk => self.stall_disk(node, 2 * self.plan.healing),
            LastingFault::CutLinks(links) => self.network.severed.extend(links.iter().map(|link| (node, *link))),
        }
        self.lasting_faults.insert(node, fault);
    }

    fn end_lasting_fault(&mut self, node: NodeId) {
        let Some(_fault) = self.lasting_faults.remove(&node) else { return };
        self.record.event(self.now, &[93, node.0], || format!("the lasting fault at {node} ends"));
        self.network.severed.retain(|(faulty, _)| *faulty != node);
        if let Some(host) = self.hosts.get_mut(&node) {
            host.stalled_until = 0;
            if host.at_disk.is_some() {
                self.queue.at(self.now + MS, SimulationEvent::DiskDone(node, host.boot));
            }
        }
        self.queue.at(self.now + MS, SimulationEvent::Start(node));
    }

    /// Ends the faults of the members for which restarted replicas in the core wait.
    fn admit_awaited_nodes(&mut self) {
        let mut awaited = Vec::new();
        for plan in &self.plan.groups {
            let core = plan.replicas.iter().filter(|node| !self.lasting_faults.contains_key(node));
            awaited.extend(core.filter_map(|node| self.status(plan.group, *node)).flat_map(|status| status.waits_for));
        }
        awaited.into_iter().for_each(|node| self.end_lasting_fault(node));
    }

    // ---- the check ----

    fn await_liveness(&mut self) {
        let start = self.now;
        let mut last_stall = start;
        let mut commits = BTreeMap::new();
        while self.failure.is_none() && self.now < last_stall + STABLE_FOR {
            self.run_until(self.now + PROBE_EVERY);
            let groups: Vec<GroupId> = self.plan.groups.iter().map(|plan| plan.group).collect();
            let verdict = groups.into_iter().try_for_each(|group| self.check_group_is_live(group, &mut commits));
            let Err((property, reason)) = verdict else { continue };

            // Under load, a replica may never catch up if the allowed lag is very small.
            last_stall = self.now;
            if self.now > start + self.plan.healing / 2 {
                self.load = false;
                self.admit_awaited_nodes();
            }
            if self.now > start + self.plan.healing {
                let faults = format!("faults: {:?}; store down: {}", self.lasting_faults, self.metadata.is_away);
                self.fail(property, format!("{reason}\n{faults}\n{}", self.describe()));
            }
        }
    }

    /// `commits` has the commit index of each ordered group at the previous call.
    fn check_group_is_live(&mut self, group: GroupId, commits: &mut BTreeMap<GroupId, Index>) -> Result<(), Stall> {
        if !self.plan.mode_of(group).is_ordered() {
            let mut core = self.metadata.read(group).replicas.clone();
            core.retain(|node| !self.lasting_faults.contains_key(node));
            self.check_leaderless_repair(group, &core)?;
            return core.into_iter().try_for_each(|node| self.probe(group, node));
        }

        let primary = self.newest_configuration(group).primary.ok_or((SERVES, format!("{group} has no primary")))?;
        self.probe(group, primary)?;
        let status = self.status(group, primary).ok_or((SERVES, format!("{primary} is down")))?;
        let earlier_commit = commits.insert(group, status.commit).unwrap_or_default();
        self.check_ordered_repair(group, primary, &status, earlier_commit)
    }

    /// Deletes and reads a key that no client uses.
    fn probe(&mut self, group: GroupId, node: NodeId) -> Result<(), Stall> {
        let keyspace = self.plan.map.keyspace_of(group).map(|keyspace| keyspace.id).unwrap_or_default();
        let mut keys = (0..).map(|number| Bytes::from(format!("probe {number}")));
        let key = keys.find(|key| self.plan.map.group_of(keyspace, key) == Some(group)).unwrap_or_default();

        let write = WriteRequest::new(None, vec![WriteOp::new(key.clone(), Mutation::Delete)]);
        let level = if self.plan.mode.is_ordered() { self.strongest_level() } else { Level::Session };
        let read = ReadRequest::new(level, Query::get(vec![key]));
        for operation in [Operation::Write(vec![write]), Operation::Read(read)] {
            let response = self.ask_node(node, group, operation, SEC + self.plan.travel());
            response.map_err(|error| (SERVES, format!("{node} answers for {group}: {error}")))?;
        }
        Ok(())
    }

    /// Each replica with a working disk and two-way links to the primary must be a member, and keep up.
    fn check_ordered_repair(&self, group: GroupId, primary: NodeId, led: &Status, commit: Index) -> Result<(), Stall> {
        let reaches = |other| self.network.connects(Endpoint::Node(primary), other);
        let can_admit = self.plan.mode_of(group).is_voting() || reaches(Endpoint::Metadata);

        for node in led.configuration.replicas.iter().copied() {
            let is_broken =
                matches!(self.lasting_faults.get(&node), Some(LastingFault::Down | LastingFault::HangingDisk));
            if is_broken || !reaches(Endpoint::Node(node)) {
                continue;
            }
            if self.status(group, node).is_none_or(|status| status.applied < commit) {
                return Err((REPAIRS_END, format!("{node} has not applied entry {commit} of {group}")));
            }
            if can_admit && !self.holds_listed_data(&led.configuration, group, node) {
                return Err((REPAIRS_END, format!("{node} is no member of {group}")));
            }
        }
        Ok(())
    }

    /// Each replica in the core must be ready. Without load, they must also store the same values.
    fn check_leaderless_repair(&mut self, group: GroupId, core: &[NodeId]) -> Result<(), Stall> {
        let is_ready = |node: &&NodeId| self.leaderless_status(group, **node).is_some_and(|status| status.ready);
        if let Some(node) = core.iter().find(|node| !is_ready(node)) {
            return Err((REPAIRS_END, format!("{node} is not ready in {group}")));
        }

        self.load = false;
        // Expired values are invisible, and can stay stored while a replica is unreachable.
        let stored: Vec<_> = core.iter().map(|node| self.values_at(group, *node, u64::MAX)).collect();
        if stored.iter().any(|values| *values != stored[0]) {
            return Err((REPAIRS_END, format!("{core:?} store different values in {group}")));
        }
        Ok(())
    }
}

//! Checks liveness while faults remain. Recovery after all faults have ended cannot show that a group depends on a
//! node that it should not need.
//!
//! After the safety phase, the run draws a **core**: nodes that meet the requirements of every group's mode. The faults
//! within the core end. Every other node gets a fault that stays: it is down, its disk hangs, or some of its links are
//! cut in one or both directions. Each of these [checks] must then pass within the time limit for a recovery:
//!
//! 1. Every split ends.
//! 2. For 2 s, every group accepts writes and reads at its strongest level. Every repair has ended, at each replica
//!    that can work with the serving ones.
//! 3. A transaction over all groups commits. The groups resolve all transactions, also those of dead coordinators.
//!
//! | mode | the core has |
//! | --- | --- |
//! | `sync`, `async` | an in-sync member with its data, `min_in_sync` replicas, and the metadata store |
//! | `raft`, `paxos` | a majority of the voters with their data. The metadata store can stay down |
//! | `leaderless` | R, W and N - W + 1 ready members, and the metadata store |
//!
//! A faulty node joins the core in four cases, which the design pages state as limits:
//!
//! - The injected crashes justify that a restarted replica [waits] for it.
//! - It has removed the core's members just when it stopped hearing the store, or before it detected its hanging disk.
//! - It could form a quorum with a leaderless replica that placement has removed, and whose node is faulty too.
//! - Splits or transactions need it as a primary, and no [relay](relays) connects it with the store or another primary.
//!
//! **Source.** TigerBeetle's simulator has such a liveness mode.

pub mod checks;
pub mod relays;
pub mod waits;

use crate::environment::network::Endpoint;
use crate::environment::rng::Rng;
use crate::environment::time::{MS, SEC, Time};
use crate::plan::GroupPlan;
use crate::run::situations::Situation;
use crate::world::{SimulationEvent, World};
use fulcrum_node::event::Event;
use fulcrum_types::{Fsync, GroupId, Member, Mode, NodeId};
use std::collections::BTreeSet;

/// A disk hangs for this many time limits, which outlasts all checks.
const HANGING_LIMITS: u64 = 10;

/// The fault of a node outside the core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LastingFault {
    Down,
    HangingDisk,
    /// Messages from the first end to the second are lost.
    CutLinks(Vec<(Endpoint, Endpoint)>),
}

impl World {
    /// Ends the faults in a core, makes the others permanent, and checks liveness. Ends those faults afterwards.
    pub(crate) fn check_liveness(&mut self) {
        let mut rng = Rng::new(self.plan.seed ^ 0x11fe);
        let outside = self.draw_nodes_outside_core(&mut rng);
        self.heal();
        self.lasting_faults_since = self.now;
        for node in outside {
            let fault = self.draw_lasting_fault(node, &mut rng);
            self.begin_lasting_fault(node, fault);
        }
        let needs_no_store = |plan: &GroupPlan| self.plan.mode_of(plan.group).is_voting() && self.has_begun(plan);
        let may_lack_store = self.plan.splits.is_none() && self.plan.groups.iter().all(needs_no_store);
        self.metadata.is_unreachable = may_lack_store && rng.percent(50);
        self.await_last_swaps();

        self.await_splits();
        self.await_groups();
        self.await_transactions(&mut rng);
        self.await_groups_during_split_outage(&mut rng);
        if self.failure.is_none() && !self.lasting_faults.is_empty() {
            self.record.count(Situation::LiveWithLastingFaults);
        }
        if self.failure.is_none() && !self.nodes_without_responses().is_empty() {
            self.record.count(Situation::LiveWithoutStoreResponses);
        }

        self.metadata.is_unreachable = false;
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
        let own = Endpoint::Node(node);
        let others = self.peers_of(node).into_iter().chain([Endpoint::Metadata]);

        match rng.below(6) {
            0 if may_be_down => LastingFault::Down,
            1 => LastingFault::HangingDisk,
            2 => LastingFault::CutLinks(others.map(|other| (other, own)).collect()),
            _ => {
                let links = others.flat_map(|other| [(own, other), (other, own)]);
                let percent = rng.one_of(&[25, 50, 100]);
                LastingFault::CutLinks(links.filter(|_| rng.percent(percent)).collect())
            }
        }
    }

    fn begin_lasting_fault(&mut self, node: NodeId, fault: LastingFault) {
        self.record.event(self.now, &[node.0], || format!("LASTING FAULT at {node}: {fault:?}"));
        match &fault {
            LastingFault::Down => self.crash(node, MS),
            LastingFault::HangingDisk => self.stall_disk(node, HANGING_LIMITS * self.plan.recovery_limit),
            LastingFault::CutLinks(links) => self.network.severed.extend(links.iter().map(|link| (node, *link))),
        }
        self.lasting_faults.insert(node, fault);
    }

    fn end_lasting_fault(&mut self, node: NodeId) {
        if self.lasting_faults.remove(&node).is_none() {
            return;
        }
        self.record.event(self.now, &[node.0], || format!("the lasting fault at {node} ends"));
        self.network.severed.retain(|(faulty, _)| *faulty != node);
        if let Some(host) = self.hosts.get_mut(&node) {
            host.stalled_until = 0;
            if host.syncing.is_some() {
                self.queue.at(self.now + MS, SimulationEvent::DiskDone(node, host.boot));
            }
        }
        self.queue.at(self.now + MS, SimulationEvent::Start(node));
    }

    /// The nodes that send to the metadata store, but do not hear it.
    fn nodes_without_responses(&self) -> Vec<NodeId> {
        let loses_responses = |node: &NodeId| {
            let own = Endpoint::Node(*node);
            self.network.is_partitioned(Endpoint::Metadata, own)
                && !self.network.is_partitioned(own, Endpoint::Metadata)
        };
        self.lasting_faults.keys().copied().filter(loses_responses).collect()
    }

    /// Waits while faulty nodes can still rely on the last response of the store, or cannot know yet that their disks
    /// hang. They join the core if it no longer meets the requirements afterwards.
    fn await_last_swaps(&mut self) {
        let mut nodes = self.nodes_without_responses();
        let hanging = self.lasting_faults.iter().filter(|(_, fault)| **fault == LastingFault::HangingDisk);
        nodes.extend(hanging.map(|(node, _)| *node));
        if nodes.is_empty() || !self.plan.mode.is_ordered() {
            return;
        }

        // A paused node takes a response in its queue for a new one.
        let deaf = self.nodes_without_responses();
        let has_queued_response = |world: &World| {
            let mut queued = deaf.iter().flat_map(|node| &world.hosts[node].inbox);
            queued.any(|event| matches!(event, Event::Configuration { .. } | Event::CasOutcome { .. }))
        };
        self.run_under_load(|world| !has_queued_response(world));

        let response_lifetime = 2 * self.plan.options.retry_after.as_nanos() as Time;
        self.run_until(self.now + self.plan.store_quality.delay_max + response_lifetime + self.plan.travel());
        let outside = self.lasting_faults.keys().copied().collect();
        if !self.plan.groups.iter().all(|plan| self.meets_requirements(plan, &outside)) {
            nodes.into_iter().for_each(|node| self.end_lasting_fault(node));
        }
    }

    /// Records whether a node has removed the core's members before it could know that its disk hangs. It learns that
    /// only from an overdue sync, which an idle node can begin long after the fault.
    pub(crate) fn note_overdue_sync(&mut self, node: NodeId) {
        if self.lasting_faults.get(&node) != Some(&LastingFault::HangingDisk) || self.detected_hangs.contains_key(&node)
        {
            return;
        }

        let outside: BTreeSet<NodeId> = self.lasting_faults.keys().copied().collect();
        let others: BTreeSet<NodeId> = outside.iter().copied().filter(|other| *other != node).collect();
        let is_needed = self.plan.groups.iter().any(|plan| {
            matches!(self.plan.mode_of(plan.group), Mode::Sync | Mode::Async)
                && !self.meets_requirements(plan, &outside)
                && self.meets_requirements(plan, &others)
        });
        self.detected_hangs.insert(node, is_needed);
    }

    /// Ends the faults of the nodes that a documented limit makes necessary.
    fn admit_necessary_nodes(&mut self) {
        let mut necessary = self.unreachable_primaries();
        necessary.extend(self.detected_hangs.iter().filter(|(_, is_needed)| **is_needed).map(|(node, _)| *node));
        necessary.extend(self.plan.groups.iter().flat_map(|plan| self.allowed_waits(plan)));
        necessary.into_iter().for_each(|node| self.end_lasting_fault(node));
    }
}

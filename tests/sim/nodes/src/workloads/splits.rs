//! Simulation of splits: groups split while clients work and faults occur.
//!
//! **Real code:** whole shard-nodes, and the changes of the cluster map.
//! **Simulated:** the plans and the store's decisions (`placement`), the delivery of maps (`maps`), and clients that
//! send `batches` and scans or follow `watches`. The other simulated clients route each attempt by their own map.
//!
//! **Faults:** all faults of nodes and of the metadata store. Further faults aim at the [`stages`] of a split. Each
//! process receives each map after its own delay. Some requests go to a group that does not own their key.
//! `relocations` change the replicas of parents and children.
//!
//! **Checks:** all checks of runs without splits. `logs` also replays the log of every ordered group, and `judge`
//! compares the joined logs with the responses to clients. After all faults have ended, every aborted split must
//! succeed with another plan, and no disk may keep the fork of an aborted one.

pub mod plan;
pub mod stages;

mod batches;
pub(crate) mod judge;
mod kept_history;
pub(crate) mod logs;
mod maps;
mod outage;
mod placement;
mod relocations;
mod watches;

use crate::environment::network::Endpoint;
use crate::environment::rng::Rng;
use crate::environment::time::{MS, Time};
use crate::plan::Plan;
use crate::run::situations::Situation;
use crate::world::{SimulationEvent, World};
use batches::Batches;
use fulcrum_cluster::ClusterMap;
use fulcrum_types::{GroupConfiguration, GroupId, Participant, TransactionId};
use judge::Served;
use logs::EntryTap;
use maps::Maps;
use placement::PlannedSplit;
use relocations::Relocations;
use std::collections::BTreeMap;
use std::sync::Arc;
use watches::Watch;

/// An event of the simulation of splits.
#[derive(Debug)]
pub enum SplitEvent {
    /// Placement takes a turn.
    Place,
    /// Placement continues its relocations, and sometimes begins one.
    ContinueRelocations,
    /// Placement begins to relocate a replica of this group.
    Relocate(GroupId),
    /// A cluster map reaches a process.
    Map(Endpoint, Arc<ClusterMap>),
    /// A request to decide or abort the split with this child reaches the metadata store.
    End(GroupId, Option<GroupConfiguration>),
    /// A fault of this duration hits the split with this child.
    Fault(stages::SplitFault, GroupId, Time),
    /// The batch client with this number sends its next requests.
    Batch(usize),
    /// The watch with this number sends its next poll.
    Poll(usize),
}

/// Maps, plans and clients, and the evidence for the checks. Runs without splits use only the maps.
pub struct Splits {
    maps: Maps,
    /// All splits of the run, by child.
    planned: BTreeMap<GroupId, PlannedSplit>,
    /// The number of groups that the cluster would have without aborts.
    pub(crate) wanted_groups: usize,
    relocations: Relocations,
    batches: Batches,
    watches: Vec<Watch>,
    rng: Rng,
    /// All log entries that replicas have appended.
    pub(crate) entries: EntryTap,
    /// The successful responses to single reads, writes and scans.
    served: Vec<Served>,
    /// The home group in the last plan of each transaction.
    pub(crate) homes: BTreeMap<TransactionId, Participant>,
}

impl Splits {
    /// Creates the state for a plan.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let mut rng = Rng::new(plan.seed ^ 0x5107_5107);
        Self {
            maps: Maps::new(plan),
            planned: BTreeMap::new(),
            wanted_groups: 0,
            relocations: Relocations::new(plan.seed),
            batches: Batches::new(plan, rng.fork()),
            watches: Watch::all_of(plan),
            rng,
            entries: EntryTap::default(),
            served: Vec::new(),
            homes: BTreeMap::new(),
        }
    }
}

impl World {
    pub(crate) fn begin_splits(&mut self) {
        let Some(plan) = &self.plan.splits else { return };
        let batches = (0..plan.batch_clients).map(SplitEvent::Batch);
        self.schedule_split_event(plan.first_split, SplitEvent::Place);
        for event in batches.chain((0..self.splits.watches.len()).map(SplitEvent::Poll)) {
            let at = self.splits.rng.range(0, 200 * MS);
            self.schedule_split_event(at, event);
        }
        self.prepare_relocations();
    }

    fn schedule_split_event(&mut self, at: Time, event: SplitEvent) {
        self.queue.at(at, SimulationEvent::Splits(event));
    }

    pub(crate) fn split_event(&mut self, event: SplitEvent) {
        match event {
            SplitEvent::Place => self.take_placement_turn(),
            SplitEvent::ContinueRelocations => self.continue_relocations(),
            SplitEvent::Relocate(group) => self.begin_relocation(group),
            SplitEvent::Map(to, map) => self.map_arrives(to, map),
            SplitEvent::End(..) if self.metadata.is_unreachable => self.record.count(Situation::SplitRequestLost),
            SplitEvent::End(child, Some(configuration)) => self.decide_split(child, configuration),
            SplitEvent::End(child, None) => self.abort_split(child),
            SplitEvent::Fault(fault, child, lasts) => self.hit_split(fault, child, lasts),
            SplitEvent::Batch(number) => self.continue_batch(number),
            SplitEvent::Poll(number) => self.poll_watch(number),
        }
    }

    /// Returns whether the cluster has all its groups, every process has the newest map, and the logs agree with it.
    pub(crate) fn are_splits_done(&self) -> bool {
        let are_settled = self.hosts.values().flat_map(|host| &host.node).all(|node| !node.has_unsettled_split());
        let is_placed = self.plan.groups.len() >= self.splits.wanted_groups && self.splits.relocations.is_idle();
        are_settled && is_placed && self.splits.maps.is_known_everywhere()
    }

    /// Waits until removed primaries have reported, the watches have all changes, and aborted forks are deleted.
    pub(crate) fn finish_splits(&mut self, due: Time) {
        self.wait("progress (removed primaries report)", due, |world| !world.awaits_loss_report());
        self.wait("progress (watches)", due, World::have_watches_caught_up);
        self.wait("splits (aborted forks are deleted)", due, |world| !world.has_aborted_fork());
    }

    /// Returns whether no batch is in flight.
    pub(crate) fn are_batches_done(&self) -> bool {
        self.splits.batches.is_idle()
    }

    /// Describes the splits, for the report of a failure.
    pub(crate) fn describe_splits(&self) -> String {
        self.splits.planned.iter().map(|(child, split)| format!("{child}: {split:?}\n")).collect()
    }
}

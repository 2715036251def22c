//! Simulation of slot moves: keyspaces grow and shrink while clients work and faults occur.
//!
//! **Real code:** the driver (`fulcrum_replication::slot_move::Driver`), the changes of the cluster map, and both
//! groups of a move.
//! **Simulated:** the operator and the delivery of maps (`maps`), the process around each driver ([`drivers`]), and
//! clients that send batches and scans (`batches`). The other simulated clients route each attempt by their own map.
//!
//! **Faults:** all faults of nodes and of the metadata store. In addition, faults can hit a given step of a driver. Two
//! drivers can work on one move, and their requests can arrive again much later. Each process receives each map after
//! its own delay. Some requests go to a group that does not own their key.
//!
//! **Checks:** all checks of runs without moves. `logs` also replays the log of every group, and `judge` compares
//! the joined logs with the responses to clients. After all faults have ended, every move must end.

pub mod drivers;
pub mod plan;

mod batches;
pub(crate) mod judge;
pub(crate) mod logs;
mod maps;

use crate::environment::rng::Rng;
use crate::environment::time::{MS, Time};
use crate::plan::Plan;
use crate::world::{SimulationEvent, World};
use batches::Batches;
use drivers::{Drivers, StoreRequest};
use fulcrum_cluster::ClusterMap;
use fulcrum_replication::slot_move::Input;
use fulcrum_types::{GroupId, MoveOperation, Participant, TransactionId};
use judge::Served;
use logs::{EntryTap, RemovedGroup};
use maps::Maps;
use std::collections::BTreeMap;
use std::sync::Arc;

/// An event of the simulation of moves.
#[derive(Debug)]
pub enum MoveEvent {
    /// The operator starts or cancels a scale.
    Operate,
    /// A cluster map reaches a process.
    Map(crate::environment::network::Endpoint, Arc<ClusterMap>),
    /// The driver with this number receives an input.
    Input(u64, Box<Input>),
    /// A driver's change reaches the metadata store.
    Store(Box<StoreRequest>),
    /// A copy of an earlier request of a driver is sent.
    Duplicate(Participant, Box<MoveOperation>),
    /// A fault hits a move between these two groups.
    Fault(drivers::MoveFault, Participant, GroupId),
    /// The batch client with this number sends its next requests.
    Batch(usize),
}

/// Maps, drivers and batch clients, and the evidence for the checks. Unused in runs without moves.
pub struct Moves {
    maps: Maps,
    drivers: Drivers,
    batches: Batches,
    rng: Rng,
    /// All log entries that replicas have appended.
    pub(crate) entries: EntryTap,
    /// The groups that a scale has removed from the map.
    removed: BTreeMap<GroupId, RemovedGroup>,
    /// The successful responses to single reads, writes and scans.
    served: Vec<Served>,
    /// The home group in the last plan of each transaction.
    pub(crate) homes: BTreeMap<TransactionId, Participant>,
}

impl Moves {
    /// Creates the state for a plan.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let mut rng = Rng::new(plan.seed ^ 0x5107_5107);
        Self {
            maps: Maps::new(plan),
            drivers: Drivers::new(plan),
            batches: Batches::new(plan, rng.fork()),
            rng,
            entries: EntryTap::default(),
            removed: BTreeMap::new(),
            served: Vec::new(),
            homes: BTreeMap::new(),
        }
    }
}

impl World {
    pub(crate) fn begin_moves(&mut self) {
        let Some(plan) = &self.plan.moves else { return };
        let (first_scale, clients) = (plan.first_scale, plan.batch_clients);
        self.schedule_move_event(first_scale, MoveEvent::Operate);
        for number in 0..clients {
            let at = self.moves.rng.range(0, 200 * MS);
            self.schedule_move_event(at, MoveEvent::Batch(number));
        }
    }

    fn schedule_move_event(&mut self, at: Time, event: MoveEvent) {
        self.queue.at(at, SimulationEvent::Moves(event));
    }

    pub(crate) fn move_event(&mut self, event: MoveEvent) {
        match event {
            MoveEvent::Operate => self.operate(),
            MoveEvent::Map(to, map) => self.map_arrives(to, map),
            MoveEvent::Input(number, input) => self.step_driver(number, *input),
            MoveEvent::Store(request) => self.store_change(&request),
            MoveEvent::Duplicate(to, operation) => self.send_duplicate(to, operation),
            MoveEvent::Fault(fault, source, destination) => self.hit_move(fault, source, destination),
            MoveEvent::Batch(number) => self.continue_batch(number),
        }
    }

    /// Returns whether no move is in progress, and every process has the newest map.
    pub(crate) fn are_moves_done(&self) -> bool {
        let mut keyspaces = self.plan.map.keyspaces().values();
        keyspaces.all(|keyspace| keyspace.scaling.current.is_none())
            && self.moves.maps.is_known_everywhere()
            && self.moves.drivers.is_idle()
    }

    /// Returns whether no batch is in flight.
    pub(crate) fn are_batches_done(&self) -> bool {
        self.moves.batches.is_idle()
    }

    /// Describes the moves in progress, for the report of a failure.
    pub(crate) fn describe_moves(&self) -> String {
        let keyspaces = self.plan.map.keyspaces().values();
        let moves = keyspaces.filter_map(|keyspace| Some(format!("{:?}\n", keyspace.scaling.current.as_ref()?)));
        moves.chain(self.moves.drivers.describe()).collect()
    }
}

//! Simulation of `leaderless` keyspaces: clients write at every replica while faults occur and replicas are replaced.
//!
//! **Real code:** whole shard-nodes with the leaderless core. **Simulated:** the clients (`clients`) and placement
//! (`replicas`).
//!
//! **Faults:** all faults of nodes, of the network and of the metadata store. Some seeds lose more disks than the write
//! quorum tolerates, and an operator then forces the start of the group.
//!
//! **Checks:** the [`ledger`] judges every response when it arrives. It knows only what clients sent and received, and
//! which disks were lost. After all faults have ended, `checks` verifies convergence and garbage collection.

pub mod ledger;
pub mod plan;

pub(crate) mod checks;
mod clients;
pub(crate) mod replicas;

use crate::environment::rng::Rng;
use crate::environment::time::{MS, Time};
use crate::plan::Plan;
use crate::run::summary::Tally;
use crate::world::{SimulationEvent, World};
use clients::{Call, Client};
use fulcrum_types::{GroupId, Member, NodeId};
use ledger::Ledger;
use replicas::Replacement;
use std::collections::{BTreeMap, BTreeSet};

/// An event of the simulation of leaderless keyspaces.
#[derive(Debug)]
pub enum LeaderlessEvent {
    /// The client with this number starts its next operation.
    Next(usize),
    /// The client stops waiting for the call with this number.
    Timeout(u64),
    /// Placement takes its next step, and the status of all replicas is checked.
    Operate,
}

/// The clients, the ledger and the state of placement. Unused in runs without a [`plan::LeaderlessPlan`].
pub struct Leaderless {
    /// Client operations by outcome.
    pub tally: Tally,
    ledger: Ledger,
    clients: Vec<Client>,
    /// The calls without a response, by number.
    calls: BTreeMap<u64, Call>,
    last_call: u64,
    /// Whether the network drops the requests of clients that are still in flight.
    pub(crate) drops_requests: bool,
    replacement: Option<Replacement>,
    /// Members of the in-sync sets whose data is lost.
    lost: BTreeSet<(GroupId, Member)>,
    /// Replicas that have received an older disk without noticing it, and have not discarded its data.
    on_hidden_disks: BTreeSet<(GroupId, NodeId)>,
    /// Whether placement has added a replica to a group.
    has_added_replica: bool,
    rng: Rng,
}

impl Leaderless {
    /// Creates the state for a plan.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let ledger = Ledger::new(plan);
        let clients = plan.leaderless.as_ref().map_or(0, |settings| settings.clients);
        Self {
            tally: Tally::default(),
            clients: (0..clients).map(|_| Client::new(ledger.keys.len())).collect(),
            ledger,
            calls: BTreeMap::new(),
            last_call: 0,
            drops_requests: false,
            replacement: None,
            lost: BTreeSet::new(),
            on_hidden_disks: BTreeSet::new(),
            has_added_replica: false,
            rng: Rng::new(plan.seed ^ 0x1ead_e71e),
        }
    }

    /// Returns the number of clients.
    #[must_use]
    pub fn clients(&self) -> usize {
        self.clients.len()
    }
}

impl World {
    pub(crate) fn begin_leaderless(&mut self) {
        if self.plan.leaderless.is_none() {
            return;
        }
        self.schedule_leaderless_event(100 * MS, LeaderlessEvent::Operate);
        for client in 0..self.leaderless.clients() {
            let after = self.leaderless.rng.range(0, 200 * MS);
            self.schedule_leaderless_event(after, LeaderlessEvent::Next(client));
        }
    }

    fn schedule_leaderless_event(&mut self, after: Time, event: LeaderlessEvent) {
        self.queue.at(self.now + after, SimulationEvent::Leaderless(event));
    }

    pub(crate) fn on_leaderless_event(&mut self, event: LeaderlessEvent) {
        match event {
            LeaderlessEvent::Next(client) => self.next_leaderless_call(client),
            LeaderlessEvent::Timeout(call) => self.on_leaderless_timeout(call),
            LeaderlessEvent::Operate => {
                self.check_leaderless_replicas();
                self.force_stopped_groups();
                self.copy_random_disk();
                self.continue_replacement();
                self.schedule_leaderless_event(100 * MS, LeaderlessEvent::Operate);
            }
        }
    }
}

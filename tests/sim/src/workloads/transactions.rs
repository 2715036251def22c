//! Simulation of transactions: coordinators, their clients, and all calls to groups.
//!
//! **Real code:** the coordinators' core (`fulcrum_two_phase::TwoPhase`), its plans ([`fulcrum_coordinator::plan()`]),
//! the participants (the simulated shard-nodes), and the routing decisions for calls
//! ([`Attempts`](fulcrum_server::routing::Attempts)). **Simulated:** the processes around them ([`group_calls`],
//! [`coordinators`]), the clients ([`clients`]) and backups ([`backups`]). All messages use the simulated network.
//!
//! **Faults:** all faults of nodes. In addition, a coordinator can crash before any effect, and several coordinators
//! can work on one transaction. Clients resend commits to other coordinators, ask them to settle transactions, or
//! disconnect. Some ids are almost as old as the maximum transaction age.
//!
//! **Checks** ([`judge`]): the responses to clients must show strictly serializable lists and consistent bank balances.
//! `invariants::records` checks the groups' records during the run. After all faults have ended, no locks, intents or
//! unresolved transactions may remain, and no transaction may stay in doubt for too long.

pub mod backups;
pub mod clients;
mod conditions;
pub mod coordinators;
pub mod group_calls;
pub mod jobs;
pub mod judge;
pub mod moments;
pub mod plan;
pub mod rows;
pub mod twins;
pub mod workload;

mod traffic;

pub use traffic::{STORY_WAITS, ScriptCall};

use super::plan::Plan;
use super::rng::Rng;
use super::time::{MS, Time};
use super::world::{SimulationEvent, World};
use backups::Backups;
use clients::Client;
pub use coordinators::Coordinator;
use coordinators::CoordinatorResponse;
use fulcrum_two_phase::Reply;
use fulcrum_types::{Answered, RequestError};
use group_calls::GroupCalls;
use moments::FaultSchedule;
use std::collections::BTreeMap;
use traffic::UnawaitedCall;
use workload::{Call, Workload};

/// An event of the transaction simulation.
#[derive(Debug)]
pub enum TransactionSimEvent {
    /// Sends a call to a group, for the first time or again.
    Ask(u64),
    /// An attempt of a call times out.
    Silence(u64, u64),
    /// A call reaches its deadline.
    Expired(u64),
    /// The timer of a coordinator incarnation fires.
    Tick(usize, u64),
    /// A coordinator starts.
    Start(usize),
    /// A client's call reaches a coordinator.
    Call(usize, Box<Call>),
    /// A coordinator's response reaches a client.
    Heard(Box<CoordinatorResponse>),
    /// A client starts its next job.
    Begin(usize),
    /// A client repeats a call.
    Again(usize),
    /// A client's attempt times out.
    GiveUp(usize, u64),
    /// The pause or the attempt with this number ends for a client of [applications](super::applications).
    Application(usize, u64),
    /// A backup starts.
    Backup,
}

/// Coordinators, clients, and calls in flight.
pub struct Transactions {
    /// The coordinators.
    pub coordinators: Vec<Coordinator>,
    /// The clients.
    pub clients: Vec<Client>,
    /// The keys that clients use.
    pub workload: Workload,
    /// Calls to groups, including those of nodes.
    pub group_calls: GroupCalls,
    /// Faults that a script has scheduled for requests.
    pub moments: FaultSchedule,
    /// The backups of the run.
    pub backups: Backups,
    pub(super) rng: Rng,
    /// Background calls, keyed by client and attempt. No client waits for their responses.
    aside: BTreeMap<(usize, u64), UnawaitedCall>,
    last_aside: u64,
    /// The response to the last call of a script.
    reported: Option<Result<Reply, RequestError>>,
    answered: Option<Result<Answered, RequestError>>,
}

impl Transactions {
    /// Creates the state for a plan. It is empty if the plan has no transactions.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let mut rng = Rng::new(plan.seed ^ 0x7a4e_5ac7);
        let workload = Workload::new(plan);
        let (coordinators, clients) = match &plan.transactions {
            None => (Vec::new(), Vec::new()),
            Some(chosen) => {
                let coordinators =
                    (0..chosen.coordinators).map(|_| Coordinator::new(chosen, plan.rate_ppm, rng.fork()));
                let coordinators = coordinators.collect();
                let clients = (0..chosen.clients).map(|number| Client::new(number, chosen, rng.fork()));
                (coordinators, clients.collect())
            }
        };
        Self {
            coordinators,
            clients,
            workload,
            group_calls: GroupCalls::new(rng.fork()),
            moments: FaultSchedule::default(),
            backups: Backups::new(plan),
            rng,
            aside: BTreeMap::new(),
            last_aside: 0,
            reported: None,
            answered: None,
        }
    }
}

impl World {
    pub(super) fn begin_transactions(&mut self) {
        for number in 0..self.transactions.coordinators.len() {
            self.queue.at(self.now + MS, SimulationEvent::Transactions(TransactionSimEvent::Start(number)));
        }
        for number in 0..self.transactions.clients.len() {
            let at = self.transactions.rng.range(300 * MS, 600 * MS);
            self.plan_step(at, TransactionSimEvent::Begin(number));
        }
        if self.plan.transactions.as_ref().is_some_and(|plan| plan.backups) {
            self.plan_backup();
        }
    }

    pub(super) fn plan_step(&mut self, at: Time, step: TransactionSimEvent) {
        self.queue.at(at, SimulationEvent::Transactions(step));
    }

    pub(super) fn transaction_step(&mut self, step: TransactionSimEvent) {
        match step {
            TransactionSimEvent::Ask(number) => self.call_or_pause(number),
            TransactionSimEvent::Silence(number, attempt) => self.call_silence(number, attempt),
            TransactionSimEvent::Expired(number) => self.call_expired(number),
            TransactionSimEvent::Tick(number, incarnation) => self.coordinator_tick(number, incarnation),
            TransactionSimEvent::Start(number) => self.start_coordinator(number),
            TransactionSimEvent::Call(number, call) => self.called(number, *call),
            TransactionSimEvent::Heard(heard) => self.client_hears(*heard),
            TransactionSimEvent::Begin(number) => self.client_begins(number),
            TransactionSimEvent::Again(number) => self.client_again(number),
            TransactionSimEvent::GiveUp(number, attempt) => self.client_gives_up(number, attempt),
            TransactionSimEvent::Application(number, attempt) => self.resume_application(number, attempt),
            TransactionSimEvent::Backup => self.begin_backup(),
        }
    }
}

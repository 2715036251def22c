//! Simulation of transactions: coordinators and their clients.
//!
//! **Real code:** the coordinators' core (`fulcrum_two_phase::TwoPhase`), its plans ([`fulcrum_two_phase::plan()`]),
//! key queues and internal attempts, and the participants. **Simulated:** the processes around them ([`coordinators`])
//! and the [`clients`]. All messages use the simulated network.
//!
//! **Faults:** all faults of nodes. In addition, a coordinator can crash before any effect, and several coordinators
//! can work on one transaction. Clients resend commits to other coordinators, ask them to settle transactions, or
//! disconnect. Some ids are almost as old as the maximum transaction age.
//!
//! **[Checks](checks):** the responses to clients must show strictly serializable lists and consistent bank balances.
//! `invariants::records` checks the groups' records during the run. After all faults have ended, no locks, intents or
//! unresolved transactions may remain, and no transaction may stay in doubt for too long.

pub mod checks;
pub mod clients;
pub mod coordinators;
pub mod crash_points;
pub mod jobs;
pub mod limited_locks;
pub mod plan;
pub mod workload;

mod actions;
mod internal_attempts;
mod key_queues;
mod scripts;

use crate::environment::rng::Rng;
use crate::environment::time::{MS, Time};
use crate::plan::Plan;
use crate::world::{SimulationEvent, World};
use actions::BackgroundCall;
use clients::Client;
use coordinators::{Coordinator, CoordinatorResponse};
use fulcrum_two_phase::{Reply, RequestId};
use fulcrum_types::RequestError;
use std::collections::BTreeMap;
use workload::{Call, Workload};

/// An event of the transaction simulation. The first number names the coordinator or the client.
#[derive(Debug)]
pub enum TransactionEvent {
    /// A coordinator starts.
    Start(usize),
    /// The timer of a coordinator incarnation fires.
    Tick(usize, u64),
    /// A client's call reaches a coordinator.
    Call(usize, Box<Call>),
    /// A coordinator continues the internal attempts of this request.
    InternalAttempt(usize, RequestId),
    /// A read stops waiting for its contended keys.
    StartRead(usize, RequestId),
    /// A coordinator's response reaches a client.
    Response(Box<CoordinatorResponse>),
    /// A client starts its next job.
    NextJob(usize),
    /// A client repeats a call.
    Retry(usize),
    /// A client's attempt times out.
    Timeout(usize, u64),
    /// The pause or the attempt with this number ends for a client of [applications](super::applications).
    Application(usize, u64),
}

/// Coordinators and clients. Empty if the plan has no transactions.
pub struct Transactions {
    /// The coordinators.
    pub coordinators: Vec<Coordinator>,
    /// The clients.
    pub clients: Vec<Client>,
    /// The keys that clients use.
    pub workload: Workload,
    rng: Rng,
    /// The calls for which no client waits, by attempt number.
    background: BTreeMap<u64, BackgroundCall>,
    background_count: u64,
    /// The response to the last call of a script.
    script_response: Option<Result<Reply, RequestError>>,
}

impl Transactions {
    pub(crate) fn new(plan: &Plan) -> Self {
        let mut rng = Rng::new(plan.seed ^ 0x7a4e_5ac7);
        let mut coordinators = Vec::new();
        let mut clients = Vec::new();
        if let Some(settings) = &plan.transactions {
            coordinators.resize_with(settings.coordinators, || Coordinator::new(settings, plan.rate_ppm, rng.fork()));
            clients.extend((0..settings.clients).map(|number| Client::new(number, settings, rng.fork())));
        }

        Self {
            coordinators,
            clients,
            workload: Workload::new(plan),
            rng,
            background: BTreeMap::new(),
            background_count: 0,
            script_response: None,
        }
    }
}

impl World {
    pub(crate) fn begin_transactions(&mut self) {
        self.start_coordinators();
        for number in 0..self.transactions.clients.len() {
            let at = self.transactions.rng.range(300 * MS, 600 * MS);
            self.schedule_transaction_event(at, TransactionEvent::NextJob(number));
        }
    }

    pub(crate) fn schedule_transaction_event(&mut self, at: Time, event: TransactionEvent) {
        self.queue.at(at, SimulationEvent::Transactions(event));
    }

    pub(crate) fn on_transaction_event(&mut self, event: TransactionEvent) {
        match event {
            TransactionEvent::Start(number) => self.start_coordinator(number),
            TransactionEvent::Tick(number, incarnation) => self.tick_coordinator(number, incarnation),
            TransactionEvent::Call(number, call) => self.on_client_call(number, *call),
            TransactionEvent::InternalAttempt(number, request) => self.continue_internal_attempts(number, request),
            TransactionEvent::StartRead(number, request) => self.start_read(number, request),
            TransactionEvent::Response(response) => self.on_coordinator_response(*response),
            TransactionEvent::NextJob(number) => self.begin_random_job(number),
            TransactionEvent::Retry(number) => self.retry_client_call(number),
            TransactionEvent::Timeout(number, attempt) => self.on_client_timeout(number, attempt),
            TransactionEvent::Application(number, attempt) => self.resume_application(number, attempt),
        }
    }
}

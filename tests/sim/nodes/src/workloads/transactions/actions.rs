//! Executes the actions of the transaction clients, and delivers their responses and timeouts.

use super::clients::{Client, ReusedId};
use super::coordinators::CoordinatorResponse;
use super::jobs::{ClientAction, Job};
use super::workload::{Call, CoordinatorRequest};
use super::{TransactionEvent, Transactions};
use crate::environment::network::Endpoint;
use crate::environment::time::{MS, SEC, Time};
use crate::run::situations::Situation;
use crate::world::group_calls::Owner;
use crate::world::{SimulationEvent, World};
use fulcrum_checker::TransactionOutcome;
use fulcrum_two_phase::Reply;
use fulcrum_types::{Answered, CommitRequest, RequestError, TransactionId};

/// The attempt numbers of background calls lie above this one.
const BACKGROUND_ATTEMPTS: u64 = 1 << 40;
/// Longest delay of a repeated commit, counted from the end of the client's transaction.
const REPEATED_WITHIN: Time = 6 * SEC;

/// A call for which no client waits.
pub(super) enum BackgroundCall {
    /// A repeated commit. Its response must not contradict the first one.
    Repeat(TransactionId),
    /// A second transaction that reuses the id of another transaction.
    ReusedId(ReusedId),
    /// A call of a script.
    Script,
}

impl Transactions {
    /// Registers a background call, and returns its attempt number.
    pub(super) fn register_background(&mut self, call: BackgroundCall) -> u64 {
        self.background_count += 1;
        let attempt = BACKGROUND_ATTEMPTS + self.background_count;
        self.background.insert(attempt, call);
        attempt
    }

    /// Returns whether an attempt is a background call for which no script waits.
    pub(super) fn is_background_commit(&self, attempt: u64) -> bool {
        attempt > BACKGROUND_ATTEMPTS && !self.is_script(attempt)
    }

    pub(super) fn is_script(&self, attempt: u64) -> bool {
        matches!(self.background.get(&attempt), Some(BackgroundCall::Script))
    }

    fn draw_coordinator(&mut self) -> usize {
        self.rng.index(self.coordinators.len())
    }
}

impl World {
    fn client(&mut self, number: usize) -> &mut Client {
        &mut self.transactions.clients[number]
    }

    /// Gives a client the time for its ids. In runs with splits, also gives it the current map of its router.
    fn update_client(&mut self, number: usize) {
        let map = self.plan.splits.as_ref().map(|_| self.map_at(Endpoint::Client(number as u64)));
        self.client(number).ids_ahead_ms = self.ids_ahead_ms();
        self.client(number).route(map);
    }

    pub(super) fn begin_random_job(&mut self, number: usize) {
        if !self.has_load || self.client(number).is_busy() {
            return;
        }

        self.update_client(number);
        let action = self.transactions.clients[number].begin(self.now, &self.transactions.workload);
        self.execute_client_action(number, action);
    }

    pub(super) fn begin_job(&mut self, number: usize, job: Job) {
        self.update_client(number);
        let action = self.transactions.clients[number].start(self.now, &self.transactions.workload, job, None);
        self.execute_client_action(number, action);
    }

    pub(super) fn retry_client_call(&mut self, number: usize) {
        self.update_client(number);
        let action = self.transactions.clients[number].next_call(self.now);
        self.execute_client_action(number, action);
    }

    pub(super) fn on_client_timeout(&mut self, number: usize, attempt: u64) {
        if self.client(number).awaits(attempt) {
            self.step_client(number, Client::on_timeout);
        }
    }

    pub(super) fn on_coordinator_response(&mut self, response: CoordinatorResponse) {
        let CoordinatorResponse { client: number, attempt, result, planned_by } = response;
        if self.plan.applications {
            return self.on_application_response(number, attempt, result);
        }
        if let Some(call) = self.transactions.background.remove(&attempt) {
            return self.on_background_response(number, call, result);
        }

        let is_awaited = self.client(number).awaits(attempt);
        self.record.event(self.now, &[number as u64, attempt, u64::from(result.is_ok())], || {
            let late = if is_awaited { "" } else { " (too late)" };
            format!("client {number} receives{late}: {result:?}")
        });
        if !is_awaited {
            return;
        }

        // The response to a commit names the groups of the coordinator's map.
        if planned_by.is_some() {
            self.client(number).route(planned_by);
        }
        self.step_client(number, |client, now| client.on_response(now, result));
    }

    /// Handles a group's response to a request without a coordinator.
    pub(crate) fn on_client_group_response(
        &mut self,
        number: usize,
        attempt: u64,
        result: Result<Answered, RequestError>,
    ) {
        if self.plan.applications {
            self.on_single_key_response(number, attempt, &result);
        } else if self.client(number).awaits(attempt) {
            self.step_client(number, |client, now| client.on_group_response(now, result));
        }
    }

    fn step_client(&mut self, number: usize, step: impl FnOnce(&mut Client, Time) -> ClientAction) {
        let client = &mut self.transactions.clients[number];
        let job = client.job().cloned();
        let action = step(client, self.now);
        if let Some(job) = job.filter(|_| !client.is_busy()) {
            self.on_job_ended(number, &job);
        }
        self.execute_client_action(number, action);
    }

    fn on_job_ended(&mut self, number: usize, job: &Job) {
        let client = &mut self.transactions.clients[number];
        self.transactions.workload.has_accounts |= client.has_opened_accounts(job);
        let Some((id, outcome)) = client.last else { return };
        self.record.event(self.now, &[number as u64, outcome as u64], || {
            format!("client {number} has completed {id}: {outcome:?} ({job:?})")
        });

        if let Some(commit) = client.commit_to_repeat() {
            let at = self.now + self.transactions.rng.skewed(MS, REPEATED_WITHIN);
            self.commit_in_background(number, commit, at, BackgroundCall::Repeat(id));
        }
        if outcome != TransactionOutcome::Unknown {
            let verdict = self.invariants.records.check_reported(id, outcome == TransactionOutcome::Committed);
            self.require("transactions (reported outcome)", verdict);
        }
    }

    fn execute_client_action(&mut self, number: usize, action: ClientAction) {
        if let Some(reused) = self.client(number).take_reused_id() {
            self.record.count(Situation::IdUsedTwice);
            self.invariants.records.note_reused(reused.commit.id);
            self.commit_in_background(number, reused.commit.clone(), self.now + MS, BackgroundCall::ReusedId(reused));
        }

        let attempt = self.client(number).attempt();
        match action {
            ClientAction::Call { request, timeout, is_doubled } => {
                self.call_coordinators(Call { client: number, attempt, timeout, request }, is_doubled);
            }
            ClientAction::Disconnect(request) => {
                self.commit_and_disconnect(Call { client: number, attempt, timeout: SEC, request });
            }
            ClientAction::CallGroup { to, operation, timeout } => {
                self.call_group(Owner::Client(number, attempt), to, operation, timeout);
            }
            ClientAction::Retry(at) => self.schedule_transaction_event(at, TransactionEvent::Retry(number)),
            ClientAction::Done => self.schedule_next_job(number),
            ClientAction::Fail(reason) => self.fail("transactions (value)", reason),
        }
    }

    fn schedule_next_job(&mut self, number: usize) {
        let pause = self.client(number).think_time();
        let at = self.plan.after_idle_period(self.now + pause);
        self.schedule_transaction_event(at, TransactionEvent::NextJob(number));
    }

    /// Sends a call to one random coordinator, or to two.
    fn call_coordinators(&mut self, call: Call, is_doubled: bool) {
        let timeout = TransactionEvent::Timeout(call.client, call.attempt);
        self.schedule_transaction_event(self.now + call.timeout + 100 * MS, timeout);

        if is_doubled {
            let to = self.transactions.draw_coordinator();
            if self.plan.splits.is_some() {
                // A group can split between the two copies.
                let at = self.now + self.transactions.rng.skewed(0, 300 * MS);
                self.schedule_transaction_event(at, TransactionEvent::Call(to, Box::new(call.clone())));
            } else {
                self.send_to_coordinator(to, call.clone());
            }
        }
        let to = self.transactions.draw_coordinator();
        self.send_to_coordinator(to, call);
    }

    /// Sends a commit and disconnects the client. In half of the cases, the coordinator later notices the disconnect.
    fn commit_and_disconnect(&mut self, call: Call) {
        self.record.count(Situation::DisconnectDuringCommit);
        let Call { client, attempt, .. } = call;
        let to = self.transactions.draw_coordinator();
        self.send_to_coordinator(to, call);

        if self.transactions.rng.percent(50) {
            let at = self.now + self.transactions.rng.skewed(MS, 400 * MS);
            let notice = Call { client, attempt, timeout: 0, request: CoordinatorRequest::Disconnect };
            self.schedule_transaction_event(at, TransactionEvent::Call(to, Box::new(notice)));
        }
        self.schedule_next_job(client);
    }

    fn commit_in_background(&mut self, client: usize, commit: Box<CommitRequest>, at: Time, purpose: BackgroundCall) {
        let call = Call {
            client,
            attempt: self.transactions.register_background(purpose),
            timeout: self.transactions.rng.range(500 * MS, 2 * SEC) + self.plan.travel(),
            request: CoordinatorRequest::Commit(commit),
        };
        let to = self.transactions.draw_coordinator();
        self.schedule_transaction_event(at, TransactionEvent::Call(to, Box::new(call)));
    }

    fn on_background_response(&mut self, number: usize, call: BackgroundCall, result: Result<Reply, RequestError>) {
        self.record.event(self.now, &[number as u64, u64::from(result.is_ok())], || {
            format!("client {number} receives in the background: {result:?}")
        });

        match (call, result) {
            (BackgroundCall::Script, result) => self.transactions.script_response = Some(result),
            (BackgroundCall::ReusedId(reused), result) => {
                self.transactions.clients[number].end_reused_id(self.now, reused, &result);
            }
            (BackgroundCall::Repeat(id), Ok(Reply::ConditionFailed { .. }) | Err(RequestError::Aborted { .. })) => {
                let reason = format!("a client received a commit of {id}, but a repeated request returned an abort");
                self.fail("transactions (reported outcome)", reason);
            }
            (BackgroundCall::Repeat(_), Ok(_)) => self.record.count(Situation::CommitRepeatedAfterResponse),
            (BackgroundCall::Repeat(_), Err(_)) => {}
        }
    }

    pub(crate) fn send_to_coordinator(&mut self, to: usize, call: Call) {
        let client = call.client as u64;
        self.record.event(self.now, &[client, call.attempt, to as u64], || {
            format!("client {client} sends to coordinator {to}: {:?}", call.request)
        });
        let arrival = SimulationEvent::Transactions(TransactionEvent::Call(to, Box::new(call)));
        self.transmit(Endpoint::Client(client), Endpoint::Coordinator(to as u64), arrival);
    }
}

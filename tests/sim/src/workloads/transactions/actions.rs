//! Executes the actions of simulated transaction clients, and checks the transaction records that the groups store.

use super::coordinators::CoordinatorResponse;
use super::group_calls::Owner;
use super::jobs::{ClientAction, Job};
use super::twins::ReusedId;
use super::workload::{Call, CoordinatorRequest};
use super::{TransactionSimEvent, Transactions, clients::Client};
use crate::sim::network::Endpoint;
use crate::sim::time::{MS, SEC, Time};
use crate::sim::world::{SimulationEvent, World};
use bytes::Bytes;
use fulcrum_checker::TransactionOutcome;
use fulcrum_coordinator::CommitRequest;
use fulcrum_two_phase::{PlannedRead, Reply};
use fulcrum_types::{Answered, NodeId, Operation, Participant, RangeRead, RangeRows, RequestError, TransactionId};

/// Attempt numbers from this value up identify background calls. No client waits for the response to such a call.
pub(super) const FIRST_ASIDE: u64 = 1 << 40;
/// Maximum delay before a duplicate of a commit request is sent, counted from the end of the client's transaction.
const REPEATED_WITHIN: Time = 6 * SEC;

/// How long a script waits for a response.
pub const STORY_WAITS: Time = 8 * SEC;
/// How long a test script keeps waiting after its deadline, so that a response sent right at the deadline still
/// arrives.
const STORY_LINGERS: Time = 100 * MS;

/// A script's call in flight.
#[derive(Debug)]
pub struct ScriptCall {
    coordinator: usize,
    attempt: u64,
    incarnation: u64,
    until: Time,
}

/// A background call. No client waits for its response.
pub(super) enum UnawaitedCall {
    /// A repeated commit. Its response must not contradict the first one.
    Repeat(TransactionId),
    /// A second transaction that reuses the id of another transaction.
    Twin(ReusedId),
    /// A call made by a test script. The script prints the response.
    Story,
}

impl Transactions {
    /// Returns whether a script waits for this call.
    pub(super) fn is_story(&self, client: usize, attempt: u64) -> bool {
        matches!(self.aside.get(&(client, attempt)), Some(UnawaitedCall::Story))
    }
}

impl World {
    fn client(&mut self, number: usize) -> &mut Client {
        &mut self.transactions.clients[number]
    }

    /// Gives a client the current map of its router, in runs with moves.
    fn route_client(&mut self, number: usize) {
        let map = self.plan.moves.as_ref().map(|_| self.map_at(Endpoint::Client(number as u64)));
        self.client(number).route(map);
    }

    pub(super) fn client_begins(&mut self, number: usize) {
        if !self.load || self.client(number).is_busy() {
            return;
        }
        let now = self.now;
        self.client(number).ids_ahead_ms = self.ids_ahead_ms();
        self.route_client(number);
        let (clients, workload) = (&mut self.transactions.clients, &self.transactions.workload);
        let wish = clients[number].begin(now, workload);
        self.grant(number, wish);
    }

    /// Starts the given job on a client, instead of a random job.
    pub fn have(&mut self, number: usize, job: Job) {
        let now = self.now;
        self.client(number).ids_ahead_ms = self.ids_ahead_ms();
        self.route_client(number);
        let (clients, workload) = (&mut self.transactions.clients, &self.transactions.workload);
        let wish = clients[number].start(now, workload, job, None);
        self.grant(number, wish);
    }

    pub(super) fn client_again(&mut self, number: usize) {
        let now = self.now;
        self.route_client(number);
        let wish = self.client(number).again(now);
        self.grant(number, wish);
    }

    pub(super) fn client_gives_up(&mut self, number: usize, attempt: u64) {
        let now = self.now;
        if self.client(number).awaits(attempt) {
            self.with_client(number, |client| client.silence(now));
        }
    }

    pub(super) fn client_hears(&mut self, heard: CoordinatorResponse) {
        let CoordinatorResponse { client, attempt, result, planned_by } = heard;
        if self.plan.applications {
            return self.application_hears(client, attempt, result);
        }
        let now = self.now;
        if let Some(aside) = self.transactions.aside.remove(&(client, attempt)) {
            return self.on_unawaited_response(client, aside, &result);
        }
        let awaited = self.client(client).awaits(attempt);
        self.record.event(now, &[62, client as u64, attempt, u64::from(result.is_ok())], || {
            let late = if awaited { "" } else { " (too late)" };
            format!("client {client} receives{late}: {result:?}")
        });
        if awaited {
            // The response to a commit names the groups of the coordinator's map.
            if planned_by.is_some() {
                self.client(client).route(planned_by);
            }
            self.with_client(client, |client| client.hears(now, result));
        }
    }

    pub(super) fn client_is_answered(&mut self, number: usize, attempt: u64, result: Result<Answered, RequestError>) {
        let now = self.now;
        if self.plan.applications && attempt > 0 {
            self.application_is_answered(number, attempt, &result);
        } else if attempt > FIRST_ASIDE {
            self.transactions.answered = Some(result);
        } else if attempt > 0 && self.client(number).awaits(attempt) {
            self.with_client(number, |client| client.is_answered(now, result));
        }
    }

    fn with_client(&mut self, number: usize, act: impl FnOnce(&mut Client) -> ClientAction) {
        let job = self.client(number).job().cloned();
        let wish = act(self.client(number));
        if let Some(job) = job.filter(|_| !self.transactions.clients[number].is_busy()) {
            self.has_ended(number, &job);
        }
        self.grant(number, wish);
    }

    /// Handles the end of a client's transaction.
    fn has_ended(&mut self, number: usize, job: &Job) {
        let client = &self.transactions.clients[number];
        self.transactions.workload.opened |= client.has_opened(job);
        let Some((id, outcome)) = client.last else {
            return;
        };
        self.record.event(self.now, &[64, number as u64, outcome as u64], || {
            format!("client {number} has completed {id}: {outcome:?} ({job:?})")
        });
        if let Some(commit) = self.client(number).repeats() {
            let at = self.now + self.transactions.rng.skewed(MS, REPEATED_WITHIN);
            self.call_aside(number, commit, at, UnawaitedCall::Repeat(id));
        }
        let reported = match outcome {
            TransactionOutcome::Committed => true,
            TransactionOutcome::Failed => false,
            TransactionOutcome::Unknown => return,
        };
        let verdict = self.watch.records.reported(id, reported);
        self.must("transactions (reported outcome)", verdict);
    }

    fn grant(&mut self, number: usize, wish: ClientAction) {
        if let Some(twin) = self.client(number).take_twin() {
            self.record.reached("id used twice");
            self.watch.records.is_reused(twin.id);
            let commit = twin.commit.clone();
            self.call_aside(number, commit, self.now + MS, UnawaitedCall::Twin(twin));
        }
        match wish {
            ClientAction::Call { copies, want, timeout } => {
                let attempt = self.client(number).attempt();
                for copy in 0..copies {
                    let call = Call { client: number, attempt, timeout, want: want.clone() };
                    if copy > 0 && self.plan.moves.is_some() {
                        self.call_later(number, call);
                    } else {
                        self.call(number, call);
                    }
                }
                self.plan_step(self.now + timeout + 100 * MS, TransactionSimEvent::GiveUp(number, attempt));
            }
            ClientAction::Vanish(want) => self.vanish(number, want),
            ClientAction::Ask { to, operation, timeout } => {
                let attempt = self.client(number).attempt();
                self.ask_group(Owner::Client(number, attempt), to, operation, timeout);
            }
            ClientAction::Again(at) => self.plan_step(at, TransactionSimEvent::Again(number)),
            ClientAction::Done => {
                let rest: Time = self.client(number).think();
                let next = self.plan.after_common_pause(self.now + rest);
                self.plan_step(next, TransactionSimEvent::Begin(number));
            }
            ClientAction::Broken(reason) => self.fail("transactions (value)", reason),
        }
    }

    /// Sends a commit and disconnects the client. In half of the cases, the coordinator later notices the disconnect.
    fn vanish(&mut self, number: usize, want: CoordinatorRequest) {
        self.record.reached("client disconnected during a commit");
        let attempt = self.client(number).attempt();
        let to = self.call(number, Call { client: number, attempt, timeout: 1_000 * MS, want });
        if self.transactions.rng.percent(50) {
            let at = self.now + self.transactions.rng.skewed(MS, 400 * MS);
            let left = Call { client: number, attempt, timeout: 0, want: CoordinatorRequest::Leave(attempt) };
            self.plan_step(at, TransactionSimEvent::Call(to, Box::new(left)));
        }
        let rest: Time = self.client(number).think();
        self.plan_step(self.now + rest, TransactionSimEvent::Begin(number));
    }

    /// Sends a commit to a coordinator in the background. No client waits for the response.
    fn call_aside(&mut self, number: usize, commit: Box<CommitRequest>, at: Time, aside: UnawaitedCall) {
        self.transactions.last_aside += 1;
        let attempt = FIRST_ASIDE + self.transactions.last_aside;
        self.transactions.aside.insert((number, attempt), aside);
        let call = Call {
            client: number,
            attempt,
            timeout: self.transactions.rng.range(500 * MS, 2_000 * MS) + self.plan.travel(),
            want: CoordinatorRequest::Commit(commit),
        };
        let coordinators = self.transactions.coordinators.len();
        let to = self.client(number).pick(coordinators);
        self.plan_step(at, TransactionSimEvent::Call(to, Box::new(call)));
    }

    /// Sends a call to a random coordinator after a delay, so that slots can move between two copies of a commit.
    fn call_later(&mut self, number: usize, call: Call) {
        let coordinators = self.transactions.coordinators.len();
        let to = self.client(number).pick(coordinators);
        let at = self.now + self.transactions.rng.skewed(0, 300 * MS);
        self.plan_step(at, TransactionSimEvent::Call(to, Box::new(call)));
    }

    /// Calls a coordinator for a script and waits. Returns `None` if no response arrives.
    pub fn call_from_script(
        &mut self,
        coordinator: usize,
        want: CoordinatorRequest,
    ) -> Option<Result<Reply, RequestError>> {
        let called = self.begin_script_call(coordinator, want, STORY_WAITS);
        self.await_script_response(&called)
    }

    /// Reads the keys with a prefix for a script's transaction.
    ///
    /// # Errors
    /// The coordinator returned no rows.
    pub fn read_prefix_from_script(
        &mut self,
        coordinator: usize,
        id: TransactionId,
        participant: Participant,
        prefix: Bytes,
    ) -> Result<RangeRows, String> {
        let ranges = vec![RangeRead { prefix, ..RangeRead::default() }.query()];
        let parts = vec![PlannedRead { participant, seen: None, keys: Vec::new(), ranges }];
        match self.call_from_script(coordinator, CoordinatorRequest::Read { id, parts, consistent: false }) {
            Some(Ok(Reply::Values { mut parts, .. })) => Ok(parts.remove(0).ranges.remove(0).into()),
            other => Err(format!("no rows: {other:?}")),
        }
    }

    /// Starts a script's call to a coordinator, with this timeout.
    pub fn begin_script_call(&mut self, coordinator: usize, want: CoordinatorRequest, timeout: Time) -> ScriptCall {
        self.transactions.last_aside += 1;
        let attempt = FIRST_ASIDE + self.transactions.last_aside;
        self.transactions.aside.insert((0, attempt), UnawaitedCall::Story);
        self.transactions.reported = None;
        let client = 0;
        let call = Call { client, attempt, timeout, want };
        self.plan_step(self.now + MS, TransactionSimEvent::Call(coordinator, Box::new(call)));
        ScriptCall {
            coordinator,
            attempt,
            incarnation: self.transactions.coordinators[coordinator].incarnation(),
            until: self.now + timeout + STORY_LINGERS,
        }
    }

    /// Waits for the response to a script's last call. Returns `None` if no response arrives.
    pub fn await_script_response(&mut self, called: &ScriptCall) -> Option<Result<Reply, RequestError>> {
        while self.now < called.until && self.transactions.reported.is_none() && self.failure.is_none() {
            self.run_until(self.now + MS);
            if !self.transactions.coordinators[called.coordinator].is_running(called.incarnation) {
                // Responses that the coordinator sent before its crash still arrive.
                self.run_until(self.now + 10 * MS);
                break;
            }
        }
        self.transactions.aside.remove(&(0, called.attempt));
        self.transactions.reported.take()
    }

    /// Calls a group for a script, without a coordinator, and waits. Returns `None` if no response arrives.
    pub fn ask_group_from_script(
        &mut self,
        to: Participant,
        operation: Operation,
    ) -> Option<Result<Answered, RequestError>> {
        let owner = self.next_script_request();
        self.ask_group(owner, to, operation, STORY_WAITS);
        self.await_script_request(self.now + STORY_WAITS)
    }

    /// Sends one request of a script to one replica of a group, and waits. The response can be a redirect. Returns
    /// `None` if the simulation has failed.
    pub fn ask_replica_from_script(
        &mut self,
        at: (Participant, NodeId),
        operation: Operation,
        timeout: Time,
    ) -> Option<Result<Answered, RequestError>> {
        let owner = self.next_script_request();
        self.ask_replica(owner, at, operation, timeout);
        self.await_script_request(self.now + timeout + MS)
    }

    fn next_script_request(&mut self) -> Owner {
        self.transactions.last_aside += 1;
        self.transactions.answered = None;
        Owner::Client(0, FIRST_ASIDE + self.transactions.last_aside)
    }

    fn await_script_request(&mut self, until: Time) -> Option<Result<Answered, RequestError>> {
        while self.now < until && self.transactions.answered.is_none() && self.failure.is_none() {
            self.run_until(self.now + MS);
        }
        self.transactions.answered.take()
    }

    fn on_unawaited_response(&mut self, number: usize, aside: UnawaitedCall, result: &Result<Reply, RequestError>) {
        let now = self.now;
        self.record.event(now, &[65, number as u64, u64::from(result.is_ok())], || {
            format!("client {number} receives an unawaited response: {result:?}")
        });
        match (aside, result) {
            (UnawaitedCall::Story, _) => self.transactions.reported = Some(result.clone()),
            (UnawaitedCall::Twin(twin), _) => self.client(number).twin_ends(now, twin, result),
            (UnawaitedCall::Repeat(id), Ok(Reply::ConditionFailed { .. }) | Err(RequestError::Aborted { .. })) => {
                let reason = format!("a client received a commit of {id}, but a repeated request returned an abort");
                self.fail("transactions (reported outcome)", reason);
            }
            (UnawaitedCall::Repeat(_), Ok(_)) => self.record.reached("commit repeated after its response"),
            (UnawaitedCall::Repeat(_), Err(_)) => {}
        }
    }

    /// Sends a call to a random coordinator and returns the number of that coordinator.
    fn call(&mut self, number: usize, call: Call) -> usize {
        let coordinators = self.transactions.coordinators.len();
        let to = self.client(number).pick(coordinators);
        self.send_to_coordinator(to, call);
        to
    }

    pub(in crate::sim) fn send_to_coordinator(&mut self, to: usize, call: Call) {
        let number = call.client;
        self.record.event(self.now, &[63, number as u64, call.attempt, to as u64], || {
            format!("client {number} sends to coordinator {to}: {:?}", call.want)
        });
        let mut call = Some(Box::new(call));
        let ends = (Endpoint::Client(number as u64), Endpoint::Coordinator(to as u64));
        // A connection never duplicates a call.
        self.transmit(ends.0, ends.1, || {
            Some(SimulationEvent::Transactions(TransactionSimEvent::Call(to, call.take()?)))
        });
    }

    /// Checks a node's records of transactions.
    pub(in crate::sim) fn watch_transactions(&mut self, node: NodeId) {
        if self.transactions.clients.is_empty() || self.failure.is_some() {
            return;
        }
        let host = &self.hosts[&node];
        let Some(running) = &host.node else {
            return;
        };
        let mut verdict = Ok(());
        for plan in self.plan.groups.iter().filter(|plan| plan.replicas.contains(&node)) {
            let group = plan.group;
            let Some(status) = running.group_status(group, host.now(self.now)) else {
                continue;
            };
            if !self.watch.records.has_moved(group, node, status.applied) {
                continue;
            }
            let unfinished = running.unfinished(group).ok().flatten().unwrap_or_default();
            let prepared = unfinished.prepared.iter().map(|(id, _)| *id).collect();
            self.watch.records.shows(group, status.applied, &prepared);
            let ids: Vec<_> = self.watch.records.transactions_to_check(group, self.now).collect();
            for id in ids {
                match running.verdict_on(group, id) {
                    Ok(Some(found)) => {
                        verdict = verdict.and(self.watch.records.recorded(group, id, found));
                        if !unfinished.unresolved.contains(&id) {
                            verdict = verdict.and(self.watch.records.resolved_everywhere(group, id));
                        }
                    }
                    Ok(None) => {}
                    Err(error) => verdict = verdict.and(Err(error.to_string())),
                }
            }
        }
        self.must("transactions (records)", verdict);
    }
}

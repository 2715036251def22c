//! Simulated coordinator processes around the production core. A coordinator can crash before any effect and then loses
//! its whole state.

use super::TransactionSimEvent;
use super::group_calls::Owner;
use super::plan::TransactionPlan;
use super::rows::{CommitProgress, name_of};
use super::traffic::FIRST_ASIDE;
use super::workload::{Call, CoordinatorRequest};
use crate::sim::moves::NEW_HOME;
use crate::sim::network::Endpoint;
use crate::sim::rng::Rng;
use crate::sim::time::{MS, NodeClock, Time};
use crate::sim::world::{SimulationEvent, World, rate};
use fulcrum_cluster::ClusterMap;
use fulcrum_coordinator::{CommitRequest, plan};
use fulcrum_two_phase::{Coordinate, Effect, Input, Options, Plan, PlannedRead, Reply, RequestId, Status, TwoPhase};
use fulcrum_types::{Mono, Operation, Priority, RequestError, TransactionId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Pause before a coordinator plans a commit again, after a group has answered `WrongGroup`.
const REPLAN_AFTER: Time = 20 * MS;

/// A coordinator's response to a client.
#[derive(Clone, Debug)]
pub struct CoordinatorResponse {
    /// The client.
    pub client: usize,
    /// The attempt that is answered.
    pub attempt: u64,
    /// The response.
    pub result: Result<Reply, RequestError>,
    /// The map by which the coordinator planned a commit, in runs with moves.
    pub planned_by: Option<Arc<ClusterMap>>,
}

/// A client's call that a coordinator has not answered yet.
struct OpenCall {
    call: Call,
    /// When the call times out.
    until: Time,
    planned_by: Option<Arc<ClusterMap>>,
}

/// A coordinator.
pub struct Coordinator {
    clock: NodeClock,
    incarnation: u64,
    core: Option<TwoPhase>,
    options: Options,
    crash_ppm: u32,
    away_max: Time,
    rng: Rng,
    requests: BTreeMap<RequestId, OpenCall>,
    last_request: u64,
    /// A crash that a test script has scheduled, as an effect name and a count. The coordinator executes that many
    /// effects with this name, then crashes before the next one.
    pub dies_before: Option<(&'static str, usize)>,
    /// What this incarnation has done for each of its transactions.
    pub(super) follows: BTreeMap<TransactionId, CommitProgress>,
}

impl Coordinator {
    pub(super) fn new(chosen: &TransactionPlan, rate_ppm: u64, mut rng: Rng) -> Self {
        Self {
            clock: NodeClock::new(rng.range(0, 1 << 40), rate(&mut rng, rate_ppm)),
            incarnation: 0,
            core: None,
            options: chosen.options,
            crash_ppm: chosen.crash_ppm,
            away_max: chosen.away_max,
            rng,
            requests: BTreeMap::new(),
            last_request: 0,
            dies_before: None,
            follows: BTreeMap::new(),
        }
    }

    /// Returns whether this incarnation is running.
    #[must_use]
    pub fn is_running(&self, incarnation: u64) -> bool {
        self.core.is_some() && self.incarnation == incarnation
    }

    /// Returns the number of the current or last incarnation.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Returns the work in flight, if the coordinator is running.
    #[must_use]
    pub fn status(&self) -> Option<Status> {
        self.core.as_ref().map(Coordinate::status)
    }

    fn is_doomed(&mut self, effect: &str) -> bool {
        match &mut self.dies_before {
            Some((name, 0)) => *name == effect,
            Some((name, more)) => {
                *more -= usize::from(*name == effect);
                false
            }
            None => false,
        }
    }

    fn now(&self, at: Time) -> Mono {
        self.clock.read(at).mono
    }
}

impl World {
    pub(super) fn start_coordinator(&mut self, number: usize) {
        let coordinator = &mut self.transactions.coordinators[number];
        if coordinator.core.is_some() {
            return;
        }
        coordinator.incarnation += 1;
        coordinator.core = Some(TwoPhase::new(coordinator.options));
        let incarnation = coordinator.incarnation;
        self.record.event(self.now, &[60, number as u64, incarnation], || {
            format!("coordinator {number} starts as incarnation {incarnation}")
        });
        self.coordinator_tick(number, incarnation);
    }

    pub(super) fn coordinator_tick(&mut self, number: usize, incarnation: u64) {
        let coordinator = &self.transactions.coordinators[number];
        if !coordinator.is_running(incarnation) {
            return;
        }
        let every = coordinator.options.heartbeat.as_nanos() as Time / 4;
        let at = self.now + coordinator.clock.true_span(every);
        self.plan_step(at, TransactionSimEvent::Tick(number, incarnation));
        self.feed(number, Input::Tick);
    }

    /// Starts all crashed coordinators.
    pub(in crate::sim) fn heal_coordinators(&mut self) {
        for number in 0..self.transactions.coordinators.len() {
            self.plan_step(self.now + MS, TransactionSimEvent::Start(number));
        }
    }

    /// Handles a client's call. A process that is off refuses the connection.
    pub(super) fn called(&mut self, number: usize, call: Call) {
        let (client, attempt) = (call.client, call.attempt);
        // After the load has stopped, drop background calls such as duplicate commits. Such calls would arrive too late
        // for the final checks. Do not drop the calls of test scripts, because scripts always run without load.
        if attempt > FIRST_ASIDE && !self.load && !self.transactions.is_story(client, attempt) {
            return;
        }
        let coordinator = &mut self.transactions.coordinators[number];
        if coordinator.core.is_none() {
            let reason = "connection refused".into();
            let result = Err(RequestError::Unreachable { reason });
            return self.plan_step(
                self.now + MS,
                TransactionSimEvent::Heard(Box::new(CoordinatorResponse { client, attempt, result, planned_by: None })),
            );
        }
        if let CoordinatorRequest::Leave(before) = call.want {
            let left = |(_, open): &(&RequestId, &OpenCall)| (open.call.client, open.call.attempt) == (client, before);
            let request = coordinator.requests.iter().find(left).map(|(request, _)| *request);
            if let Some(request) = request {
                coordinator.requests.remove(&request);
                self.feed(number, Input::Cancelled { request });
            }
            return;
        }
        coordinator.last_request += 1;
        let request = RequestId(coordinator.last_request);
        let deadline = coordinator.now(self.now) + Duration::from_nanos(call.timeout);
        let can_move = self.plan.moves.is_some() && matches!(call.want, CoordinatorRequest::Commit(_));
        let (want, until) = (call.want.clone(), self.now + call.timeout);
        let planned_by = can_move.then(|| self.map_at(Endpoint::Coordinator(number as u64)));
        let open = OpenCall { call, until, planned_by };
        self.transactions.coordinators[number].requests.insert(request, open);
        match self.input_of(number, request, want, deadline) {
            Ok(input) => {
                self.follow(number, &input);
                self.feed(number, input);
            }
            Err(error) => self.answer_client(number, request, Err(error)),
        }
    }

    /// Splits a commit by the groups of the coordinator's map.
    fn plan_commit(&mut self, number: usize, asked: CommitRequest) -> Result<Plan, RequestError> {
        let mut plan = plan(&self.map_at(Endpoint::Coordinator(number as u64)), asked)?;
        if self.plan.moves.is_none() {
            plan.home_slot = None;
        } else if (self.moves.homes.insert(plan.id, plan.home)).is_some_and(|before| before != plan.home) {
            self.record.reached(NEW_HOME);
        }
        Ok(plan)
    }

    /// Asks for read locks beside every third read. The requests race with the read and the commit, because no result
    /// may depend on them. Each lock is released, is broken by a commit, or expires.
    fn lock_read(&mut self, reader: TransactionId, parts: &[PlannedRead]) {
        let is_enabled = self.load && self.plan.transactions.as_ref().is_some_and(|plan| plan.read_locks);
        if !is_enabled || !self.transactions.rng.percent(33) {
            return;
        }
        self.record.reached("read locks requested");
        let id = TransactionId::new(reader.begun_at_ms, !reader.client.0, reader.sequence);
        // No client waits for an attempt with the number 0.
        let owner = Owner::Client(0, 0);
        for part in parts {
            let unlock = self.transactions.rng.percent(60).then(|| PlannedRead::unlock(id));
            for operation in [part.lock(id, Priority(reader), false)].into_iter().chain(unlock) {
                self.ask_group(owner, part.participant, Operation::Transaction(operation), 500 * MS);
            }
        }
    }

    fn input_of(
        &mut self,
        number: usize,
        request: RequestId,
        want: CoordinatorRequest,
        deadline: Mono,
    ) -> Result<Input, RequestError> {
        Ok(match want {
            CoordinatorRequest::Read { id, parts, consistent } => {
                self.lock_read(id, &parts);
                Input::Read { request, id, parts, consistent, deadline }
            }
            CoordinatorRequest::Commit(asked) => {
                Input::Commit { request, plan: self.plan_commit(number, *asked)?, deadline }
            }
            CoordinatorRequest::LookUp { id, places, home_slot, settle } => {
                Input::LookUp { request, id, places, home_slot, settle, deadline }
            }
            CoordinatorRequest::Leave(_) => return Err(RequestError::DeadlineExceeded),
        })
    }

    /// Passes an input to the coordinator's core and executes the resulting effects. If the coordinator crashes, the
    /// remaining effects are not executed.
    pub(super) fn feed(&mut self, number: usize, input: Input) {
        let coordinator = &mut self.transactions.coordinators[number];
        let now = coordinator.now(self.now);
        let Some(core) = &mut coordinator.core else {
            return;
        };
        let mut effects = Vec::new();
        core.step(now, input, &mut effects);
        let verdict = core.check_invariants();
        self.must("coordinator", verdict);
        for effect in effects {
            let coordinator = &mut self.transactions.coordinators[number];
            let doomed = coordinator.is_doomed(name_of(&effect));
            if doomed || (self.hostile && coordinator.rng.ppm(coordinator.crash_ppm)) {
                coordinator.dies_before = None;
                self.record.died_before(name_of(&effect));
                return self.kill_coordinator(number, &format!("before {effect:?}"));
            }
            self.run_effect(number, now, effect);
        }
    }

    fn run_effect(&mut self, number: usize, now: Mono, effect: Effect) {
        self.note_effect(number, &effect);
        match effect {
            Effect::Call { call, to, operation, deadline, request: _ } => {
                let coordinator = &self.transactions.coordinators[number];
                let span = coordinator.clock.true_span(deadline.since(now).as_nanos() as Time);
                let owner = Owner::Coordinator(number, coordinator.incarnation, call);
                self.ask_group(owner, to, Operation::Transaction(operation), span);
            }
            Effect::Reply { request, result } => self.answer_client(number, request, result),
            Effect::Observed(observation) => {
                if let fulcrum_two_phase::Observation::ReadRestarted { .. } = observation {
                    self.record.reached("consistent read restarted");
                }
            }
        }
    }

    fn answer_client(&mut self, number: usize, request: RequestId, result: Result<Reply, RequestError>) {
        let Some(open) = self.transactions.coordinators[number].requests.remove(&request) else {
            return;
        };
        let OpenCall { call, until, planned_by } = open;
        let at = self.now + REPLAN_AFTER;
        if planned_by.is_some() && at < until && matches!(result, Err(RequestError::WrongGroup { .. })) {
            self.record.reached("commit planned again");
            let again = Call { timeout: until - at, ..call };
            return self.plan_step(at, TransactionSimEvent::Call(number, Box::new(again)));
        }
        self.check_transaction_result(&result);
        let Call { client, attempt, .. } = call;
        let ends = (Endpoint::Coordinator(number as u64), Endpoint::Client(client as u64));
        self.transmit(ends.0, ends.1, || {
            let (result, planned_by) = (result.clone(), planned_by.clone());
            Some(SimulationEvent::Transactions(TransactionSimEvent::Heard(Box::new(CoordinatorResponse {
                client,
                attempt,
                result,
                planned_by,
            }))))
        });
    }

    /// Crashes a coordinator. The coordinator loses its state and restarts later.
    pub fn kill_coordinator(&mut self, number: usize, moment: &str) {
        self.note_rows_of_coordinator(number);
        let coordinator = &mut self.transactions.coordinators[number];
        let incarnation = coordinator.incarnation;
        coordinator.core = None;
        coordinator.requests.clear();
        coordinator.follows.clear();
        let at = self.now + coordinator.rng.skewed(5 * MS, coordinator.away_max);
        let is_own = |owner: &Owner| matches!(owner, Owner::Coordinator(n, l, _) if (*n, *l) == (number, incarnation));
        self.transactions.group_calls.forget(is_own);
        self.record.event(self.now, &[61, number as u64], || format!("coordinator {number} crashes {moment}"));
        self.plan_step(at, TransactionSimEvent::Start(number));
    }
}

//! Simulated coordinator processes around the production core. A coordinator can crash before any effect and then loses
//! its whole state.

use super::TransactionEvent;
use super::crash_points::{CommitProgress, name_of_effect};
use super::internal_attempts::RepeatedCommit;
use super::key_queues::QueuedCall;
use super::plan::TransactionPlan;
use super::workload::{Call, CoordinatorRequest};
use crate::environment::network::Endpoint;
use crate::environment::rng::Rng;
use crate::environment::time::{MS, NodeClock, Time};
use crate::run::situations::Situation;
use crate::world::group_calls::Owner;
use crate::world::{SimulationEvent, World};
use fulcrum_cluster::ClusterMap;
use fulcrum_routing_policy::local_reads::transaction_allows;
use fulcrum_two_phase::{
    Effect, HashedKey, Input, InternalAttempts, KeyQueues, Observation, Options, Reply, RequestId, Schedule, Status,
    Ticket, TwoPhase, plan,
};
use fulcrum_types::{ClusterVersion, CommitRequest, Mono, Operation, RequestError, TransactionId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Pause before a coordinator plans a commit again, after a group has answered `WrongGroup`.
const REPLAN_AFTER: Time = 20 * MS;

/// A coordinator's response to a client.
#[derive(Clone, Debug)]
pub struct CoordinatorResponse {
    pub(super) client: usize,
    /// The attempt that is answered.
    pub(super) attempt: u64,
    pub(super) result: Result<Reply, RequestError>,
    /// The map by which the coordinator planned a commit, in runs with splits.
    pub(super) planned_by: Option<Arc<ClusterMap>>,
}

/// A client's call that a coordinator has not answered yet.
pub(super) struct OpenCall {
    pub(super) call: Call,
    /// When the call times out.
    pub(super) until: Time,
    planned_by: Option<Arc<ClusterMap>>,
    pub(super) repeated: Option<RepeatedCommit>,
    pub(super) queued: Option<QueuedCall>,
}

/// A coordinator.
pub struct Coordinator {
    pub(super) clock: NodeClock,
    pub(super) incarnation: u64,
    core: Option<TwoPhase>,
    pub(super) key_queues: KeyQueues,
    options: Options,
    crash_ppm: u32,
    downtime_max: Time,
    pub(super) rng: Rng,
    pub(super) requests: BTreeMap<RequestId, OpenCall>,
    last_request: u64,
    /// A crash that a script has scheduled. The coordinator crashes before the next effect with this name.
    pub(crate) crashes_before: Option<&'static str>,
    /// What this incarnation has done for each of its transactions.
    pub(super) commits: BTreeMap<TransactionId, CommitProgress>,
}

impl Coordinator {
    pub(super) fn new(settings: &TransactionPlan, rate_ppm: u64, mut rng: Rng) -> Self {
        Self {
            clock: NodeClock::random(&mut rng, rate_ppm),
            incarnation: 0,
            core: None,
            key_queues: KeyQueues::default(),
            options: settings.options,
            crash_ppm: settings.crash_ppm,
            downtime_max: settings.downtime_max,
            rng,
            requests: BTreeMap::new(),
            last_request: 0,
            crashes_before: None,
            commits: BTreeMap::new(),
        }
    }

    /// Returns whether this incarnation is running.
    pub(crate) fn is_running(&self, incarnation: u64) -> bool {
        self.core.is_some() && self.incarnation == incarnation
    }

    /// Returns the work in flight, if the coordinator is running.
    pub(super) fn status(&self) -> Option<Status> {
        self.core.as_ref().map(TwoPhase::status)
    }

    /// Returns whether the coordinator is running and has no work in flight.
    pub(super) fn is_idle(&self) -> bool {
        let work = |status: Status| status.preparing + status.deciding + status.resolving + status.reading;
        self.requests.is_empty() && self.status().map(work) == Some(0)
    }

    /// Stores a call under a new request id. No id is used twice, even after a crash.
    pub(super) fn register(&mut self, open: OpenCall) -> RequestId {
        self.last_request += 1;
        self.requests.insert(RequestId(self.last_request), open);
        RequestId(self.last_request)
    }

    /// Converts the true time `until` to a deadline on the coordinator's clock.
    pub(super) fn deadline(&self, now: Time, until: Time) -> Mono {
        self.clock.read(now).mono + Duration::from_nanos(until.saturating_sub(now))
    }
}

impl World {
    /// Starts all coordinators that are off.
    pub(crate) fn start_coordinators(&mut self) {
        for number in 0..self.transactions.coordinators.len() {
            self.schedule_transaction_event(self.now + MS, TransactionEvent::Start(number));
        }
    }

    pub(super) fn start_coordinator(&mut self, number: usize) {
        let coordinator = &mut self.transactions.coordinators[number];
        if coordinator.core.is_some() {
            return;
        }

        coordinator.incarnation += 1;
        coordinator.core = Some(TwoPhase::new(coordinator.options));
        let incarnation = coordinator.incarnation;
        self.record.event(self.now, &[number as u64, incarnation], || {
            format!("coordinator {number} starts as incarnation {incarnation}")
        });
        self.tick_coordinator(number, incarnation);
    }

    pub(super) fn tick_coordinator(&mut self, number: usize, incarnation: u64) {
        let coordinator = &self.transactions.coordinators[number];
        if !coordinator.is_running(incarnation) {
            return;
        }

        let interval = coordinator.clock.true_span(coordinator.options.heartbeat.as_nanos() as Time / 4);
        self.schedule_transaction_event(self.now + interval, TransactionEvent::Tick(number, incarnation));
        self.update_key_queues(number, KeyQueues::tick);
        self.step_coordinator(number, Input::Tick);
    }

    /// Handles a client's call. A process that is off refuses the connection.
    pub(super) fn on_client_call(&mut self, number: usize, call: Call) {
        // After the load has stopped, a background commit would arrive too late for the final checks.
        if !self.has_load && self.transactions.is_background_commit(call.attempt) {
            return;
        }
        let coordinator = &mut self.transactions.coordinators[number];
        if coordinator.core.is_none() {
            let result = Err(RequestError::Unreachable { reason: "connection refused".into() });
            let response = CoordinatorResponse { client: call.client, attempt: call.attempt, result, planned_by: None };
            return self.schedule_transaction_event(self.now + MS, TransactionEvent::Response(Box::new(response)));
        }

        let until = self.now + call.timeout;
        let deadline = coordinator.deadline(self.now, until);
        let content = call.request.clone();
        let request = coordinator.register(OpenCall { call, until, planned_by: None, repeated: None, queued: None });
        match content {
            CoordinatorRequest::Read { priority, parts, consistent, .. } => {
                self.queue_read(number, Ticket { priority, request }, &HashedKey::of_read(&parts, |_| !consistent));
            }
            CoordinatorRequest::Commit(commit) => self.begin_commit(number, request, *commit, deadline),
            CoordinatorRequest::LookUp { id, places, home_slot, settle } => {
                self.step_coordinator(number, Input::LookUp { request, id, places, home_slot, settle, deadline });
            }
            CoordinatorRequest::Disconnect => self.cancel_call(number, request),
        }
    }

    /// Cancels the call that has the same client and attempt as the request `notice`.
    fn cancel_call(&mut self, number: usize, notice: RequestId) {
        let requests = &mut self.transactions.coordinators[number].requests;
        let Some(notice) = requests.remove(&notice) else { return };
        let is_same = |call: &Call| (call.client, call.attempt) == (notice.call.client, notice.call.attempt);
        let Some((&request, _)) = requests.iter().find(|(_, open)| is_same(&open.call)) else { return };

        if let Some(open) = requests.remove(&request) {
            self.end_queued_call(number, &open, None);
        }
        self.step_coordinator(number, Input::Cancelled { request });
    }

    /// Splits a commit by the groups of the coordinator's map, and passes it to the core.
    fn begin_commit(&mut self, number: usize, request: RequestId, commit: CommitRequest, deadline: Mono) {
        let map = self.map_at(Endpoint::Coordinator(number as u64));
        let session = commit.session.clone();
        let mut plan = match plan(&map, commit) {
            Ok(plan) => plan,
            Err(error) => return self.answer_client(number, request, Err(error)),
        };
        for planned in plan.parts.iter_mut().filter(|planned| planned.part.writes.is_empty()) {
            planned.may_be_local = transaction_allows(&session, planned.participant.group);
        }
        self.limit_some_commits(&mut plan);
        // A wait for any holder needs the list of two participants.
        let allows_digest =
            map.cluster_version >= ClusterVersion::SECOND && (plan.allows_parallel() || plan.parts.len() > 2);
        plan.schedule = self.draw_schedule(number, request, allows_digest);
        self.begin_queued_commit(number, request, &plan);

        if self.plan.splits.is_some() {
            let requests = &mut self.transactions.coordinators[number].requests;
            requests.entry(request).and_modify(|open| open.planned_by = Some(map));
            if self.splits.homes.insert(plan.id, plan.home).is_some_and(|earlier| earlier != plan.home) {
                self.record.count(Situation::CommitAtNewHome);
            }
        }

        if InternalAttempts::are_needed(&plan) {
            return self.begin_internal_attempts(number, request, plan);
        }
        self.track_commit(number, request, &plan);
        self.step_coordinator(number, Input::Commit { request, plan, deadline });
    }

    /// Draws the schedule of a request, so that two requests for one commit often differ. Scripts keep `HomeLast`.
    fn draw_schedule(&self, number: usize, request: RequestId, allows_digest: bool) -> Schedule {
        let attempt = self.transactions.coordinators[number].requests.get(&request).map(|open| open.call.attempt);
        let is_scripted = attempt.is_some_and(|attempt| self.transactions.is_script(attempt));
        let mut rng = Rng::new(self.plan.seed ^ (request.0 << 32) ^ ((number as u64) << 24));
        if is_scripted {
            return Schedule::HomeLast;
        }
        if rng.percent(50) {
            return Schedule::Parallel;
        }
        if allows_digest && rng.percent(70) { Schedule::HomeLastByDigest } else { Schedule::HomeLast }
    }

    /// Passes an input to the coordinator's core and executes the resulting effects, until the coordinator crashes.
    pub(crate) fn step_coordinator(&mut self, number: usize, input: Input) {
        let coordinator = &mut self.transactions.coordinators[number];
        let now = coordinator.clock.read(self.now).mono;
        let Some(core) = &mut coordinator.core else { return };
        let mut effects = Vec::new();
        core.step(now, input, &mut effects);
        let verdict = core.check_invariants();
        self.require("coordinator", verdict);

        for effect in effects {
            let coordinator = &mut self.transactions.coordinators[number];
            let is_scripted = coordinator.crashes_before == Some(name_of_effect(&effect));
            if is_scripted || (self.injects_faults && coordinator.rng.ppm(coordinator.crash_ppm)) {
                coordinator.crashes_before = None;
                return self.crash_coordinator(number, &format!("before {effect:?}"));
            }
            self.execute_effect(number, now, effect);
        }
    }

    fn execute_effect(&mut self, number: usize, now: Mono, effect: Effect) {
        let coordinator = &mut self.transactions.coordinators[number];
        coordinator.track_effect(&effect);
        match effect {
            Effect::Call { call, to, operation, deadline, .. } => {
                let timeout = coordinator.clock.true_span(deadline.since(now).as_nanos() as Time);
                let owner = Owner::Coordinator(number, coordinator.incarnation, call);
                self.call_group(owner, to, Operation::Transaction(operation), timeout);
            }
            Effect::Reply { request, result } => {
                if let Some(result) = self.reply_after_internal_attempts(number, request, result) {
                    self.answer_client(number, request, result);
                }
            }
            Effect::Observed(Observation::ReadRestarted { .. }) => {
                self.record.count(Situation::ConsistentReadRestarted)
            }
            Effect::Observed(Observation::Committed { schedule }) => self.record.count(match schedule {
                Schedule::Parallel => Situation::CommitInParallel,
                Schedule::HomeLast => Situation::CommitWithHomeLast,
                Schedule::HomeLastByDigest => Situation::CommitByDigest,
            }),
            Effect::Observed(_) => {}
        }
    }

    /// Sends a response to its client. Plans a commit again instead if a group has split.
    fn answer_client(&mut self, number: usize, request: RequestId, result: Result<Reply, RequestError>) {
        let Some(open) = self.transactions.coordinators[number].requests.remove(&request) else { return };
        self.end_queued_call(number, &open, Some(&result));
        let OpenCall { call, until, planned_by, .. } = open;

        let replan_at = self.now + REPLAN_AFTER;
        if planned_by.is_some() && replan_at < until && matches!(result, Err(RequestError::WrongGroup { .. })) {
            self.record.count(Situation::CommitPlannedAgain);
            let call = Call { timeout: until - replan_at, ..call };
            return self.schedule_transaction_event(replan_at, TransactionEvent::Call(number, Box::new(call)));
        }

        self.check_transaction_result(&result);
        let response = CoordinatorResponse { client: call.client, attempt: call.attempt, result, planned_by };
        let arrival = SimulationEvent::Transactions(TransactionEvent::Response(Box::new(response)));
        self.transmit(Endpoint::Coordinator(number as u64), Endpoint::Client(call.client as u64), arrival);
    }

    /// Crashes a coordinator, which loses its state and restarts later. `moment` appears in the trace.
    fn crash_coordinator(&mut self, number: usize, moment: &str) {
        self.record.count(Situation::CoordinatorCrashed);
        self.record.event(self.now, &[number as u64], || format!("coordinator {number} crashes {moment}"));
        self.count_crash_points_of_coordinator(number);
        self.group_calls.forget_coordinator(number);

        let coordinator = &mut self.transactions.coordinators[number];
        coordinator.core = None;
        coordinator.key_queues = KeyQueues::default();
        coordinator.requests.clear();
        coordinator.commits.clear();
        let downtime = coordinator.rng.skewed(5 * MS, coordinator.downtime_max);
        self.schedule_transaction_event(self.now + downtime, TransactionEvent::Start(number));
    }
}

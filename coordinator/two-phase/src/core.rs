//! The core's fields, the dispatch of its inputs, and functions that all kinds of requests share.

use crate::contract::{CallId, Coordinate, Effect, Ended, Input, Observation, Options, Plan, Reply, RequestId, Status};
use crate::look_up::LookingUp;
use crate::reads::MultiGroupRead;
use crate::resolve::ResolveQueue;
use crate::timers::{Key, Timer, Timers};
use crate::transaction::{Stage, Transaction};
use fulcrum_types::{
    Answer, Answered, ErrorAction, Mono, Participant, Receipt, RequestError, TransactionAnswer, TransactionId,
    TransactionOperation, Verdict,
};
use std::collections::{BTreeMap, BTreeSet};

/// The two-phase commit coordinator.
#[derive(Clone, Debug)]
pub struct TwoPhase {
    pub(crate) options: Options,
    pub(crate) now: Mono,
    pub(crate) requests: BTreeMap<RequestId, Request>,
    pub(crate) transactions: BTreeMap<Key, Transaction>,
    pub(crate) reads: BTreeMap<RequestId, MultiGroupRead>,
    pub(crate) look_ups: BTreeMap<RequestId, LookingUp>,
    /// `Resolve` and `Forget` operations queued for each group.
    pub(crate) resolve_queues: BTreeMap<Participant, ResolveQueue>,
    /// Calls in flight that still need a response.
    pub(crate) pending_calls: BTreeMap<CallId, PendingCall>,
    pub(crate) timers: Timers,
    pub(crate) next_heartbeat: Mono,
    next_forget: Mono,
    next_call: u64,
    /// The effects of the current step.
    pub(crate) effects: Vec<Effect>,
}

/// A client request without a response yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) deadline: Mono,
    pub(crate) of: Subject,
}

/// What a request belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// A transaction. All client requests that commit the same attempt belong to this one transaction.
    Transaction(Key),
    /// A read.
    Read,
    /// A lookup.
    LookUp,
}

/// The purpose of a call to a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PendingCall {
    /// Collects a participant's vote, or the decision of a one-group transaction.
    Vote(Key, usize),
    /// Asks the home group to look up its decision or to record an abort.
    Home(Key),
    /// Resolves transactions at a participant.
    Resolve(Participant, Vec<(Key, Verdict)>),
    /// Lets a home group forget transactions. Each entry has its retry deadline.
    Forget(Participant, Vec<(TransactionId, Mono)>),
    /// Tells a participant that the coordinator still works on its transactions.
    Heartbeat(Participant),
    /// Reads or validates keys.
    Read(RequestId, usize),
    /// Looks up an intent's transaction at its home group, for one part of a read.
    Intent(RequestId, usize, TransactionId),
    /// Resolves an intent that blocked one part of a read. The call goes to that part's group.
    Cleared(RequestId, usize),
    /// Looks up a transaction at one group.
    LookUp(RequestId, usize),
}

impl PendingCall {
    /// Returns the read or lookup request that the call belongs to, or `None` if the call belongs to a commit.
    fn request(&self) -> Option<RequestId> {
        match self {
            PendingCall::Read(request, _)
            | PendingCall::Intent(request, ..)
            | PendingCall::Cleared(request, _)
            | PendingCall::LookUp(request, _) => Some(*request),
            PendingCall::Vote(..)
            | PendingCall::Home(_)
            | PendingCall::Resolve(..)
            | PendingCall::Forget(..)
            | PendingCall::Heartbeat(_) => None,
        }
    }
}

impl TwoPhase {
    /// Creates a coordinator with empty state. A restarted coordinator also starts empty.
    #[must_use]
    pub fn new(options: Options) -> Self {
        Self {
            options,
            now: Mono::default(),
            requests: BTreeMap::new(),
            transactions: BTreeMap::new(),
            reads: BTreeMap::new(),
            look_ups: BTreeMap::new(),
            resolve_queues: BTreeMap::new(),
            pending_calls: BTreeMap::new(),
            timers: Timers::default(),
            next_heartbeat: Mono::default(),
            next_forget: Mono::default(),
            next_call: 0,
            effects: Vec::new(),
        }
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Tick => self.tick(),
            Input::Commit { request, plan, deadline } => self.commit(request, plan, deadline),
            Input::Read { request, id, parts, consistent, deadline } => {
                if self.admit(request, Subject::Read, deadline) {
                    self.begin_read(request, MultiGroupRead::of_values(id, parts, consistent, self.now));
                }
            }
            Input::LookUp { request, id, places, home_slot, settle, deadline } => {
                if self.admit(request, Subject::LookUp, deadline) {
                    self.begin_look_up(request, LookingUp::new(id, places, home_slot, settle));
                }
            }
            Input::Answered { call, result } => self.answered(call, result),
            Input::Cancelled { request } => self.cancelled(request),
        }
    }

    fn commit(&mut self, request: RequestId, plan: Plan, deadline: Mono) {
        if let Err(error) = check_plan(&plan) {
            self.effects.push(Effect::Reply { request, result: Err(error) });
        } else if plan.is_read_only() {
            if self.admit(request, Subject::Read, deadline) {
                self.begin_read(request, MultiGroupRead::of_commit(plan, self.now));
            }
        } else if self.admit(request, Subject::Transaction(plan.key()), deadline) {
            self.begin_commit(request, plan, deadline);
        }
    }

    /// Admits a request, or answers it with an error.
    fn admit(&mut self, request: RequestId, of: Subject, deadline: Mono) -> bool {
        let joins = matches!(of, Subject::Transaction(id) if self.transactions.contains_key(&id));
        let full = self.requests.len() >= self.options.open_max
            || (!joins && self.transactions.len() >= self.options.open_max);
        let error = if deadline <= self.now {
            RequestError::DeadlineExceeded
        } else if full {
            RequestError::Overloaded
        } else {
            self.requests.insert(request, Request { deadline, of });
            self.timers.set(deadline, Timer::Deadline(request));
            return true;
        };
        self.effects.push(Effect::Reply { request, result: Err(error) });
        false
    }

    pub(crate) fn call(
        &mut self,
        to: Participant,
        operation: TransactionOperation,
        deadline: Mono,
        pending: PendingCall,
    ) -> CallId {
        let call = CallId(self.next_call);
        self.next_call += 1;
        let request = pending.request();
        self.pending_calls.insert(call, pending);
        self.effects.push(Effect::Call { call, to, operation, deadline, request });
        call
    }

    /// Answers a client. Does nothing if the request was already answered or cancelled.
    pub(crate) fn reply(&mut self, request: RequestId, result: Result<Reply, RequestError>) {
        if self.close(request).is_some() {
            self.effects.push(Effect::Reply { request, result });
        }
    }

    /// Removes a request that no longer waits for a response.
    pub(crate) fn close(&mut self, request: RequestId) -> Option<Request> {
        let closed = self.requests.remove(&request)?;
        self.timers.clear(closed.deadline, Timer::Deadline(request));
        Some(closed)
    }

    pub(crate) fn observe(&mut self, observation: Observation) {
        self.effects.push(Effect::Observed(observation));
    }

    /// Returns the deadline of calls that no client waits for.
    pub(crate) fn call_deadline(&self) -> Mono {
        self.now + self.options.prepare_max
    }

    fn answered(&mut self, call: CallId, result: Result<Answered, RequestError>) {
        // Ignore the response if the call is no longer pending, for example after a decision, a timeout or a
        // cancellation.
        let Some(pending) = self.pending_calls.remove(&call) else {
            return;
        };
        let result = of_a_transaction(result);
        match pending {
            PendingCall::Vote(key, part) => self.voted(key, part, result),
            PendingCall::Home(key) => self.home_answered(key, result),
            PendingCall::Resolve(to, batch) => self.on_resolved(to, call, &batch, result),
            PendingCall::Forget(to, batch) => self.forgotten(to, batch, &result),
            PendingCall::Heartbeat(_) => {}
            PendingCall::Read(request, part) => self.read_answered(request, part, result),
            PendingCall::Intent(request, part, id) => self.intent_answered(request, part, call, id, result),
            PendingCall::Cleared(request, part) => self.intent_cleared(request, part, call),
            PendingCall::LookUp(request, place) => self.place_answered(request, place, result),
        }
    }

    fn cancelled(&mut self, request: RequestId) {
        let Some(closed) = self.close(request) else { return };
        match closed.of {
            Subject::Transaction(id) => self.caller_left(id, request, Ended::Cancelled),
            Subject::Read => self.drop_read(request),
            Subject::LookUp => self.drop_look_up(request),
        }
    }

    fn tick(&mut self) {
        while let Some(timer) = self.timers.due(self.now) {
            match timer {
                Timer::Deadline(request) => self.deadline_passed(request),
                Timer::Votes(id) => self.votes_are_late(id),
                Timer::Vote(id, part) => self.request_vote(id, part),
                Timer::Home(id) => self.call_home(id),
                Timer::Leave(id) => self.leave(id),
                Timer::Resolve(group) => self.retry_resolve(group),
                Timer::Read(request, part) => self.call_read(request, part),
                Timer::LookUp(request, place) => self.call_place(request, place),
            }
        }
        if self.now >= self.next_heartbeat {
            self.next_heartbeat = self.now + self.options.heartbeat;
            self.send_heartbeats();
        }
        if self.now >= self.next_forget {
            self.next_forget = self.now + self.options.forget_every;
            self.forget_all();
        }
    }

    fn deadline_passed(&mut self, request: RequestId) {
        let Some(of) = self.requests.get(&request).map(|known| known.of) else {
            return;
        };
        match of {
            Subject::Transaction(id) => self.time_is_up(id, request),
            Subject::Read => self.fail_read(request),
            Subject::LookUp => self.fail_look_up(request),
        }
    }

    /// Sends heartbeats to participants that have prepared an undecided transaction.
    fn send_heartbeats(&mut self) {
        let mut alive: BTreeMap<Participant, BTreeSet<TransactionId>> = BTreeMap::new();
        for ((id, _), transaction) in &self.transactions {
            if !matches!(transaction.stage, Stage::Preparing | Stage::Deciding) {
                continue;
            }
            for (participant, vote_state) in transaction.participants().zip(&transaction.votes) {
                if vote_state.yes.is_some() {
                    alive.entry(participant).or_default().insert(*id);
                }
            }
        }
        for (to, ids) in alive {
            let deadline = self.now + self.options.heartbeat;
            let operation = TransactionOperation::Heartbeat(ids.into_iter().collect());
            self.call(to, operation, deadline, PendingCall::Heartbeat(to));
        }
    }
}

impl Coordinate for TwoPhase {
    fn step(&mut self, now: Mono, input: Input, effects: &mut Vec<Effect>) {
        debug_assert!(now >= self.now, "the clock moved back from {} to {now}", self.now);
        self.now = self.now.max(now);
        self.take(input);
        #[cfg(debug_assertions)]
        if let Err(broken) = self.check_invariants() {
            panic!("coordinator invariant violated: {broken}");
        }
        effects.append(&mut self.effects);
    }

    fn status(&self) -> Status {
        let mut status = Status { reading: self.reads.len() + self.look_ups.len(), ..Status::default() };
        for transaction in self.transactions.values() {
            match transaction.stage {
                Stage::Preparing | Stage::Finding(_) => status.preparing += 1,
                Stage::Deciding | Stage::Aborting { .. } => status.deciding += 1,
                Stage::Resolving => status.resolving += 1,
            }
            if transaction.is_undecided() {
                status.oldest_undecided = status.oldest_undecided.max(self.now.since(transaction.began));
            }
        }
        status
    }

    fn check_invariants(&self) -> Result<(), String> {
        crate::invariants::check(self)
    }
}

/// A group's response to a transaction operation, with its receipt.
pub(crate) type StepResult = Result<(TransactionAnswer, Receipt), RequestError>;

fn of_a_transaction(result: Result<Answered, RequestError>) -> StepResult {
    let Answered { answer, receipt } = result?;
    match answer {
        Answer::Transaction(answer) => Ok((answer, receipt)),
        _ => Err(unexpected_response()),
    }
}

/// Returns the error for a response of the wrong type. It leaves the outcome unknown.
pub(crate) fn unexpected_response() -> RequestError {
    RequestError::Unknown { reason: "internal error: unexpected response type from the group".into() }
}

/// Stores `error` in `last` as the latest reason for a retry. `DeadlineExceeded` and `Unknown` are uninformative, so
/// they are stored only if `last` is empty.
pub(crate) fn keep_reason(last: &mut Option<RequestError>, error: RequestError) {
    let says_little = matches!(error, RequestError::Unknown { .. } | RequestError::DeadlineExceeded);
    if last.is_none() || !says_little {
        *last = Some(error);
    }
}

/// Returns whether repeating the call cannot succeed.
pub(crate) fn is_final(error: &RequestError) -> bool {
    match error {
        // This error is unexpected, because groups report an abort as a vote or a decision. Treat it as retryable.
        RequestError::Aborted { .. } => false,
        RequestError::WrongGroup { .. } | RequestError::DiskFull { .. } => true,
        error => error.action() == ErrorAction::FixRequest,
    }
}

fn check_plan(plan: &Plan) -> Result<(), RequestError> {
    let has_home = plan.parts.iter().any(|planned| planned.participant == plan.home);
    if has_home || plan.is_read_only() {
        return Ok(());
    }
    let group = plan.home.group;
    Err(RequestError::Invalid { reason: format!("home group {group} is not a participant of the transaction") })
}

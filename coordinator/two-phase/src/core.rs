//! The core's fields, the dispatch of its inputs, and functions that all kinds of requests share.
//!
//! [`TwoPhase`] is a pure state machine. Each step handles one [`Input`], collects its effects in the [`Outbox`], and
//! checks the invariants. Every open request belongs to one [`Subject`], whose logic is in other files:
//!
//! | subject | state | files |
//! | --- | --- | --- |
//! | a commit with writes or conditions | `transactions` | `votes`, `home`, `resolve` |
//! | a read, or a read-only commit | `reads` | `reads` |
//! | a lookup of an outcome | `look_ups` | `look_up` |

use crate::contract::{CallId, Coordinate, Effect, Ending, Input, Options, Plan, Reply, RequestId, Status};
use crate::invariants;
use crate::look_up::PendingLookUp;
use crate::outbox::{Outbox, PendingCall};
use crate::reads::MultiGroupRead;
use crate::resolve::ResolveQueue;
use crate::timers::{Timer, Timers, TransactionKey};
use crate::transaction::{Stage, Transaction};
use fulcrum_types::{
    Answer, Answered, ErrorAction, Mono, Participant, Receipt, RequestError, TransactionAnswer, TransactionId,
    TransactionOperation,
};
use std::collections::{BTreeMap, BTreeSet};

/// The two-phase commit coordinator.
#[derive(Clone, Debug)]
pub struct TwoPhase {
    pub(crate) options: Options,
    /// The time of the current step.
    pub(crate) now: Mono,
    pub(crate) requests: BTreeMap<RequestId, Request>,
    pub(crate) transactions: BTreeMap<TransactionKey, Transaction>,
    pub(crate) reads: BTreeMap<RequestId, MultiGroupRead>,
    pub(crate) look_ups: BTreeMap<RequestId, PendingLookUp>,
    /// `Resolve` and `Forget` operations queued for each group.
    pub(crate) resolve_queues: BTreeMap<Participant, ResolveQueue>,
    pub(crate) outbox: Outbox,
    pub(crate) timers: Timers,
    next_heartbeat: Mono,
    next_forget: Mono,
}

/// A client request without a response yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) deadline: Mono,
    pub(crate) subject: Subject,
}

/// What a request belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// A transaction. All client requests that commit the same attempt belong to this one transaction.
    Transaction(TransactionKey),
    /// A read.
    Read,
    /// A lookup.
    LookUp,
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
            outbox: Outbox::default(),
            timers: Timers::default(),
            next_heartbeat: Mono::default(),
            next_forget: Mono::default(),
        }
    }

    fn handle(&mut self, input: Input) {
        match input {
            Input::Tick => self.tick(),
            Input::Commit { request, plan, deadline } => self.commit(request, plan, deadline),
            Input::Read { request, id, parts, consistent, deadline } => {
                let read = MultiGroupRead::of_values(id, parts, consistent, self.now);
                self.admit(request, Subject::Read, deadline, |core| core.begin_read(request, read));
            }
            Input::LookUp { request, id, places, home_slot, settle, deadline } => {
                let look_up = PendingLookUp::new(id, places, home_slot, settle);
                self.admit(request, Subject::LookUp, deadline, |core| core.begin_look_up(request, look_up));
            }
            Input::Answered { call, result } => self.on_response(call, result),
            Input::Cancelled { request } => self.on_cancelled(request),
        }
    }

    /// Starts a commit. A read-only commit needs no two phases: it only validates its reads.
    fn commit(&mut self, request: RequestId, plan: Plan, deadline: Mono) {
        if let Err(error) = check_plan(&plan) {
            self.outbox.reply(request, Err(error));
        } else if plan.is_read_only() {
            let validation = MultiGroupRead::of_commit(plan, self.now);
            self.admit(request, Subject::Read, deadline, |core| core.begin_read(request, validation));
        } else {
            let subject = Subject::Transaction(plan.key());
            self.admit(request, subject, deadline, |core| core.begin_commit(request, plan, deadline));
        }
    }

    /// Registers a request and calls `begin`, or answers the request with an error.
    fn admit(&mut self, request: RequestId, subject: Subject, deadline: Mono, begin: impl FnOnce(&mut Self)) {
        if deadline <= self.now {
            return self.outbox.reply(request, Err(RequestError::DeadlineExceeded));
        }

        // Transactions outlive their requests, so they have a limit of their own.
        let joins_existing = matches!(subject, Subject::Transaction(key) if self.transactions.contains_key(&key));
        let limit = self.options.open_max;
        if self.requests.len() >= limit || (!joins_existing && self.transactions.len() >= limit) {
            return self.outbox.reply(request, Err(RequestError::Overloaded));
        }

        self.requests.insert(request, Request { deadline, subject });
        self.timers.set(deadline, Timer::Deadline(request));
        begin(self);
    }

    /// Answers a client. Does nothing if the request was already answered or cancelled.
    pub(crate) fn reply(&mut self, request: RequestId, result: Result<Reply, RequestError>) {
        let was_open = self.close_request(request).is_some();
        if was_open {
            self.outbox.reply(request, result);
        }
    }

    /// Removes a request that no longer waits for a response.
    pub(crate) fn close_request(&mut self, request: RequestId) -> Option<Request> {
        let closed = self.requests.remove(&request)?;
        self.timers.clear(closed.deadline, Timer::Deadline(request));
        Some(closed)
    }

    /// Returns the deadline of a request that is still open.
    pub(crate) fn deadline_of(&self, request: RequestId) -> Option<Mono> {
        Some(self.requests.get(&request)?.deadline)
    }

    /// Returns the deadline of calls that no client waits for.
    pub(crate) fn call_deadline(&self) -> Mono {
        self.now + self.options.prepare_max
    }

    fn on_response(&mut self, call: CallId, result: Result<Answered, RequestError>) {
        // Ignore the response if the call is no longer pending, for example after a decision, a timeout or a
        // cancellation.
        let Some(pending) = self.outbox.end_call(call) else { return };

        let result = transaction_response(result);
        match pending {
            PendingCall::Vote(key, part) => {
                self.on_vote_response(key, part, result);
                invariants::enforce_for(self, key);
            }
            PendingCall::Home(key) => {
                self.on_home_response(key, result);
                invariants::enforce_for(self, key);
            }
            PendingCall::Resolve(to, batch) => self.on_resolve_response(to, call, &batch, result),
            PendingCall::Forget(to, batch) => self.on_forget_response(to, batch, &result),
            PendingCall::Heartbeat(_) => {}
            PendingCall::Read(request, part) => self.on_read_response(request, part, result),
            PendingCall::Intent(request, part, id) => self.on_intent_state(request, part, call, id, result),
            PendingCall::ResolveIntent(request, part) => self.on_intent_resolved(request, part, call),
            PendingCall::LookUp(request, place) => self.on_look_up_response(request, place, result),
        }
    }

    fn on_cancelled(&mut self, request: RequestId) {
        let Some(closed) = self.close_request(request) else { return };
        match closed.subject {
            Subject::Transaction(key) => self.remove_caller(key, request, Ending::Cancelled),
            Subject::Read => self.drop_read(request),
            Subject::LookUp => self.drop_look_up(request),
        }
    }

    /// Runs the timers that are due, and then the periodic work.
    fn tick(&mut self) {
        while let Some(timer) = self.timers.pop_due(self.now) {
            match timer {
                Timer::Deadline(request) => self.on_deadline(request),
                Timer::Votes(key) => self.on_vote_timeout(key),
                Timer::Vote(key, part) => self.request_vote(key, part),
                Timer::Home(key) => self.call_home(key),
                Timer::Abandon(key) => self.abandon(key),
                Timer::Resolve(group) => self.retry_resolve(group),
                Timer::Read(request, part) => self.call_read(request, part),
                Timer::LookUp(request, place) => self.call_candidate(request, place),
            }
        }

        if self.now >= self.next_heartbeat {
            self.next_heartbeat = self.now + self.options.heartbeat;
            self.send_heartbeats();
        }
        if self.now >= self.next_forget {
            self.next_forget = self.now + self.options.forget_every;
            self.send_all_forgets();
        }
    }

    fn on_deadline(&mut self, request: RequestId) {
        let Some(open) = self.requests.get(&request) else { return };
        match open.subject {
            Subject::Transaction(key) => self.on_caller_deadline(key, request),
            Subject::Read => self.on_read_deadline(request),
            Subject::LookUp => self.on_look_up_deadline(request),
        }
    }

    /// Sends heartbeats to participants that have prepared an undecided transaction.
    fn send_heartbeats(&mut self) {
        let mut prepared: BTreeMap<Participant, BTreeSet<TransactionId>> = BTreeMap::new();
        for (key, transaction) in &self.transactions {
            if !transaction.collects_votes() {
                continue;
            }
            for (participant, vote_state) in transaction.participants().zip(&transaction.votes) {
                if vote_state.yes.is_some() {
                    prepared.entry(participant).or_default().insert(key.id);
                }
            }
        }

        // One call to each participant covers all its transactions.
        for (to, ids) in prepared {
            let deadline = self.now + self.options.heartbeat;
            let operation = TransactionOperation::Heartbeat(ids.into_iter().collect());
            self.outbox.call(to, operation, deadline, PendingCall::Heartbeat(to));
        }
    }
}

impl Coordinate for TwoPhase {
    fn step(&mut self, now: Mono, input: Input, effects: &mut Vec<Effect>) {
        debug_assert!(now >= self.now, "the clock moved back from {} to {now}", self.now);
        self.now = self.now.max(now);
        self.handle(input);
        invariants::enforce(self);
        self.outbox.drain_into(effects);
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
        invariants::check(self)
    }
}

/// A group's response to a transaction operation, with its receipt.
pub(crate) type GroupResponse = Result<(TransactionAnswer, Receipt), RequestError>;

fn transaction_response(result: Result<Answered, RequestError>) -> GroupResponse {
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
pub(crate) fn record_retry_reason(last: &mut Option<RequestError>, error: RequestError) {
    let is_uninformative = matches!(error, RequestError::Unknown { .. } | RequestError::DeadlineExceeded);
    if last.is_none() || !is_uninformative {
        *last = Some(error);
    }
}

/// Returns whether repeating a call to a group cannot succeed.
#[must_use]
pub fn is_final(error: &RequestError) -> bool {
    match error {
        // This error is unexpected, because groups report an abort as a vote or a decision. Treat it as retryable.
        RequestError::Aborted { .. } => false,
        RequestError::WrongGroup { .. } | RequestError::DiskFull { .. } | RequestError::AwaitsNodes { .. } => true,
        error => error.action() == ErrorAction::FixRequest,
    }
}

/// Checks that the home group is a participant, unless the commit is read-only.
fn check_plan(plan: &Plan) -> Result<(), RequestError> {
    let has_home = plan.parts.iter().any(|planned| planned.participant == plan.home);
    if has_home || plan.is_read_only() {
        return Ok(());
    }
    let group = plan.home.group;
    Err(RequestError::Invalid { reason: format!("home group {group} is not a participant of the transaction") })
}

//! The core's fields, and the dispatch of its inputs.
//!
//! [`TwoPhase`] is a pure state machine. Each step handles one [`Input`], collects its effects in the [`Context`], and
//! checks the invariants. Every open request belongs to one [`Subject`]:
//!
//! | subject | state | logic |
//! | --- | --- | --- |
//! | a commit with writes or conditions | `transactions` | [`Step`], and the [`Stage`] of the transaction |
//! | a read, or a read-only commit | `reads` | [`Reader`] |
//! | a lookup of an outcome | `look_ups` | [`PendingLookUp`] |

mod invariants;

use crate::context::{Context, Request, Subject};
use crate::contract::{BrokenInvariant, CallId, Effect, Input, Options, Plan, RequestId, Status, TransactionKey};
use crate::look_up::{Conclusion, PendingLookUp};
use crate::outbox::PendingCall;
use crate::reads::{MultiGroupRead, Reader};
use crate::resolve_queues::ResolveQueues;
use crate::responses::{GroupResponse, transaction_response};
use crate::timers::Timer;
use crate::transaction::{Attempt, Event, Next, Stage, Step, Transaction, Voting};
use fulcrum_types::{
    Answered, Decision, Mono, Participant, RequestError, TransactionAnswer, TransactionId, TransactionOperation,
};
use std::collections::{BTreeMap, BTreeSet};

/// The two-phase commit coordinator.
#[derive(Clone, Debug)]
pub struct TwoPhase {
    context: Context,
    transactions: BTreeMap<TransactionKey, Transaction>,
    resolve_queues: ResolveQueues,
    reads: BTreeMap<RequestId, MultiGroupRead>,
    look_ups: BTreeMap<RequestId, PendingLookUp>,
    next_heartbeat: Mono,
    next_forget: Mono,
}

impl TwoPhase {
    /// Creates a coordinator with empty state. A restarted coordinator also starts empty.
    #[must_use]
    pub fn new(options: Options) -> Self {
        Self {
            context: Context::new(options),
            transactions: BTreeMap::new(),
            reads: BTreeMap::new(),
            look_ups: BTreeMap::new(),
            resolve_queues: ResolveQueues::default(),
            next_heartbeat: Mono::default(),
            next_forget: Mono::default(),
        }
    }

    fn reader(&mut self) -> Reader<'_> {
        Reader { reads: &mut self.reads, context: &mut self.context }
    }

    fn handle(&mut self, input: Input) {
        match input {
            Input::Tick => self.tick(),
            Input::Commit { request, plan, deadline } => self.commit(request, plan, deadline),
            Input::Read { request, id, parts, consistent, deadline } => {
                let read = MultiGroupRead::of_values(id, parts, consistent, self.context.now);
                self.admit(request, Subject::Read, deadline, |core| core.reader().begin_read(request, read));
            }
            Input::LookUp { request, id, places, home_slot, settle, deadline } => {
                let look_up = PendingLookUp::new(request, deadline, id, places, home_slot, settle);
                self.admit(request, Subject::LookUp, deadline, |core| {
                    core.look_ups.insert(request, look_up);
                    core.advance_look_up(request, PendingLookUp::begin);
                });
            }
            Input::Answered { call, result } => self.on_response(call, result),
            Input::Cancelled { request } => self.on_cancelled(request),
        }
    }

    /// Starts a commit. A read-only commit needs no two phases: it only validates its reads.
    fn commit(&mut self, request: RequestId, plan: Plan, deadline: Mono) {
        if let Err(error) = check_plan(&plan) {
            self.context.outbox.reply(request, Err(error));
        } else if plan.is_read_only() {
            let validation = MultiGroupRead::of_commit(plan, self.context.now);
            self.admit(request, Subject::Read, deadline, |core| core.reader().begin_read(request, validation));
        } else {
            let subject = Subject::Transaction(plan.key());
            self.admit(request, subject, deadline, |core| core.begin_commit(request, plan, deadline));
        }
    }

    /// Starts a transaction. If the same attempt is already in flight, the request joins it.
    fn begin_commit(&mut self, request: RequestId, plan: Plan, deadline: Mono) {
        if self.transactions.contains_key(&plan.key()) {
            return self.advance(plan.key(), Event::Joined(request, deadline));
        }
        let attempt = Attempt::new(&plan, request, self.context.now);
        self.run_step(attempt, |step| Voting::begin(step, plan, deadline));
    }

    /// Passes an event to its transaction.
    fn advance(&mut self, key: TransactionKey, event: Event) {
        let Transaction { attempt, stage } =
            self.transactions.remove(&key).expect("a transaction outlives its callers, calls and timers");
        self.run_step(attempt, |step| step.handle(stage, event));
    }

    /// Runs one step of a transaction, and keeps it unless it has ended.
    fn run_step(&mut self, mut attempt: Attempt, run: impl FnOnce(&mut Step<'_>) -> Next) {
        let Self { context, resolve_queues, reads, .. } = self;
        if let Some(stage) = run(&mut Step { attempt: &mut attempt, context, resolve_queues, reads }) {
            let transaction = Transaction { attempt, stage };
            invariants::enforce_for(&transaction);
            self.transactions.insert(transaction.attempt.key, transaction);
        }
    }

    fn take_look_up(&mut self, request: RequestId) -> PendingLookUp {
        self.look_ups.remove(&request).expect("a lookup outlives its request, calls and timers")
    }

    /// Runs one step of a lookup, and answers its client if that has ended it.
    fn advance_look_up(
        &mut self,
        request: RequestId,
        run: impl FnOnce(&mut PendingLookUp, &mut Context) -> Conclusion,
    ) {
        let mut look_up = self.take_look_up(request);
        let Some(result) = run(&mut look_up, &mut self.context) else {
            self.look_ups.insert(request, look_up);
            return;
        };
        look_up.stop(&mut self.context);
        self.context.reply(request, result);
    }

    /// Registers a request and calls `begin`, or answers the request with an error.
    fn admit(&mut self, request: RequestId, subject: Subject, deadline: Mono, begin: impl FnOnce(&mut Self)) {
        if deadline <= self.context.now {
            return self.context.outbox.reply(request, Err(RequestError::DeadlineExceeded));
        }

        // Transactions outlive their requests, so they have a limit of their own.
        let joins_existing = matches!(subject, Subject::Transaction(key) if self.transactions.contains_key(&key));
        let limit = self.context.options.open_max;
        if self.context.requests.len() >= limit || (!joins_existing && self.transactions.len() >= limit) {
            return self.context.outbox.reply(request, Err(RequestError::Overloaded));
        }

        self.context.requests.insert(request, Request { deadline, subject });
        self.context.timers.set(deadline, Timer::Deadline(request));
        begin(self);
    }

    fn on_response(&mut self, call: CallId, result: Result<Answered, RequestError>) {
        // Ignore the response if the call is no longer pending, for example after a decision, a timeout or a
        // cancellation.
        let Some(pending) = self.context.outbox.end_call(call) else { return };

        let result = transaction_response(result);
        match pending {
            PendingCall::Vote(key, part) => self.advance(key, Event::Voted(part, result)),
            PendingCall::Close(key, group) => self.advance(key, Event::Closed(group, result)),
            PendingCall::Resolve(to, batch) => self.on_resolve_response(to, call, batch, result),
            PendingCall::Forget(to, batch) => {
                self.resolve_queues.on_forget_response(self.context.now, to, batch, &result)
            }
            PendingCall::Heartbeat(_) => {}
            PendingCall::Read(request, part) => self.reader().on_read_response(request, part, result),
            PendingCall::Intent(request, part, id, from) => {
                self.reader().on_intent_state(request, part, call, (id, from), result)
            }
            PendingCall::ResolveIntent(request, part) => self.reader().on_intent_resolved(request, part, call),
            PendingCall::LookUp(request, place) => {
                self.advance_look_up(request, |look_up, context| look_up.on_response(context, place, result))
            }
        }
    }

    /// Handles the response to a `Resolve`. It confirms all decisions of its batch, or none.
    fn on_resolve_response(
        &mut self,
        to: Participant,
        call: CallId,
        mut batch: Vec<(TransactionKey, Decision)>,
        result: GroupResponse,
    ) {
        // The coordinator may have abandoned some of the transactions meanwhile.
        let sent = batch.len();
        batch.retain(|(key, decision)| match self.transactions.get(key).map(|transaction| &transaction.stage) {
            Some(Stage::Resolving(resolving)) => resolving.decision == *decision && resolving.unresolved.contains(&to),
            _ => false,
        });

        match result {
            Ok((TransactionAnswer::Resolved(found), receipt)) if found.len() == sent => {
                for (key, _) in batch {
                    self.advance(key, Event::Resolved(to, receipt.clone()));
                }
                self.resolve_queues.on_resolve_confirmed(&mut self.context, to, call);
            }
            _ => self.resolve_queues.on_resolve_failed(&mut self.context, to, call, batch),
        }
    }

    fn on_cancelled(&mut self, request: RequestId) {
        let Some(closed) = self.context.close_request(request) else { return };
        match closed.subject {
            Subject::Transaction(key) => self.advance(key, Event::Cancelled(request)),
            Subject::Read => self.reader().drop_read(request),
            Subject::LookUp => self.take_look_up(request).stop(&mut self.context),
        }
    }

    /// Runs the timers that are due, and then the periodic work.
    fn tick(&mut self) {
        while let Some(timer) = self.context.timers.pop_due(self.context.now) {
            match timer {
                Timer::Deadline(request) => self.on_deadline(request),
                Timer::Votes(key) => self.advance(key, Event::VotesTimedOut),
                Timer::Vote(key, part) => self.advance(key, Event::VoteDue(part)),
                Timer::Close(key, group) => self.advance(key, Event::CloseDue(group)),
                Timer::Abandon(key) => self.advance(key, Event::Abandoned),
                Timer::Resolve(group) => self.resolve_queues.retry_resolve(&mut self.context, group),
                Timer::Read(request, part) => self.reader().call_read(request, part),
                Timer::LookUp(request, place) => {
                    self.advance_look_up(request, |look_up, context| look_up.call(context, [place]))
                }
            }
        }

        if self.context.now >= self.next_heartbeat {
            self.next_heartbeat = self.context.now + self.context.options.heartbeat;
            self.send_heartbeats();
        }
        if self.context.now >= self.next_forget {
            self.next_forget = self.context.now + self.context.options.forget_every;
            self.resolve_queues.send_all_forgets(&mut self.context);
        }
    }

    fn on_deadline(&mut self, request: RequestId) {
        let Some(open) = self.context.requests.get(&request) else { return };
        match open.subject {
            Subject::Transaction(key) => self.advance(key, Event::Deadline(request)),
            Subject::Read => self.reader().on_read_deadline(request),
            Subject::LookUp => self.advance_look_up(request, |look_up, _| Some(Err(look_up.error_at_deadline()))),
        }
    }

    /// Sends heartbeats to participants that have prepared an undecided transaction.
    fn send_heartbeats(&mut self) {
        let mut prepared: BTreeMap<Participant, BTreeSet<TransactionId>> = BTreeMap::new();
        for (key, transaction) in &self.transactions {
            let Stage::Voting(voting) = &transaction.stage else { continue };
            for vote in voting.yes_votes() {
                prepared.entry(vote.participant).or_default().insert(key.id);
            }
        }

        // One call to each participant covers all its transactions.
        for (to, ids) in prepared {
            let deadline = self.context.now + self.context.options.heartbeat;
            let operation = TransactionOperation::Heartbeat(ids.into_iter().collect());
            self.context.outbox.call(to, operation, deadline, PendingCall::Heartbeat(to));
        }
    }
}

impl TwoPhase {
    /// Handles one input and appends the resulting effects in order. `now` must never decrease.
    pub fn step(&mut self, now: Mono, input: Input, effects: &mut Vec<Effect>) {
        debug_assert!(now >= self.context.now, "the clock moved back from {} to {now}", self.context.now);
        self.context.now = self.context.now.max(now);
        self.handle(input);
        invariants::enforce(self);
        self.context.outbox.drain_into(effects);
    }

    /// Returns what is in flight, for metrics.
    #[must_use]
    pub fn status(&self) -> Status {
        let mut status = Status { reading: self.reads.len() + self.look_ups.len(), ..Status::default() };
        for Transaction { attempt, stage } in self.transactions.values() {
            match stage {
                Stage::Voting(Voting { deciding_since: None, .. }) => status.preparing += 1,
                Stage::Voting(_) | Stage::Closing(_) => status.deciding += 1,
                Stage::Resolving(_) => status.resolving += 1,
            }
            if !matches!(stage, Stage::Resolving(_)) {
                status.oldest_undecided = status.oldest_undecided.max(self.context.now.since(attempt.began));
            }
        }
        status
    }

    /// Checks every invariant that one coordinator can verify:
    /// - Every open request belongs to exactly one transaction, read or lookup, and vice versa.
    /// - Every open call belongs to a transaction, read or lookup. Every waiting operation has a call or a timer that
    ///   advances it.
    /// - The core requests a commit only after every other participant voted yes for the plan's fingerprint.
    /// - Participants and clients receive an abort only if there is proof that the attempt cannot commit.
    /// - No request is answered twice.
    ///
    /// # Errors
    /// The description of the broken invariant.
    pub fn check_invariants(&self) -> Result<(), BrokenInvariant> {
        invariants::check(self)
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

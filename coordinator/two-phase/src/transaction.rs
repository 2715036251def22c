//! A transaction that is being committed: its stages, and what they share.
//!
//! Each [`Stage`] owns its fields. It handles an [`Event`] by value, and returns the next stage:
//!
//! | from | event | to |
//! | --- | --- | --- |
//! | [`Voting`] | a vote has timed out, or shows that a decision may already exist | [`Closing`] |
//! | both | all participants have voted yes, one has voted no, or the home group has reported the decision | [`Resolving`] |
//!
//! A stage cancels its calls and timers when it ends, so no event reaches another stage than the one that awaits it.
//! The *callers* of a transaction are the client requests that wait for it. A retry adds another one.

mod closing;
mod resolving;
mod voting;

pub(crate) use closing::Closing;
pub(crate) use resolving::{Evidence, ProvedAbort, Resolving, abort_response};
pub(crate) use voting::Voting;

use crate::context::Context;
use crate::contract::{Ending, Observation, Phase, Plan, Reply, RequestId, Schedule, TransactionKey};
use crate::reads::MultiGroupRead;
use crate::resolve_queues::ResolveQueues;
use crate::responses::GroupResponse;
use crate::timers::Timer;
use fulcrum_types::{Mono, Participant, Receipt, RequestError, Slot};
use std::collections::{BTreeMap, BTreeSet};

/// A transaction in flight.
#[derive(Clone, Debug)]
pub(crate) struct Transaction {
    pub(crate) attempt: Attempt,
    pub(crate) stage: Stage,
}

/// The stage of a transaction.
#[derive(Clone, Debug)]
pub(crate) enum Stage {
    Voting(Voting),
    Closing(Closing),
    Resolving(Resolving),
}

/// The next stage, or `None` once the coordinator no longer tracks the transaction.
pub(crate) type Next = Option<Stage>;

/// What all stages need: the plan without its contents, and the callers.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    pub(crate) key: TransactionKey,
    home: Participant,
    home_slot: Option<Slot>,
    /// Ordered by group.
    participants: Vec<Participant>,
    schedule: Schedule,
    pub(crate) began: Mono,

    /// Requests that wait for the outcome.
    pub(crate) callers: BTreeSet<RequestId>,
    /// When the coordinator abandons a transaction without callers, and lets its groups finish it.
    pub(crate) abandon_at: Option<Mono>,
    /// Whether `Observation::Ended` was emitted, or is left to a validation or to another plan.
    is_end_reported: bool,
    /// The last error that a retry will not end soon. It explains an unknown outcome.
    lasting_error: Option<RequestError>,
    /// The newest receipt of each group. Together, the receipts of all participants cover all writes.
    receipts: BTreeMap<Participant, Receipt>,
    /// Replication rounds that the response has waited for.
    rounds: u32,
}

impl Attempt {
    pub(crate) fn new(plan: &Plan, caller: RequestId, now: Mono) -> Self {
        Self {
            key: plan.key(),
            home: plan.home,
            home_slot: plan.home_slot,
            participants: plan.parts.iter().map(|planned| planned.participant).collect(),
            schedule: match plan.schedule {
                Schedule::Parallel if !plan.allows_parallel() => Schedule::HomeLast,
                preferred => preferred,
            },
            began: now,
            callers: BTreeSet::from([caller]),
            abandon_at: None,
            is_end_reported: false,
            lasting_error: None,
            receipts: BTreeMap::new(),
            rounds: 1,
        }
    }

    /// Whether the vote of a single group is the decision.
    fn is_of_one_group(&self) -> bool {
        self.participants.len() == 1
    }

    /// Returns the group that gave `receipt` for the decision. After a split, it can differ from the home group.
    fn decided_by(&self, receipt: &Receipt) -> Participant {
        if self.home_slot.is_none() {
            return self.home;
        }
        let planned = self.participants.iter().find(|participant| participant.group == receipt.group);
        planned.copied().unwrap_or(Participant::new(self.home.keyspace, receipt.group))
    }
}

/// An input for one transaction. A `usize` is the index of a participant.
#[derive(Debug)]
pub(crate) enum Event {
    /// A client has repeated the commit, with this deadline.
    Joined(RequestId, Mono),
    Cancelled(RequestId),
    Deadline(RequestId),
    /// The transaction has had no caller for [`Options::linger`](crate::Options::linger).
    Abandoned,

    Voted(usize, GroupResponse),
    VoteDue(usize),
    VotesTimedOut,

    Closed(Participant, GroupResponse),
    CloseDue(Participant),

    /// A participant has applied the decision.
    Resolved(Participant, Receipt),
}

/// What a stage can reach while it handles an event.
pub(crate) struct Step<'a> {
    pub(crate) attempt: &'a mut Attempt,
    pub(crate) context: &'a mut Context,
    pub(crate) resolve_queues: &'a mut ResolveQueues,
    pub(crate) reads: &'a mut BTreeMap<RequestId, MultiGroupRead>,
}

impl Step<'_> {
    pub(crate) fn handle(&mut self, stage: Stage, event: Event) -> Next {
        match (stage, event) {
            (stage, Event::Joined(request, deadline)) => self.join(stage, request, deadline),
            (stage, Event::Cancelled(request)) => self.remove_caller(stage, request, Ending::Cancelled),
            (stage, Event::Deadline(request)) => self.on_deadline(stage, request),
            (stage, Event::Abandoned) => self.abandon(stage),

            (Stage::Voting(voting), Event::Voted(part, response)) => voting.on_response(self, part, response),
            (Stage::Voting(voting), Event::VoteDue(part)) => voting.request_vote(self, part),
            (Stage::Voting(voting), Event::VotesTimedOut) => voting.on_timeout(self),
            (Stage::Closing(closing), Event::Closed(group, response)) => closing.on_response(self, group, response),
            (Stage::Closing(closing), Event::CloseDue(group)) => closing.close(self, [group]),
            (Stage::Resolving(resolving), Event::Resolved(by, receipt)) => resolving.on_resolved(self, by, receipt),
            (stage, event) => unreachable!("{event:?} belongs to another stage than {stage:?}"),
        }
    }

    /// Adds a repeated request to the callers.
    fn join(&mut self, mut stage: Stage, request: RequestId, deadline: Mono) -> Next {
        self.attempt.callers.insert(request);
        self.clear_abandon_timer();
        match &mut stage {
            Stage::Voting(voting) => voting.extend_time(self, deadline),
            Stage::Closing(_) => {}
            Stage::Resolving(resolving) => resolving.answer_callers(self),
        }
        Some(stage)
    }

    /// Answers a caller whose deadline has passed without a known outcome.
    fn on_deadline(&mut self, stage: Stage, request: RequestId) -> Next {
        let mut reason = "the deadline passed before all groups confirmed the outcome".to_owned();
        if let Some(error) = &self.attempt.lasting_error {
            reason = format!("{reason}; last error: {}", error.why());
        }
        self.context.reply(request, Err(RequestError::Unknown { reason }));
        self.remove_caller(stage, request, Ending::Unknown)
    }

    fn remove_caller(&mut self, stage: Stage, request: RequestId, how: Ending) -> Next {
        self.attempt.callers.remove(&request);
        if !self.attempt.callers.is_empty() {
            return Some(stage);
        }
        self.on_last_caller_gone(how);
        match stage {
            Stage::Voting(voting) => voting.on_last_caller_gone(self),
            stage => Some(stage),
        }
    }

    /// Sends the outcome to all callers.
    fn answer(&mut self, result: &Result<Reply, RequestError>) {
        if self.attempt.callers.is_empty() {
            return;
        }
        for request in std::mem::take(&mut self.attempt.callers) {
            self.context.reply(request, result.clone());
        }
        self.on_last_caller_gone(Ending::of(result));
    }

    /// Limits how long the coordinator keeps a transaction without callers, and reports its end once.
    fn on_last_caller_gone(&mut self, how: Ending) {
        let Self { attempt, context, .. } = self;
        if attempt.abandon_at.is_none() {
            let abandon_at = context.now + context.options.linger;
            attempt.abandon_at = Some(abandon_at);
            context.timers.set(abandon_at, Timer::Abandon(attempt.key));
        }

        if attempt.is_end_reported {
            return;
        }
        attempt.is_end_reported = true;
        context.outbox.observe(Observation::Ended {
            id: attempt.key.id,
            how,
            participants: attempt.participants.len(),
            rounds: attempt.rounds,
            took: context.now.since(attempt.began),
        });
    }

    /// Stops tracking the transaction. Its groups finish it themselves.
    fn abandon(&mut self, stage: Stage) -> Next {
        let mut unresolved = self.attempt.participants.len();
        match stage {
            Stage::Voting(voting) => voting.stop(self),
            Stage::Closing(mut closing) => closing.stop(self),
            Stage::Resolving(resolving) => {
                unresolved = resolving.unresolved.len();
                self.resolve_queues.withdraw(self.attempt.key, &resolving.unresolved);
            }
        }
        self.context.outbox.observe(Observation::TransactionAbandoned { id: self.attempt.key.id, unresolved });
        self.end();
        None
    }

    /// Ends the transaction after its last stage. Its remaining callers receive `Unknown`.
    fn end(&mut self) {
        self.clear_abandon_timer();
        for request in std::mem::take(&mut self.attempt.callers) {
            let reason = "the coordinator stopped tracking the transaction".into();
            self.context.reply(request, Err(RequestError::Unknown { reason }));
        }
    }

    fn clear_abandon_timer(&mut self) {
        if let Some(at) = self.attempt.abandon_at.take() {
            self.context.timers.clear(at, Timer::Abandon(self.attempt.key));
        }
    }

    fn observe_phase(&mut self, phase: Phase, began: Mono) {
        self.context.outbox.observe(Observation::Passed { phase, took: self.context.now.since(began) });
    }

    /// Counts a round that the decision has taken after the first votes.
    fn count_deciding_round(&mut self, began: Mono) {
        self.attempt.rounds += 1;
        self.observe_phase(Phase::Decide, began);
    }
}

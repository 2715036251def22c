//! Collects the votes of all participants, in the order of the plan's schedule.
//!
//! A `part` is the index of a participant in the plan.
//!
//! | response to a prepare | reaction |
//! | --- | --- |
//! | `Prepared` (yes) | after the last one, announce the commit. Before, ask a home group that votes last |
//! | `Refused` (no) | announce the abort at once |
//! | `Decided` | announce that decision |
//! | a transient error | repeat the prepare |
//! | `Resolved`, a final error, or no vote in time | close the missing votes |
//!
//! A one-group transaction has no second phase: the group's vote is the decision.

use super::resolving::{Findings, abort_response};
use super::{Attempt, Closing, Evidence, Next, ProvedAbort, Resolving, Stage, Step};
use crate::context::Subject;
use crate::contract::{Ending, Phase, Plan, PlannedPart, Schedule, TransactionKey};
use crate::outbox::PendingCall;
use crate::reads::{FailedCondition, MultiGroupRead, Reader};
use crate::responses::{GroupResponse, is_final, record_retry_reason, unexpected_response};
use crate::timers::{Timer, Wait};
use fulcrum_types::{
    AbortCause, CommittedPart, GroupId, LockPurpose, Mono, PlanDigest, PlanOutline, PrepareRequest, Priority, Receipt,
    RequestError, Tally, Transact, TransactionAnswer, TransactionOperation, TransactionState, Version, Vote,
};

/// The stage that collects votes. It owns the contents of the transaction, which may be large.
#[derive(Clone, Debug)]
pub(crate) struct Voting {
    priority: Priority,
    /// How the first prepares name the participants. A home group that votes last always gets their list.
    purpose: LockPurpose,
    pub(crate) voters: Vec<Voter>,
    /// The part of the home group, if it votes after the others.
    pub(crate) last_part: Option<usize>,
    /// When that group was asked for its vote, which is the decision.
    pub(crate) deciding_since: Option<Mono>,
    /// When the collection of votes ends.
    pub(crate) until: Mono,
}

/// A participant with the state of its vote.
#[derive(Clone, Debug)]
pub(crate) struct Voter {
    planned: PlannedPart,
    /// The version of the participant's writes, once it has voted yes.
    pub(crate) yes: Option<Version>,
    pub(crate) wait: Wait,
    /// Whether an earlier call for this vote had an unknown outcome. If so, the participant may have prepared.
    may_have_prepared: bool,
    last_error: Option<RequestError>,
}

impl Voter {
    fn new(planned: PlannedPart) -> Self {
        Self { planned, yes: None, wait: Wait::Nothing, may_have_prepared: false, last_error: None }
    }

    fn not_prepared(&self) -> AbortCause {
        AbortCause::NotPrepared { group: self.planned.participant.group }
    }
}

impl Voting {
    /// Asks for the first votes.
    pub(crate) fn begin(step: &mut Step<'_>, plan: Plan, deadline: Mono) -> Next {
        // Reserve time for the decision, but leave at least half of the time for the votes.
        let half = step.context.now + deadline.since(step.context.now) / 2;
        let until = limit_time(step, half.max(deadline - step.context.options.decide_reserve));
        step.context.timers.set(until, Timer::Votes(step.attempt.key));

        let home_votes_last = !step.attempt.is_of_one_group() && step.attempt.schedule != Schedule::Parallel;
        let last_part = plan.parts.iter().position(|planned| home_votes_last && planned.participant == plan.home);
        let voters = plan.parts.into_iter().map(Voter::new).collect();
        let purpose = match step.attempt.schedule {
            Schedule::HomeLastByDigest => LockPurpose::VoteByDigest(PlanDigest::of(&step.attempt.participants)),
            Schedule::HomeLast | Schedule::Parallel => LockPurpose::Vote(step.attempt.participants.clone()),
        };
        let mut voting = Self { priority: plan.priority, purpose, voters, last_part, deciding_since: None, until };
        for part in (0..voting.voters.len()).filter(|part| last_part != Some(*part)) {
            voting.call(step, part);
        }
        Some(Stage::Voting(voting))
    }

    /// Extends the time for the votes, if a repeated request has a later deadline.
    pub(super) fn extend_time(&mut self, step: &mut Step<'_>, deadline: Mono) {
        let until = limit_time(step, deadline - step.context.options.decide_reserve);
        if until > self.until {
            step.context.timers.clear(self.until, Timer::Votes(step.attempt.key));
            step.context.timers.set(until, Timer::Votes(step.attempt.key));
            self.until = until;
        }
    }

    pub(super) fn request_vote(mut self, step: &mut Step<'_>, part: usize) -> Next {
        self.call(step, part);
        Some(Stage::Voting(self))
    }

    fn call(&mut self, step: &mut Step<'_>, part: usize) {
        let to = self.voters[part].planned.participant;
        let operation = self.operation(step.attempt, part);
        let call = step.context.outbox.call(to, operation, self.until, PendingCall::Vote(step.attempt.key, part));
        self.voters[part].wait = Wait::Answer(call);
    }

    fn operation(&self, attempt: &Attempt, part: usize) -> TransactionOperation {
        // The last request carries the other votes, so that its own vote is the decision.
        let (purpose, votes) = if self.last_part == Some(part) {
            (LockPurpose::Vote(attempt.participants.clone()), self.yes_votes().collect())
        } else {
            (self.purpose.clone(), Vec::new())
        };
        let TransactionKey { id, fingerprint } = attempt.key;
        let priority = self.priority;
        let PlannedPart { seen, part, is_limited, .. } = self.voters[part].planned.clone();
        if attempt.is_of_one_group() {
            return TransactionOperation::Transact(Box::new(Transact { id, priority, fingerprint, seen, part }));
        }

        let home = attempt.home;
        let request = PrepareRequest { id, priority, fingerprint, home, purpose, seen, votes, part, is_limited };
        TransactionOperation::Prepare(Box::new(request))
    }

    /// Takes the step that a participant's response calls for.
    pub(super) fn on_response(mut self, step: &mut Step<'_>, part: usize, response: GroupResponse) -> Next {
        let voter = &mut self.voters[part];
        voter.wait = Wait::Nothing;
        let (vote, receipt) = match response {
            Ok((TransactionAnswer::Vote(vote), receipt)) => (vote, receipt),
            Ok(_) => return self.on_error(step, part, unexpected_response()),
            Err(error) => return self.on_error(step, part, error),
        };

        match vote {
            Vote::Refused(cause) => self.on_no_vote(step, part, cause, receipt),
            Vote::Decided(decision) => self.on_decision(step, TransactionState::Decided(decision), receipt),
            Vote::Prepared { .. } if step.attempt.is_of_one_group() => self.on_error(step, part, unexpected_response()),
            Vote::Prepared { version } => {
                step.attempt.receipts.insert(voter.planned.participant, receipt);
                self.on_yes_vote(step, part, version)
            }
            // The transaction has committed, perhaps with another plan. The home group knows the versions.
            Vote::Resolved { .. } => {
                step.attempt.receipts.insert(voter.planned.participant, receipt);
                let cause = voter.not_prepared();
                self.close_votes(step, cause, None)
            }
        }
    }

    /// Records a yes vote. The last one commits the transaction.
    fn on_yes_vote(mut self, step: &mut Step<'_>, part: usize, version: Version) -> Next {
        self.voters[part].yes = Some(version);
        if !self.has_first_votes() {
            return Some(Stage::Voting(self));
        }

        if self.deciding_since.is_none() {
            step.observe_phase(Phase::Prepare, step.attempt.began);
        }
        if let Some(home) = self.last_part
            && self.voters[home].yes.is_none()
        {
            self.deciding_since = Some(step.context.now);
            return self.request_vote(step, home);
        }
        let votes = self.yes_votes().collect();
        self.stop_at_decision(step);
        Resolving::commit(step, votes, None)
    }

    fn on_decision(self, step: &mut Step<'_>, state: TransactionState, receipt: Receipt) -> Next {
        let findings = self.findings(step.attempt);
        self.stop_at_decision(step);
        Resolving::of_state(step, state, receipt, findings)
    }

    /// Handles a participant's durable no vote. The transaction is certainly aborted, because no coordinator can
    /// collect a yes from every participant.
    fn on_no_vote(self, step: &mut Step<'_>, part: usize, mut cause: AbortCause, receipt: Receipt) -> Next {
        // A cause that depends on values counts only if the reads in the other groups are valid.
        let voter = self.voters[part].planned.participant;
        let unchecked_reads = if cause.is_caused_by_values() { self.reads_outside(voter.group) } else { Vec::new() };
        self.stop(step);

        // A client must not see a failed condition before the reads are validated. A later lookup may return the
        // recorded cause, so that cause is `NotPrepared`.
        if !unchecked_reads.is_empty() {
            validate_reads(step, cause, &receipt, unchecked_reads);
            cause = AbortCause::NotPrepared { group: voter.group };
        }

        // The vote proves the abort. The home group also gets it if it has not voted, for lookups.
        let others = step.attempt.participants.iter().copied().filter(|participant| *participant != voter).collect();
        let response = abort_response(step.attempt.key.id, cause, &receipt);
        Resolving::abort(step, cause, ProvedAbort { evidence: Evidence::NoVote, response }, others)
    }

    /// Handles a call that has returned an error instead of a vote.
    fn on_error(self, step: &mut Step<'_>, part: usize, error: RequestError) -> Next {
        let cause = self.voters[part].not_prepared();
        let is_certainly_unapplied = step.attempt.is_of_one_group() && !self.voters[part].may_have_prepared;

        // A one-group transaction that met a split can run again under the same id, if nothing was applied.
        let has_moved = matches!(error, RequestError::WrongGroup { .. }) && step.attempt.home_slot.is_some();
        if has_moved && is_certainly_unapplied {
            // The caller plans the commit again, so it has not ended.
            step.attempt.is_end_reported = true;
            return self.reject(step, error);
        }
        // Do not wait for a sealed slot while holding locks. The seal may wait for a transaction that needs them.
        if has_moved || (error == RequestError::SlotMoving && self.holds_locks()) {
            return self.close_votes(step, cause, None);
        }

        // A retry cannot help with these errors.
        if error == RequestError::OutcomeExpired && !step.attempt.is_of_one_group() {
            return self.close_votes(step, cause, None);
        }
        if is_final(&error) {
            return if is_certainly_unapplied {
                self.reject(step, error)
            } else {
                self.close_votes(step, cause, Some(error))
            };
        }

        self.retry_vote(step, part, error)
    }

    /// Repeats a prepare after a transient error.
    fn retry_vote(mut self, step: &mut Step<'_>, part: usize, error: RequestError) -> Next {
        let voter = &mut self.voters[part];
        voter.may_have_prepared |= matches!(error, RequestError::Unknown { .. });

        // A call that has already waited for a lock or a sealed slot needs no pause before its retry.
        let has_waited = matches!(error, RequestError::Locked { .. } | RequestError::SlotMoving);
        record_retry_reason(&mut voter.last_error, error);
        if has_waited {
            return self.request_vote(step, part);
        }
        voter.wait = step.context.retry_later(Timer::Vote(step.attempt.key, part));
        Some(Stage::Voting(self))
    }

    /// Closes the missing votes, because their time is over. The cause names the first participant without a yes. It
    /// names the home group only if all other participants voted yes, because it may vote last.
    pub(super) fn on_timeout(self, step: &mut Step<'_>) -> Next {
        let missing = self.voters.iter().filter(|voter| voter.yes.is_none());
        let cause = match missing.min_by_key(|voter| voter.planned.participant == step.attempt.home) {
            Some(Voter { last_error: Some(RequestError::Locked { by }), .. }) => AbortCause::LockTimeout { by: *by },
            Some(voter) => voter.not_prepared(),
            None => AbortCause::OutOfTime,
        };
        self.close_votes(step, cause, None)
    }

    /// Closes the missing votes, unless the home group was already asked for the last one.
    pub(super) fn on_last_caller_gone(self, step: &mut Step<'_>) -> Next {
        if self.deciding_since.is_some() {
            return Some(Stage::Voting(self));
        }
        if !step.attempt.is_of_one_group() {
            return self.close_votes(step, AbortCause::Client, None);
        }

        // The `Transact` call in flight may still commit. It holds no locks and has no participants to notify.
        self.stop(step);
        step.end();
        None
    }

    /// Ends a one-group transaction with an error.
    fn reject(self, step: &mut Step<'_>, error: RequestError) -> Next {
        self.stop(step);
        step.answer(&Err(error));
        step.end();
        None
    }

    /// Stops the attempt to commit, and closes the missing votes. If they abort it, the client receives `error`.
    fn close_votes(self, step: &mut Step<'_>, cause: AbortCause, error: Option<RequestError>) -> Next {
        let findings = Findings { error, ..self.findings(step.attempt) };
        let tally = self.tally(step.attempt);
        self.stop(step);
        Closing::begin(step, cause, tally, findings)
    }

    /// Cancels the calls and timers for votes.
    pub(super) fn stop(self, step: &mut Step<'_>) {
        step.context.timers.clear(self.until, Timer::Votes(step.attempt.key));
        for (part, mut voter) in self.voters.into_iter().enumerate() {
            step.context.cancel(&mut voter.wait, Timer::Vote(step.attempt.key, part));
        }
    }

    fn stop_at_decision(self, step: &mut Step<'_>) {
        // A decision that the first votes have made or revealed took no round of its own.
        if let Some(since) = self.deciding_since {
            step.count_deciding_round(since);
        }
        self.stop(step);
    }

    pub(crate) fn yes_votes(&self) -> impl Iterator<Item = CommittedPart> {
        self.voters.iter().filter_map(|voter| Some(CommittedPart::new(voter.planned.participant, voter.yes?)))
    }

    /// Returns whether all participants have voted yes, except one that votes last.
    pub(crate) fn has_first_votes(&self) -> bool {
        self.voters.iter().enumerate().all(|(part, voter)| self.last_part == Some(part) || voter.yes.is_some())
    }

    /// Returns whether a participant is known to have prepared this plan.
    fn holds_locks(&self) -> bool {
        self.yes_votes().next().is_some()
    }

    fn findings(&self, attempt: &Attempt) -> Findings {
        let home_slot = if self.holds_locks() { None } else { attempt.home_slot };
        Findings { home_slot, tally: None, error: None }
    }

    /// Begins a tally with the yes votes that have arrived.
    fn tally(&self, attempt: &Attempt) -> Tally {
        let fingerprint = attempt.key.fingerprint;
        let plan = Box::new(PlanOutline { fingerprint, home: attempt.home, purpose: self.purpose.clone() });
        let first = self.yes_votes().next().map_or(attempt.home, |vote| vote.participant);
        let mut tally = Tally::new(first, Some(fingerprint));

        // With more participants, the home group is never prepared, so its answer is enough.
        for vote in self.yes_votes().take(PrepareRequest::PARALLEL_MAX) {
            tally.count(vote.participant, TransactionState::Prepared { plan: plan.clone(), version: vote.version });
        }
        tally
    }

    /// Returns the transaction's reads outside `group`. If that group has found a failed condition or an impossible
    /// increment, these reads still need validation, because the group checked only its own.
    fn reads_outside(&self, group: GroupId) -> Vec<PlannedPart> {
        let others = self.voters.iter().map(|voter| &voter.planned).filter(|other| other.participant.group != group);
        others.filter(|planned| !planned.part.reads.is_empty() || !planned.part.ranges.is_empty()).cloned().collect()
    }
}

/// Limits the collection of votes to [`Options::prepare_max`](crate::Options::prepare_max), because prepared
/// participants hold locks. A one-group transaction holds none, so only the client's deadline limits it.
fn limit_time(step: &Step<'_>, until: Mono) -> Mono {
    if step.attempt.is_of_one_group() {
        return until;
    }
    until.min(step.attempt.began + step.context.options.prepare_max)
}

/// Validates the reads in other groups after a condition failed. The failed condition is the outcome only if all
/// reads were valid at that moment. The transaction is aborted at once, but its callers wait for the validation.
fn validate_reads(step: &mut Step<'_>, cause: AbortCause, receipt: &Receipt, unchecked: Vec<PlannedPart>) {
    let Step { attempt, context, reads, .. } = step;
    let id = attempt.key.id;
    let failed =
        FailedCondition { reply: abort_response(id, cause, receipt), participants: attempt.participants.len() };
    let read = MultiGroupRead::of_failed_condition(id, failed, unchecked, attempt.began, context.now);

    // The validation, not this transaction, emits `Observation::Ended`.
    attempt.is_end_reported = true;
    for request in std::mem::take(&mut attempt.callers) {
        context.requests.entry(request).and_modify(|open| open.subject = Subject::Read);
        Reader { reads, context }.begin_read(request, read.clone());
    }
    step.on_last_caller_gone(Ending::Aborted(cause));
}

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
//! A one-group transaction has no second phase: the group's vote is the decision. The *callers* of a transaction are
//! the client requests that wait for it. There can be several, because clients retry.

use super::TwoPhase;
use crate::context::Subject;
use crate::contract::{Ending, Observation, Phase, Plan, PlannedPart, RequestId, TransactionKey};
use crate::outbox::PendingCall;
use crate::reads::{FailedCondition, MultiGroupRead};
use crate::responses::{GroupResponse, is_final, record_retry_reason, unexpected_response};
use crate::timers::{Timer, Wait};
use crate::transaction::{Evidence, Outcome, Stage, Transaction, abort_response};
use fulcrum_types::{
    AbortCause, Mono, Receipt, RequestError, TransactionAnswer, TransactionState, Verdict, Version, Vote,
};

impl TwoPhase {
    /// Starts a transaction. If the same attempt is already in flight, the request joins it.
    pub(super) fn begin_commit(&mut self, request: RequestId, plan: Plan, deadline: Mono) {
        let key = plan.key();
        let votes_until = self.votes_until(&plan, deadline);
        if self.transactions.contains_key(&key) {
            self.join(key, request, deadline);
            return;
        }

        let parts = plan.parts.len();
        let mut transaction = Transaction::new(plan, self.context.now, votes_until);
        transaction.callers.insert(request);
        let last = transaction.last_part();
        self.transactions.insert(key, transaction);
        self.context.timers.set(votes_until, Timer::Votes(key));

        for part in (0..parts).filter(|part| last != Some(*part)) {
            self.request_vote(key, part);
        }
    }

    /// Returns the time at which vote collection ends. With several groups, collection lasts at most
    /// [`Options::prepare_max`](crate::Options::prepare_max), because prepared participants hold locks. A one-group
    /// transaction holds no locks, so only the client's deadline limits it.
    fn votes_until(&self, plan: &Plan, deadline: Mono) -> Mono {
        // Reserve time for the decision, but leave at least half of the time for the votes.
        let half = self.context.now + deadline.since(self.context.now) / 2;
        let until = half.max(deadline - self.context.options.decide_reserve);
        if plan.parts.len() == 1 {
            return until;
        }
        until.min(self.context.now + self.context.options.prepare_max)
    }

    /// Adds a repeated request to the callers of a transaction in flight.
    fn join(&mut self, key: TransactionKey, request: RequestId, deadline: Mono) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        transaction.callers.insert(request);
        if let Some(at) = transaction.abandon_at.take() {
            self.context.timers.clear(at, Timer::Abandon(key));
        }

        // A later deadline extends the time for the votes.
        if transaction.collects_votes() {
            let longest = transaction.began + self.context.options.prepare_max;
            let mut until = deadline - self.context.options.decide_reserve;
            if !transaction.is_of_one_group() {
                until = until.min(longest);
            }
            if until > transaction.votes_until {
                self.context.timers.clear(transaction.votes_until, Timer::Votes(key));
                transaction.votes_until = until;
                self.context.timers.set(until, Timer::Votes(key));
            }
        }

        self.answer_callers(key);
    }

    /// Asks one participant to prepare its part.
    pub(super) fn request_vote(&mut self, key: TransactionKey, part: usize) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        let Some((to, operation)) = transaction.vote_operation(part) else { return };
        let deadline = transaction.votes_until;
        let call = self.context.outbox.call(to, operation, deadline, PendingCall::Vote(key, part));
        transaction.votes[part].wait = Wait::Answer(call);
    }

    /// Cancels the calls and timers for votes, and frees the reads, conditions and writes of the plan.
    pub(super) fn stop_voting(&mut self, key: TransactionKey) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        self.context.timers.clear(transaction.votes_until, Timer::Votes(key));
        transaction.drop_parts();
        for (part, vote_state) in transaction.votes.iter_mut().enumerate() {
            self.context.cancel(&mut vote_state.wait, Timer::Vote(key, part));
        }
    }

    pub(super) fn on_vote_response(&mut self, key: TransactionKey, part: usize, result: GroupResponse) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        transaction.votes[part].wait = Wait::Nothing;
        match result {
            Ok((TransactionAnswer::Vote(vote), receipt)) => self.count_vote(key, part, vote, receipt),
            Ok(_) => self.on_vote_error(key, part, unexpected_response()),
            Err(error) => self.on_vote_error(key, part, error),
        }
    }

    /// Takes the step that a participant's vote calls for.
    fn count_vote(&mut self, key: TransactionKey, part: usize, vote: Vote, receipt: Receipt) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        let participant = transaction.plan.parts[part].participant;
        match vote {
            Vote::Refused(cause) => self.on_no_vote(key, part, cause, receipt),
            Vote::Decided(decision) => self.on_decision(key, TransactionState::Decided(decision), receipt),
            Vote::Prepared { .. } if transaction.is_of_one_group() => {
                self.on_vote_error(key, part, unexpected_response());
            }
            Vote::Prepared { version } => {
                transaction.receipts.insert(participant, receipt);
                self.on_yes_vote(key, part, version);
            }
            // The transaction has committed, perhaps with another plan. The home group knows the versions.
            Vote::Resolved { .. } => {
                transaction.receipts.insert(participant, receipt);
                let cause = transaction.not_prepared(part);
                self.close_votes(key, cause, None);
            }
        }
    }

    /// Records a yes vote. The last one commits the transaction.
    fn on_yes_vote(&mut self, key: TransactionKey, part: usize, version: Version) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        transaction.votes[part].yes = Some(version);
        if !transaction.has_first_votes() {
            return;
        }

        if transaction.stage == Stage::Preparing {
            let took = self.context.now.since(transaction.began);
            self.context.outbox.observe(Observation::Passed { phase: Phase::Prepare, took });
        }
        match transaction.yes_votes_except(None) {
            Some(votes) => self.on_all_votes(key, votes),
            None => self.request_commit(key),
        }
    }

    /// Handles a participant's durable no vote. The transaction is certainly aborted, because no coordinator can
    /// collect a yes from every participant.
    fn on_no_vote(&mut self, key: TransactionKey, part: usize, mut cause: AbortCause, receipt: Receipt) {
        let Some(transaction) = self.transactions.get(&key) else { return };

        // A cause that depends on values counts only if the reads in the other groups are valid.
        let voter = transaction.plan.parts[part].participant;
        let group = voter.group;
        let unchecked_reads = if cause.is_caused_by_values() { transaction.reads_outside(group) } else { Vec::new() };
        self.stop_voting(key);

        // A client must not see a failed condition before the reads are validated. A later lookup may return the
        // recorded cause, so that cause is `NotPrepared`.
        if !unchecked_reads.is_empty() {
            self.validate_reads(key, cause, &receipt, unchecked_reads);
            cause = AbortCause::NotPrepared { group };
        }

        // The vote proves the abort. The home group also gets it if it has not voted, for lookups.
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        transaction.evidence = Some(Evidence::NoVote);
        transaction.outcome = Some(Outcome::Aborted { cause, receipt });
        let others = transaction.participants().filter(|participant| *participant != voter).collect();
        let verdict = Verdict::Abort { of: Some(transaction.fingerprint()), cause };
        self.answer_callers(key);
        self.send_resolve(key, verdict, others);
        self.enter_stage(key, Stage::Resolving);
        self.remove_if_resolved(key);
    }

    /// Validates the reads in other groups after a condition failed. The failed condition is the outcome only if all
    /// reads were valid at that moment. The transaction is aborted at once, but its callers wait for the validation.
    fn validate_reads(&mut self, key: TransactionKey, cause: AbortCause, receipt: &Receipt, reads: Vec<PlannedPart>) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        let reply = abort_response(key.id, cause, receipt);
        let participants = transaction.plan.parts.len();
        let failed = FailedCondition { reply, participants };
        let read = MultiGroupRead::of_failed_condition(key.id, failed, reads, transaction.began, self.context.now);

        // The validation, not this transaction, emits `Observation::Ended`.
        transaction.is_end_reported = true;
        for request in std::mem::take(&mut transaction.callers) {
            if let Some(open) = self.context.requests.get_mut(&request) {
                open.subject = Subject::Read;
            }
            self.reader().begin_read(request, read.clone());
        }
        self.on_last_caller_gone(key, Ending::Aborted(cause));
    }

    /// Handles a call that has returned an error instead of a vote.
    fn on_vote_error(&mut self, key: TransactionKey, part: usize, error: RequestError) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        let cause = transaction.not_prepared(part);
        let is_certainly_unapplied = transaction.is_of_one_group() && !transaction.votes[part].may_have_prepared;

        // A one-group transaction that met a split can run again under the same id, if nothing was applied.
        let has_moved = matches!(error, RequestError::WrongGroup { .. }) && transaction.plan.home_slot.is_some();
        if has_moved && is_certainly_unapplied {
            // The caller plans the commit again, so it has not ended.
            transaction.is_end_reported = true;
            return self.end_with_error(key, error);
        }
        // Do not wait for a sealed slot while holding locks. The seal may wait for a transaction that needs them.
        if has_moved || (error == RequestError::SlotMoving && transaction.holds_locks()) {
            return self.close_votes(key, cause, None);
        }

        // A retry cannot help with these errors.
        if error == RequestError::OutcomeExpired && !transaction.is_of_one_group() {
            return self.close_votes(key, cause, None);
        }
        if is_final(&error) {
            return if is_certainly_unapplied {
                self.end_with_error(key, error)
            } else {
                self.close_votes(key, cause, Some(error))
            };
        }

        self.retry_vote(key, part, error);
    }

    /// Repeats a prepare after a transient error.
    fn retry_vote(&mut self, key: TransactionKey, part: usize, error: RequestError) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        let vote_state = &mut transaction.votes[part];
        vote_state.may_have_prepared |= matches!(error, RequestError::Unknown { .. });

        // A call that has already waited for a lock or a sealed slot needs no pause before its retry.
        let has_waited = matches!(error, RequestError::Locked { .. } | RequestError::SlotMoving);
        record_retry_reason(&mut vote_state.last_error, error);
        if has_waited {
            self.request_vote(key, part);
        } else {
            vote_state.wait = self.context.retry_later(Timer::Vote(key, part));
        }
    }

    /// Closes the missing votes, because their time is over.
    pub(super) fn on_vote_timeout(&mut self, key: TransactionKey) {
        let Some(transaction) = self.transactions.get(&key) else { return };
        if !transaction.collects_votes() {
            return;
        }
        let cause = transaction.vote_timeout_cause();
        self.close_votes(key, cause, None);
    }

    /// Ends a transaction with an error. No participant needs to be notified.
    pub(super) fn end_with_error(&mut self, key: TransactionKey, error: RequestError) {
        if let Some(transaction) = self.transactions.get_mut(&key) {
            transaction.outcome = Some(Outcome::Rejected(error));
            self.answer_callers(key);
            self.remove_transaction(key);
        }
    }

    /// Sends the outcome to all waiting client requests. Does nothing while the outcome or a required receipt is
    /// missing.
    pub(super) fn answer_callers(&mut self, key: TransactionKey) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        let Some(result) = transaction.response() else { return };
        let how = match &transaction.outcome {
            Some(Outcome::Committed(_)) => Ending::Committed,
            Some(Outcome::Aborted { cause, .. }) => Ending::Aborted(*cause),
            Some(Outcome::Rejected(_)) | None => Ending::Refused,
        };

        let callers = std::mem::take(&mut transaction.callers);
        if callers.is_empty() {
            return;
        }
        for request in callers {
            self.context.reply(request, result.clone());
        }
        self.on_last_caller_gone(key, how);
    }

    /// Answers a caller after its deadline passed without a known outcome.
    pub(super) fn on_caller_deadline(&mut self, key: TransactionKey, request: RequestId) {
        let mut reason = "the deadline passed before all groups confirmed the outcome".to_owned();
        if let Some(error) = self.transactions.get(&key).and_then(|transaction| transaction.close_error.as_ref()) {
            reason = format!("{reason}; last error: {}", error.why());
        }
        self.context.reply(request, Err(RequestError::Unknown { reason }));
        self.remove_caller(key, request, Ending::Unknown);
    }

    /// Handles a caller that stopped waiting. When no caller is left, the coordinator closes the missing votes, unless
    /// it already asked the home group for the last one. In both cases, it keeps tracking the transaction for at most
    /// [`Options::linger`](crate::Options::linger).
    pub(super) fn remove_caller(&mut self, key: TransactionKey, request: RequestId, how: Ending) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        transaction.callers.remove(&request);
        if !transaction.callers.is_empty() {
            return;
        }

        self.on_last_caller_gone(key, how);
        let Some(transaction) = self.transactions.get(&key) else { return };
        match transaction.stage {
            // The `Transact` call in flight may still commit this one-group transaction. The transaction holds no locks
            // and has no participants to notify, so the coordinator just stops tracking it.
            Stage::Preparing if transaction.is_of_one_group() => {
                self.remove_transaction(key);
            }
            Stage::Preparing => self.close_votes(key, AbortCause::Client, None),
            _ => {}
        }
    }

    /// Limits how long the coordinator keeps a transaction without callers, and reports its end once.
    fn on_last_caller_gone(&mut self, key: TransactionKey, how: Ending) {
        let abandon_at = self.context.now + self.context.options.linger;
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        if transaction.abandon_at.is_none() {
            transaction.abandon_at = Some(abandon_at);
            self.context.timers.set(abandon_at, Timer::Abandon(key));
        }

        if transaction.is_end_reported {
            return;
        }
        transaction.is_end_reported = true;
        let ended = Observation::Ended {
            id: key.id,
            how,
            participants: transaction.plan.parts.len(),
            rounds: transaction.rounds,
            took: self.context.now.since(transaction.began),
        };
        self.context.outbox.observe(ended);
    }
}

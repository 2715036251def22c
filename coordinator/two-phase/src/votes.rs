//! The first phase: collects the votes of all participants. The home group votes last.
//!
//! `docs/design/transactions.md` has a table of the votes and their effects. A one-group transaction has no second
//! phase: the group's vote is the decision.

use crate::contract::{Effect, Ended, Observation, Phase, Plan, PlannedPart, RequestId};
use crate::core::{PendingCall, StepResult, Subject, TwoPhase, is_final, keep_reason, unexpected_response};
use crate::reads::{FailedCondition, MultiGroupRead};
use crate::timers::{Key, Timer, Wait};
use crate::transaction::{Evidence, LookUpCause, Outcome, Stage, Transaction, aborted};
use fulcrum_types::{AbortCause, Mono, Receipt, RequestError, TransactionAnswer, Verdict, Version, Vote};

impl TwoPhase {
    /// Starts a transaction. If the same attempt is already in flight, the request joins it.
    pub(crate) fn begin_commit(&mut self, request: RequestId, plan: Plan, deadline: Mono) {
        let key = plan.key();
        let votes_until = self.votes_until(&plan, deadline);
        if self.transactions.contains_key(&key) {
            self.join(key, request, deadline);
            return;
        }
        let parts = plan.parts.len();
        let mut transaction = Transaction::new(plan, self.now, votes_until);
        transaction.callers.insert(request);
        let home = transaction.home_part();
        self.transactions.insert(key, transaction);
        self.timers.set(votes_until, Timer::Votes(key));
        for part in (0..parts).filter(|part| home != Some(*part)) {
            self.request_vote(key, part);
        }
    }

    /// Returns the time at which vote collection ends. With several groups, collection lasts at most
    /// [`Options::prepare_max`](crate::Options::prepare_max), because prepared participants hold locks. A one-group
    /// transaction holds no locks, so only the client's deadline limits it.
    fn votes_until(&self, plan: &Plan, deadline: Mono) -> Mono {
        let half = self.now + deadline.since(self.now) / 2;
        let until = half.max(deadline - self.options.decide_reserve);
        if plan.parts.len() == 1 {
            return until;
        }
        until.min(self.now + self.options.prepare_max)
    }

    fn join(&mut self, key: Key, request: RequestId, deadline: Mono) {
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        transaction.callers.insert(request);
        transaction.joined = true;
        if let Some(at) = transaction.leave.take() {
            self.timers.clear(at, Timer::Leave(key));
        }
        if transaction.collects_votes() {
            let longest = transaction.began + self.options.prepare_max;
            let mut until = deadline - self.options.decide_reserve;
            if !transaction.is_of_one_group() {
                until = until.min(longest);
            }
            if until > transaction.votes_until {
                self.timers.clear(transaction.votes_until, Timer::Votes(key));
                transaction.votes_until = until;
                self.timers.set(until, Timer::Votes(key));
            }
        }
        self.answer(key);
    }

    pub(crate) fn request_vote(&mut self, key: Key, part: usize) {
        let Some(transaction) = self.transactions.get(&key) else {
            return;
        };
        let Some((to, operation)) = transaction.vote_operation(part) else {
            return;
        };
        let deadline = transaction.votes_until;
        let call = self.call(to, operation, deadline, PendingCall::Vote(key, part));
        self.wait_for_vote(key, part, Wait::Answer(call));
    }

    fn wait_for_vote(&mut self, key: Key, part: usize, wait: Wait) {
        let transaction = self.transactions.get_mut(&key);
        if let Some(vote_state) = transaction.and_then(|known| known.votes.get_mut(part)) {
            vote_state.wait = wait;
        }
    }

    /// Stops the collection of votes.
    pub(crate) fn drop_votes(&mut self, key: Key) {
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        self.timers.clear(transaction.votes_until, Timer::Votes(key));
        transaction.drop_parts();
        for (part, vote_state) in transaction.votes.iter_mut().enumerate() {
            match std::mem::take(&mut vote_state.wait) {
                Wait::Nothing => {}
                Wait::Answer(call) => {
                    self.pending_calls.remove(&call);
                }
                Wait::Until(at) => self.timers.clear(at, Timer::Vote(key, part)),
            }
        }
    }

    pub(crate) fn voted(&mut self, key: Key, part: usize, result: StepResult) {
        self.wait_for_vote(key, part, Wait::Nothing);
        match result {
            Ok((TransactionAnswer::Vote(vote), receipt)) => self.count(key, part, vote, receipt),
            Ok(_) => self.vote_refused(key, part, unexpected_response()),
            Err(error) => self.vote_refused(key, part, error),
        }
    }

    fn count(&mut self, key: Key, part: usize, vote: Vote, receipt: Receipt) {
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        let Some(participant) = transaction.plan.parts.get(part).map(|planned| planned.participant) else {
            return;
        };
        let (one_group, home) = (transaction.is_of_one_group(), transaction.plan.home);
        match vote {
            Vote::Refused(cause) => self.on_no_vote(key, part, cause, receipt),
            Vote::Decided(decision) => self.decided(key, decision, receipt),
            Vote::Prepared { .. } | Vote::Resolved { .. } if one_group || participant == home => {
                self.vote_refused(key, part, unexpected_response())
            }
            Vote::Prepared { version } => {
                transaction.receipts.insert(participant, receipt);
                self.prepared(key, part, version);
            }
            Vote::Resolved { .. } => {
                transaction.receipts.insert(participant, receipt);
                self.find(key, LookUpCause::Resolved);
            }
        }
    }

    fn prepared(&mut self, key: Key, part: usize, version: Version) {
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        if let Some(vote_state) = transaction.votes.get_mut(part) {
            vote_state.yes = Some(version);
        }
        if transaction.votes_of_others().is_some() {
            let took = self.now.since(transaction.began);
            let phase = Phase::Prepare;
            self.observe(Observation::Passed { phase, took });
            self.decide(key);
        }
    }

    /// Handles a participant's durable no vote. The transaction is certainly aborted, because no coordinator can
    /// collect a yes from every participant.
    fn on_no_vote(&mut self, key: Key, part: usize, cause: AbortCause, receipt: Receipt) {
        let Some(transaction) = self.transactions.get(&key) else {
            return;
        };
        let group = transaction.plan.parts.get(part).map_or(receipt.group, |planned| planned.participant.group);
        let reads = cause.is_caused_by_values().then(|| transaction.reads_beside(group));
        self.drop_votes(key);
        let cause = match reads {
            Some(reads) if !reads.is_empty() => {
                self.validate_reads(key, cause, &receipt, reads);
                // Record `NotPrepared` instead of `ConditionFailed` as the abort cause. A later lookup may return the
                // recorded cause, and a client must not see a failed condition before the reads are validated.
                AbortCause::NotPrepared { group }
            }
            _ => cause,
        };
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        transaction.evidence = Some(Evidence::NoVote);
        transaction.outcome = Some(Outcome::Aborted { cause, receipt });
        let home = transaction.plan.home;
        let refused = transaction.plan.parts.get(part).map(|planned| planned.participant);
        let others = transaction.participants();
        let others = others.filter(|participant| *participant != home && Some(*participant) != refused);
        let others = others.collect();
        let verdict = Verdict::Abort { of: Some(transaction.fingerprint()), cause };
        self.answer(key);
        self.send_resolve(key, verdict, others);
        if refused == Some(home) {
            self.enter(key, Stage::Resolving);
        } else {
            let error = None;
            self.enter(key, Stage::Aborting { cause, error });
            self.call_home(key);
        }
        self.end_if_done(key);
    }

    /// Validates the reads in other groups after a condition failed. The failed condition is the outcome only if all
    /// reads were valid at that moment. The transaction is aborted at once, but its callers wait for the validation.
    fn validate_reads(&mut self, key: Key, cause: AbortCause, receipt: &Receipt, reads: Vec<PlannedPart>) {
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        let reply = aborted(key.0, cause, receipt);
        let participants = transaction.plan.parts.len();
        let failed = FailedCondition { reply, participants };
        let read = MultiGroupRead::of_failed_condition(key.0, failed, reads, transaction.began, self.now);
        // The validation, not this transaction, emits `Observation::Ended`.
        transaction.ended = true;
        for request in std::mem::take(&mut transaction.callers) {
            if let Some(known) = self.requests.get_mut(&request) {
                known.of = Subject::Read;
            }
            self.begin_read(request, read.clone());
        }
        self.no_callers_left(key, Ended::Aborted(cause));
    }

    fn vote_refused(&mut self, key: Key, part: usize, error: RequestError) {
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        let (one_group, sure) = (transaction.is_of_one_group(), transaction.is_sure(part));
        let cause = transaction.not_prepared(part);
        let has_moved = matches!(error, RequestError::WrongGroup { .. }) && transaction.plan.home_slot.is_some();
        if has_moved && one_group && sure {
            // The caller plans the commit again, so it has not ended.
            transaction.ended = true;
            return self.refuse(key, error);
        }
        // Do not wait for a moving slot while holding locks. The seal may wait for a transaction that needs them.
        if has_moved || (error == RequestError::SlotMoving && transaction.holds_locks()) {
            return self.abort(key, cause, None);
        }
        let Some(vote_state) = transaction.votes.get_mut(part) else {
            return;
        };
        if error == RequestError::OutcomeExpired && !one_group {
            self.find(key, LookUpCause::Expired(part));
        } else if is_final(&error) && one_group && sure {
            self.refuse(key, error);
        } else if is_final(&error) {
            self.abort(key, cause, Some(error));
        } else {
            vote_state.unsure |= matches!(error, RequestError::Unknown { .. });
            let has_waited = matches!(error, RequestError::Locked { .. } | RequestError::SlotMoving);
            keep_reason(&mut vote_state.last, error);
            self.vote_again(key, part, has_waited);
        }
    }

    /// Requests a vote again, after a pause unless `at_once` is set. The caller sets `at_once` if the call has
    /// already waited for a lock or for a moving slot.
    fn vote_again(&mut self, key: Key, part: usize, at_once: bool) {
        if at_once {
            self.request_vote(key, part);
            return;
        }
        let at = self.now + self.options.pause;
        self.timers.set(at, Timer::Vote(key, part));
        self.wait_for_vote(key, part, Wait::Until(at));
    }

    pub(crate) fn votes_are_late(&mut self, key: Key) {
        let Some(transaction) = self.transactions.get(&key) else {
            return;
        };
        if !transaction.collects_votes() {
            return;
        }
        let cause = transaction.missing_vote();
        self.abort(key, cause, None);
    }

    /// Ends a transaction with an error. No participant needs to be notified.
    pub(crate) fn refuse(&mut self, key: Key, error: RequestError) {
        if let Some(transaction) = self.transactions.get_mut(&key) {
            transaction.outcome = Some(Outcome::Rejected(error));
            self.answer(key);
            self.remove(key);
        }
    }

    /// Sends the outcome to all waiting client requests. Does nothing while the outcome or a required receipt is
    /// missing.
    pub(crate) fn answer(&mut self, key: Key) {
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        let Some(result) = transaction.answer() else { return };
        let how = match &transaction.outcome {
            Some(Outcome::Committed(_)) => Ended::Committed,
            Some(Outcome::Aborted { cause, .. }) => Ended::Aborted(*cause),
            Some(Outcome::Rejected(_)) | None => Ended::Refused,
        };
        let callers = std::mem::take(&mut transaction.callers);
        if callers.is_empty() {
            return;
        }
        for request in callers {
            self.reply(request, result.clone());
        }
        self.no_callers_left(key, how);
    }

    /// Answers a caller after its deadline passed without a known outcome.
    pub(crate) fn time_is_up(&mut self, key: Key, request: RequestId) {
        let reason = "the deadline passed before the home group confirmed the outcome".into();
        self.reply(request, Err(RequestError::Unknown { reason }));
        self.caller_left(key, request, Ended::Unknown);
    }

    /// Handles a caller that stopped waiting. When no caller is left, the coordinator aborts the transaction, unless it
    /// already asked the home group to commit. In both cases, it keeps tracking the transaction for at most
    /// [`Options::linger`](crate::Options::linger).
    pub(crate) fn caller_left(&mut self, key: Key, request: RequestId, how: Ended) {
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        transaction.callers.remove(&request);
        if !transaction.callers.is_empty() {
            return;
        }
        self.no_callers_left(key, how);
        let Some(transaction) = self.transactions.get(&key) else {
            return;
        };
        match transaction.stage {
            // The `Transact` call in flight may still commit this one-group transaction. The transaction holds no locks
            // and has no participants to notify, so the coordinator just stops tracking it.
            Stage::Preparing if transaction.is_of_one_group() => {
                self.remove(key);
            }
            Stage::Preparing => self.abort(key, AbortCause::Client, None),
            _ => {}
        }
    }

    fn no_callers_left(&mut self, key: Key, how: Ended) {
        let leave = self.now + self.options.linger;
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        if transaction.leave.is_none() {
            transaction.leave = Some(leave);
            self.timers.set(leave, Timer::Leave(key));
        }
        if std::mem::replace(&mut transaction.ended, true) {
            return;
        }
        let ended = Observation::Ended {
            id: key.0,
            how,
            participants: transaction.plan.parts.len(),
            rounds: transaction.rounds,
            took: self.now.since(transaction.began),
        };
        self.effects.push(Effect::Observed(ended));
    }
}

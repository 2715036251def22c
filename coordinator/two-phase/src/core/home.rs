//! Reaches the decision: by the last vote, or by closing the missing votes.
//!
//! The coordinator never aborts by itself, because another coordinator may run the same commit. It *closes* the
//! participants, beginning with the home group. Each returns its vote, or records a no.
//!
//! The coordinator then *announces* the decision: it answers the waiting clients, and sends `Resolve` to the
//! participants, which apply or discard their prepared writes. Every abort that it announces needs [`Evidence`] that
//! the attempt can no longer commit.

use super::TwoPhase;
use crate::contract::{Observation, Phase, TransactionKey};
use crate::outbox::PendingCall;
use crate::responses::{GroupResponse, is_final};
use crate::timers::{Timer, Wait};
use crate::transaction::{Evidence, Outcome, Stage, Transaction};
use fulcrum_types::{
    AbortCause, Close, CommittedPart, Decision, Participant, Receipt, RequestError, Tally, TransactionAnswer,
    TransactionOperation, TransactionState, Verdict,
};
use std::collections::BTreeSet;

impl TwoPhase {
    /// Asks the home group for the last vote. All other participants have voted yes.
    pub(super) fn request_commit(&mut self, key: TransactionKey) {
        let Some(home) = self.transactions.get(&key).and_then(Transaction::last_part) else { return };
        self.enter_stage(key, Stage::Deciding);
        self.request_vote(key, home);
    }

    /// Stops the attempt to commit, and closes the missing votes. If they abort it, the client receives `error`.
    pub(super) fn close_votes(&mut self, key: TransactionKey, cause: AbortCause, error: Option<RequestError>) {
        self.stop_voting(key);
        self.enter_stage(key, Stage::Closing { cause, error });
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        let mut tally = transaction.tally_of_votes();
        let unasked = tally.take_unasked();

        // The owner of the home slot begins a tally of its own.
        transaction.tally = transaction.home_slot().is_none().then(|| Box::new(tally));
        for group in unasked {
            self.call_close(key, group);
        }
    }

    pub(super) fn enter_stage(&mut self, key: TransactionKey, stage: Stage) {
        let now = self.context.now;
        if let Some(transaction) = self.transactions.get_mut(&key) {
            transaction.stage = stage;
            transaction.stage_began = now;
        }
    }

    pub(super) fn call_close(&mut self, key: TransactionKey, group: Participant) {
        let deadline = self.context.call_deadline();
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        let Stage::Closing { cause, .. } = transaction.stage else { return };
        let home_slot = if transaction.tally.is_none() { transaction.home_slot() } else { None };
        let operation = TransactionOperation::Close(Close { id: key.id, cause, home_slot });

        // The response to an earlier call must not count. The tally can need an answer that follows another one.
        if let Some(wait) = transaction.closes.get_mut(&group) {
            self.context.cancel(wait, Timer::Close(key, group));
        }
        let call = self.context.outbox.call(group, operation, deadline, PendingCall::Close(key, group));
        transaction.closes.insert(group, Wait::Answer(call));
    }

    /// Cancels the calls and timers that close votes.
    pub(super) fn stop_closing(&mut self, key: TransactionKey) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        for (group, mut wait) in std::mem::take(&mut transaction.closes) {
            self.context.cancel(&mut wait, Timer::Close(key, group));
        }
    }

    /// Counts a group's answer. A failed call is repeated until the coordinator abandons the transaction.
    pub(super) fn on_close_response(&mut self, key: TransactionKey, group: Participant, result: GroupResponse) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        let Ok((TransactionAnswer::State(state), receipt)) = result else {
            transaction.closes.insert(group, self.context.retry_later(Timer::Close(key, group)));

            // A removed group never answers. The home group decides without it if it was drained.
            if let (Err(RequestError::UnknownKeyspace { .. }), Some(tally)) = (&result, &transaction.tally) {
                let home = tally.home();
                transaction.closes.entry(home).or_insert_with(|| self.context.retry_later(Timer::Close(key, home)));
            }
            transaction.close_error = result.err().filter(is_final).or(transaction.close_error.take());
            return;
        };
        transaction.closes.remove(&group);

        // After a split, another group can answer for the home slot.
        let from = if transaction.tally.is_none() { transaction.decided_by(&receipt) } else { group };
        transaction.receipts.insert(from, receipt.clone());
        let tally = transaction.tally.get_or_insert_with(|| Box::new(Tally::new(from, Some(key.fingerprint))));
        tally.count(from, state);

        match (tally.verdict(), tally.state()) {
            (Some(Verdict::Commit { votes, .. }), _) if !votes.is_empty() => self.on_all_votes(key, votes),
            (_, Some(state)) => self.on_decision(key, state, receipt),
            (_, None) => tally.take_unasked().into_iter().for_each(|group| self.call_close(key, group)),
        }
    }

    /// Handles the last yes vote. No group has recorded the commit yet, so all of them must keep it.
    pub(super) fn on_all_votes(&mut self, key: TransactionKey, votes: Vec<CommittedPart>) {
        self.decide(key, |core| core.announce_commit(key, votes, None));
    }

    /// Handles a decision that a group has recorded, or the home group's answer that the transaction is too old.
    pub(super) fn on_decision(&mut self, key: TransactionKey, state: TransactionState, receipt: Receipt) {
        self.decide(key, |core| {
            let Some(transaction) = core.transactions.get_mut(&key) else { return };

            // A commit counts only if it is of this very request. Every other decision ends this attempt without a
            // commit.
            match state {
                TransactionState::Decided(Decision::Committed { fingerprint, parts })
                    if fingerprint == transaction.fingerprint() =>
                {
                    // The receipt also covers the home group's own writes, which take effect with its record.
                    let home = transaction.decided_by(&receipt);
                    transaction.receipts.insert(home, receipt);
                    core.announce_commit(key, parts, Some(home));
                }
                TransactionState::Decided(Decision::Committed { .. }) => {
                    let cause = transaction.id_conflict_cause();
                    let error = RequestError::TransactionIdReused { id: key.id };
                    core.announce_abort(key, Evidence::OtherCommitted, cause, Outcome::Rejected(error));
                }
                TransactionState::Decided(Decision::Aborted(cause)) if cause != AbortCause::Expired => {
                    let outcome = outcome_of_abort(transaction, cause, receipt);
                    core.announce_abort(key, Evidence::NoVote, cause, outcome);
                }
                // A closed group has voted or has expired the transaction.
                _ => {
                    let outcome = Outcome::Rejected(RequestError::OutcomeExpired);
                    core.announce_abort(key, Evidence::PastMaxAge, AbortCause::Expired, outcome);
                }
            }
        });
    }

    /// Ends the calls for votes, and enters `Resolving` after `announce`.
    fn decide(&mut self, key: TransactionKey, announce: impl FnOnce(&mut Self)) {
        self.stop_voting(key);
        self.stop_closing(key);
        let Some(transaction) = self.transactions.get_mut(&key) else { return };

        // A decision that the first votes have made or revealed took no round of its own.
        if transaction.stage != Stage::Preparing {
            transaction.rounds += 1;
            let took = self.context.now.since(transaction.stage_began);
            self.context.outbox.observe(Observation::Passed { phase: Phase::Decide, took });
        }
        announce(self);
        self.enter_stage(key, Stage::Resolving);
        self.remove_if_resolved(key);
    }

    /// Passes a commit to the clients and the participants. `recorded_by` is the home group, if it has recorded it.
    fn announce_commit(&mut self, key: TransactionKey, parts: Vec<CommittedPart>, recorded_by: Option<Participant>) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        let others = parts.iter().map(|part| part.participant);
        let mut others: BTreeSet<_> = others.filter(|participant| Some(*participant) != recorded_by).collect();
        let notifies_all = others.iter().all(|other| transaction.notifies(*other));
        others.retain(|other| transaction.notifies(*other));

        // A group may forget the commit only if this coordinator sees all participants resolve it.
        transaction.keepers = match recorded_by {
            _ if others.is_empty() || !notifies_all => Vec::new(),
            Some(home) => Vec::from_iter((home == transaction.plan.home).then_some(home)),
            None => Vec::from_iter(others.iter().copied()),
        };
        let votes = if recorded_by.is_some() { Vec::new() } else { parts.clone() };
        let verdict = Verdict::Commit { fingerprint: transaction.fingerprint(), votes };

        transaction.outcome = Some(Outcome::Committed(parts));
        if transaction.response().is_none() {
            // Some participants' receipts are missing, because another coordinator collected their votes. The client's
            // response waits for their `Resolve` receipts, which takes one more round.
            transaction.rounds += 1;
        }
        if !transaction.is_of_one_group() {
            self.context.outbox.observe(Observation::Committed { schedule: transaction.plan.schedule });
        }

        self.answer_callers(key);
        self.send_resolve(key, verdict, others);
    }

    /// Passes a proved abort to the clients and the participants.
    fn announce_abort(&mut self, key: TransactionKey, evidence: Evidence, cause: AbortCause, outcome: Outcome) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        transaction.evidence = Some(evidence);
        transaction.outcome.get_or_insert(outcome);

        // After a split, a missing record at the slot's new owner proves no abort: the earlier home group may hold
        // an unresolved commit. The coordinator then notifies no participant, and each asks its own home group.
        let is_proved = evidence != Evidence::PastMaxAge || transaction.home_slot().is_none();
        let has_ended =
            |group: &Participant| transaction.tally.as_ref().is_some_and(|tally| tally.has_ended_at(*group));
        let others = if is_proved && !transaction.is_of_one_group() {
            transaction.participants().filter(|group| !has_ended(group)).collect()
        } else {
            BTreeSet::new()
        };

        let abort = Verdict::Abort { of: Some(transaction.fingerprint()), cause };
        self.answer_callers(key);
        self.send_resolve(key, abort, others);
    }
}

/// Returns the client's outcome once a group has recorded a no. If an error made this coordinator close
/// the votes, the outcome is that error. Otherwise it is the recorded abort cause.
fn outcome_of_abort(transaction: &Transaction, cause: AbortCause, receipt: Receipt) -> Outcome {
    match &transaction.stage {
        Stage::Closing { error: Some(error), .. } => Outcome::Rejected(error.clone()),
        _ => Outcome::Aborted { cause, receipt },
    }
}

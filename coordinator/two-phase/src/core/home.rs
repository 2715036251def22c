//! The second phase: calls to the home group.
//!
//! The coordinator asks the home group to commit, to record an abort, or to look up the decision. The first outcome
//! that the home group records is the decision, even if another coordinator or a participant requested it.
//!
//! The coordinator then *announces* the decision: it answers the waiting clients, and sends `Resolve` to the other
//! participants, which apply or discard their prepared writes. Every abort that it announces needs [`Evidence`] that
//! the attempt can no longer commit.

use super::TwoPhase;
use crate::contract::{Observation, Phase, TransactionKey};
use crate::outbox::PendingCall;
use crate::responses::{GroupResponse, is_final};
use crate::timers::{Timer, Wait};
use crate::transaction::{Evidence, LookUpCause, Outcome, Stage, Transaction};
use fulcrum_types::{
    AbortCause, CommittedPart, Decision, Receipt, RequestError, TransactionAnswer, TransactionState, Verdict,
};
use std::collections::BTreeSet;

impl TwoPhase {
    /// Asks the home group to commit. All other participants have voted yes.
    pub(super) fn request_commit(&mut self, key: TransactionKey) {
        let Some(home) = self.transactions.get(&key).and_then(Transaction::home_part) else { return };
        self.enter_stage(key, Stage::Deciding);
        self.request_vote(key, home);
    }

    /// Stops the attempt to commit, and asks the home group to record an abort.
    /// Clients and participants are notified only after the abort is recorded.
    pub(super) fn request_abort(&mut self, key: TransactionKey, cause: AbortCause, error: Option<RequestError>) {
        self.stop_voting(key);
        self.enter_stage(key, Stage::Aborting { cause, error });
        self.call_home(key);
    }

    /// Looks up the decision in the home group instead of requesting an abort right away. The coordinator calls this
    /// when a participant's vote suggests that a decision may already exist.
    pub(super) fn look_up_decision(&mut self, key: TransactionKey, cause: LookUpCause) {
        self.stop_voting(key);
        self.enter_stage(key, Stage::Finding(cause));
        self.call_home(key);
    }

    pub(super) fn enter_stage(&mut self, key: TransactionKey, stage: Stage) {
        let now = self.context.now;
        if let Some(transaction) = self.transactions.get_mut(&key) {
            transaction.stage = stage;
            transaction.stage_began = now;
        }
    }

    /// Sends the home group the call of the current stage.
    pub(super) fn call_home(&mut self, key: TransactionKey) {
        let deadline = self.context.call_deadline();
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        let Some(operation) = transaction.home_operation() else { return };
        let call = self.context.outbox.call(transaction.plan.home, operation, deadline, PendingCall::Home(key));
        transaction.home_wait = Wait::Answer(call);
    }

    pub(super) fn on_home_response(&mut self, key: TransactionKey, result: GroupResponse) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        transaction.home_wait = Wait::Nothing;
        match result {
            Ok((TransactionAnswer::Decision(decision), receipt)) => self.on_decision(key, decision, receipt),
            Ok((TransactionAnswer::State(state), receipt)) => self.on_home_state(key, state, receipt),
            Err(error) if is_final(&error) => {
                transaction.home_error = Some(error);
                self.call_home_again(key);
            }
            Ok(_) | Err(_) => self.call_home_again(key),
        }
    }

    /// Repeats the call after a pause, until the home group answers or the coordinator abandons the transaction.
    fn call_home_again(&mut self, key: TransactionKey) {
        if let Some(transaction) = self.transactions.get_mut(&key) {
            transaction.home_wait = self.context.retry_later(Timer::Home(key));
        }
    }

    /// Handles the home group's response to a lookup.
    fn on_home_state(&mut self, key: TransactionKey, state: TransactionState, receipt: Receipt) {
        let Some(transaction) = self.transactions.get(&key) else { return };
        let Stage::Finding(cause) = transaction.stage else {
            return self.call_home_again(key);
        };

        match (state, cause) {
            (TransactionState::Decided(decision), _) => self.on_decision(key, decision, receipt),
            (TransactionState::Expired, LookUpCause::Expired(_)) => {
                self.on_decision(key, Decision::Aborted(AbortCause::Expired), receipt);
            }
            // All participants resolved the commit, and the home group then deleted its record. The versions of the
            // writes are no longer known.
            (TransactionState::Expired, LookUpCause::Resolved) => {
                self.end_with_error(key, RequestError::OutcomeExpired)
            }
            (TransactionState::NotSeen, LookUpCause::Expired(part)) => {
                let cause = transaction.not_prepared(part);
                self.request_abort(key, cause, None);
            }
            // The home group reports `Promised` only for a different transaction that has the same id but another home
            // group. Retry the lookup.
            (TransactionState::Promised { .. }, _) | (TransactionState::NotSeen, LookUpCause::Resolved) => {
                self.call_home_again(key);
            }
        }
    }

    /// Handles the home group's decision, or its answer that the transaction is too old to be decided.
    pub(super) fn on_decision(&mut self, key: TransactionKey, decision: Decision, receipt: Receipt) {
        self.stop_voting(key);
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        if transaction.evidence == Some(Evidence::NoVote) {
            // A participant voted no, and the abort was already sent to the other participants. The coordinator was
            // only waiting for this answer from the home group.
            self.enter_stage(key, Stage::Resolving);
            self.remove_if_resolved(key);
            return;
        }

        // A decision that a lookup or an early vote has revealed took no round of its own.
        let took = self.context.now.since(transaction.stage_began);
        let was_requested = matches!(transaction.stage, Stage::Deciding | Stage::Aborting { .. });
        if was_requested {
            transaction.rounds += 1;
        }

        // A commit counts only if it is of this very request. Every other decision ends this attempt without a commit.
        match decision {
            Decision::Committed { fingerprint, parts } if fingerprint == transaction.fingerprint() => {
                self.announce_commit(key, parts, receipt);
            }
            Decision::Committed { .. } => {
                let cause = transaction.id_conflict_cause();
                let error = RequestError::TransactionIdReused { id: key.id };
                self.announce_abort(key, Evidence::OtherCommitted, cause, Outcome::Rejected(error));
            }
            Decision::Aborted(AbortCause::Expired) => {
                let outcome = Outcome::Rejected(RequestError::OutcomeExpired);
                self.announce_abort(key, Evidence::PastMaxAge, AbortCause::Expired, outcome);
            }
            Decision::Aborted(cause) => {
                let outcome = outcome_of_abort(transaction, cause, receipt);
                self.announce_abort(key, Evidence::Recorded, cause, outcome);
            }
        }

        if was_requested {
            self.context.outbox.observe(Observation::Passed { phase: Phase::Decide, took });
        }
        self.enter_stage(key, Stage::Resolving);
        self.remove_if_resolved(key);
    }

    /// Passes a recorded commit to the clients and the participants.
    fn announce_commit(&mut self, key: TransactionKey, parts: Vec<CommittedPart>, receipt: Receipt) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        let home = transaction.decided_by(&receipt);
        // The decision's receipt also covers the home group's own writes, because those writes take effect with the
        // decision.
        transaction.receipts.insert(home, receipt);

        // The home group may forget the commit only if this coordinator sees all participants resolve it.
        let others = parts.iter().map(|part| part.participant);
        let mut others: BTreeSet<_> = others.filter(|participant| *participant != home).collect();
        let notifies_all = others.iter().all(|other| transaction.notifies(*other));
        others.retain(|other| transaction.notifies(*other));
        transaction.may_forget = !others.is_empty() && notifies_all && home == transaction.plan.home;

        let verdict = Verdict::Commit(transaction.fingerprint());
        transaction.outcome = Some(Outcome::Committed(parts));
        if transaction.response().is_none() {
            // Some participants' receipts are missing, because another coordinator collected their votes. The client's
            // response waits for their `Resolve` receipts, which takes one more round.
            transaction.rounds += 1;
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
        let others = if is_proved { transaction.participants_except_home() } else { BTreeSet::new() };

        let abort = Verdict::Abort { of: Some(transaction.fingerprint()), cause };
        self.answer_callers(key);
        self.send_resolve(key, abort, others);
    }
}

/// Returns the client's outcome once the home group has recorded an abort. If an error made this coordinator request
/// the abort, the outcome is that error. Otherwise it is the recorded abort cause.
fn outcome_of_abort(transaction: &Transaction, cause: AbortCause, receipt: Receipt) -> Outcome {
    match &transaction.stage {
        Stage::Aborting { error: Some(error), .. } => Outcome::Rejected(error.clone()),
        _ => Outcome::Aborted { cause, receipt },
    }
}

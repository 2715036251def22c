//! The second phase: calls to the home group.
//!
//! The coordinator asks the home group to commit, to record an abort, or to look up the decision. The first outcome
//! that the home group records is the decision, even if another coordinator or a participant requested it.

use crate::contract::{Observation, Phase};
use crate::core::{PendingCall, StepResult, TwoPhase};
use crate::timers::{Key, Timer, Wait};
use crate::transaction::{Evidence, LookUpCause, Outcome, Stage, Transaction};
use fulcrum_types::{
    AbortCause, CommittedPart, Decision, Receipt, RequestError, TransactionAnswer, TransactionState, Verdict,
};

impl TwoPhase {
    /// Asks the home group to commit. All other participants have voted yes.
    pub(crate) fn decide(&mut self, key: Key) {
        let Some(home) = self.transactions.get(&key).and_then(Transaction::home_part) else {
            return;
        };
        self.enter(key, Stage::Deciding);
        self.request_vote(key, home);
    }

    /// Stops the attempt to commit, and asks the home group to record an abort.
    /// Clients and participants are notified only after the abort is recorded.
    pub(crate) fn abort(&mut self, key: Key, cause: AbortCause, error: Option<RequestError>) {
        self.drop_votes(key);
        self.enter(key, Stage::Aborting { cause, error });
        self.call_home(key);
    }

    /// Looks up the decision in the home group instead of requesting an abort right away. The coordinator calls this
    /// when a participant's vote suggests that a decision may already exist.
    pub(crate) fn find(&mut self, key: Key, why: LookUpCause) {
        self.drop_votes(key);
        self.enter(key, Stage::Finding(why));
        self.call_home(key);
    }

    pub(crate) fn enter(&mut self, key: Key, stage: Stage) {
        let now = self.now;
        if let Some(transaction) = self.transactions.get_mut(&key) {
            transaction.stage = stage;
            transaction.since = now;
        }
    }

    pub(crate) fn call_home(&mut self, key: Key) {
        let Some(transaction) = self.transactions.get(&key) else {
            return;
        };
        let Some(operation) = transaction.home_operation() else {
            return;
        };
        let (home, deadline) = (transaction.plan.home, self.call_deadline());
        let call = self.call(home, operation, deadline, PendingCall::Home(key));
        self.wait_for_home(key, Wait::Answer(call));
    }

    fn wait_for_home(&mut self, key: Key, wait: Wait) {
        if let Some(transaction) = self.transactions.get_mut(&key) {
            transaction.home = wait;
        }
    }

    pub(crate) fn home_answered(&mut self, key: Key, result: StepResult) {
        self.wait_for_home(key, Wait::Nothing);
        match result {
            Ok((TransactionAnswer::Decision(decision), receipt)) => self.decided(key, decision, receipt),
            Ok((TransactionAnswer::State(state), receipt)) => self.found(key, state, receipt),
            Ok(_) => self.call_home_again(key),
            Err(_) => {
                self.call_home_again(key);
            }
        }
    }

    /// Repeats the call after a pause, until the home group answers or the coordinator abandons the transaction.
    fn call_home_again(&mut self, key: Key) {
        let at = self.now + self.options.pause;
        self.timers.set(at, Timer::Home(key));
        self.wait_for_home(key, Wait::Until(at));
    }

    fn found(&mut self, key: Key, state: TransactionState, receipt: Receipt) {
        let Some(Stage::Finding(why)) = self.transactions.get(&key).map(|known| known.stage.clone()) else {
            self.call_home_again(key);
            return;
        };
        match (state, why) {
            (TransactionState::Decided(decision), _) => self.decided(key, decision, receipt),
            (TransactionState::Expired, LookUpCause::Expired(_)) => {
                self.decided(key, Decision::Aborted(AbortCause::Expired), receipt);
            }
            // All participants resolved the commit, and the home group then deleted its record. The versions of the
            // writes are no longer known.
            (TransactionState::Expired, LookUpCause::Resolved) => self.refuse(key, RequestError::OutcomeExpired),
            (TransactionState::NotSeen, LookUpCause::Expired(part)) => {
                let transaction = self.transactions.get(&key);
                let cause = transaction.map_or(AbortCause::OutOfTime, |known| known.not_prepared(part));
                self.abort(key, cause, None);
            }
            // The home group reports `Promised` only for a different transaction that has the same id but another home
            // group. Retry the lookup.
            (TransactionState::Promised { .. }, _) | (TransactionState::NotSeen, LookUpCause::Resolved) => {
                self.call_home_again(key);
            }
        }
    }

    /// Handles the home group's decision, or its answer that the transaction is too old to be decided.
    pub(crate) fn decided(&mut self, key: Key, decision: Decision, receipt: Receipt) {
        self.drop_votes(key);
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        if transaction.evidence == Some(Evidence::NoVote) {
            // A participant voted no, and the abort was already sent to the other participants. The coordinator was
            // only waiting for this answer from the home group.
            self.enter(key, Stage::Resolving);
            self.end_if_done(key);
            return;
        }
        let took = self.now.since(transaction.since);
        let asked = matches!(transaction.stage, Stage::Deciding | Stage::Aborting { .. });
        if asked {
            transaction.rounds += 1;
        }
        match decision {
            Decision::Committed { fingerprint, parts } if fingerprint == transaction.fingerprint() => {
                self.committed(key, parts, receipt);
            }
            Decision::Committed { .. } => {
                let cause = transaction.refused_by_home();
                let error = RequestError::TransactionIdReused { id: key.0 };
                self.aborted(key, Evidence::OtherCommitted, cause, Outcome::Rejected(error));
            }
            Decision::Aborted(AbortCause::Expired) => {
                let outcome = Outcome::Rejected(RequestError::OutcomeExpired);
                self.aborted(key, Evidence::PastMaxAge, AbortCause::Expired, outcome);
            }
            Decision::Aborted(cause) => {
                let outcome = outcome_of_abort(transaction, cause, receipt);
                self.aborted(key, Evidence::Recorded, cause, outcome);
            }
        }
        if asked {
            let phase = Phase::Decide;
            self.observe(Observation::Passed { phase, took });
        }
        self.enter(key, Stage::Resolving);
        self.end_if_done(key);
    }

    fn committed(&mut self, key: Key, parts: Vec<CommittedPart>, receipt: Receipt) {
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        let home = transaction.decided_by(&receipt);
        // The decision's receipt also covers the home group's own writes, because those writes take effect with the
        // decision.
        transaction.receipts.insert(home, receipt);
        let others = parts.iter().map(|part| part.participant);
        let mut others: std::collections::BTreeSet<_> = others.filter(|participant| *participant != home).collect();
        let notifies_all = others.iter().all(|other| transaction.notifies(*other));
        others.retain(|other| transaction.notifies(*other));
        transaction.forget = !others.is_empty() && notifies_all && home == transaction.plan.home;
        let verdict = Verdict::Commit(transaction.fingerprint());
        transaction.outcome = Some(Outcome::Committed(parts));
        if transaction.answer().is_none() {
            // Some participants' receipts are missing, because another coordinator collected their votes. The client's
            // response waits for their `Resolve` receipts, which takes one more round.
            transaction.rounds += 1;
        }
        self.answer(key);
        self.send_resolve(key, verdict, others);
    }

    fn aborted(&mut self, key: Key, evidence: Evidence, cause: AbortCause, outcome: Outcome) {
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        transaction.evidence = Some(evidence);
        transaction.outcome.get_or_insert(outcome);
        let home = transaction.plan.home;
        let others = transaction.participants().filter(|participant| *participant != home);
        // The slot's owner may have no record although an earlier home group still holds an unresolved commit. The
        // participants then ask their own home group.
        let is_proved = evidence != Evidence::PastMaxAge || transaction.home_slot().is_none();
        let others = others.filter(|_| is_proved).collect();
        let of = Some(transaction.fingerprint());
        self.answer(key);
        self.send_resolve(key, Verdict::Abort { of, cause }, others);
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

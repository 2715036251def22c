//! Announces the decision: answers the callers, and sends `Resolve` to the participants.
//!
//! Every abort that the coordinator announces needs [`Evidence`] that the attempt can no longer commit.

use super::{Attempt, Next, Stage, Step};
use crate::contract::{Observation, Phase, Reply};
use fulcrum_types::{
    AbortCause, CommittedPart, Decision, Mono, Participant, Receipt, RequestError, Slot, Tally, TransactionId,
    TransactionState,
};
use std::collections::BTreeSet;

/// The stage after the decision, which lasts until all participants have applied it.
#[derive(Clone, Debug)]
pub(crate) struct Resolving {
    began: Mono,
    /// The votes of a commit, or the abort. The callers hear of a commit once each participant has given a receipt.
    pub(crate) result: Result<Vec<CommittedPart>, Box<ProvedAbort>>,
    /// The decision as the participants receive it.
    pub(crate) decision: Decision,
    /// The participants that have not confirmed it.
    pub(crate) unresolved: BTreeSet<Participant>,
    /// The groups that get a `Forget` once all participants have applied the commit.
    keepers: Vec<Participant>,
}

/// An attempt that cannot commit.
#[derive(Clone, Debug)]
pub(crate) struct ProvedAbort {
    pub(crate) evidence: Evidence,
    /// The response to the callers.
    pub(crate) response: Result<Reply, RequestError>,
}

/// Proof that an attempt cannot commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// A participant durably refused the attempt, so no coordinator can collect all votes.
    NoVote,
    /// The home group has no record and will never create one, because the transaction is too old (30 s). Participants
    /// can release their locks. The client is not told "aborted", because an earlier request may have committed the
    /// attempt and the home group may since have deleted that record.
    PastMaxAge,
    /// The home group has recorded the commit of another transaction with this id.
    OtherCommitted,
}

/// What the earlier stages have learned about an abort.
#[derive(Clone, Debug)]
pub(super) struct Findings {
    /// The slot whose owner must be closed first. `None` once a participant has prepared this plan. That participant
    /// rejects every other plan, so only this plan's groups can decide, even after a split.
    pub(super) home_slot: Option<Slot>,
    /// The votes that the closes have found.
    pub(super) tally: Option<Box<Tally>>,
    /// The error that made the coordinator close the votes. The callers receive it instead of the recorded cause.
    pub(super) error: Option<RequestError>,
}

impl Resolving {
    /// Announces a decision that a group has recorded, or the home group's answer that the transaction is too old.
    pub(super) fn of_state(step: &mut Step<'_>, state: TransactionState, receipt: Receipt, findings: Findings) -> Next {
        let attempt = &mut *step.attempt;

        // A commit counts only if it is of this very request. Every other decision ends this attempt without a commit.
        let (evidence, cause, response) = match state {
            TransactionState::Decided(Decision::Committed { fingerprint, parts })
                if fingerprint == attempt.key.fingerprint =>
            {
                // The receipt also covers the home group's own writes, which take effect with its record.
                let home = attempt.decided_by(&receipt);
                attempt.receipts.insert(home, receipt);
                return Self::commit(step, parts, Some(home));
            }
            TransactionState::Decided(Decision::Committed { .. }) => {
                let cause = AbortCause::NotPrepared { group: attempt.home.group };
                let error = RequestError::TransactionIdReused { id: attempt.key.id };
                (Evidence::OtherCommitted, cause, Err(error))
            }
            TransactionState::Decided(Decision::Aborted(cause)) if cause != AbortCause::Expired => {
                (Evidence::NoVote, cause, findings.error.map_or(abort_response(attempt.key.id, cause, &receipt), Err))
            }
            // A closed group has voted or has expired the transaction.
            _ => (Evidence::PastMaxAge, AbortCause::Expired, Err(RequestError::OutcomeExpired)),
        };

        // After a split, a missing record at the slot's new owner proves no abort: the earlier home group may hold
        // an unresolved commit. The coordinator then notifies no participant, and each asks its own home group.
        let is_proved = evidence != Evidence::PastMaxAge || findings.home_slot.is_none();
        let has_ended = |group: &Participant| findings.tally.as_ref().is_some_and(|tally| tally.has_ended_at(*group));
        let others = if is_proved && !attempt.is_of_one_group() {
            attempt.participants.iter().copied().filter(|group| !has_ended(group)).collect()
        } else {
            BTreeSet::new()
        };
        Self::abort(step, cause, ProvedAbort { evidence, response }, others)
    }

    /// Announces a commit. `recorded_by` is the home group if it has recorded it. Otherwise all groups must keep it.
    pub(super) fn commit(step: &mut Step<'_>, parts: Vec<CommittedPart>, recorded_by: Option<Participant>) -> Next {
        let attempt = &mut *step.attempt;
        let others = parts.iter().map(|part| part.participant);
        let mut unresolved: BTreeSet<_> = others.filter(|participant| Some(*participant) != recorded_by).collect();
        let notifies_all = unresolved.iter().all(|other| attempt.notifies(*other));
        unresolved.retain(|other| attempt.notifies(*other));

        // A group may forget the commit only if this coordinator sees all participants resolve it.
        let keepers = match recorded_by {
            _ if unresolved.is_empty() || !notifies_all => Vec::new(),
            Some(home) => Vec::from_iter((home == attempt.home).then_some(home)),
            None => Vec::from_iter(unresolved.iter().copied()),
        };
        let votes = if recorded_by.is_some() { Vec::new() } else { parts.clone() };
        let decision = Decision::Committed { fingerprint: attempt.key.fingerprint, parts: votes };

        if attempt.commit_reply(&parts).is_none() {
            // Some participants' receipts are missing, because another coordinator collected their votes. The client's
            // response waits for their `Resolve` receipts, which takes one more round.
            attempt.rounds += 1;
        }
        if !attempt.is_of_one_group() {
            step.context.outbox.observe(Observation::Committed { schedule: attempt.schedule });
        }
        Self { began: step.context.now, result: Ok(parts), decision, unresolved, keepers }.announce(step)
    }

    /// Announces a proved abort to the callers, and to the participants `unresolved`.
    pub(super) fn abort(
        step: &mut Step<'_>,
        cause: AbortCause,
        abort: ProvedAbort,
        unresolved: BTreeSet<Participant>,
    ) -> Next {
        let decision = Decision::Aborted(cause);
        Self { began: step.context.now, result: Err(Box::new(abort)), decision, unresolved, keepers: Vec::new() }
            .announce(step)
    }

    fn announce(self, step: &mut Step<'_>) -> Next {
        self.answer_callers(step);
        for to in &self.unresolved {
            step.resolve_queues.send_decision(step.context, *to, step.attempt.key, self.decision.clone());
        }
        self.end_if_resolved(step)
    }

    /// Sends the outcome to the callers, unless a required receipt is missing.
    pub(super) fn answer_callers(&self, step: &mut Step<'_>) {
        match &self.result {
            // Each confirmation of a participant comes here, and a reply has the receipts of all.
            _ if step.attempt.callers.is_empty() => {}
            Ok(parts) => {
                if let Some(reply) = step.attempt.commit_reply(parts) {
                    step.answer(&Ok(reply));
                }
            }
            Err(abort) => step.answer(&abort.response),
        }
    }

    pub(super) fn on_resolved(mut self, step: &mut Step<'_>, by: Participant, receipt: Receipt) -> Next {
        self.unresolved.remove(&by);

        // If the coordinator has no receipt of this participant's prepare, use the receipt of the `Resolve`. It is
        // newer than the prepare, so it also proves the participant's writes to the client.
        step.attempt.receipts.entry(by).or_insert(receipt);
        self.answer_callers(step);
        self.end_if_resolved(step)
    }

    fn end_if_resolved(self, step: &mut Step<'_>) -> Next {
        if !self.unresolved.is_empty() {
            return Some(Stage::Resolving(self));
        }

        // A transaction in one group has no second phase to measure.
        if !step.attempt.is_of_one_group() {
            step.observe_phase(Phase::Resolve, self.began);
        }
        step.end();
        for keeper in self.keepers {
            step.resolve_queues.queue_forget(step.context, keeper, step.attempt.key.id);
        }
        None
    }
}

impl Attempt {
    /// Returns whether the coordinator notifies this participant of a commit. It skips groups that only the plan of
    /// another map names. The original home group notifies those.
    fn notifies(&self, participant: Participant) -> bool {
        self.home_slot.is_none()
            || self.participants.binary_search_by_key(&participant.group, |planned| planned.group).is_ok()
    }

    /// Builds the reply to a commit. Returns `None` while the receipt of a notified participant is missing.
    fn commit_reply(&self, parts: &[CommittedPart]) -> Option<Reply> {
        let notified = parts.iter().filter(|part| self.notifies(part.participant));
        let receipts: Vec<&Receipt> =
            notified.map(|part| self.receipts.get(&part.participant)).collect::<Option<_>>()?;
        let mut receipts = Vec::from_iter(receipts.into_iter().cloned());

        // After splits, the plan may name none of the groups that have committed.
        if receipts.is_empty() {
            receipts.extend(self.receipts.values().cloned());
        }
        Some(Reply::Committed { parts: parts.to_vec(), receipts, rounds: self.rounds })
    }
}

/// Converts an abort to a response. A failed condition becomes a normal reply. Every other cause becomes an error.
pub(crate) fn abort_response(id: TransactionId, cause: AbortCause, receipt: &Receipt) -> Result<Reply, RequestError> {
    match cause {
        AbortCause::ConditionFailed { group, condition, current } => {
            Ok(Reply::ConditionFailed { group, condition, current, receipts: vec![receipt.clone()] })
        }
        cause => Err(RequestError::aborted(id, cause)),
    }
}

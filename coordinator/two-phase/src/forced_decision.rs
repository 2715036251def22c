//! The rule for an operator's decision on a transaction whose votes cannot be counted any more.
//!
//! A group that is no longer in doubt may know the outcome. The operator must not decide the opposite.

use fulcrum_types::{AbortCause, Decision, GroupId, RequestError, TransactionInfo, TransactionOutcome};

/// What the operator has chosen for a transaction that is in doubt.
#[derive(Clone, Debug)]
pub struct ForcedDecision<'a> {
    transaction: &'a TransactionInfo,
    /// The decision for the groups that are in doubt.
    pub decision: Decision,
}

impl<'a> ForcedDecision<'a> {
    /// Commits the transaction, or aborts it.
    #[must_use]
    pub fn new(transaction: &'a TransactionInfo, commit: bool) -> Self {
        let abort = Decision::Aborted(AbortCause::Operator);
        Self { transaction, decision: if commit { Decision::recorded_commit(transaction.fingerprint) } else { abort } }
    }

    /// Checks the decision against the report of a group in which the transaction is not in doubt.
    ///
    /// # Errors
    /// The group knows the opposite outcome. A missing record counts only if a prepare has listed the participants,
    /// because the group may otherwise be none. An expired record contradicts neither decision.
    pub fn check(&self, group: GroupId, reported: &TransactionOutcome) -> Result<(), RequestError> {
        let is_participant = !self.transaction.participants.is_empty();
        let not_committed = ("aborted or never prepared", "--abort");
        let (outcome, option) = match (&self.decision, reported) {
            (Decision::Aborted(_), TransactionOutcome::Committed(_)) => ("committed", "--commit"),
            (Decision::Committed { .. }, TransactionOutcome::Aborted(_)) => not_committed,
            (Decision::Committed { .. }, TransactionOutcome::NotSeen) if is_participant => not_committed,
            _ => return Ok(()),
        };
        let id = self.transaction.id;
        let reason =
            format!("group {group} reports that transaction {id} was {outcome}; nothing was changed; use {option}");
        Err(RequestError::Invalid { reason })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{Fingerprint, Participant, Pending, TransactionId};

    #[test]
    fn only_a_known_outcome_or_the_missing_vote_of_a_participant_contradicts_the_operator() {
        let home = Participant::new(1, GroupId(1));
        // Returns whether the report allows a commit, and whether it allows an abort.
        let allows = |participants: &[Participant], reported| {
            let transaction = TransactionInfo {
                id: TransactionId::default(),
                pending: Pending::InDoubt,
                fingerprint: Fingerprint(7),
                home,
                participants: participants.to_vec(),
                age: Default::default(),
                silent: None,
                keys: 1,
            };
            [true, false].map(|commit| ForcedDecision::new(&transaction, commit).check(home.group, &reported).is_ok())
        };
        assert_eq!(allows(&[], TransactionOutcome::Committed(Vec::new())), [true, false]);
        assert_eq!(allows(&[], TransactionOutcome::Aborted(AbortCause::Client)), [false, true]);
        assert_eq!(allows(&[home], TransactionOutcome::NotSeen), [false, true]);
        assert_eq!(allows(&[], TransactionOutcome::NotSeen), [true, true]);
        assert_eq!(allows(&[home], TransactionOutcome::Undecided), [true, true]);
        assert_eq!(allows(&[home], TransactionOutcome::Expired), [true, true]);
    }
}

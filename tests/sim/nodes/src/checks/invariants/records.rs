//! Invariant: all groups record the same outcome for a transaction. See `internals/transactions.md`.
//!
//! If one group has committed a transaction, no other group has aborted it. A record never changes its decision, and
//! clients receive the recorded outcome. The check runs after every iteration of a node's event loop, on the state that
//! each replica has applied.

use crate::environment::time::{MS, SEC, Time};
use fulcrum_types::{Decision, Fingerprint, GroupId, Index, NodeId, TransactionId};
use std::collections::{BTreeMap, BTreeSet};

/// How long after its start a transaction is still checked.
const CHECKED_FOR: Time = 8 * SEC;
/// Interval at which the check reads the finished records of a replica again. A wrong record stays for 30 s, and
/// reading all records after every entry would dominate the run time.
const REREAD_EVERY: Time = 250 * MS;

/// The observations of one transaction.
#[derive(Clone, Debug)]
struct TransactionObservations {
    fingerprint: Fingerprint,
    home: GroupId,
    groups: BTreeSet<GroupId>,
    /// Whether coordinators split the transaction in different ways. `groups` then has the groups of all plans.
    has_several_plans: bool,
    began: Time,
    decisions: BTreeMap<GroupId, Decision>,
    prepared: BTreeSet<GroupId>,
    /// The outcome that a client received: whether the transaction was committed.
    reported: Option<bool>,
}

/// The multi-group transactions that clients have sent.
#[derive(Debug, Default)]
pub struct Records {
    transactions: BTreeMap<TransactionId, TransactionObservations>,
    /// Ids that clients used twice. Records of these ids can belong to either transaction.
    reused: BTreeSet<TransactionId>,
    /// The applied index of each replica at its last check.
    applied: BTreeMap<(GroupId, NodeId), Index>,
    /// The prepared transactions of each group, as seen at the replica with the highest applied index.
    newest_prepared: BTreeMap<GroupId, (Index, BTreeSet<TransactionId>)>,
    finished: BTreeMap<(GroupId, NodeId), FinishedRecords>,
}

/// The finished records of one replica that passed the check.
#[derive(Debug, Default)]
struct FinishedRecords {
    ids: BTreeSet<TransactionId>,
    /// The check skips these records until this time.
    reread_at: Time,
}

impl Records {
    /// Registers a transaction that a client has sent.
    pub fn begin(
        &mut self,
        id: TransactionId,
        fingerprint: Fingerprint,
        home: GroupId,
        groups: BTreeSet<GroupId>,
        now: Time,
    ) {
        if self.reused.contains(&id) {
            return;
        }
        if let Some(observed) = self.transactions.get_mut(&id) {
            // After a split, a repeated commit has other groups.
            observed.has_several_plans |= observed.home != home || observed.groups != groups;
            observed.groups.extend(groups);
            return;
        }

        let observations = TransactionObservations {
            fingerprint,
            home,
            groups,
            has_several_plans: false,
            began: now,
            decisions: BTreeMap::new(),
            prepared: BTreeSet::new(),
            reported: None,
        };
        self.transactions.insert(id, observations);
    }

    /// Registers that a client used an id for two transactions.
    pub fn note_reused(&mut self, id: TransactionId) {
        self.transactions.remove(&id);
        self.reused.insert(id);
    }

    /// Checks a transaction that the group no longer lists as unresolved. If the group is the home group and has
    /// committed the transaction, all other participants must have resolved it.
    ///
    /// # Errors
    /// A group has not resolved the commit.
    pub fn check_resolved(&self, group: GroupId, id: TransactionId) -> Result<(), String> {
        let Some(observed) = self.transactions.get(&id).filter(|observed| observed.home == group) else {
            return Ok(());
        };
        if observed.has_several_plans || !observed.decisions.get(&group).is_some_and(Decision::is_commit) {
            return Ok(());
        }

        // A participant deletes its transaction record after 30 s, so the checker may never see the participant's
        // decision. Such a participant counts as resolved if it listed the transaction as prepared earlier and no longer
        // lists it.
        let is_still_prepared =
            |other: &GroupId| self.newest_prepared.get(other).is_some_and(|(_, prepared)| prepared.contains(&id));
        let is_unresolved = |other: &&GroupId| {
            !observed.decisions.contains_key(other) && (is_still_prepared(other) || !observed.prepared.contains(other))
        };
        match observed.groups.iter().find(is_unresolved) {
            None => Ok(()),
            Some(other) => Err(format!("{group} has forgotten the commit of {id}, but {other} has not resolved it")),
        }
    }

    /// Returns whether a replica has applied entries since the last call.
    pub fn has_advanced(&mut self, group: GroupId, node: NodeId, applied: Index) -> bool {
        self.applied.insert((group, node), applied) != Some(applied)
    }

    /// Returns the transactions whose records a replica must show.
    pub fn transactions_to_check(&mut self, group: GroupId, node: NodeId, now: Time) -> Vec<TransactionId> {
        let finished = self.finished.entry((group, node)).or_default();
        if now >= finished.reread_at {
            finished.ids.clear();
            finished.reread_at = now + REREAD_EVERY;
        }

        let recent = self.transactions.iter().filter(|(_, observed)| observed.began + CHECKED_FOR > now);
        let of_group = recent.filter(|(_, observed)| observed.groups.contains(&group));
        of_group.map(|(id, _)| *id).filter(|id| !finished.ids.contains(id)).collect()
    }

    /// Records that a replica has a decision which needs no further step.
    pub fn note_finished(&mut self, group: GroupId, node: NodeId, id: TransactionId) {
        self.finished.entry((group, node)).or_default().ids.insert(id);
    }

    /// Returns the decision that any replica of the group has recorded.
    #[must_use]
    pub fn decision(&self, group: GroupId, id: TransactionId) -> Option<Decision> {
        self.transactions.get(&id)?.decisions.get(&group).cloned()
    }

    /// Returns whether any replica of the group had the transaction prepared.
    #[must_use]
    pub fn is_prepared(&self, group: GroupId, id: TransactionId) -> bool {
        self.transactions.get(&id).is_some_and(|observed| observed.prepared.contains(&group))
    }

    /// Records the transactions that a replica reports as prepared at applied index `applied`.
    pub fn note_prepared(&mut self, group: GroupId, applied: Index, prepared: &BTreeSet<TransactionId>) {
        for id in prepared {
            if let Some(observed) = self.transactions.get_mut(id) {
                observed.prepared.insert(group);
            }
        }

        let (newest_index, newest_ids) = self.newest_prepared.entry(group).or_default();
        if applied >= *newest_index {
            *newest_index = applied;
            newest_ids.clone_from(prepared);
        }
    }

    /// Checks a decision that a replica has recorded.
    ///
    /// # Errors
    /// The decision contradicts an earlier one, another group, or the response to the client.
    pub fn check_decision(&mut self, group: GroupId, id: TransactionId, decision: &Decision) -> Result<(), String> {
        let Some(observed) = self.transactions.get_mut(&id) else {
            return Ok(());
        };
        if let Decision::Committed { fingerprint, .. } = *decision
            && fingerprint != observed.fingerprint
        {
            return Err(format!("{group} has committed another transaction with the id {id}"));
        }

        let first = observed.decisions.entry(group).or_insert_with(|| decision.clone());
        if first.is_commit() != decision.is_commit() {
            return Err(format!("{group} has changed its record of {id} from {first:?} to {decision:?}"));
        }
        let other = observed.decisions.iter().find(|(_, other)| other.is_commit() != decision.is_commit());
        if let Some((other, instead)) = other {
            return Err(format!("{id}: {group} has recorded {decision:?}, but {other} has recorded {instead:?}"));
        }
        if observed.reported.is_some_and(|committed| committed != decision.is_commit()) {
            return Err(format!("{id}: {group} has recorded {decision:?}, but a client received the opposite outcome"));
        }
        Ok(())
    }

    /// Checks a definite outcome that a client received.
    ///
    /// # Errors
    /// The outcome contradicts another response or a recorded decision.
    pub fn check_reported(&mut self, id: TransactionId, committed: bool) -> Result<(), String> {
        let Some(observed) = self.transactions.get_mut(&id) else {
            return Ok(());
        };
        if observed.reported.is_some_and(|before| before != committed) {
            return Err(format!("{id}: clients received both a commit and an abort"));
        }
        observed.reported = Some(committed);

        if let Some((group, decision)) =
            observed.decisions.iter().find(|(_, decision)| decision.is_commit() != committed)
        {
            let outcome = if committed { "committed" } else { "aborted" };
            return Err(format!("{id}: a client received '{outcome}', but {group} has recorded {decision:?}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::AbortCause;

    const ID: TransactionId =
        TransactionId { begun_at_ms: 1, client: fulcrum_types::ClientId(1), sequence: fulcrum_types::Sequence(1) };
    const COMMIT: Decision = Decision::recorded_commit(Fingerprint(7));
    const ABORT: Decision = Decision::Aborted(AbortCause::Client);

    fn records() -> Records {
        let mut records = Records::default();
        records.begin(ID, Fingerprint(7), GroupId(1), BTreeSet::from([GroupId(1), GroupId(2)]), 0);
        records
    }

    #[test]
    fn groups_must_agree_on_a_decision_and_keep_it() {
        let mut invariant = records();
        assert!(invariant.check_decision(GroupId(1), ID, &COMMIT).is_ok());
        assert!(invariant.check_decision(GroupId(2), ID, &COMMIT).is_ok());
        assert!(invariant.check_decision(GroupId(1), ID, &ABORT).is_err(), "a group changed its decision");
        let mut invariant = records();
        assert!(invariant.check_decision(GroupId(1), ID, &COMMIT).is_ok());
        assert!(invariant.check_decision(GroupId(2), ID, &ABORT).is_err(), "two groups have different decisions");
        let mut invariant = records();
        let other = Decision::recorded_commit(Fingerprint(8));
        assert!(invariant.check_decision(GroupId(1), ID, &other).is_err(), "the commit is that of another transaction");
    }

    #[test]
    fn the_home_group_forgets_only_fully_resolved_transactions() {
        let mut invariant = records();
        assert!(invariant.check_decision(GroupId(1), ID, &COMMIT).is_ok());
        invariant.note_prepared(GroupId(2), Index(7), &BTreeSet::from([ID]));
        assert!(invariant.check_resolved(GroupId(1), ID).is_err(), "the other group is still prepared");
        invariant.note_prepared(GroupId(2), Index(6), &BTreeSet::new());
        assert!(invariant.check_resolved(GroupId(1), ID).is_err(), "a lagging replica is no proof");
        invariant.note_prepared(GroupId(2), Index(8), &BTreeSet::new());
        assert!(invariant.check_resolved(GroupId(1), ID).is_ok(), "the other group has resolved it");
    }

    #[test]
    fn clients_must_receive_the_recorded_outcome() {
        let mut invariant = records();
        assert!(invariant.check_decision(GroupId(1), ID, &COMMIT).is_ok());
        assert!(invariant.check_reported(ID, false).is_err());
        let mut invariant = records();
        assert!(invariant.check_reported(ID, true).is_ok());
        assert!(invariant.check_decision(GroupId(2), ID, &ABORT).is_err());
    }
}

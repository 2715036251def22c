//! Invariant: all groups record the same outcome for a transaction. See `docs/design/transactions.md`.
//!
//! If one group has committed a transaction, no other group has aborted it. A record never changes its verdict, and
//! clients receive the recorded outcome. The check runs after every iteration of a node's event loop, on the state that
//! each replica has applied.

use fulcrum_types::{Fingerprint, GroupId, Index, NodeId, TransactionId, Verdict};
use std::collections::{BTreeMap, BTreeSet};

/// How long after its start a transaction is still checked, in nanoseconds.
const LOOKED_AT: u64 = 8_000_000_000;

/// The observations of one transaction.
#[derive(Clone, Debug)]
struct TransactionObservations {
    fingerprint: Fingerprint,
    home: GroupId,
    groups: BTreeSet<GroupId>,
    /// Whether coordinators split the transaction in different ways. `groups` then has the groups of all plans.
    has_several_plans: bool,
    began: u64,
    verdicts: BTreeMap<GroupId, Verdict>,
    prepared: BTreeSet<GroupId>,
    /// The outcome that a client received: whether the transaction was committed.
    reported: Option<bool>,
}

/// The multi-group transactions that clients have sent.
#[derive(Debug, Default)]
pub struct Records {
    known: BTreeMap<TransactionId, TransactionObservations>,
    /// Ids that clients used twice. Records of these ids can belong to either transaction.
    reused: BTreeSet<TransactionId>,
    applied: BTreeMap<(GroupId, NodeId), Index>,
    /// The prepared transactions of each group, as seen at the replica with the highest applied index.
    newest: BTreeMap<GroupId, (Index, BTreeSet<TransactionId>)>,
}

fn commits(verdict: &Verdict) -> bool {
    matches!(verdict, Verdict::Commit(_))
}

impl Records {
    /// Registers a transaction that a client has sent.
    pub fn begin(
        &mut self,
        id: TransactionId,
        fingerprint: Fingerprint,
        home: GroupId,
        groups: BTreeSet<GroupId>,
        now: u64,
    ) {
        if self.reused.contains(&id) {
            return;
        }
        if let Some(known) = self.known.get_mut(&id) {
            // After a slot move, a repeated commit has other groups.
            known.has_several_plans |= known.home != home || known.groups != groups;
            return known.groups.extend(groups);
        }
        let observations = TransactionObservations {
            fingerprint,
            home,
            groups,
            has_several_plans: false,
            began: now,
            verdicts: BTreeMap::new(),
            prepared: BTreeSet::new(),
            reported: None,
        };
        self.known.insert(id, observations);
    }

    /// Registers that a client used an id for two transactions.
    pub fn is_reused(&mut self, id: TransactionId) {
        self.known.remove(&id);
        self.reused.insert(id);
    }

    /// Checks a transaction that the group no longer lists as unresolved. If the group is the home group and has
    /// committed the transaction, all other participants must have resolved it.
    ///
    /// # Errors
    /// A group has not resolved the commit.
    pub fn resolved_everywhere(&self, group: GroupId, id: TransactionId) -> Result<(), String> {
        let Some(known) = self.known.get(&id).filter(|known| known.home == group) else {
            return Ok(());
        };
        if known.has_several_plans || !known.verdicts.get(&group).is_some_and(commits) {
            return Ok(());
        }
        // A participant deletes its transaction record after 30 s, so the checker may never see the participant's
        // verdict. Such a participant counts as resolved if it listed the transaction as prepared earlier and no longer
        // lists it.
        let holds = |other: &GroupId| self.newest.get(other).is_some_and(|(_, prepared)| prepared.contains(&id));
        let missing =
            |other: &&GroupId| !known.verdicts.contains_key(other) && (holds(other) || !known.prepared.contains(other));
        match known.groups.iter().find(missing) {
            None => Ok(()),
            Some(other) => Err(format!("{group} has forgotten the commit of {id}, but {other} has not resolved it")),
        }
    }

    /// Returns whether a replica has applied entries since the last call.
    pub fn has_moved(&mut self, group: GroupId, node: NodeId, applied: Index) -> bool {
        self.applied.insert((group, node), applied) != Some(applied)
    }

    /// Returns the transactions to check in a group.
    pub fn transactions_to_check(&self, group: GroupId, now: u64) -> impl Iterator<Item = TransactionId> {
        let young = move |known: &TransactionObservations| known.began + LOOKED_AT > now;
        let of = move |known: &TransactionObservations| known.groups.contains(&group) && young(known);
        self.known.iter().filter(move |(_, known)| of(known)).map(|(id, _)| *id)
    }

    /// Returns the verdict that any replica of the group has recorded.
    #[must_use]
    pub fn verdict(&self, group: GroupId, id: TransactionId) -> Option<Verdict> {
        self.known.get(&id)?.verdicts.get(&group).copied()
    }

    /// Returns whether any replica of the group had the transaction prepared.
    #[must_use]
    pub fn is_prepared(&self, group: GroupId, id: TransactionId) -> bool {
        self.known.get(&id).is_some_and(|known| known.prepared.contains(&group))
    }

    /// Records the transactions that a replica reports as prepared at applied index `applied`.
    pub fn shows(&mut self, group: GroupId, applied: Index, prepared: &BTreeSet<TransactionId>) {
        for id in prepared {
            if let Some(known) = self.known.get_mut(id) {
                known.prepared.insert(group);
            }
        }
        let newest = self.newest.entry(group).or_default();
        if applied >= newest.0 {
            *newest = (applied, prepared.clone());
        }
    }

    /// Checks a verdict that a replica has recorded.
    ///
    /// # Errors
    /// The verdict contradicts an earlier one, another group, or the response to the client.
    pub fn recorded(&mut self, group: GroupId, id: TransactionId, verdict: Verdict) -> Result<(), String> {
        let Some(known) = self.known.get_mut(&id) else {
            return Ok(());
        };
        if let Verdict::Commit(fingerprint) = verdict
            && fingerprint != known.fingerprint
        {
            return Err(format!("{group} has committed another transaction with the id {id}"));
        }
        let first = known.verdicts.entry(group).or_insert(verdict);
        if commits(first) != commits(&verdict) {
            return Err(format!("{group} has changed its record of {id} from {first:?} to {verdict:?}"));
        }
        let other = known.verdicts.iter().find(|(_, other)| commits(other) != commits(&verdict));
        if let Some((other, instead)) = other {
            return Err(format!("{id}: {group} has recorded {verdict:?}, but {other} has recorded {instead:?}"));
        }
        match known.reported {
            Some(reported) if reported != commits(&verdict) => {
                Err(format!("{id}: {group} has recorded {verdict:?}, but a client received the opposite outcome"))
            }
            _ => Ok(()),
        }
    }

    /// Checks a definite outcome that a client received.
    ///
    /// # Errors
    /// The outcome contradicts another response or a recorded verdict.
    pub fn reported(&mut self, id: TransactionId, committed: bool) -> Result<(), String> {
        let Some(known) = self.known.get_mut(&id) else {
            return Ok(());
        };
        if known.reported.is_some_and(|before| before != committed) {
            return Err(format!("{id}: clients received both a commit and an abort"));
        }
        known.reported = Some(committed);
        match known.verdicts.iter().find(|(_, verdict)| commits(verdict) != committed) {
            None => Ok(()),
            Some((group, verdict)) => Err(format!(
                "{id}: a client received '{}', but {group} has recorded {verdict:?}",
                if committed { "committed" } else { "aborted" }
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::AbortCause;

    const ID: TransactionId =
        TransactionId { begun_at_ms: 1, client: fulcrum_types::ClientId(1), sequence: fulcrum_types::Sequence(1) };
    const COMMIT: Verdict = Verdict::Commit(Fingerprint(7));
    const ABORT: Verdict = Verdict::Abort { of: None, cause: AbortCause::Client };

    fn records() -> Records {
        let mut records = Records::default();
        records.begin(ID, Fingerprint(7), GroupId(1), BTreeSet::from([GroupId(1), GroupId(2)]), 0);
        records
    }

    #[test]
    fn groups_must_agree_on_a_verdict_and_keep_it() {
        let mut seen = records();
        assert!(seen.recorded(GroupId(1), ID, COMMIT).is_ok());
        assert!(seen.recorded(GroupId(2), ID, COMMIT).is_ok());
        assert!(seen.recorded(GroupId(1), ID, ABORT).is_err(), "a group changed its verdict");
        let mut seen = records();
        assert!(seen.recorded(GroupId(1), ID, COMMIT).is_ok());
        assert!(seen.recorded(GroupId(2), ID, ABORT).is_err(), "two groups have different verdicts");
        let mut seen = records();
        let other = Verdict::Commit(Fingerprint(8));
        assert!(seen.recorded(GroupId(1), ID, other).is_err(), "the commit is that of another transaction");
    }

    #[test]
    fn the_home_group_forgets_only_fully_resolved_transactions() {
        let mut seen = records();
        assert!(seen.recorded(GroupId(1), ID, COMMIT).is_ok());
        seen.shows(GroupId(2), Index(7), &BTreeSet::from([ID]));
        assert!(seen.resolved_everywhere(GroupId(1), ID).is_err(), "the other group is still prepared");
        seen.shows(GroupId(2), Index(6), &BTreeSet::new());
        assert!(seen.resolved_everywhere(GroupId(1), ID).is_err(), "a lagging replica is no proof");
        seen.shows(GroupId(2), Index(8), &BTreeSet::new());
        assert!(seen.resolved_everywhere(GroupId(1), ID).is_ok(), "the other group has resolved it");
    }

    #[test]
    fn clients_must_receive_the_recorded_outcome() {
        let mut seen = records();
        assert!(seen.recorded(GroupId(1), ID, COMMIT).is_ok());
        assert!(seen.reported(ID, false).is_err());
        let mut seen = records();
        assert!(seen.reported(ID, true).is_ok());
        assert!(seen.recorded(GroupId(2), ID, ABORT).is_err());
    }
}

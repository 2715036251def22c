//! Finds the decision of a transaction from the states of its participants.
//!
//! Coordinators, participants in doubt, reads and lookups all count votes in this way. They ask the home group first.
//! Its state is the result, unless it is prepared. The votes of the other participants then decide.

use super::{AbortCause, CommittedPart, Decision, Fingerprint, LockPurpose, Participant, TransactionState};
use crate::Version;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Identifies one plan of a transaction. After a split, the same contents can have another plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanOutline {
    /// Fingerprint of the whole transaction.
    pub fingerprint: Fingerprint,
    /// The home group.
    pub home: Participant,
    /// Names the participants. Together with the contents, they determine the keys of each one.
    #[serde(rename = "participants")]
    pub purpose: LockPurpose,
}

impl PlanOutline {
    /// Whether both are the same plan, with a list of the participants or with their digest.
    #[must_use]
    pub fn matches(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint && self.home == other.home && self.purpose.matches(&other.purpose)
    }
}

impl TransactionState {
    /// Returns the version of the group's writes, if it has voted yes for `plan`.
    fn yes_for(&self, plan: &PlanOutline) -> Option<Version> {
        match self {
            Self::Prepared { plan: voted_for, version } if voted_for.matches(plan) => Some(*version),
            Self::Resolved { fingerprint, version, .. } if *fingerprint == plan.fingerprint => Some(*version),
            _ => None,
        }
    }
}

/// The states that the participants of one transaction have reported. The caller gets them by `Close` or by `LookUp`.
#[derive(Clone, Debug)]
pub struct Tally {
    home: Participant,
    /// `None` if the caller knows only the id.
    fingerprint: Option<Fingerprint>,
    /// The plan of the first yes vote. That vote prevents the commit of any other plan.
    plan: Option<PlanOutline>,
    /// The groups that have answered, or have a call in flight.
    asked: BTreeSet<Participant>,
    states: BTreeMap<Participant, TransactionState>,
}

impl Tally {
    /// Begins at the group that the caller takes for the home group. A group that has voted can name another one.
    #[must_use]
    pub fn new(home: Participant, fingerprint: Option<Fingerprint>) -> Self {
        Self { home, fingerprint, plan: None, asked: BTreeSet::new(), states: BTreeMap::new() }
    }

    /// Begins with the state of one group.
    #[must_use]
    pub fn beginning_with(group: Participant, state: TransactionState, fingerprint: Option<Fingerprint>) -> Self {
        let mut tally = Self::new(group, fingerprint);
        tally.count(group, state);
        tally
    }

    /// The home group, as far as it is known.
    #[must_use]
    pub fn home(&self) -> Participant {
        self.home
    }

    /// Returns the groups that the caller must ask now. It must repeat a failed call itself.
    pub fn take_unasked(&mut self) -> Vec<Participant> {
        let mut groups = match &self.plan {
            _ if self.state().is_some() => Vec::new(),
            Some(plan) if self.states.contains_key(&self.home) => plan.purpose.participants().to_vec(),
            _ => vec![self.home],
        };
        groups.retain(|group| self.asked.insert(*group));
        groups
    }

    /// Records the state of a group. A drained group other than the home group counts as `Expired`.
    pub fn count(&mut self, group: Participant, state: TransactionState) {
        if group == self.home {
            self.follow(&state);
        }

        // The group may have removed a commit. It does so only after the home group has recorded that commit, so a
        // later answer of the home group tells this from a missing vote.
        let is_expired = |state: &TransactionState| *state == TransactionState::Expired;
        if group != self.home && is_expired(&state) && !self.states.values().any(is_expired) {
            self.states.remove(&self.home);
            self.asked.remove(&self.home);
        }
        self.asked.insert(group);
        self.states.insert(group, state);
    }

    /// Takes the home group and the plan from a yes vote, unless it belongs to another transaction with the same id.
    /// The yes of the home group replaces a digest of the same plan, because it lists the groups to ask.
    fn follow(&mut self, state: &TransactionState) {
        if let TransactionState::Prepared { plan, .. } = state
            && self.fingerprint.is_none_or(|fingerprint| fingerprint == plan.fingerprint)
            && self.plan.as_ref().is_none_or(|known| known.matches(plan))
        {
            self.home = plan.home;
            self.plan = Some(PlanOutline::clone(plan));
        }
    }

    /// Returns the state of the whole transaction, or `None` while an answer is missing. It is `Decided`, `Expired`,
    /// or `NotSeen` if a participant can still vote.
    #[must_use]
    pub fn state(&self) -> Option<TransactionState> {
        let at_home = self.states.get(&self.home)?;
        if !matches!(at_home, TransactionState::Prepared { .. } | TransactionState::Resolved { .. }) {
            return Some(at_home.clone());
        }

        // Without a list of participants, the home group has voted for another transaction or another plan.
        let listed = self.plan.as_ref().filter(|plan| !matches!(plan.purpose, LockPurpose::VoteByDigest(_)));
        let Some(plan) = listed else { return Some(abort_by(self.home, at_home)) };

        // Read locks never commit.
        let mut is_undecided = plan.purpose.is_read_locks();
        let participants = plan.purpose.participants();
        let mut parts = Vec::new();
        for &group in participants {
            let Some(state) = self.states.get(&group) else { continue };
            match state.yes_for(plan) {
                Some(version) => parts.push(CommittedPart::new(group, version)),
                None if *state == TransactionState::NotSeen => is_undecided = true,
                None => return Some(abort_by(group, state)),
            }
        }

        if is_undecided {
            return Some(TransactionState::NotSeen);
        }
        let has_all_votes = parts.len() == participants.len();
        has_all_votes.then_some(TransactionState::Decided(Decision::Committed { fingerprint: plan.fingerprint, parts }))
    }

    /// Whether a group has reported that it holds no locks for the transaction, and will take none.
    #[must_use]
    pub fn has_ended_at(&self, group: Participant) -> bool {
        matches!(self.states.get(&group), Some(TransactionState::Decided(_) | TransactionState::Expired))
    }

    /// Returns the decision that resolves a prepared participant, if there is one yet.
    #[must_use]
    pub fn decision(&self) -> Option<Decision> {
        Some(match self.state()? {
            TransactionState::Decided(Decision::Committed { fingerprint, .. }) if self.has_ended_at(self.home) => {
                Decision::recorded_commit(fingerprint)
            }
            TransactionState::Decided(decision) => decision,
            TransactionState::Expired => Decision::Aborted(AbortCause::Expired),
            _ => return None,
        })
    }
}

/// Returns the abort that follows from the state of a group that will never vote yes.
fn abort_by(group: Participant, state: &TransactionState) -> TransactionState {
    let cause = match *state {
        // A failed condition counts only if the reads in all other groups are valid.
        TransactionState::Decided(Decision::Aborted(cause))
            if !cause.is_caused_by_values() && cause != AbortCause::Expired =>
        {
            cause
        }
        _ => AbortCause::NotPrepared { group: group.group },
    };
    TransactionState::Decided(Decision::Aborted(cause))
}

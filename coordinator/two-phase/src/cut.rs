//! Consistent cuts across shard groups, the basis of backups and snapshots. A pure state machine.
//!
//! **Guarantee.** [`CutAttempt`] returns a [`Cut`] only if there was a moment at which all groups were paused. A paused
//! group prepares and commits no transactions. The cut therefore contains exactly the transactions that had committed
//! at that moment.
//!
//! **Protocol.** The attempt sends `Pause` to all groups. When all have confirmed, it sends `Resume` to all. Each group
//! then reports whether it was still paused when `Resume` arrived. If every group was, all pauses overlapped. If a
//! pause ended too early or a group does not answer, the attempt fails. Every attempt has a new id.
//!
//! **Intents.** A paused group names its prepared transactions. The attempt also pauses their *home groups*, and asks
//! for the verdicts when it resumes them. If a home group has prepared such a transaction too, the attempt does the
//! same with its other participants. The cut lists the intents that had committed, so reads need no other group.
//! A caller that expects a home group [adds](CutAttempt::add) it at the start, which saves a round.
//!
//! **Splits.** The cut must contain every group of its keyspaces that exists at that moment. If a group
//! [has split](CutAttempt::has_split), the caller reads the cluster map after the last pause, and
//! [adds](CutAttempt::add) the children. That ends soon, because a paused group does not seal.
//!
//! **Out of scope.** The caller sets the deadlines, and each pause has its own time limit. The replicas keep the pins.

use fulcrum_types::{
    Cut, CutAnswer, CutOperation, CutPause, CutScope, CutStep, CutTransaction, CutVerdict, KeyspaceId, Participant,
    PausedGroup, PlanOutline, RequestError, TransactionId,
};
use std::collections::{BTreeMap, BTreeSet};

/// Operations to send, each with its group.
pub type CutRequests = Vec<(Participant, CutOperation)>;

/// Why an attempt did not make a cut. Another attempt may succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CutError {
    /// A group returned an error or did not answer.
    #[error("group {} was not paused: {}", at.group, error.why())]
    Rejected {
        /// The group.
        at: Participant,
        /// The error.
        error: RequestError,
    },
    /// A group's pause ended before all others were paused.
    #[error("the pause of group {} ended before all other groups were paused", at.group)]
    Lapsed {
        /// The group.
        at: Participant,
    },
    /// A group has used up its time for limited pauses.
    #[error("snapshots have already paused group {} for its share of the time", at.group)]
    Resting {
        /// The group.
        at: Participant,
    },
    /// A group cannot tell whether an old transaction has committed.
    #[error("group {} no longer has a record of the outcome of transaction {id}", at.group)]
    Undecided {
        /// The group.
        at: Participant,
        /// The transaction.
        id: TransactionId,
    },
}

/// An attempt to make a cut.
#[derive(Clone, Debug)]
pub struct CutAttempt {
    pause: CutPause,
    /// The keys whose intents the cut decides.
    scope: CutScope,
    /// The keyspaces that the cut pins. Groups of other keyspaces only report their votes.
    keyspaces: BTreeSet<KeyspaceId>,
    /// `None` until a group has confirmed its pause.
    paused: BTreeMap<Participant, Option<PausedGroup>>,
    /// The prepared transactions by the groups whose votes count. `None` until that group has resumed.
    verdicts: BTreeMap<Participant, BTreeMap<TransactionId, Option<CutVerdict>>>,
    stage: CutStage,
}

/// What an attempt waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
enum CutStage {
    /// Some groups have not confirmed their pause.
    Pausing,
    /// All groups have paused. These have not confirmed that they resumed.
    Resuming(BTreeSet<Participant>),
    /// The attempt has returned its result, and ignores further answers.
    Ended,
}

/// The next operations and the state of the attempt after a group has answered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CutStepResult {
    /// Operations to send now. If the attempt has ended, their answers are not needed.
    pub requests: CutRequests,
    /// The result of the attempt, once it has ended.
    pub ended: Option<Result<Cut, CutError>>,
}

impl CutAttempt {
    /// Starts an attempt to make a cut. Returns the attempt and the first operations to send.
    #[must_use]
    pub fn new(pause: CutPause, groups: impl IntoIterator<Item = Participant>) -> (Self, CutRequests) {
        Self::for_scope(pause, CutScope::ALL, groups)
    }

    /// Like [`Self::new`], but the cut is whole only in a scope. It then needs no group that decides only other keys.
    #[must_use]
    pub fn for_scope(
        pause: CutPause,
        scope: CutScope,
        groups: impl IntoIterator<Item = Participant>,
    ) -> (Self, CutRequests) {
        let groups = Vec::from_iter(groups);
        let keyspaces = groups.iter().map(|at| at.keyspace).collect();
        let mut attempt = Self {
            pause,
            scope,
            keyspaces,
            paused: BTreeMap::new(),
            verdicts: BTreeMap::new(),
            stage: CutStage::Pausing,
        };
        let requests = attempt.add(groups);
        (attempt, requests)
    }

    /// Whether all groups are paused, and none has confirmed that it resumed.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        matches!(&self.stage, CutStage::Resuming(waited_for) if waited_for.len() == self.paused.len())
    }

    /// Whether a group serves fewer slots than the caller's map gives it, so that it may have an unknown child.
    #[must_use]
    pub fn has_split(&self, mapped_slots: impl Fn(Participant) -> usize) -> bool {
        self.pinned().any(|(at, group)| group.slots.is_some_and(|slots| (slots as usize) < mapped_slots(at)))
    }

    /// Adds the groups that do not take part yet, and returns their pauses. If there are any, they replace the `Resume`
    /// steps of an attempt that [is paused](Self::is_paused), which the caller must not have sent.
    pub fn add(&mut self, groups: impl IntoIterator<Item = Participant>) -> CutRequests {
        debug_assert!(self.stage == CutStage::Pausing || self.is_paused(), "no group may join after one has resumed");
        let mut requests = CutRequests::new();
        for at in groups {
            if self.paused.contains_key(&at) {
                continue;
            }
            let readers = if self.keyspaces.contains(&at.keyspace) { self.pause.readers.clone() } else { Vec::new() };
            let pause = CutPause { readers, ..self.pause };
            let step = match &self.scope {
                scope if *scope == CutScope::ALL => CutStep::Pause(pause),
                scope => CutStep::PauseFor(Box::new((pause, scope.clone()))),
            };
            requests.push((at, CutOperation::Step(step)));
            self.paused.insert(at, None);
            self.stage = CutStage::Pausing;
        }
        requests
    }

    /// Ends the attempt without a cut, and returns the operations that end all pauses.
    pub fn abandon(&mut self) -> CutRequests {
        self.stage = CutStage::Ended;
        self.paused.keys().map(|at| (*at, CutOperation::Step(CutStep::End { id: self.pause.id }))).collect()
    }

    /// Handles a group's answer to the latest operation that it received.
    pub fn answered(&mut self, at: Participant, answer: Result<CutAnswer, RequestError>) -> CutStepResult {
        if self.stage == CutStage::Ended {
            return CutStepResult::default();
        }

        // A group answers `Resume` with the start of its pause. Another start means that the pause was interrupted.
        let start = self.paused.get(&at).and_then(Option::as_ref).map(|group| group.point.position);
        match answer {
            Ok(CutAnswer::Paused(group)) if self.stage == CutStage::Pausing => self.on_paused(at, *group),
            Ok(CutAnswer::Resumed { since, verdicts }) if start == Some(since) => match self.learn(at, verdicts) {
                Ok(()) => self.on_resumed(at),
                Err(error) => self.fail(error),
            },
            Ok(CutAnswer::Resting(_)) => self.fail(CutError::Resting { at }),
            Ok(_) => self.fail(CutError::Lapsed { at }),
            Err(error) => self.fail(CutError::Rejected { at, error }),
        }
    }

    /// Records a group's pause, and pauses the groups that decide its transactions. After the last one, resumes all
    /// groups.
    fn on_paused(&mut self, at: Participant, group: PausedGroup) -> CutStepResult {
        debug_assert!(self.paused.contains_key(&at), "only a group of the attempt can pause");
        let mut pauses = self.add(group.prepared.iter().map(|transaction| transaction.home));
        self.paused.insert(at, Some(group));
        if self.paused.values().all(Option::is_some) {
            self.verdicts = self.needed_verdicts();
            pauses.extend(self.add(Vec::from_iter(self.verdicts.keys().copied())));
        }
        if self.paused.values().any(Option::is_none) {
            return CutStepResult { requests: pauses, ended: None };
        }

        self.stage = CutStage::Resuming(self.paused.keys().copied().collect());
        let resume = |at: &Participant| {
            let transactions = self.verdicts.get(at).into_iter().flat_map(BTreeMap::keys).copied().collect();
            (*at, CutOperation::Step(CutStep::Resume { id: self.pause.id, transactions }))
        };
        CutStepResult { requests: self.paused.keys().map(resume).collect(), ended: None }
    }

    /// Lists the transactions with pinned intents under each group whose vote counts.
    fn needed_verdicts(&self) -> BTreeMap<Participant, BTreeMap<TransactionId, Option<CutVerdict>>> {
        let mut needed: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for transaction in self.pinned().flat_map(|(_, group)| &group.prepared) {
            let others = self.plan_at_home(transaction).into_iter().flat_map(|plan| plan.purpose.participants());
            for voter in others.chain([&transaction.home]) {
                needed.entry(*voter).or_default().insert(transaction.id, None);
            }
        }
        needed
    }

    /// Returns the plan of a transaction that its home group had prepared at its pause.
    fn plan_at_home(&self, transaction: &CutTransaction) -> Option<&PlanOutline> {
        let plan = self.paused.get(&transaction.home)?.as_ref()?.plans.get(&transaction.id)?;
        (plan.fingerprint == transaction.fingerprint).then_some(plan)
    }

    /// Stores the verdicts of a group.
    fn learn(&mut self, at: Participant, verdicts: Vec<CutVerdict>) -> Result<(), CutError> {
        let mut verdicts = verdicts.into_iter();
        for (id, known) in self.verdicts.get_mut(&at).into_iter().flatten() {
            *known = verdicts.next();
            if matches!(known, None | Some(CutVerdict::Expired)) {
                return Err(CutError::Undecided { at, id: *id });
            }
        }
        Ok(())
    }

    /// Records that a group was still paused when `Resume` arrived. The last such answer completes the cut.
    fn on_resumed(&mut self, at: Participant) -> CutStepResult {
        let CutStage::Resuming(waited_for) = &mut self.stage else {
            return CutStepResult::default();
        };
        waited_for.remove(&at);
        if !waited_for.is_empty() {
            return CutStepResult::default();
        }

        self.stage = CutStage::Ended;
        debug_assert!(self.paused.values().all(Option::is_some), "a cut needs the pause of every group");
        debug_assert!(
            self.verdicts.values().flat_map(BTreeMap::values).all(Option::is_some),
            "a cut needs all verdicts"
        );
        let homes = self.verdicts.keys().map(|home| home.keyspace);
        let home_keyspaces = homes.filter(|keyspace| !self.keyspaces.contains(keyspace)).collect();
        let mut cut = Cut { id: self.pause.id, home_keyspaces, ..Cut::default() };
        for (at, group) in self.pinned() {
            cut.points.insert(at, group.point);
            for transaction in group.prepared.iter().filter(|transaction| self.has_committed(transaction)) {
                cut.committed.entry(at.group).or_default().push(transaction.version);
            }
        }
        cut.committed.values_mut().for_each(|versions| versions.sort_unstable());
        CutStepResult { requests: CutRequests::new(), ended: Some(Ok(cut)) }
    }

    /// Whether a transaction had all its votes while all groups were paused. The fingerprint tells whether the intents
    /// belong to the request that committed.
    fn has_committed(&self, transaction: &CutTransaction) -> bool {
        let verdict_of = |voter: &Participant| self.verdicts[voter][&transaction.id].as_ref();
        let commit = CutVerdict::Committed(transaction.fingerprint);
        let Some(plan) = self.plan_at_home(transaction) else { return verdict_of(&transaction.home) == Some(&commit) };

        // One commit proves nothing here. Another group may have resumed earlier, and given the last vote then.
        plan.purpose.participants().iter().all(|voter| match verdict_of(voter) {
            Some(CutVerdict::Prepared(prepared)) => prepared.matches(plan),
            verdict => verdict == Some(&commit),
        })
    }

    /// The groups that have paused and pinned their state.
    fn pinned(&self) -> impl Iterator<Item = (Participant, &PausedGroup)> {
        let groups = self.paused.iter().filter(|(at, _)| self.keyspaces.contains(&at.keyspace));
        groups.filter_map(|(at, group)| Some((*at, group.as_ref()?)))
    }

    /// Ends the attempt, and tells all groups to end their pauses.
    fn fail(&mut self, failure: CutError) -> CutStepResult {
        CutStepResult { requests: self.abandon(), ended: Some(Err(failure)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{CutId, CutPoint, Fingerprint, GroupId, LogPosition, ReplicatedTime, Sequence, Version};
    use std::time::Duration;

    const ID: CutId = CutId(7);

    fn pause() -> CutPause {
        CutPause::of_backup(ID, Duration::from_secs(2))
    }

    fn at(group: u64) -> Participant {
        Participant::new(1, group)
    }

    fn point(index: u64) -> CutPoint {
        CutPoint { position: LogPosition::new(1, index), time: ReplicatedTime(index) }
    }

    fn paused(index: u64, prepared: &[CutTransaction]) -> Result<CutAnswer, RequestError> {
        let group =
            PausedGroup { point: point(index), slots: Some(256), prepared: prepared.to_vec(), plans: BTreeMap::new() };
        Ok(CutAnswer::Paused(Box::new(group)))
    }

    fn resumed(index: u64, verdicts: &[CutVerdict]) -> Result<CutAnswer, RequestError> {
        Ok(CutAnswer::Resumed { since: point(index).position, verdicts: verdicts.to_vec() })
    }

    fn both(step: CutStep) -> CutRequests {
        vec![(at(1), CutOperation::Step(step.clone())), (at(2), CutOperation::Step(step))]
    }

    #[test]
    fn all_groups_are_paused_before_any_is_resumed() {
        let (mut cutting, requests) = CutAttempt::new(pause(), [at(1), at(2)]);
        assert_eq!(requests, both(CutStep::Pause(pause())));
        assert_eq!(cutting.answered(at(1), paused(5, &[])), CutStepResult::default());
        let all = cutting.answered(at(2), paused(9, &[]));
        assert_eq!(all.requests, both(CutStep::Resume { id: ID, transactions: Vec::new() }));
        assert_eq!(all.ended, None);
        assert!(cutting.has_split(|_| 512) && !cutting.has_split(|_| 256));
        assert!(cutting.add([at(1)]).is_empty() && cutting.is_paused());

        assert_eq!(cutting.answered(at(2), resumed(9, &[])), CutStepResult::default());
        let over = cutting.answered(at(1), resumed(5, &[]));
        let points = [(at(1), point(5)), (at(2), point(9))].into();
        assert_eq!(over.ended, Some(Ok(Cut { id: ID, points, ..Cut::default() })));
        assert_eq!(cutting.answered(at(1), resumed(5, &[])), CutStepResult::default());
    }

    #[test]
    fn a_group_that_is_not_paused_ends_the_attempt_and_all_resume() {
        let error = RequestError::NotReady;
        let (mut cutting, _) = CutAttempt::new(pause(), [at(1), at(2)]);
        let over = cutting.answered(at(2), Err(error.clone()));
        assert_eq!(over.requests, both(CutStep::End { id: ID }));
        assert_eq!(over.ended, Some(Err(CutError::Rejected { at: at(2), error })));
    }

    #[test]
    fn a_pause_that_ended_or_restarted_makes_no_cut() {
        for late in [Ok(CutAnswer::Lapsed), resumed(6, &[]), Ok(CutAnswer::Done)] {
            let (mut cutting, _) = CutAttempt::new(pause(), [at(1), at(2)]);
            cutting.answered(at(1), paused(5, &[]));
            cutting.answered(at(2), paused(9, &[]));
            let over = cutting.answered(at(1), late);
            assert_eq!(over.requests, both(CutStep::End { id: ID }));
            assert_eq!(over.ended, Some(Err(CutError::Lapsed { at: at(1) })));
        }
    }

    #[test]
    fn a_cut_contains_exactly_what_the_home_groups_had_committed() {
        let home = Participant::new(2, 3);
        let prepared = [1, 2, 3, 4].map(|number| CutTransaction {
            id: TransactionId { sequence: Sequence(number), ..TransactionId::default() },
            fingerprint: Fingerprint(number.into()),
            home,
            version: Version(5 - number),
        });
        let (mut cutting, _) = CutAttempt::new(pause(), [at(1)]);
        let without_pin = CutStep::Pause(CutPause { readers: Vec::new(), ..pause() });
        assert_eq!(cutting.answered(at(1), paused(5, &prepared)).requests, [(home, CutOperation::Step(without_pin))]);
        let resume = CutStep::Resume { id: ID, transactions: prepared.map(|transaction| transaction.id).into() };
        assert_eq!(cutting.answered(home, paused(9, &[])).requests[1], (home, CutOperation::Step(resume)));
        cutting.answered(at(1), resumed(5, &[]));

        for useless in [&[const { CutVerdict::Expired }; 4][..], &[]] {
            let undecided = CutError::Undecided { at: home, id: prepared[0].id };
            assert_eq!(cutting.clone().answered(home, resumed(9, useless)).ended, Some(Err(undecided)));
        }

        // The last verdict concerns another transaction with the same id.
        let commit = |number| CutVerdict::Committed(Fingerprint(number));
        let over = cutting.answered(home, resumed(9, &[commit(1), commit(2), CutVerdict::NotCommitted, commit(99)]));
        let committed = [(GroupId(1), vec![Version(3), Version(4)])].into();
        assert_eq!(
            over.ended,
            Some(Ok(Cut {
                id: ID,
                points: [(at(1), point(5))].into(),
                committed,
                home_keyspaces: [home.keyspace].into()
            }))
        );
    }
}

//! Consistent cuts across shard groups, the basis of backups. A pure state machine, like the core of transactions.
//!
//! **Guarantee.** [`CutAttempt`] returns a [`Cut`] only if there was a moment at which all groups were paused. A paused
//! group prepares and commits no transactions, so its state at the start of its pause is also its state at that moment.
//! The cut therefore contains each transaction completely or not at all. If the cut contains a transaction T, it also
//! contains all transactions that committed before T began.
//!
//! **Protocol.** The attempt sends `Pause` to all groups. When all have confirmed, it sends `Resume` to all. Each group
//! then reports whether it was still paused when `Resume` arrived. If every group was, all pauses overlapped. If a
//! pause ended too early or a group does not answer, the attempt fails. Every attempt has a new id.
//!
//! **Intents.** A group's snapshot contains values and intents. For each intent, the snapshot of the *home group* tells
//! whether the intent's transaction was committed at the cut (see [`Verdicts::settle`]). The home group keeps a commit
//! record as long as any participant may hold an intent of that transaction. Its snapshot therefore has the record for
//! every committed intent in the cut.
//!
//! **Splits.** The cut must contain every group that exists at that moment, so the caller reads the cluster map after
//! the last pause. It can [add](CutAttempt::add) the children that it finds. That ends soon, because a paused group
//! does not seal. A parent's snapshot can still have the slots of such a child, and the reader must skip them.
//!
//! **Out of scope.** The caller sets the deadlines, and each pause has its own time limit. The groups store the
//! snapshots.

use bytes::Bytes;
use fulcrum_types::{
    Cut, CutAnswer, CutId, CutIntent, CutOperation, CutPage, CutPoint, CutStep, CutVerdict, Participant, RequestError,
    TransactionId, VersionedValue,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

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
}

/// An attempt to make a cut.
#[derive(Clone, Debug)]
pub struct CutAttempt {
    id: CutId,
    /// The maximum time that each group stays paused.
    pause: Duration,
    /// The log position and time at which each group paused. `None` until the group has confirmed its pause.
    paused: BTreeMap<Participant, Option<CutPoint>>,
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
    /// Starts an attempt to make a cut. Returns the attempt and the first operations to send. `pause` is the maximum
    /// time that each group stays paused.
    #[must_use]
    pub fn new(id: CutId, pause: Duration, groups: impl IntoIterator<Item = Participant>) -> (Self, CutRequests) {
        let mut attempt = Self { id, pause, paused: BTreeMap::new(), stage: CutStage::Pausing };
        let requests = attempt.add(groups);
        (attempt, requests)
    }

    /// Whether all groups are paused, and none has confirmed that it resumed.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        matches!(&self.stage, CutStage::Resuming(waited_for) if waited_for.len() == self.paused.len())
    }

    /// Adds at least one further group, and returns the pauses to send. These replace the `Resume` steps of an attempt
    /// that [is paused](Self::is_paused), which the caller must not have sent.
    pub fn add(&mut self, groups: impl IntoIterator<Item = Participant>) -> CutRequests {
        let pause = CutOperation::Step(CutStep::Pause { id: self.id, pause: self.pause });
        self.stage = CutStage::Pausing;
        self.paused.extend(groups.into_iter().map(|group| (group, None)));
        self.paused.iter().filter(|(_, since)| since.is_none()).map(|(group, _)| (*group, pause.clone())).collect()
    }

    /// Ends the attempt without a cut, and returns the operations that end all pauses.
    pub fn abandon(&mut self) -> CutRequests {
        self.stage = CutStage::Ended;
        self.for_all_groups(CutStep::End { id: self.id })
    }

    /// Handles a group's answer to the latest operation that it received.
    pub fn answered(&mut self, at: Participant, answer: Result<CutAnswer, RequestError>) -> CutStepResult {
        if self.stage == CutStage::Ended {
            return CutStepResult::default();
        }

        // A group answers `Resume` with the start of its pause. Another start means that the pause was interrupted.
        let since = self.paused.get(&at).copied().flatten();
        match answer {
            Ok(CutAnswer::Paused(point)) if self.stage == CutStage::Pausing => self.on_paused(at, point),
            Ok(CutAnswer::Paused(point)) if since == Some(point) => self.on_resumed(at),
            Ok(_) => self.fail(CutError::Lapsed { at }),
            Err(error) => self.fail(CutError::Rejected { at, error }),
        }
    }

    /// Records a group's pause. After the last one, asks all groups to resume.
    fn on_paused(&mut self, at: Participant, point: CutPoint) -> CutStepResult {
        if let Some(since) = self.paused.get_mut(&at) {
            *since = Some(point);
        }
        if self.paused.values().any(Option::is_none) {
            return CutStepResult::default();
        }

        self.stage = CutStage::Resuming(self.paused.keys().copied().collect());
        CutStepResult { requests: self.for_all_groups(CutStep::Resume { id: self.id }), ended: None }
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
        let points = self.paused.iter().filter_map(|(at, point)| Some((*at, (*point)?)));
        let cut = Cut { id: self.id, points: points.collect() };
        assert_eq!(cut.points.len(), self.paused.len(), "a cut must contain all its groups");
        CutStepResult { requests: CutRequests::new(), ended: Some(Ok(cut)) }
    }

    /// Ends the attempt, and tells all groups to end their pauses.
    fn fail(&mut self, failure: CutError) -> CutStepResult {
        CutStepResult { requests: self.abandon(), ended: Some(Err(failure)) }
    }

    fn for_all_groups(&self, step: CutStep) -> CutRequests {
        let ask = |group: &Participant| (*group, CutOperation::Step(step));
        self.paused.keys().map(ask).collect()
    }
}

/// Why an intent in a [`CutPage`] cannot be resolved: the outcome of its transaction is unknown. The cut is then
/// useless, and a new one is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettleError {
    /// The home group is not part of the cut. It had no primary, or its keyspace is newer than the cut.
    #[error("the home group {} of transaction {id} is not part of the cut", home.group)]
    Outside {
        /// The transaction.
        id: TransactionId,
        /// Home group of the transaction.
        home: Participant,
    },
    /// The home group has no record of the transaction. The transaction is so old that its commit record may have been
    /// deleted.
    #[error("group {} no longer has a record of the outcome of transaction {id}", home.group)]
    Expired {
        /// The transaction.
        id: TransactionId,
        /// Home group of the transaction.
        home: Participant,
    },
    /// The verdict is missing: the home group was not asked, or its answer did not cover this transaction.
    #[error("the outcome of transaction {id} was not obtained from group {}", home.group)]
    Unasked {
        /// The transaction.
        id: TransactionId,
        /// Home group of the transaction.
        home: Participant,
    },
}

/// The home groups' verdicts on transactions, as of a cut.
#[derive(Clone, Debug, Default)]
pub struct Verdicts {
    known: BTreeMap<TransactionId, CutVerdict>,
}

impl Verdicts {
    /// Returns the lookups that fetch the missing verdicts for the intents of `page`. Each lookup asks a home group
    /// about at most `limit` transactions. Run them before [`Self::settle`].
    ///
    /// # Errors
    /// A home group is not part of the cut.
    pub fn missing(&self, cut: &Cut, page: &CutPage, limit: usize) -> Result<CutRequests, SettleError> {
        let mut by_home: BTreeMap<Participant, BTreeSet<TransactionId>> = BTreeMap::new();
        for CutIntent { id, home, .. } in &page.intents {
            if !self.known.contains_key(id) {
                by_home.entry(*home).or_default().insert(*id);
            }
        }

        let mut requests = CutRequests::new();
        for (home, ids) in by_home {
            let ids: Vec<TransactionId> = ids.into_iter().collect();
            let Some(point) = cut.points.get(&home) else {
                return Err(SettleError::Outside { id: ids[0], home });
            };
            for chunk in ids.chunks(limit.max(1)) {
                requests.push((
                    home,
                    CutOperation::LookUp { id: cut.id, at: point.position, transactions: chunk.to_vec() },
                ));
            }
        }
        Ok(requests)
    }

    /// Stores the verdicts of a home group, one for each id.
    pub fn learn(&mut self, ids: &[TransactionId], verdicts: &[CutVerdict]) {
        self.known.extend(ids.iter().copied().zip(verdicts.iter().copied()));
    }

    /// Returns the rows of a page as of the cut, in the order of their keys.
    /// Intents of committed transactions replace the stored values.
    ///
    /// # Errors
    /// The outcome of a transaction is not known.
    pub fn settle(&self, page: CutPage) -> Result<Vec<(Bytes, VersionedValue)>, SettleError> {
        if page.intents.is_empty() {
            return Ok(page.rows);
        }

        let mut rows: BTreeMap<Bytes, VersionedValue> = page.rows.into_iter().collect();
        for intent in page.intents {
            let CutIntent { id, home, .. } = intent;
            match self.known.get(&id) {
                // The fingerprint tells whether this intent belongs to the request that committed.
                Some(CutVerdict::Committed(fingerprint)) if *fingerprint == intent.fingerprint => {
                    match intent.becomes {
                        Some(value) => rows.insert(intent.key, value),
                        None => rows.remove(&intent.key),
                    };
                }
                Some(CutVerdict::Committed(_) | CutVerdict::NotCommitted) => {}
                Some(CutVerdict::Expired) => return Err(SettleError::Expired { id, home }),
                None => return Err(SettleError::Unasked { id, home }),
            }
        }
        Ok(rows.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{Fingerprint, LogPosition, ReplicatedTime, Sequence, Version};

    const ID: CutId = CutId(7);
    const PAUSE: Duration = Duration::from_secs(2);

    fn at(group: u64) -> Participant {
        Participant::new(1, group)
    }

    fn point(index: u64) -> CutPoint {
        CutPoint { position: LogPosition::new(1, index), time: ReplicatedTime(index) }
    }

    fn paused(index: u64) -> Result<CutAnswer, RequestError> {
        Ok(CutAnswer::Paused(point(index)))
    }

    fn steps(requests: &CutRequests) -> Vec<(u64, CutStep)> {
        let step = |(at, operation): &(Participant, CutOperation)| match operation {
            CutOperation::Step(step) => (at.group.0, *step),
            other => panic!("not a cut step: {other:?}"),
        };
        requests.iter().map(step).collect()
    }

    fn both(step: CutStep) -> Vec<(u64, CutStep)> {
        vec![(1, step), (2, step)]
    }

    #[test]
    fn all_groups_are_paused_before_any_is_resumed() {
        let (mut cutting, requests) = CutAttempt::new(ID, PAUSE, [at(1), at(2)]);
        assert_eq!(steps(&requests), both(CutStep::Pause { id: ID, pause: PAUSE }));
        assert_eq!(cutting.answered(at(1), paused(5)), CutStepResult::default());
        let all = cutting.answered(at(2), paused(9));
        assert_eq!(steps(&all.requests), both(CutStep::Resume { id: ID }));
        assert_eq!(all.ended, None);
        assert_eq!(cutting.answered(at(2), paused(9)), CutStepResult::default());
        let over = cutting.answered(at(1), paused(5));
        let points = [(at(1), point(5)), (at(2), point(9))].into();
        assert_eq!(over.ended, Some(Ok(Cut { id: ID, points })));
        assert_eq!(cutting.answered(at(1), paused(5)), CutStepResult::default());
    }

    #[test]
    fn a_group_that_is_not_paused_ends_the_attempt_and_all_resume() {
        let error = RequestError::NotReady;
        let (mut cutting, _) = CutAttempt::new(ID, PAUSE, [at(1), at(2)]);
        let over = cutting.answered(at(2), Err(error.clone()));
        assert_eq!(steps(&over.requests), both(CutStep::End { id: ID }));
        assert_eq!(over.ended, Some(Err(CutError::Rejected { at: at(2), error })));
    }

    #[test]
    fn a_pause_that_ended_or_restarted_makes_no_cut() {
        for late in [Ok(CutAnswer::Lapsed), paused(6), Ok(CutAnswer::Done)] {
            let (mut cutting, _) = CutAttempt::new(ID, PAUSE, [at(1), at(2)]);
            cutting.answered(at(1), paused(5));
            cutting.answered(at(2), paused(9));
            let over = cutting.answered(at(1), late);
            assert_eq!(steps(&over.requests), both(CutStep::End { id: ID }));
            assert_eq!(over.ended, Some(Err(CutError::Lapsed { at: at(1) })));
        }
    }

    fn transaction(number: u64) -> TransactionId {
        TransactionId { sequence: Sequence(number), ..TransactionId::default() }
    }

    fn value(text: &'static str) -> VersionedValue {
        VersionedValue { value: text.into(), version: Version(1), expires_at_ms: 0 }
    }

    fn intent(key: &'static str, number: u64, home: u64, becomes: Option<&'static str>) -> CutIntent {
        CutIntent {
            key: key.into(),
            id: transaction(number),
            fingerprint: Fingerprint(number.into()),
            home: at(home),
            becomes: becomes.map(value),
        }
    }

    #[test]
    fn a_cut_contains_exactly_what_the_home_groups_had_committed() {
        let page = CutPage {
            rows: vec![("a".into(), value("old")), ("b".into(), value("old")), ("d".into(), value("old"))],
            intents: vec![
                intent("a", 1, 1, Some("new")),
                intent("b", 2, 2, None),
                intent("c", 1, 1, Some("new")),
                intent("d", 3, 2, Some("new")),
                intent("e", 4, 2, Some("new")),
            ],
            next: None,
            slots: None,
        };
        let cut = Cut { id: ID, points: [(at(1), point(5)), (at(2), point(9))].into() };
        let mut verdicts = Verdicts::default();
        let unasked = SettleError::Unasked { id: transaction(1), home: at(1) };
        assert_eq!(verdicts.settle(page.clone()), Err(unasked));
        let requests = verdicts.missing(&cut, &page, 2).unwrap();
        let asked: Vec<_> = requests
            .iter()
            .map(|(home, operation)| match operation {
                CutOperation::LookUp { at, transactions, .. } => (home.group.0, at.index.0, transactions.len()),
                other => panic!("not a lookup: {other:?}"),
            })
            .collect();
        assert_eq!(asked, [(1, 5, 1), (2, 9, 2), (2, 9, 1)]);
        let committed = |number: u64| CutVerdict::Committed(Fingerprint(number.into()));
        verdicts.learn(&[transaction(1)], &[committed(1)]);
        // The verdict for transaction 4 has fingerprint 99, which does not match its intent. The verdict therefore
        // concerns another transaction with the same id.
        verdicts.learn(
            &[transaction(2), transaction(3), transaction(4)],
            &[committed(2), CutVerdict::NotCommitted, committed(99)],
        );
        assert_eq!(verdicts.missing(&cut, &page, 2), Ok(CutRequests::new()));
        let settled = verdicts.settle(page.clone()).unwrap();
        let row = |key: &'static str, text| (Bytes::from(key), value(text));
        assert_eq!(settled, [row("a", "new"), row("c", "new"), row("d", "old")]);
        verdicts.learn(&[transaction(3)], &[CutVerdict::Expired]);
        let expired = SettleError::Expired { id: transaction(3), home: at(2) };
        assert_eq!(verdicts.settle(page.clone()), Err(expired));
        let smaller = Cut { points: [(at(1), point(5))].into(), ..cut };
        assert!(matches!(Verdicts::default().missing(&smaller, &page, 9), Err(SettleError::Outside { .. })));
    }
}

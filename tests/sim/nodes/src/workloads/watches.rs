//! Simulated watches. Each watch follows the log of a group from its beginning and keeps running during faults. It
//! reads from any replica that responds.
//!
//! At the end, the changes that a watch received are compared with the responses to clients and with the surviving log.
//! No change may be missing, duplicated or wrong.

use crate::checks::history::Evidence;
use crate::environment::rng::Rng;
use crate::environment::time::{MS, Time};
use crate::plan::Plan;
use crate::plan::features::Feature;
use crate::run::coverage::Coverage;
use crate::run::situations::Situation;
use crate::workloads::single_keys::Attempt;
use bytes::Bytes;
use fulcrum_checker::{ObservedValue, Outcome, SurvivingLog, ValueId};
use fulcrum_types::{
    Answer, Answered, Change, ChangeKind, ChangesQuery, Cursor, GroupId, GroupRequest, Index, KeyspaceId, Level,
    MapVersion, NodeId, Operation, Query, ReadRequest, RequestError, Selection,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Number of consecutive `Compacted` errors after which a watch continues at the current end of the log.
const COMPACTED_ERRORS_MAX: u32 = 40;

/// One watch of one group.
pub struct Watcher {
    /// The group.
    pub group: GroupId,
    rng: Rng,
    cursor: Cursor,
    received: Vec<Change>,
    /// The index after which the watch started. The watch has received no changes at or before this index.
    began_after: Index,
    compacted_errors: u32,
    /// Whether the current request asks only for the end position of the log, so that the watch can skip compacted
    /// entries.
    asks_for_end: bool,
    attempts: u64,
    /// The number of the attempt whose response the watch waits for.
    awaited: Option<u64>,
}

impl Watcher {
    /// Creates the watches of a plan.
    pub(crate) fn all_of(plan: &Plan) -> Vec<Self> {
        let per_group = if plan.has(Feature::Watches) { 2 } else { 0 };
        let mut rng = Rng::new(plan.seed ^ 0x3a7c4);
        let groups = plan.groups.iter().flat_map(|plan| std::iter::repeat_n(plan.group, per_group));
        groups.map(|group| Self::new(group, rng.fork())).collect()
    }

    /// Returns when the watches begin. A watched group keeps more history than a run writes, so only a late watch finds
    /// compacted entries. The runs with the shortest logs have such watches.
    pub(crate) fn start_time(plan: &Plan) -> Time {
        if plan.options.retain_bytes == 0 { plan.safety_phase / 2 } else { MS }
    }

    fn new(group: GroupId, rng: Rng) -> Self {
        Self {
            group,
            rng,
            cursor: Cursor::default(),
            received: Vec::new(),
            began_after: Index::ZERO,
            compacted_errors: 0,
            asks_for_end: false,
            attempts: 0,
            awaited: None,
        }
    }

    /// Returns the index that the watch has reached.
    #[must_use]
    pub fn reached(&self) -> Index {
        self.cursor.position.index
    }

    /// Returns the next request, addressed to a random replica.
    pub fn attempt(&mut self, now: Time, timeout: Time, replicas: &[NodeId]) -> Attempt {
        self.attempts += 1;
        self.awaited = Some(self.attempts);

        let deadline = self.rng.range(timeout / 8, timeout / 2);
        self.asks_for_end = self.compacted_errors >= COMPACTED_ERRORS_MAX;
        let query = ChangesQuery {
            after: (!self.asks_for_end).then_some(self.cursor),
            selection: Selection::All,
            max_bytes: u32::try_from(self.rng.range(1, 4_000)).unwrap_or(u32::MAX),
            wait: Duration::from_nanos(self.rng.range(0, deadline)),
            through: None,
        };

        let level = match self.rng.below(3) {
            0 => Level::Eventual,
            _ => Level::Bounded(Duration::from_nanos(timeout)),
        };
        let read = ReadRequest::new(level, Query::Changes(query));

        Attempt {
            number: self.attempts,
            to: self.rng.one_of(replicas),
            request: GroupRequest {
                keyspace: KeyspaceId(1),
                group: self.group,
                map_version: MapVersion(1),
                deadline: Duration::from_nanos(deadline),
                operation: Operation::Read(read),
            },
            times_out_at: now + deadline,
        }
    }

    /// Returns whether the watch waits for the response to this attempt.
    #[must_use]
    pub fn awaits(&self, attempt: u64) -> bool {
        self.awaited == Some(attempt)
    }

    /// Handles a response. Returns when to send the next request.
    pub fn on_response(&mut self, now: Time, result: &Result<Answered, RequestError>, coverage: &mut Coverage) -> Time {
        self.awaited = None;
        match result {
            Ok(Answered { answer: Answer::Changes { changes, reached, .. }, .. }) => {
                coverage.count(Situation::WatchStep);
                if self.asks_for_end {
                    coverage.count(Situation::WatchSkippedEntries);
                    self.restart_at(*reached);
                }
                self.compacted_errors = 0;
                self.store(changes, *reached);
                return now + self.rng.skewed(0, 5 * MS);
            }
            Err(RequestError::HistoryLost { .. }) => {
                coverage.count(Situation::WatchRestarted);
                self.restart_at(Cursor::default());
            }
            Err(RequestError::Compacted { .. }) => self.compacted_errors += 1,
            _ => {}
        }
        now + self.rng.skewed(MS / 10, 20 * MS)
    }

    /// Discards the received changes and continues at a cursor.
    fn restart_at(&mut self, at: Cursor) {
        self.cursor = at;
        self.began_after = at.position.index;
        self.received.clear();
    }

    /// Stores received changes. In 20 % of the calls, keeps only a random prefix, to simulate a response that ends in
    /// the middle of an entry.
    fn store(&mut self, changes: &[Change], reached: Cursor) {
        let keep = if self.rng.percent(20) { self.rng.below(changes.len() as u64 + 1) as usize } else { changes.len() };
        self.received.extend_from_slice(&changes[..keep]);
        if keep == changes.len() {
            self.cursor = reached;
        } else if let Some(last) = changes[..keep].last() {
            self.cursor = Cursor { position: last.position, part: Some(last.ordinal + 1) };
        }
    }

    /// Checks the received changes.
    ///
    /// # Errors
    /// A change is missing, duplicated or wrong.
    pub fn check(&self, evidence: &Evidence, log: &SurvivingLog) -> Result<(), String> {
        self.check_order()?;
        if let Some(change) = self.received.iter().find(|change| !log.contains(change.position)) {
            return Err(format!("{}: the watch reported a change that did not survive: {change:?}", self.group));
        }
        self.check_none_missing(evidence, log)?;
        self.check_none_without_effect(evidence)?;
        self.check_replay(evidence)
    }

    fn check_order(&self) -> Result<(), String> {
        let order_of = |change: &Change| (change.position.index, change.ordinal);
        match self.received.windows(2).find(|pair| order_of(&pair[0]) >= order_of(&pair[1])) {
            Some(pair) => Err(format!("{}: the watch reported changes twice or out of order: {pair:?}", self.group)),
            None => Ok(()),
        }
    }

    /// Checks that the watch received every acknowledged write that survived. The check looks up each write by its
    /// version, because the acknowledgement of a retry can name a later log position.
    fn check_none_missing(&self, evidence: &Evidence, log: &SurvivingLog) -> Result<(), String> {
        let received: BTreeSet<(Index, &Bytes)> =
            self.received.iter().map(|change| (change.position.index, &change.key)).collect();
        for operation in evidence.history.operations() {
            let Outcome::Written { version: Some(version) } = operation.outcome else {
                continue;
            };
            let is_put = operation.call.writes().flatten().is_some();
            if !is_put {
                continue;
            }
            let Some((group, at)) = operation.position() else {
                continue;
            };

            let must_be_reported = version > self.began_after && log.contains(at);
            if group == self.group && must_be_reported && !received.contains(&(version, &operation.key)) {
                return Err(format!("{group}: the watch did not report {operation}"));
            }
        }
        Ok(())
    }

    /// Checks that the watch received no change for a write that had no effect.
    fn check_none_without_effect(&self, evidence: &Evidence) -> Result<(), String> {
        let failed = evidence
            .history
            .operations()
            .iter()
            .filter(|operation| matches!(operation.outcome, Outcome::Failed | Outcome::Mismatch { .. }));
        let without_effect: BTreeSet<ValueId> =
            failed.filter_map(|operation| operation.call.writes().flatten()).collect();

        let wrong = self.received.iter().find(|change| match &change.kind {
            ChangeKind::Put(value) => without_effect.contains(&ValueId::of(&value.value)),
            _ => false,
        });
        match wrong {
            Some(change) => Err(format!("{}: the watch reported a write without effect: {change:?}", self.group)),
            None => Ok(()),
        }
    }

    /// Checks that replaying all changes gives the final values of the keys.
    fn check_replay(&self, evidence: &Evidence) -> Result<(), String> {
        if self.began_after > Index::ZERO {
            return Ok(());
        }

        let state = self.replay()?;
        let groups = evidence.plan.groups.iter().filter(|plan| plan.group == self.group);
        for key in groups.flat_map(|plan| &plan.keys) {
            let replayed = state.get(key).copied().unwrap_or(ObservedValue::Absent);
            let found = evidence.final_values.get(key).copied().unwrap_or(ObservedValue::Absent);
            if replayed != found {
                return Err(format!(
                    "{}: {key:?} is {replayed:?} according to the watch, but reads return {found:?}",
                    self.group
                ));
            }
        }
        Ok(())
    }

    /// Applies all received changes to an empty state.
    fn replay(&self) -> Result<BTreeMap<&Bytes, ObservedValue>, String> {
        let group = self.group;
        let mut state = BTreeMap::new();
        for change in &self.received {
            match &change.kind {
                ChangeKind::Put(put) => {
                    let value = ValueId::of(&put.value);
                    let version = Some(Index(put.version.0));
                    state.insert(&change.key, ObservedValue::Present { value, version });
                }
                ChangeKind::Renew { .. } => panic!("an unrequested renewal"),
                ChangeKind::Delete { .. } | ChangeKind::Expire { .. } => {
                    if state.remove(&change.key).is_none() {
                        return Err(format!("{group}: the watch reported the removal of a missing key: {change:?}"));
                    }
                }
            }
        }
        Ok(state)
    }
}

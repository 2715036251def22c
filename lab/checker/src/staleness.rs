//! Checks that no read is staler than its receipt says.
//!
//! If a read started at `t` and its receipt states the bound `b`, it must reflect every write to its key that was
//! acknowledged before `t - b`. A read at level `bounded:t` must state a bound of at most `t`.
//!
//! A read without a value has only a log position. After a restore, versions exceed indices. Such a read
//! therefore reflects the versions below that of the key's next write in the same group.
//!
//! In `async` keyspaces, the checker ignores writes that a failover lost, so missing such a write does not make a read
//! stale. If a read returned a lost write, the checker treats it as a read at the last index that the old primary's log
//! shares with the surviving log.
//!
//! A `place` is the index of an operation in the history. All times are in nanoseconds.

use crate::history::{History, ObservedValue, Operation, ValueId};
use crate::removals::Removals;
use crate::survival::SurvivingLog;
use crate::violation::Violation;
use fulcrum_types::{GroupId, Index, Level};
use std::collections::BTreeMap;
use std::time::Duration;

/// The result of the check.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Number of checked reads whose receipt states a bound.
    pub bounded: usize,
    /// Violations: stated bounds that are below the actual staleness, exceed the requested limit, or are missing.
    pub violations: Vec<Violation>,
}

/// Checks all reads. `logs` contains each group's log after all failovers. If a group is missing from `logs`, the check
/// assumes that the group lost no writes.
#[must_use]
pub fn check(history: &History, logs: &BTreeMap<GroupId, SurvivingLog>) -> Report {
    check_with(history, logs, &|_| None)
}

/// Like [`check`], for a caller that knows in which order the groups owned each key. `first_unseen` returns the lowest
/// version of a read's key that follows the read's position, in any group.
#[must_use]
pub fn check_with(
    history: &History,
    logs: &BTreeMap<GroupId, SurvivingLog>,
    first_unseen: &dyn Fn(&Operation) -> Option<Index>,
) -> Report {
    let mut report = Report::default();
    let removals = Removals::of(history);
    for (_, places) in history.by_key() {
        let checker = KeyChecker::new(history.operations(), &places, logs, &removals, first_unseen);
        for &place in &places {
            let operation = &history.operations()[place];
            let Some(level) = operation.read_level() else {
                continue;
            };
            checker.check_read(place, operation, level, &mut report);
        }
    }
    report
}

/// An acknowledged write that is still in the log after all failovers.
struct SurvivingWrite {
    version: Index,
    /// When the client received the acknowledgement.
    end: u64,
    place: usize,
}

/// The surviving writes of one key, indexed by the time of their acknowledgement.
struct WriteIndex {
    /// The writes whose version was the greatest so far when they were acknowledged, in that order.
    newest_by_end: Vec<SurvivingWrite>,
}

impl WriteIndex {
    fn new(mut writes: Vec<SurvivingWrite>) -> Self {
        // Omit the writes that were acknowledged after a newer one.
        writes.sort_unstable_by_key(|write| (write.end, write.version));
        let mut newest_by_end: Vec<SurvivingWrite> = Vec::with_capacity(writes.len());
        for write in writes {
            if newest_by_end.last().is_none_or(|newest| newest.version <= write.version) {
                newest_by_end.push(write);
            }
        }
        Self { newest_by_end }
    }

    /// Returns the write with the greatest version among those that were acknowledged before `time`.
    fn newest_before(&self, time: u64) -> Option<&SurvivingWrite> {
        let count = self.newest_by_end.partition_point(|write| write.end < time);
        self.newest_by_end[..count].last()
    }
}

/// Checks the reads of one key against its acknowledged writes.
struct KeyChecker<'a> {
    surviving: WriteIndex,
    /// Maps the version and value of each lost write to the last version that the old primary's log shares with the
    /// surviving log.
    lost: BTreeMap<(Index, Option<ValueId>), Index>,
    /// The versions of the surviving writes, by group and index.
    by_position: BTreeMap<(GroupId, Index), Index>,
    removals: &'a Removals<'a>,
    /// See [`check_with`].
    first_unseen: &'a dyn Fn(&Operation) -> Option<Index>,
}

impl<'a> KeyChecker<'a> {
    /// Sorts the acknowledged writes at `places` into lost and surviving ones.
    fn new(
        operations: &[Operation],
        places: &[usize],
        logs: &BTreeMap<GroupId, SurvivingLog>,
        removals: &'a Removals<'a>,
        first_unseen: &'a dyn Fn(&Operation) -> Option<Index>,
    ) -> Self {
        let mut surviving = Vec::new();
        let mut lost = BTreeMap::new();
        let mut by_position = BTreeMap::new();
        for &place in places {
            let operation = &operations[place];
            let Some(version) = operation.written_version() else { continue };
            let Some(end) = operation.returned else { continue };
            match last_shared_index(operation, logs) {
                Some(shared) => {
                    // After a restore, a group's versions exceed its indices by a constant.
                    let index = operation.position().map_or(version, |(_, position)| position.index);
                    let shared = Index(shared.0 + version.0.saturating_sub(index.0));
                    lost.insert((version, operation.call.writes().flatten()), shared);
                }
                None => {
                    if let Some((group, position)) = operation.position() {
                        by_position.insert((group, position.index), version);
                    }
                    surviving.push(SurvivingWrite { version, end, place });
                }
            }
        }

        KeyChecker { surviving: WriteIndex::new(surviving), lost, by_position, removals, first_unseen }
    }

    /// Checks the bound in the receipt of one read.
    fn check_read(&self, place: usize, read: &Operation, level: Level, report: &mut Report) {
        let Some(reflected) = self.reflected_version(read) else {
            return;
        };

        // The receipt of a bounded read must state a bound within the requested limit.
        let bound = read.receipt.as_ref().and_then(|r| r.staleness);
        if let Level::Bounded(limit) = level
            && bound.is_none_or(|b| b > limit)
        {
            let why = match bound {
                Some(bound) => format!("the read at level {level} states a staleness bound above its limit: {bound:?}"),
                None => format!("the read at level {level} states no staleness bound"),
            };
            report.violations.push(Violation::new("staleness", vec![place], why).on_key(&read.key));
        }

        // A stated bound must be true, at every level.
        let Some(bound) = bound.map(nanos) else {
            return;
        };
        report.bounded += 1;
        let cutoff = read.invoked.saturating_sub(bound);
        let Some(missed) = self.surviving.newest_before(cutoff).filter(|ack| ack.version > reflected) else {
            return;
        };

        let why = format!(
            "the receipt bounds staleness by {:?}, but version {} had been acknowledged {:?} before the read began",
            Duration::from_nanos(bound),
            missed.version,
            Duration::from_nanos(read.invoked - missed.end),
        );
        report.violations.push(Violation::new("staleness", vec![place, missed.place], why).on_key(&read.key));
    }

    /// Returns the newest version whose effect the read may have seen. Returns `None` if the response does not reveal
    /// this version.
    fn reflected_version(&self, read: &Operation) -> Option<Index> {
        match read.seen()? {
            ObservedValue::Present { value, version } => {
                let version = version?;
                Some(self.lost.get(&(version, Some(value))).copied().unwrap_or(version))
            }
            ObservedValue::Absent => {
                // The read reflects at best the newest deletion, and nothing that its replica had not applied.
                let applied = match (self.first_unseen)(read) {
                    Some(unseen) => unseen.prev(),
                    None => self.applied_version(read).unwrap_or(Index(u64::MAX)),
                };
                Some(self.removals.newest_for(read).min(applied))
            }
        }
    }

    /// Returns the newest version that the replica may have applied at the read's position, if the history limits it.
    fn applied_version(&self, read: &Operation) -> Option<Index> {
        let (group, read_index) = read.receipt.as_ref().map(|r| (r.group, r.position.index))?;
        if self.by_position.is_empty() {
            return Some(read_index);
        }

        let within = |first, last| self.by_position.range((group, first)..=(group, last)).map(|(_, version)| *version);
        let next = within(read_index.next(), Index(u64::MAX)).next()?;
        // The receipt of a retry names a later entry than the one that gave the write its version.
        let previous = within(Index::ZERO, read_index).next_back().unwrap_or_default();
        Some(next.prev().max(previous).max(read_index))
    }
}

/// If a failover lost this write, returns the last index that the old primary's log shares with the surviving log.
fn last_shared_index(operation: &Operation, logs: &BTreeMap<GroupId, SurvivingLog>) -> Option<Index> {
    let (group, position) = operation.position()?;
    let log = logs.get(&group)?;
    if log.contains(position) {
        return None;
    }

    // The two logs diverge where the first later epoch starts.
    let later_epochs = log.starts.iter().filter(|(epoch, _)| **epoch > position.epoch);
    Some(later_epochs.map(|(_, start)| start.prev()).min().unwrap_or(log.last))
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Call, Outcome};
    use crate::testing::*;
    use fulcrum_types::Epoch;

    fn judge(operations: impl IntoIterator<Item = Operation>) -> Report {
        check(&history(operations), &BTreeMap::new())
    }

    /// Builds an `eventual` read that starts at 100 ns and returns version 5. Its receipt states a staleness bound of
    /// `bound` ns.
    fn old_read(bound: u64) -> Operation {
        let read = get_at(Level::Eventual, (100, 110), present(1, 5)).receipt(1, 5);
        read.with(|r| r.staleness = Some(Duration::from_nanos(bound)))
    }

    fn two_writes() -> [Operation; 2] {
        [put((0, 10), 1, 5), put((20, 40), 2, 6)]
    }

    #[test]
    fn an_understated_bound_is_found() {
        let with_bound = |bound| judge(two_writes().into_iter().chain([old_read(bound)]));
        assert!(with_bound(60).violations.is_empty(), "acknowledged at 40, read at 100");
        let report = with_bound(59);
        assert_eq!(report.violations[0].operations, [2, 1]);
        assert!(with_bound(1_000).violations.is_empty());
    }

    #[test]
    fn only_reads_with_a_bound_are_counted() {
        let third = put((50, 90), 3, 7);
        let fresh = get_at(Level::Eventual, (100, 110), present(3, 7));
        let report = judge(two_writes().into_iter().chain([third, old_read(70), fresh]));
        assert_eq!((report.bounded, report.violations), (1, Vec::new()));
    }

    #[test]
    fn a_write_that_was_acknowledged_after_the_read_does_not_count_as_missed() {
        let open = [put((0, 10), 1, 5), put((20, 200), 2, 6), put_unknown(20, 3)];
        let report = judge(open.into_iter().chain([old_read(0)]));
        assert!(report.violations.is_empty());
    }

    #[test]
    fn acknowledgements_can_arrive_in_another_order_than_versions() {
        let newer_first = [put((0, 10), 2, 6), put((0, 50), 1, 5)];
        let report = judge(newer_first.into_iter().chain([old_read(40)]));
        assert_eq!(report.violations[0].operations, [2, 0], "version 6 was acknowledged at 10");
    }

    #[test]
    fn a_bounded_read_must_state_a_bound_within_its_limit() {
        let level = Level::Bounded(Duration::from_nanos(50));
        let read = get_at(level, (100, 110), present(2, 6)).receipt(1, 6);
        let with = |bound: Option<u64>| {
            let read = read.clone().with(|r| r.staleness = bound.map(Duration::from_nanos));
            judge(two_writes().into_iter().chain([read])).violations.len()
        };
        assert_eq!(with(Some(50)), 0);
        assert_eq!(with(Some(51)), 1, "the bound exceeds the limit");
        assert_eq!(with(None), 1, "the receipt states no bound");
    }

    #[test]
    fn a_missing_value_is_as_recent_as_the_newest_visible_deletion() {
        let read = |index| {
            let read = get_at(Level::Eventual, (100, 110), ObservedValue::Absent).receipt(1, index);
            read.with(|r| r.staleness = Some(Duration::ZERO))
        };
        let removed = [put((0, 10), 1, 5), delete((20, 40), 6)];
        let with = |index| judge(removed.iter().cloned().chain([read(index)])).violations.len();
        assert_eq!(with(6), 0);
        assert_eq!(with(5), 1, "the replica had not applied the deletion");
        assert_eq!(judge([put((0, 10), 1, 5), read(9)]).violations.len(), 1, "no client deleted the key");
        let unknown = op((20, 0), Call::Delete, Outcome::Unknown);
        assert_eq!(judge([put((0, 10), 1, 5), unknown, read(9)]).violations.len(), 0);
    }

    #[test]
    fn a_missing_value_is_judged_by_versions_that_exceed_the_indices() {
        let writes = [
            put((0, 10), 1, 1_005).receipt(1, 5),
            delete((20, 40), 1_006).receipt(1, 6),
            put((105, 200), 2, 1_009).receipt(1, 9),
        ];
        let violations = |index| {
            let read = get_at(Level::Eventual, (100, 110), ObservedValue::Absent).receipt(1, index);
            let read = read.with(|r| r.staleness = Some(Duration::ZERO));
            judge(writes.iter().cloned().chain([read])).violations.len()
        };
        assert_eq!([4, 5, 6, 8].map(violations), [1, 1, 0, 0]);
    }

    #[test]
    fn a_lost_write_is_not_missed_and_its_readers_reflect_only_the_shared_log() {
        let log = SurvivingLog { starts: [(Epoch(1), Index(1)), (Epoch(2), Index(6))].into(), last: Index(20) };
        let operations =
            [put((0, 10), 1, 5).receipt(1, 5), put((20, 30), 2, 8).receipt(1, 8), put((50, 60), 3, 6).receipt(2, 6)];
        let judge = |read: Operation| {
            let history = history(operations.iter().cloned().chain([read]));
            check(&history, &[(GroupId(1), log.clone())].into()).violations
        };
        let before = Operation { invoked: 45, ..old_read(0) };
        assert_eq!(judge(before), [], "index 8 of epoch 1 was lost");
        let looked_up = put((20, 30), 2, 8).found(1, 8);
        let others = operations.iter().filter(|o| o.written_version() != Some(Index(8))).cloned();
        let later = Operation { invoked: 45, ..old_read(0) };
        let found = check(&history(others.chain([looked_up, later])), &[(GroupId(1), log.clone())].into());
        assert_eq!(found.violations, [], "same result if an outcome lookup returned the position");
        let outcome = Outcome::Read(present(2, 8));
        let lost_value = Operation { outcome, ..old_read(0) };
        assert_eq!(judge(lost_value)[0].operations, [3, 2], "the read misses index 6 of epoch 2");
    }
}

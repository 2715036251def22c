//! Checks the four session guarantees for each client.
//!
//! Source: Terry et al., *Session guarantees for weakly consistent replicated data* (1994). The checks apply to two
//! operations of a client if one ended before the other started:
//!
//! - *read your writes*, *monotonic reads*: a read at level `session` or `linearizable` never returns an older version
//!   of a key than the client has already written or read. The earlier read may have used any level.
//! - *monotonic writes*, *writes follow reads*: within a group, a write has a greater log position than everything that
//!   the client wrote or read before.
//! - *lost history*: a write, or a read at level `session` or `linearizable`, is never answered from a log that lacks
//!   entries which the session has seen. After the error `HISTORY_LOST`, the workload must start a new session,
//!   which the history records as another client.
//!
//! A `place` is the index of an operation in the history.

use crate::history::{History, ObservedValue, Operation};
use crate::removals::Removals;
use crate::survival::SurvivingLog;
use crate::violation::Violation;
use bytes::Bytes;
use fulcrum_types::{ClientId, GroupId, Index, Level, LogPosition};
use std::collections::{BTreeMap, HashMap};

/// The result of the check, with counts of what was checked.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Number of checked clients.
    pub sessions: usize,
    /// Number of reads checked against the session guarantees.
    pub reads: usize,
    /// Number of writes checked against the session guarantees.
    pub writes: usize,
    /// All violations.
    pub violations: Vec<Violation>,
}

/// The newest version or position that a session knows, and the operation that returned it.
#[derive(Clone, Copy, Debug)]
struct HighWaterMark<T> {
    value: T,
    place: usize,
}

/// What the finished operations of one client have shown: versions by key, and log positions by group.
#[derive(Debug, Default)]
struct Session<'a> {
    written_versions: HashMap<&'a Bytes, HighWaterMark<Index>>,
    read_versions: HashMap<&'a Bytes, HighWaterMark<Index>>,
    written_positions: BTreeMap<GroupId, HighWaterMark<LogPosition>>,
    read_positions: BTreeMap<GroupId, HighWaterMark<LogPosition>>,
}

/// Checks all sessions. `logs` contains each group's log after all failovers. If a group is missing from `logs`, the
/// check only verifies that its positions never decrease.
#[must_use]
pub fn check(history: &History, logs: &BTreeMap<GroupId, SurvivingLog>) -> Report {
    let mut clients: BTreeMap<ClientId, Vec<usize>> = BTreeMap::new();
    for (place, operation) in history.operations().iter().enumerate() {
        clients.entry(operation.client).or_default().push(place);
    }

    let checker = Checker { operations: history.operations(), removals: Removals::of(history), logs };
    let mut report = Report::default();
    for places in clients.values() {
        report.sessions += 1;
        checker.check_session(places, &mut report);
    }
    report
}

/// The inputs that the checks of all sessions share.
struct Checker<'a> {
    operations: &'a [Operation],
    removals: Removals<'a>,
    logs: &'a BTreeMap<GroupId, SurvivingLog>,
}

impl<'a> Checker<'a> {
    /// Checks the operations of one client in order. Each must respect the operations that ended before it started.
    fn check_session(&self, places: &[usize], report: &mut Report) {
        let mut by_end: Vec<(u64, usize)> =
            places.iter().filter_map(|&p| self.operations[p].returned.map(|end| (end, p))).collect();
        by_end.sort_unstable();
        let mut ended = by_end.into_iter().peekable();

        let mut session = Session::default();
        for &place in places {
            let begin = self.operations[place].invoked;
            while let Some((_, earlier)) = ended.next_if(|(end, _)| *end < begin) {
                session.observe(earlier, &self.operations[earlier]);
            }
            self.check_operation(&session, place, report);
        }
    }

    /// Applies the checks that fit the operation. Reads at weaker levels have no guarantee.
    fn check_operation(&self, session: &Session<'a>, place: usize, report: &mut Report) {
        let operation = &self.operations[place];
        if let Some(Level::Session | Level::Linearizable) = operation.read_level() {
            report.reads += 1;
            self.check_key_versions(session, place, report);
            self.check_log_positions(session, place, report);
        } else if operation.is_written() {
            report.writes += 1;
            self.check_log_positions(session, place, report);
        }
    }

    /// Compares a read with the versions of its key that the session has written and read.
    fn check_key_versions(&self, session: &Session<'a>, place: usize, report: &mut Report) {
        let key = &self.operations[place].key;
        if let Some(known) = session.written_versions.get(key) {
            report.violations.extend(self.check_version("read your writes", place, *known));
        }
        if let Some(known) = session.read_versions.get(key) {
            report.violations.extend(self.check_version("monotonic reads", place, *known));
        }
    }

    /// Compares an operation with the positions in its group at which the session has written and read.
    fn check_log_positions(&self, session: &Session<'a>, place: usize, report: &mut Report) {
        let operation = &self.operations[place];
        let Some((group, position)) = operation.position() else {
            return;
        };
        let (after_write, after_read) = if operation.is_written() {
            ("monotonic writes", "writes follow reads")
        } else {
            ("read your writes", "monotonic reads")
        };

        if let Some(known) = session.written_positions.get(&group) {
            report.violations.extend(self.check_position(after_write, place, group, position, *known));
        }
        if let Some(known) = session.read_positions.get(&group) {
            report.violations.extend(self.check_position(after_read, place, group, position, *known));
        }
    }

    /// Returns a violation if the read at history index `place` returned an older version of its key than the session
    /// had already seen.
    fn check_version(&self, guarantee: &'static str, place: usize, known: HighWaterMark<Index>) -> Option<Violation> {
        let operation = &self.operations[place];
        let why = match operation.seen()? {
            ObservedValue::Present { version, .. } => {
                let version = version.filter(|v| *v < known.value)?;
                format!("returned version {version}, but the session had already seen version {}", known.value)
            }
            ObservedValue::Absent => {
                if self.removals.may_explain(operation, known.value) {
                    return None;
                }
                let known = known.value;
                format!(
                    "returned no value, but the session had seen version {known} and no later deletion explains this"
                )
            }
        };
        let operations = vec![place, known.place];
        Some(Violation::new(guarantee, operations, why).on_key(&operation.key))
    }

    /// Returns a violation if `position` is behind the position that the session has already seen in this group, or if
    /// the log has lost that earlier position.
    fn check_position(
        &self,
        guarantee: &'static str,
        place: usize,
        group: GroupId,
        position: LogPosition,
        known: HighWaterMark<LogPosition>,
    ) -> Option<Violation> {
        // Neither the epoch nor the index may decrease. A write also needs a position of its own.
        let seen = known.value;
        let order = |p: LogPosition| (p.epoch, p.index);
        let same_position = position == seen && self.operations[place].is_written();
        let goes_back = order(position) < order(seen) || position.index < seen.index || same_position;
        let operations = vec![place, known.place];

        if goes_back {
            let why = format!("answered at {position} of {group}, but the session had already seen {seen}");
            return Some(Violation::new(guarantee, operations, why));
        }

        // A higher position can still belong to a log from which a failover has removed `seen`.
        let log = self.logs.get(&group)?;
        if log.contains(position) && !log.contains(seen) {
            let why = format!("answered at {position} of {group}, but the log lacks {seen}, which the session saw");
            return Some(Violation::new("lost history", operations, why));
        }
        None
    }
}

impl<'a> Session<'a> {
    /// Raises the high-water marks with the result of a finished operation.
    fn observe(&mut self, place: usize, operation: &'a Operation) {
        let written = operation.written_version();
        let seen = operation.seen().and_then(|s| s.version());
        raise_version(&mut self.written_versions, &operation.key, written, place);
        raise_version(&mut self.read_versions, &operation.key, seen, place);

        let Some((group, position)) = operation.position() else {
            return;
        };
        let positions = match (operation.is_written(), operation.seen()) {
            (true, _) => &mut self.written_positions,
            (false, Some(_)) => &mut self.read_positions,
            _ => return,
        };

        let order = |p: LogPosition| (p.epoch, p.index);
        let newest = positions.entry(group).or_insert(HighWaterMark { value: position, place });
        if order(newest.value) < order(position) {
            *newest = HighWaterMark { value: position, place };
        }
    }
}

/// Raises the high-water mark of `key` to `version`, if the operation at `place` has one.
fn raise_version<'a>(
    known: &mut HashMap<&'a Bytes, HighWaterMark<Index>>,
    key: &'a Bytes,
    version: Option<Index>,
    place: usize,
) {
    let Some(value) = version else {
        return;
    };
    let newest = known.entry(key).or_insert(HighWaterMark { value, place });
    if newest.value < value {
        *newest = HighWaterMark { value, place };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Call, Outcome};
    use crate::testing::*;
    use fulcrum_types::Epoch;

    fn broken(operations: impl IntoIterator<Item = Operation>) -> Vec<&'static str> {
        let report = check(&history(operations), &BTreeMap::new());
        report.violations.iter().map(|v| v.property).collect()
    }

    fn session_get(times: (u64, u64), seen: ObservedValue) -> Operation {
        get_at(Level::Session, times, seen)
    }

    #[test]
    fn a_read_that_misses_an_own_write_is_found() {
        let wrote = [put((0, 10), 1, 5).by(2), put((20, 30), 2, 6)];
        let old = session_get((40, 50), present(1, 5));
        let with = |read: Operation| broken(wrote.iter().cloned().chain([read]));
        assert_eq!(with(old.clone()), ["read your writes"]);
        assert!(with(old.clone().by(3)).is_empty(), "another client wrote the value");
        assert!(with(Operation { invoked: 25, ..old }).is_empty(), "the operations overlap");
    }

    #[test]
    fn a_session_that_reads_older_data_is_found() {
        let first = get_at(Level::Eventual, (0, 10), present(2, 6));
        let second = session_get((20, 30), present(1, 5));
        assert_eq!(broken([first.clone(), second.clone()]), ["monotonic reads"]);
        let call = Call::Get(Level::Eventual);
        let eventual = Operation { call, ..second };
        assert!(broken([first, eventual]).is_empty(), "eventual reads have no session guarantees");
    }

    #[test]
    fn a_missing_value_needs_a_deletion() {
        let vanished = [session_get((0, 10), present(1, 5)), session_get((20, 30), ObservedValue::Absent)];
        let with = |removal: Operation| broken(vanished.iter().cloned().chain([removal.by(2)]));
        assert_eq!(broken(vanished.clone()), ["monotonic reads"]);
        assert_eq!(with(delete((0, 1), 4)), ["monotonic reads"], "the deletion is older than the value");
        assert_eq!(with(delete((31, 40), 6)), ["monotonic reads"], "the deletion started after the read");
        assert!(with(delete((15, 40), 6)).is_empty());
        assert!(with(op((15, 0), Call::Delete, Outcome::Unknown)).is_empty());
    }

    #[test]
    fn a_write_comes_after_everything_that_its_session_has_seen() {
        let first = put((0, 10), 1, 8).receipt(1, 8);
        let second = put((20, 30), 2, 7).on("other").receipt(1, 7);
        assert_eq!(broken([first.clone(), second.clone()]), ["monotonic writes"]);
        let read = session_get((0, 10), present(1, 8)).receipt(1, 9);
        assert_eq!(broken([read, second.clone()]), ["writes follow reads"]);
        let same_place = put((20, 30), 2, 8).on("other").receipt(1, 8);
        assert_eq!(broken([first.clone(), same_place]), ["monotonic writes"]);
        let other_group = second.with(|r| r.group = GroupId(2));
        assert!(broken([first, other_group]).is_empty());
    }

    #[test]
    fn a_read_from_a_replica_that_is_behind_the_session_is_found() {
        let wrote = put((0, 10), 1, 8).receipt(1, 8);
        let read = session_get((20, 30), ObservedValue::Absent).on("other").receipt(1, 7);
        assert_eq!(broken([wrote, read]), ["read your writes"]);
    }

    #[test]
    fn a_response_from_a_log_without_the_history_of_the_session_is_found() {
        let wrote = put((0, 10), 1, 8).receipt(1, 8);
        let read = session_get((20, 30), present(2, 9)).receipt(2, 12);
        let log = |start: u64| SurvivingLog {
            starts: [(Epoch(1), Index(1)), (Epoch(2), Index(start))].into(),
            last: Index(20),
        };
        let history = history([wrote, read]);
        let check = |start| check(&history, &[(GroupId(1), log(start))].into()).violations;
        assert_eq!(check(8)[0].property, "lost history");
        assert_eq!(check(9), []);
    }
}

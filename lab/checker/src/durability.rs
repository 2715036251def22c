//! Checks that acknowledged writes survive, or that a loss certificate lists them.
//!
//! A keyspace must not lose acknowledged writes, unless it is `async`. A failover of an `async` keyspace may lose
//! writes that were not replicated yet, but must report them. A write is *lost* if it was acknowledged and its entry is
//! not in the surviving log of its group ([`SurvivingLog`]). A write is not lost merely because a later write changed
//! the same key. It is lost if an entry of a later epoch has replaced its entry in the log.
//!
//! [`check_final`] checks the data instead of the log. It needs a read of every key after all faults have ended.
//!
//! A `place` is the index of an operation in the history.

use crate::history::{History, ObservedValue};
use crate::removals::Removals;
use crate::survival::SurvivingLog;
use crate::violation::Violation;
use bytes::Bytes;
use fulcrum_types::{Epoch, GroupId, Index, LogPosition, Mode};
use std::collections::{BTreeMap, BTreeSet};

/// The combined contents of all loss certificates.
#[derive(Clone, Debug, Default)]
pub struct Certificates {
    /// Entries that are listed as lost.
    pub lost: BTreeSet<(GroupId, Epoch, Index)>,
    /// Groups whose loss certificate does not say how far the loss extends. `lost` may lack some of their lost entries.
    pub open: BTreeSet<GroupId>,
}

/// The result of the check, with counts of what was checked.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Number of acknowledged writes with a known position.
    pub acknowledged: usize,
    /// Acknowledged writes that are not in the surviving log, as indices in the history.
    pub lost: Vec<usize>,
    /// All violations: a loss outside `async` keyspaces, a loss that no certificate lists, or a certificate that lists
    /// a surviving entry.
    pub violations: Vec<Violation>,
}

/// Compares the acknowledged writes with the surviving logs and the certificates.
///
/// If a group has acknowledged writes but its surviving log is missing, this is a violation too: its losses are
/// unknown.
#[must_use]
pub fn check(
    history: &History,
    mode: Mode,
    logs: &BTreeMap<GroupId, SurvivingLog>,
    certificates: &Certificates,
) -> Report {
    let mut report = Report::default();
    let mut without_log = BTreeSet::new();

    for (place, operation) in history.operations().iter().enumerate() {
        let Some((group, position)) = operation.written_position() else {
            continue;
        };
        report.acknowledged += 1;

        // Look the entry up in the surviving log. A missing log is reported once per group.
        let Some(log) = logs.get(&group) else {
            if without_log.insert(group) {
                let why = format!("the surviving log of {group} is missing, although the group acknowledged writes");
                report.violations.push(Violation::new("durability", vec![place], why));
            }
            continue;
        };
        if log.contains(position) {
            continue;
        }

        // The write is lost. That is allowed only in `async`, and only if a certificate admits it.
        report.lost.push(place);
        let is_certified =
            certificates.lost.contains(&(group, position.epoch, position.index)) || certificates.open.contains(&group);
        let why = if !mode.may_lose_writes() {
            format!("entry {position} of {group} was acknowledged in a {mode} keyspace, but it is lost")
        } else if is_certified {
            continue;
        } else {
            format!("entry {position} of {group} was acknowledged, but it is lost and no certificate lists it")
        };
        report.violations.push(Violation::new("durability", vec![place], why).on_key(&operation.key));
    }

    // The opposite must hold too: whatever a certificate lists is lost.
    report.violations.extend(certified_survivors(logs, certificates));
    report
}

/// Reports the entries that a certificate lists as lost although they have survived.
fn certified_survivors<'a>(
    logs: &'a BTreeMap<GroupId, SurvivingLog>,
    certificates: &'a Certificates,
) -> impl Iterator<Item = Violation> + 'a {
    certificates.lost.iter().filter_map(|&(group, epoch, index)| {
        let position = LogPosition { epoch, index };
        let survived = logs.get(&group)?.contains(position);
        let why = || format!("a certificate lists entry {position} of {group} as lost, but the entry survived");
        survived.then(|| Violation::new("durability", Vec::new(), why()))
    })
}

/// Result of comparing the acknowledged writes with a final read of all keys.
#[derive(Clone, Debug, Default)]
pub struct FinalReport {
    /// Number of keys with acknowledged writes.
    pub keys: usize,
    /// Acknowledged writes that are newer than the current value of their key, as indices in the history.
    pub lost: Vec<usize>,
    /// Keys whose final version matches an acknowledged write, but whose value differs from that write.
    pub altered: Vec<Violation>,
}

/// Compares the acknowledged writes with the values of all keys, after all faults have ended and all writes have
/// finished.
///
/// Keys that are missing in `finals` have no value. `must_survive` receives the history index of an acknowledged write
/// and returns whether to check that write. In `async` keyspaces, exclude writes that are known to be lost, because
/// their versions may have been reused.
#[must_use]
pub fn check_final(
    history: &History,
    finals: &BTreeMap<Bytes, ObservedValue>,
    must_survive: impl Fn(usize) -> bool,
) -> FinalReport {
    let removals = Removals::of(history);
    let mut report = FinalReport::default();
    for (key, places) in history.by_key() {
        let final_value = finals.get(key).copied().unwrap_or(ObservedValue::Absent);
        let mut has_checked_write = false;
        for place in places {
            // Select the acknowledged writes that the caller wants to check.
            let operation = &history.operations()[place];
            let Some(version) = operation.written_version() else { continue };
            if !must_survive(place) {
                continue;
            }

            has_checked_write = true;

            // The final state must be this write or a later one.
            match final_value {
                // The key has no value, and no delete explains that.
                ObservedValue::Absent if !removals.could_hide(key, version) => report.lost.push(place),
                // The key has gone back to an older version.
                ObservedValue::Present { version: Some(final_version), .. } if final_version < version => {
                    report.lost.push(place);
                }
                // The key is at the version of this write, but has another value.
                ObservedValue::Present { version: final_version, value }
                    if final_version == Some(version) && operation.call.writes() != Some(Some(value)) =>
                {
                    let why =
                        format!("the value is {final_value}, but another value was acknowledged at version {version}");
                    let altered = Violation::new("durability", vec![place], why);
                    report.altered.push(altered.on_key(key));
                }
                _ => {}
            }
        }

        if has_checked_write {
            report.keys += 1;
        }
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Call, Outcome};
    use crate::testing::*;

    /// A log in which epoch 2 starts at index 6.
    fn logs() -> BTreeMap<GroupId, SurvivingLog> {
        let log = SurvivingLog { starts: [(Epoch(1), Index(1)), (Epoch(2), Index(6))].into(), last: Index(9) };
        [(GroupId(1), log)].into()
    }

    fn naming(entries: &[(u64, u64)]) -> Certificates {
        let name = |&(epoch, index): &(u64, u64)| (GroupId(1), Epoch(epoch), Index(index));
        Certificates { lost: entries.iter().map(name).collect(), open: BTreeSet::new() }
    }

    fn failover() -> History {
        history([
            put((0, 10), 1, 5).receipt(1, 5),
            put((20, 30), 2, 6).receipt(1, 6),
            put((40, 50), 3, 6).receipt(2, 6),
            put_unknown(20, 4),
        ])
    }

    #[test]
    fn a_lost_write_is_counted_even_if_its_index_is_reused() {
        let report = check(&failover(), Mode::Async, &logs(), &naming(&[(1, 6)]));
        assert_eq!((report.acknowledged, report.lost), (3, vec![1]));
        assert_eq!(report.violations, [], "the certificate lists the loss");
    }

    #[test]
    fn a_loss_that_no_certificate_lists_is_found() {
        let report = check(&failover(), Mode::Async, &logs(), &naming(&[]));
        assert_eq!(report.violations[0].operations, [1]);
        let open = Certificates { open: [GroupId(1)].into(), ..naming(&[]) };
        assert_eq!(check(&failover(), Mode::Async, &logs(), &open).violations, []);
    }

    #[test]
    fn a_loss_outside_async_keyspaces_is_a_violation_even_with_a_certificate() {
        for mode in [Mode::Sync, Mode::Raft, Mode::Paxos] {
            let report = check(&failover(), mode, &logs(), &naming(&[(1, 6)]));
            assert_eq!(report.violations.len(), 1, "{mode}");
        }
    }

    #[test]
    fn a_certificate_that_lists_a_surviving_entry_is_found() {
        let report = check(&failover(), Mode::Async, &logs(), &naming(&[(1, 6), (1, 5)]));
        assert_eq!(report.violations.len(), 1);
        let without_ack = naming(&[(1, 6), (1, 7)]);
        assert_eq!(check(&failover(), Mode::Async, &logs(), &without_ack).violations, []);
    }

    #[test]
    fn a_missing_log_is_a_violation() {
        let report = check(&failover(), Mode::Sync, &BTreeMap::new(), &naming(&[]));
        assert_eq!(report.violations.len(), 1);
    }

    fn finals(seen: ObservedValue) -> BTreeMap<Bytes, ObservedValue> {
        [(Bytes::from_static(b"k"), seen)].into()
    }

    #[test]
    fn a_final_read_reveals_lost_writes() {
        let wrote = history([put((0, 10), 1, 5), put((20, 30), 2, 6), put_unknown(20, 3)]);
        let lost = |seen| check_final(&wrote, &finals(seen), |_| true).lost;
        assert!(lost(present(2, 6)).is_empty());
        assert!(lost(present(3, 9)).is_empty(), "the write with an unknown outcome took effect");
        let newest = |place: &usize| history_version(&wrote, *place) == Some(Index(6));
        assert!(matches!(lost(present(1, 5)).as_slice(), [place] if newest(place)));
        assert_eq!(lost(ObservedValue::Absent).len(), 2);
        let already_known = |place| history_version(&wrote, place) != Some(Index(6));
        assert!(check_final(&wrote, &finals(present(1, 5)), already_known).lost.is_empty());
    }

    fn history_version(history: &History, place: usize) -> Option<Index> {
        history.operations()[place].written_version()
    }

    #[test]
    fn a_final_read_reveals_altered_values_and_lost_deletions() {
        let wrote = [put((0, 10), 1, 5), delete((20, 30), 6)];
        let judge = |seen| check_final(&history(wrote.clone()), &finals(seen), |_| true);
        assert!(judge(ObservedValue::Absent).lost.is_empty());
        assert_eq!(judge(present(1, 5)).lost, [1], "the deletion is lost");
        assert_eq!(judge(present(9, 6)).altered.len(), 1);
        let unknown = op((20, 0), Call::Delete, Outcome::Unknown);
        let maybe = history([wrote[0].clone(), unknown]);
        assert!(check_final(&maybe, &finals(ObservedValue::Absent), |_| true).lost.is_empty());
    }
}

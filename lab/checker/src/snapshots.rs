//! Checks that a snapshot or a backup shows one cut.
//!
//! - All reads of a key return the same value.
//! - The cut contains every write that was acknowledged before it began, and none that began after it was made.
//! - It contains each transaction wholly or not at all.
//! - It contains a prefix of each group's writes. Plain writes in different groups have no order.
//!
//! In `async`, the cut can lack writes that a failover has lost, and contain writes that a later one loses.

use crate::history::{History, Operation, Outcome, ValueId};
use crate::transactions::{Element, Step, Transaction, TransactionHistory, TransactionKey, TransactionOutcome};
use crate::{SurvivingLog, Violation};
use fulcrum_types::{GroupId, Index, KeyspaceId, LogPosition, VersionedValue};
use std::collections::BTreeMap;
use std::fmt;

/// The result of reading one key of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotRead {
    /// The group that has answered.
    pub group: GroupId,
    /// The position of the cut in that group.
    pub position: LogPosition,
    /// The value, if the key had one.
    pub found: Option<VersionedValue>,
}

impl SnapshotRead {
    fn version(&self) -> Option<Index> {
        self.found.as_ref().map(|found| Index(found.version.0))
    }
}

impl fmt::Display for SnapshotRead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.found {
            Some(found) => write!(f, "value {} at version {}", ValueId::of(&found.value), found.version.0)?,
            None => f.write_str("no value")?,
        }
        write!(f, " (cut of {} at {})", self.group, self.position)
    }
}

/// What the readers of one snapshot have seen. They need not have read all keys.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// When the client asked for the snapshot.
    pub invoked: u64,
    /// When it received the snapshot. All reads are later.
    pub returned: u64,
    reads: BTreeMap<TransactionKey, SnapshotRead>,
}

impl Snapshot {
    /// Returns a snapshot without reads.
    #[must_use]
    pub const fn new(invoked: u64, returned: u64) -> Self {
        Self { invoked, returned, reads: BTreeMap::new() }
    }

    /// The keys that were read.
    #[must_use]
    pub const fn reads(&self) -> &BTreeMap<TransactionKey, SnapshotRead> {
        &self.reads
    }

    /// Records a read.
    ///
    /// # Errors
    /// An earlier read of the key had another result.
    pub fn record(&mut self, key: &TransactionKey, read: &SnapshotRead) -> Result<(), Violation> {
        let first = self.reads.entry(key.clone()).or_insert_with(|| read.clone());
        if first == read {
            return Ok(());
        }
        let why = format!("returned {first}, and later {read}");
        Err(self.violation("unrepeatable read", None, &why).on_key(&key.key))
    }

    /// Checks the snapshot against the plain writes of a keyspace. It ignores keys that the history does not write.
    ///
    /// # Errors
    /// The first violation.
    pub fn check_writes(
        &self,
        keyspace: KeyspaceId,
        history: &History,
        logs: &BTreeMap<GroupId, SurvivingLog>,
    ) -> Result<(), Violation> {
        for (key, read) in self.reads.iter().filter(|(key, _)| key.keyspace == keyspace) {
            let operations = history.operations().iter().enumerate();
            let writes: Vec<_> = operations.filter(|(_, op)| op.call.writes().is_some() && op.key == key.key).collect();
            if !writes.is_empty() {
                self.check_key(read, &writes, logs).map_err(|violation| violation.on_key(&key.key))?;
            }
        }
        Ok(())
    }

    fn check_key(
        &self,
        read: &SnapshotRead,
        writes: &[(usize, &Operation)],
        logs: &BTreeMap<GroupId, SurvivingLog>,
    ) -> Result<(), Violation> {
        let survived = |(group, at)| logs.get(&group).is_none_or(|log| log.contains(at));
        let value = read.found.as_ref().map(|found| ValueId::of(&found.value));
        let mut sources = writes.iter().map(|(_, write)| *write).filter(|write| self.may_show(write, value));
        if value.is_some() && sources.next().is_none() {
            return Err(self.violation("unwritten value", None, &format!("has {read}, which was not written by then")));
        }

        // A missing key has no version. It is at most as new as the last delete that can explain it.
        let latest = |delete: &Operation| match delete.written_version() {
            Some(version) if delete.position().is_none_or(survived) => version,
            _ => Index(u64::MAX),
        };
        let shown = read.version().or_else(|| sources.map(latest).max());
        let of_group = self.reads.values().filter(|other| other.group == read.group);
        let newest = of_group.filter_map(SnapshotRead::version).max();
        let is_cut_lost = !survived((read.group, read.position));

        for (place, write) in writes {
            let Some((group, at)) = write.written_position().filter(|position| survived(*position)) else { continue };
            let Some(version) = write.written_version() else { continue };
            let is_lacking = shown < Some(version);
            let is_earlier = write.returned.is_some_and(|returned| returned < self.invoked);
            // The primary of a lost cut can have lacked writes of earlier epochs, which a later primary has restored.
            let is_comparable = !is_cut_lost || (group == read.group && at.epoch >= read.position.epoch);

            if is_lacking && is_earlier && is_comparable {
                return Err(self.violation("missed write", Some(*place), &format!("has only {read}")));
            }
            if is_lacking && !is_cut_lost && group == read.group && Some(version) <= newest {
                let why = format!("has only {read}, but a later write of that group");
                return Err(self.violation("mixed cuts", Some(*place), &why));
            }
        }
        Ok(())
    }

    /// Whether `write` can be the reason that the snapshot shows `value`.
    fn may_show(&self, write: &Operation, value: Option<ValueId>) -> bool {
        let may_be_applied = write.is_written() || write.outcome == Outcome::Unknown;
        may_be_applied && write.invoked <= self.returned && write.call.writes() == Some(value)
    }

    /// Checks the snapshot against each transaction. `lists` has the decoded values of the lists that were read.
    ///
    /// # Errors
    /// The first violation.
    pub fn check_transactions(
        &self,
        lists: &BTreeMap<TransactionKey, Vec<Element>>,
        history: &TransactionHistory,
    ) -> Result<(), Violation> {
        for (place, transaction) in history.transactions().iter().enumerate() {
            if let Some((property, why)) = self.contradiction(lists, transaction) {
                return Err(self.violation(property, Some(place), why));
            }
        }
        Ok(())
    }

    fn contradiction(
        &self,
        lists: &BTreeMap<TransactionKey, Vec<Element>>,
        transaction: &Transaction,
    ) -> Option<(&'static str, &'static str)> {
        let contains = |step: &Step| match step {
            Step::Append { key, element } => lists.get(key).map(|list| list.contains(element)),
            Step::Read { .. } => None,
        };
        let appends: Vec<bool> = transaction.steps.iter().filter_map(contains).collect();
        let has_some = appends.contains(&true);
        let lacks_some = appends.contains(&false);
        let is_earlier = transaction.returned.is_some_and(|returned| returned < self.invoked);

        match transaction.outcome {
            _ if has_some && lacks_some => Some(("partial transaction", "contains only some of its writes")),
            TransactionOutcome::Failed if has_some => Some(("unwritten value", "contains a failed transaction")),
            TransactionOutcome::Committed if is_earlier && lacks_some => Some(("missed write", "lacks a transaction")),
            _ if has_some && transaction.invoked > self.returned => {
                Some(("unwritten value", "contains a later transaction"))
            }
            _ => None,
        }
    }

    fn violation(&self, property: &'static str, place: Option<usize>, why: &str) -> Violation {
        let explanation = format!("the snapshot [{}..{}] {why}", self.invoked, self.returned);
        Violation::new(property, Vec::from_iter(place), explanation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Shape, at, delete, history, put, transaction};
    use fulcrum_types::{Epoch, Version};

    fn key(name: &'static str) -> TransactionKey {
        TransactionKey { keyspace: KeyspaceId(1), key: name.into() }
    }

    /// Each value is its version. Version 0 stands for a missing key.
    fn read(version: u64) -> SnapshotRead {
        let found = VersionedValue { value: version.to_string().into(), version: Version(version), expires_at_ms: 0 };
        SnapshotRead { group: GroupId(1), position: at(2, 9), found: (version > 0).then_some(found) }
    }

    fn write(name: &'static str, times: (u64, u64), version: u64) -> Operation {
        put(times, ValueId::of(version.to_string().as_bytes()).0, version).on(name).receipt(2, version)
    }

    /// Returns the property that the snapshot [10..20] violates, with these versions of x and y.
    fn violated(writes: &[Operation], x: u64, y: u64) -> Option<&'static str> {
        let mut snapshot = Snapshot::new(10, 20);
        snapshot.record(&key("x"), &read(x)).unwrap();
        snapshot.record(&key("y"), &read(y)).unwrap();
        let logs = [(GroupId(1), SurvivingLog { starts: [(Epoch(2), Index(1))].into(), last: Index(9) })].into();
        snapshot.check_writes(KeyspaceId(1), &history(writes.to_vec()), &logs).err().map(|found| found.property)
    }

    #[test]
    fn a_snapshot_has_a_prefix_of_its_group_with_all_earlier_writes() {
        let writes = [write("x", (1, 2), 1), write("x", (11, 12), 2), write("y", (13, 14), 3), write("y", (21, 22), 4)];
        assert_eq!([violated(&writes, 1, 0), violated(&writes, 2, 0), violated(&writes, 2, 3)], [None; 3]);
        assert_eq!(violated(&writes, 0, 0), Some("missed write"));
        assert_eq!(violated(&writes, 1, 3), Some("mixed cuts"));
        assert_eq!(violated(&writes, 2, 4), Some("unwritten value"));
    }

    #[test]
    fn only_a_later_delete_or_a_failover_excuses_a_missing_key() {
        let with_delete = |times, version| [write("x", (3, 4), 2), delete(times, version).on("x").receipt(2, version)];
        assert_eq!(violated(&with_delete((15, 25), 3), 0, 0), None);
        assert_eq!(violated(&with_delete((1, 2), 1), 0, 0), Some("missed write"));
        assert_eq!(violated(&with_delete((21, 22), 3), 0, 0), Some("missed write"));
        assert_eq!(violated(&with_delete((5, 6), 3), 2, 0), Some("missed write"));
        assert_eq!(violated(&[write("x", (3, 4), 2).receipt(1, 2)], 0, 0), None);
    }

    #[test]
    fn a_second_read_must_equal_the_first() {
        let mut snapshot = Snapshot::new(10, 20);
        let results = [1, 1, 2, 0].map(|version| snapshot.record(&key("x"), &read(version)).is_ok());
        assert_eq!(results, [true, true, false, false]);
    }

    #[test]
    fn a_snapshot_has_whole_transactions_that_can_have_committed_by_then() {
        let violated = |transaction: Transaction, x: usize, y: usize| {
            let lists = [(key("x"), vec![Element(1); x]), (key("y"), vec![Element(1); y])].into();
            let history = TransactionHistory::from_iter([transaction]);
            Snapshot::new(10, 20).check_transactions(&lists, &history).err().map(|found| found.property)
        };
        let during = |times| transaction(times, "x+1 y+1");
        assert_eq!([violated(during((5, 15)), 0, 0), violated(during((5, 15)), 1, 1)], [None; 2]);
        assert_eq!(violated(during((5, 15)).unknown(), 1, 0), Some("partial transaction"));
        assert_eq!(violated(during((5, 6)), 0, 0), Some("missed write"));
        assert_eq!(violated(during((5, 6)).failed(), 1, 1), Some("unwritten value"));
        assert_eq!(violated(during((21, 22)), 1, 1), Some("unwritten value"));
    }
}

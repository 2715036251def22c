//! Range reads in transactions, and their checks.
//!
//! A read of a range returns a [`RangeCheck`] with a digest of its keys and versions. To check the read later, the
//! group *walks* over the range again, and compares the digests. This detects changed, deleted and new keys.
//!
//! **Guarantees.** A prepare or a one-group transaction passes only if each of its ranges has the same keys and
//! versions as at the read. That is enough, because all its reads are valid together at the commit. A validation takes
//! no locks, so it must also prove that no key was inserted and removed in between. Such a key leaves a tombstone or an
//! expired value above [`RangeCheck::since`], or raises the highest purged version above it.
//!
//! **Work.** A walk jumps over the runs of removed keys that the store knows. Replicas know different runs, so the work
//! of a walk and [`Tally::removed`] must never affect replicated state. A replica spreads a long walk over several
//! steps.

use crate::kv::state_machine::value::Summary;
use crate::kv::state_machine::{Command, StateMachine};
use bytes::Bytes;
use fulcrum_cluster::key::LimitError;
use fulcrum_cluster::limits::{MAX_RANGE_ROWS, MAX_TRANSACTION_BYTES};
use fulcrum_storage::{STATE_PREFIX, StorageError, Store};
use fulcrum_types::{
    Direction, Entry, KeyRange, LogPosition, ObservedRange, RangeCheck, RangeQuery, ReplicatedTime, RequestError,
    Version,
};
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// Maximum work that a read spends on the removed keys of one range, and that one step spends on the ranges of a log
/// entry. A small record counts 1.
const WORK_MAX: usize = 8_192;
/// Maximum work that one removed key counts in a read. One record must not exhaust the limit of every attempt.
const REMOVED_WORK_MAX: usize = 64;

/// Why a read or a validation of a transaction has no result.
#[derive(Debug, PartialEq, Eq)]
pub enum TransactionReadError {
    /// Storage failed.
    Storage(StorageError),
    /// The walk over a range has reached its limit of work. The next attempt gets further.
    Unfinished,
    /// The request fails with this error.
    Rejected(RequestError),
}

impl From<StorageError> for TransactionReadError {
    fn from(error: StorageError) -> Self {
        TransactionReadError::Storage(error)
    }
}

impl From<LimitError> for TransactionReadError {
    fn from(error: LimitError) -> Self {
        TransactionReadError::Rejected(error.into())
    }
}

/// A record that a walk has found.
struct RangeRecord {
    key: Bytes,
    /// The stored record. `None` if the key is deleted or its value has expired.
    stored: Option<Bytes>,
    /// For a run of removed keys, this is their highest version.
    version: Version,
    work: usize,
}

/// The sum of the records of a walk.
#[derive(Default)]
struct Tally {
    rows: usize,
    /// The sum of a hash of each row's key and version. It does not depend on the direction of the walk.
    digest: u128,
    /// No removed key of the range has a higher version. It can come from a key just outside the range.
    removed: Version,
}

impl Tally {
    fn add(&mut self, record: &RangeRecord) {
        if record.stored.is_none() {
            self.removed = self.removed.max(record.version);
            return;
        }
        self.rows += 1;
        self.digest = self.digest.wrapping_add(xxh3_128_with_seed(&record.key, record.version.0));
    }

    /// Whether the range has more rows than any read returns, so that the walk can end.
    fn is_overfull(&self) -> bool {
        self.rows > MAX_RANGE_ROWS
    }

    fn has_same_rows(&self, check: &RangeCheck) -> bool {
        !self.is_overfull() && self.digest == check.digest
    }
}

/// Limits the work that a read spends on removed keys. A read that exceeds the limit is attempted again.
///
/// Each attempt gets further, because the store remembers the runs of removed keys that a read has passed, and jumps
/// over them. It does not remember the first 4,096 units of work, or runs of less than 4 units. For 1,024 rows, this
/// repeated work stays below [`WORK_MAX`].
#[derive(Default)]
struct SkipBudget {
    spent: usize,
    /// Whether the previous record was a removed key.
    is_in_run: bool,
}

impl SkipBudget {
    fn spend(&mut self, record: &RangeRecord) -> Result<(), TransactionReadError> {
        let was_in_run = self.is_in_run;
        self.is_in_run = record.stored.is_none();

        // The first key of a run is free, because every attempt must read it.
        if was_in_run && self.is_in_run {
            self.spent += record.work.min(REMOVED_WORK_MAX);
        }
        if self.spent > WORK_MAX { Err(TransactionReadError::Unfinished) } else { Ok(()) }
    }
}

/// The walks over the ranges of the next log entry.
#[derive(Default)]
pub(super) struct EntryRanges {
    entry: LogPosition,
    walks: Vec<RangeWalk>,
    /// Number of complete walks.
    finished: usize,
}

/// The progress of a walk over one range.
struct RangeWalk {
    tally: Tally,
    /// The part of the range that the walk has not covered.
    rest: KeyRange,
}

impl EntryRanges {
    fn new(entry: LogPosition, checks: &[RangeCheck]) -> Self {
        let walks = checks.iter().map(|check| RangeWalk { tally: Tally::default(), rest: check.range.clone() });
        Self { entry, walks: walks.collect(), finished: 0 }
    }

    /// Returns the position of the first range whose rows have changed since the read.
    pub(super) fn first_changed(&self, checks: &[RangeCheck]) -> Option<usize> {
        self.walks.iter().zip(checks).position(|(walk, check)| !walk.tally.has_same_rows(check))
    }
}

impl StateMachine {
    /// Walks over a range. Values count as removed if they have expired at `now`, which must not precede the expiry
    /// clock.
    fn range_records<'a>(
        &self,
        store: &'a Store,
        range: &KeyRange,
        direction: Direction,
        now: ReplicatedTime,
    ) -> impl Iterator<Item = Result<RangeRecord, StorageError>> + use<'a> {
        self.values.walk(store, range, direction, self.expiry_clock.now()).map(move |record| {
            let record = record?;
            let key = record.key.slice(STATE_PREFIX..);
            let work = record.work();
            let Some(stored) = record.value else {
                return Ok(RangeRecord { key, stored: None, version: record.hidden, work });
            };

            let summary = Summary::decode(stored.clone())?;
            let version = summary.version.unwrap_or_default();
            let stored = if summary.live_version(now).is_some() { Some(stored) } else { None };
            Ok(RangeRecord { key, stored, version, work })
        })
    }

    /// Reads a range as of the applied position, without its intents. Adds the size of the rows to `bytes`, which is
    /// the size of the whole response.
    pub fn observe_range(
        &self,
        store: &Store,
        query: &RangeQuery,
        bytes: &mut usize,
    ) -> Result<ObservedRange, TransactionReadError> {
        let RangeQuery { range, direction, limit } = query;
        let mut tally = Tally::default();
        let mut budget = SkipBudget::default();
        let mut rows = Vec::new();
        let mut next = None;

        // Removed keys count for the tally and the budget, but yield no row.
        for record in self.range_records(store, range, *direction, self.expiry_clock.now()) {
            let record = record?;
            budget.spend(&record)?;
            tally.add(&record);
            let RangeRecord { key, stored: Some(stored), .. } = record else { continue };
            if tally.is_overfull() {
                return Err(LimitError::TooManyRows.into());
            }

            // The rows share one size limit with the rest of the response.
            let row = self.place.record(store, &key, stored)?.visible(self.expiry_clock.now());
            *bytes += key.len() + row.as_ref().map_or(0, |row| row.value.len());
            if *bytes > MAX_TRANSACTION_BYTES {
                return Err(LimitError::ReadTooLarge.into());
            }
            rows.extend(row.map(|row| (key.clone(), row)));

            // The check covers only the part of the range up to the last row.
            if tally.rows == *limit as usize {
                next = Some(direction.after(&key));
                break;
            }
        }

        // An intent commits with the version of its prepare, so a validation must look for changes from there on.
        let range = range.covered(*direction, next.as_ref());
        let applied = self.version_bases().version_at(self.position.index);
        let below_intents = self.transactions.writers_in(&range).map(|(_, prepared)| prepared.version_before());
        let since = below_intents.fold(applied, Version::min);
        Ok(ObservedRange { rows, check: RangeCheck { range, since, digest: tally.digest } })
    }

    /// Whether a range has had the same rows at all times since it was read. The caller must check for intents first.
    ///
    /// The result can be false for an unchanged range, if a key just outside of it was removed. It can also be false if
    /// the read found an intent that was aborted later.
    pub fn is_range_untouched(&self, store: &Store, check: &RangeCheck) -> Result<bool, TransactionReadError> {
        let mut tally = Tally::default();
        let mut budget = SkipBudget::default();
        for record in self.range_records(store, &check.range, Direction::Forward, self.expiry_clock.now()) {
            let record = record?;
            budget.spend(&record)?;
            tally.add(&record);
            if tally.is_overfull() {
                break;
            }
        }
        let is_provable = self.values.keeps_tombstones_above(check.since);
        Ok(is_provable && tally.has_same_rows(check) && tally.removed <= check.since)
    }

    /// Continues the walks over the ranges that the next entry checks. Returns whether they are complete. The state
    /// does not change between two calls, because the entry is applied only afterwards.
    pub(crate) fn walk_ranges(
        &mut self,
        store: &Store,
        entry: &Entry,
        command: Option<&Command>,
    ) -> Result<bool, StorageError> {
        let checks = match command {
            Some(Command::Transact { request, .. }) => &request.part.ranges,
            Some(Command::Prepare { request, .. }) => &request.part.ranges,
            _ => return Ok(true),
        };

        // Continue the walks of this entry, or begin them. Values count as expired by the time of that entry.
        let mut ranges = std::mem::take(&mut self.transactions.entry_ranges);
        if ranges.entry != entry.position {
            ranges = EntryRanges::new(entry.position, checks);
        }
        let expiry_time = self.expiry_clock.read_at(entry.position.epoch, entry.time);
        let is_complete = self.continue_walks(store, &mut ranges, expiry_time);
        self.transactions.entry_ranges = ranges;
        is_complete
    }

    /// Adds records to the tallies until the work reaches its limit. A failed read keeps the progress before it.
    fn continue_walks(
        &self,
        store: &Store,
        ranges: &mut EntryRanges,
        now: ReplicatedTime,
    ) -> Result<bool, StorageError> {
        // Each walk keeps its position in `rest`, so the next call continues there.
        let mut work = 0;
        while let Some(RangeWalk { tally, rest }) = ranges.walks.get_mut(ranges.finished) {
            for record in self.range_records(store, rest, Direction::Forward, now) {
                let record = record?;
                tally.add(&record);
                rest.start = Direction::Forward.after(&record.key);
                work += record.work;

                // A range with more rows than any read returns has changed, so the rest does not matter.
                if tally.is_overfull() {
                    break;
                }
                if work >= WORK_MAX {
                    return Ok(false);
                }
            }
            ranges.finished += 1;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::{Partitioning, locks};
    use fulcrum_test_support::encodings::Encodings;

    /// Replicas with different digests would decide a transaction differently. Routers with different keys would
    /// give one lock to two clients.
    #[test]
    fn hashes_match_the_golden_file() {
        let mut tally = Tally::default();
        for (key, version) in [("a", Version(1)), ("b", Version(2))] {
            tally.add(&RangeRecord { key: key.into(), stored: Some(Bytes::new()), version, work: 1 });
        }
        Encodings::default()
            .with_text("range digest", &tally.digest.to_string())
            .with_bytes("lock", &locks::key_of(b"lock", Partitioning::HashTag))
            .with_bytes("lock with a delimiter", &locks::key_of(b"lock", Partitioning::Delimiter(b'/')))
            .assert_golden(env!("CARGO_MANIFEST_DIR"), "hashes");
    }
}

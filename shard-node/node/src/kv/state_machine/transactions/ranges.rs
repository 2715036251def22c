//! Range reads in transactions, and their checks.
//!
//! A read returns a page of the rows that a range has in some of the group's slots. To check the read later, the group
//! *walks* over the range again, and compares the digests of the rows. This detects changed, deleted and new keys.
//! Reserved keys belong to no range.
//!
//! **Guarantees.** A prepare or a one-group transaction passes only if each of its ranges has the same keys and
//! versions as at the read. That is enough, because all its reads are valid together at the commit. A validation takes
//! no locks, so it must also prove that no key was inserted and removed in between. Such a key leaves a tombstone or an
//! expired value above [`RangeCheck::since`], or raises the highest purged version above it.
//!
//! **Work.** A walk jumps over the runs of removed keys that the store knows. Replicas know different runs, so the work
//! of a walk and [`Tally::removed`] must never affect replicated state. A replica spreads a long walk over several
//! iterations of the event loop.

use crate::kv::state_machine::value::Summary;
use crate::kv::state_machine::{Command, StateMachine};
use bytes::Bytes;
use fulcrum_cluster::key::LimitError;
use fulcrum_cluster::limits::{MAX_RANGE_PAGE_ROWS, MAX_TRANSACTION_BYTES};
use fulcrum_cluster::locks;
use fulcrum_storage::{RecordRef, STATE_PREFIX, StorageError, Store};
use fulcrum_types::{
    Direction, Entry, KeyRange, LogPosition, ObservedRange, RangeCheck, RangeQuery, ReplicatedTime, RequestError,
    RowDigest, Version,
};
use std::ops::ControlFlow::{self, Break, Continue};

/// Maximum work that a read spends on the removed keys of one range, and that one step of a check spends on all its
/// records. A small record counts 1.
const WORK_MAX: usize = 8_192;
/// Maximum number of values that one step of a check passes. The other groups of the node wait for that step.
const VALUES_PER_STEP: usize = 512;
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
struct RangeRecord<'a> {
    stored: RecordRef<'a>,
    key: &'a [u8],
    /// `None` if the key is deleted or its value has expired.
    header: Option<Summary>,
    /// For a run of removed keys, this is their highest version.
    version: Version,
}

impl<'a> RangeRecord<'a> {
    fn new(stored: RecordRef<'a>, now: ReplicatedTime) -> Result<Self, StorageError> {
        let key = &stored.key[STATE_PREFIX..];
        let header = stored.value.map(Summary::decode_header).transpose()?;
        let version = header.as_ref().and_then(|header| header.version).unwrap_or(stored.hidden);
        Ok(Self { stored, key, header: header.filter(|header| header.live_version(now).is_some()), version })
    }
}

/// The sum of the records of a walk.
#[derive(Debug, Default)]
struct Tally {
    digest: RowDigest,
    /// No removed key of the range has a higher version. It can come from a key just outside the range.
    removed: Version,
}

impl Tally {
    fn add(&mut self, record: &RangeRecord<'_>) {
        match record.header {
            Some(_) => self.digest.add_row(record.key, record.version),
            None => self.removed = self.removed.max(record.version),
        }
    }

    fn has_same_rows(&self, check: &RangeCheck) -> bool {
        self.digest == check.digest
    }
}

/// What the response to a read contains so far. All its keys and ranges share the limits.
#[derive(Debug, Default)]
pub struct ResponseSize {
    /// The size of the keys and values.
    pub bytes: usize,
    /// The values that the pages have passed, including those of other slots.
    pub values: usize,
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
    fn spend(&mut self, record: &RangeRecord<'_>) -> Result<(), TransactionReadError> {
        let was_in_run = self.is_in_run;
        self.is_in_run = record.header.is_none();

        // The first key of a run is free, because every attempt must read it.
        if was_in_run && self.is_in_run {
            self.spent += record.stored.work().min(REMOVED_WORK_MAX);
        }
        if self.spent > WORK_MAX { Err(TransactionReadError::Unfinished) } else { Ok(()) }
    }
}

/// The walks over the ranges that an entry or a validation checks.
#[derive(Debug, Default)]
pub struct RangeWalks {
    walks: Vec<RangeWalk>,
    /// Number of complete walks.
    finished: usize,
}

/// The progress of a walk over one range.
#[derive(Debug)]
struct RangeWalk {
    tally: Tally,
    /// The part of the range that the walk has not covered.
    rest: KeyRange,
}

/// The walks over the ranges of the next log entry.
#[derive(Default)]
pub(super) struct EntryRanges {
    entry: LogPosition,
    walks: RangeWalks,
}

impl EntryRanges {
    /// Returns the position of the first range whose rows have changed since the read.
    pub(super) fn first_changed(&self, checks: &[RangeCheck]) -> Option<usize> {
        self.walks.walks.iter().zip(checks).position(|(walk, check)| !walk.tally.has_same_rows(check))
    }
}

impl StateMachine {
    /// Walks over a range. Values count as removed if they have expired at `now`, which must not precede the expiry
    /// clock.
    fn visit_range<E: From<StorageError>>(
        &self,
        store: &Store,
        range: &KeyRange,
        direction: Direction,
        now: ReplicatedTime,
        mut visit: impl FnMut(&RangeRecord<'_>) -> Result<ControlFlow<()>, E>,
    ) -> Result<(), E> {
        for side in direction.order(locks::outside_reserved(range)) {
            let mut records = self.values.walk(store, &side, direction, self.expiry_clock.now());
            while records.advance()? {
                if visit(&RangeRecord::new(records.record(), now)?)?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Reads the first page of a range as of the applied position, without its intents. Adds the page to `response`.
    pub fn observe_range(
        &self,
        store: &Store,
        query: &RangeQuery,
        response: &mut ResponseSize,
    ) -> Result<ObservedRange, TransactionReadError> {
        let direction = query.direction;
        let mut budget = SkipBudget::default();
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut next = None;

        self.visit_range::<TransactionReadError>(store, &query.range, direction, self.expiry_clock.now(), |record| {
            budget.spend(record)?;
            let RangeRecord { stored, key, header: Some(header), .. } = record else { return Ok(Continue(())) };

            // The header tells whether the row fits, before a large value is read.
            let row_bytes = key.len() + if query.keys_only { 0 } else { header.length.unwrap_or(0) };
            let is_page_full = !rows.is_empty() && bytes + row_bytes > query.max_bytes as usize;
            let is_response_full =
                response.values >= MAX_RANGE_PAGE_ROWS || response.bytes + row_bytes > MAX_TRANSACTION_BYTES;
            if is_page_full || is_response_full {
                next = Some(direction.before(key));
                return Ok(Break(()));
            }

            // A parent has the keys of its child until it has settled the split.
            response.values += 1;
            if !query.slots.contains(self.ownership.slot_of(key)) {
                return Ok(Continue(()));
            }
            bytes += row_bytes;
            response.bytes += row_bytes;
            rows.push((Bytes::copy_from_slice(key), self.place.row(store, query.keys_only, key, stored, header)?));
            if rows.len() < query.limit as usize {
                return Ok(Continue(()));
            }
            next = Some(direction.after(key));
            Ok(Break(()))
        })?;

        // An intent commits with the version of its prepare, so a validation must look for changes from there on.
        let covered = query.range.covered(direction, next.as_ref());
        let applied = self.version_bases().version_at(self.position.index);
        let below_intents = self.transactions.writers_in(&covered).map(|(_, prepared)| prepared.version_before());
        let since = below_intents.fold(applied, Version::min);
        Ok(ObservedRange { rows, covered, since })
    }

    /// Continues the walks of a validation. Returns the position of the first range that has not had the same rows at
    /// all times since it was read. The caller must check for intents before each step.
    ///
    /// The state can change between two steps. Each key is then proved up to its own step, and all steps follow the
    /// start of the validation.
    ///
    /// An unchanged range can fail, if a key just outside of it was removed. It can also fail if the read found an
    /// intent that was aborted later.
    pub fn first_touched_range(
        &self,
        store: &Store,
        checks: &[RangeCheck],
        walks: &mut RangeWalks,
    ) -> Result<Option<usize>, TransactionReadError> {
        if !self.continue_walks(store, checks, walks, self.expiry_clock.now())? {
            return Err(TransactionReadError::Unfinished);
        }
        let is_untouched = |tally: &Tally, check: &RangeCheck| {
            let is_provable = self.values.keeps_tombstones_above(check.since);
            is_provable && tally.has_same_rows(check) && tally.removed <= check.since
        };
        Ok(walks.walks.iter().zip(checks).position(|(walk, check)| !is_untouched(&walk.tally, check)))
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
            ranges = EntryRanges { entry: entry.position, walks: RangeWalks::default() };
        }
        let expiry_time = self.expiry_clock.read_at(entry.position.epoch, entry.time);
        let is_complete = self.continue_walks(store, checks, &mut ranges.walks, expiry_time);
        self.transactions.entry_ranges = ranges;
        is_complete
    }

    /// Adds records to the tallies until the step reaches a limit. A failed read keeps the progress before it.
    fn continue_walks(
        &self,
        store: &Store,
        checks: &[RangeCheck],
        ranges: &mut RangeWalks,
        now: ReplicatedTime,
    ) -> Result<bool, StorageError> {
        let unbegun = checks.iter().skip(ranges.walks.len());
        ranges.walks.extend(unbegun.map(|check| RangeWalk { tally: Tally::default(), rest: check.range.clone() }));

        // Each walk keeps its position in `rest`, so the next call continues there.
        let mut work = 0;
        let mut values = 0;
        for (RangeWalk { tally, rest }, check) in ranges.walks.iter_mut().zip(checks).skip(ranges.finished) {
            let mut last_key = Vec::new();
            let mut has_ended_step = false;
            let visited = self.visit_range::<StorageError>(store, rest, Direction::Forward, now, |record| {
                has_ended_step = work >= WORK_MAX || values >= VALUES_PER_STEP;
                if has_ended_step {
                    return Ok(Break(()));
                }
                work += record.stored.work();
                values += usize::from(record.header.is_some());
                if record.header.is_none() || check.slots.contains(self.ownership.slot_of(record.key)) {
                    tally.add(record);
                }
                record.key.clone_into(&mut last_key);

                // A range with more rows than the read has changed, so the rest does not matter.
                Ok(if tally.digest.rows > check.digest.rows { Break(()) } else { Continue(()) })
            });

            // No key is empty.
            if !last_key.is_empty() {
                rest.start = Direction::Forward.after(&last_key);
            }
            visited?;
            if has_ended_step {
                return Ok(false);
            }
            ranges.finished += 1;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::Partitioning;
    use fulcrum_test_support::encodings::Encodings;

    /// Replicas with different digests would decide a transaction differently. Routers with different keys would
    /// give one lock to two clients.
    #[test]
    fn hashes_match_the_golden_file() {
        let mut digest = RowDigest::default();
        digest.add_row(b"a", Version(1));
        digest.add_row(b"b", Version(2));
        Encodings::default()
            .with_text("range digest", &digest.hash.to_string())
            .with_bytes("lock", &locks::key_of(b"lock", Partitioning::HashTag))
            .with_bytes("lock with a delimiter", &locks::key_of(b"lock", Partitioning::Delimiter(b'/')))
            .assert_golden(env!("CARGO_MANIFEST_DIR"), "hashes");
    }
}

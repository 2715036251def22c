//! Reads of the state at the applied position.

use super::StateMachine;
use super::value::Summary;
use bytes::Bytes;
use fulcrum_cluster::lock_queue;
use fulcrum_storage::{
    BYTES_PER_WORK, Reader, RecordIter, SEEK_WORK, STATE_PREFIX, Space, StateKind, StorageError, Store, state_range,
};
use fulcrum_types::{Direction, KeyRange, ReplicatedTime, ScanQuery, SlotSet, Versioned};
use xxhash_rust::xxh3::Xxh3;

/// After this many consecutive keys of other slots, a scan jumps past their partition. During a slot move, a group can
/// hold a large partition that it does not serve. Reading all of it would block the event loop.
const SEEK_AFTER: usize = 32;

/// Maximum work that one scan spends on records that it does not return. A small record counts 1.
const SKIPPED_MAX: usize = 2_048;

/// The result of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rows {
    /// Rows in the direction of the scan.
    pub rows: Vec<(Bytes, Versioned)>,
    /// The boundary at which the scan ended. `None` if it reached the end of the range.
    pub next: Option<Bytes>,
}

impl StateMachine {
    /// Returns the replicated time of the last applied entry. Reads use it to check whether a value has expired.
    #[must_use]
    pub fn time(&self) -> ReplicatedTime {
        self.applied.time
    }

    /// Makes the following reads of these keys faster.
    pub fn prefetch(&self, keys: &[Bytes]) {
        if keys.len() > 1 {
            self.cache.prefetch(keys.iter().map(|key| &key[..]));
        }
    }

    /// Returns the value of a key.
    pub fn get(&mut self, store: &Store, key: &Bytes) -> Result<Option<Versioned>, StorageError> {
        let at = self.time();
        Ok(self.read_record(store, key)?.and_then(|record| record.visible(at)))
    }

    /// Returns one page of a scan. Its first row may exceed the byte limit.
    ///
    /// If `slots` is set, it skips the keys of other slots. It ends early, even without a row, if it has skipped many
    /// records.
    pub fn scan(&self, store: &Store, scan: &ScanQuery, slots: Option<&SlotSet>) -> Result<Rows, StorageError> {
        let (direction, at) = (scan.direction, self.time());
        let walk = |range: &KeyRange| self.visible_values(store, range, direction);
        let (mut found, mut bytes, mut skipped, mut foreign) = (Rows::default(), 0, 0, 0);
        let mut records = walk(&scan.range);
        while let Some(record) = records.next().transpose()? {
            let key = record.key.slice(STATE_PREFIX..);
            skipped += record.wasted();
            match &record.value {
                None => {}
                Some(_) if lock_queue::is_hidden(&key, &scan.range) => skipped += 1,
                Some(_) if slots.is_some_and(|slots| !slots.contains(self.slot_of(&key))) => {
                    skipped += record.work() - record.wasted();
                    foreign += 1;
                    if let Some(next) = (foreign >= SEEK_AFTER).then(|| self.after_partition(&key, direction)).flatten()
                    {
                        skipped += SEEK_WORK;
                        (records, foreign) = (walk(&scan.range.rest(direction, next)), 0);
                    }
                }
                Some(stored) => {
                    let summary = Summary::decode(stored.clone())?;
                    let length = summary.length.filter(|_| !scan.keys_only).unwrap_or(0);
                    (bytes, foreign) = (bytes + key.len() + length, 0);
                    let is_too_large = bytes > scan.max_bytes as usize && !found.rows.is_empty();
                    if found.rows.len() == scan.limit as usize || is_too_large {
                        found.next = Some(direction.before(&key));
                        break;
                    }
                    let row = if scan.keys_only {
                        skipped += stored.len() / BYTES_PER_WORK;
                        let (value, expires_at_ms) = (Bytes::new(), summary.due_ms);
                        summary.current(at).map(|version| Versioned { value, version, expires_at_ms })
                    } else {
                        self.place().record(store, &key, stored.clone())?.visible(at)
                    };
                    found.rows.extend(row.map(|row| (key.clone(), row)));
                }
            }
            if skipped >= SKIPPED_MAX {
                found.next = Some(direction.after(&key));
                break;
            }
        }
        Ok(found)
    }

    /// Walks over the values of a range. Tombstones and expired values count as deleted records.
    pub(super) fn visible_values<'a>(
        &self,
        store: &'a Store,
        range: &KeyRange,
        direction: Direction,
    ) -> RecordIter<'a> {
        // Replicated time never goes back, so an expired value stays hidden.
        let at = self.time();
        let hidden_version = move |stored: &Bytes| {
            let found = Summary::decode(stored.clone()).ok()?;
            found.version.filter(|_| found.current(at).is_none())
        };
        store.visible(self.value_range(range), direction, hidden_version)
    }

    /// Returns the state keys of the values in a range.
    pub(super) fn value_range(&self, range: &KeyRange) -> KeyRange {
        let end = match &range.end[..] {
            [] => state_range(self.group, self.generation, StateKind::Value).1,
            end => self.value_key(end),
        };
        KeyRange::new(self.value_key(&range.start), end)
    }

    /// Returns the boundary after all keys that begin like `key`, up to the end of its partition key. All these keys
    /// are in one slot. Returns `None` if the whole key is the partition key.
    fn after_partition(&self, key: &[u8], direction: Direction) -> Option<Bytes> {
        let KeyRange { start, end } = KeyRange::prefix(self.limits.partitioning.partition_prefix(key)?);
        Some(if direction == Direction::Forward { end } else { start })
    }

    /// Returns a hash of the whole state, including retry table and tombstones. Replicas that applied the same entries
    /// have the same hash. This reads everything and is meant for tests and explicit checks.
    pub fn checksum(&self, store: &Store) -> Result<u64, StorageError> {
        let mut hash = Xxh3::new();
        for kind in StateKind::ALL {
            let (start, end) = state_range(self.group, self.generation, kind);
            for record in store.range(Space::State, &start, &end) {
                let (key, value) = record?;
                // Leave out group and generation, because a snapshot installs the same state under another generation.
                let own = &key[start.len() - 1..];
                hash.update(&(own.len() as u64).to_be_bytes());
                hash.update(own);
                hash.update(&(value.len() as u64).to_be_bytes());
                hash.update(&value);
            }
        }
        Ok(hash.digest())
    }
}

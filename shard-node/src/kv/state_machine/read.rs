//! Reads of the state at the applied position.

use super::value::ValueRecord;
use super::{StateMachine, damaged};
use crate::storage::{Reader, Space, StateKind, StorageError, Store, state_key, state_range};
use bytes::Bytes;
use fulcrum_types::{ReplicatedTime, SlotSet, Versioned};
use std::cell::Cell;
use xxhash_rust::xxh3::Xxh3;

/// After this many consecutive keys of other slots, a scan jumps past their partition. During a slot move, a group can
/// hold a large partition that it does not serve. Reading all of it would block the event loop.
const SEEK_AFTER: usize = 32;

/// Maximum work that one scan spends on records that it does not return. A small record counts 1.
const SKIPPED_MAX: usize = 2_048;
/// Reading this many bytes is as much work as reading a small record.
const BYTES_PER_RECORD: usize = 1_024;
/// A seek is as much work as reading this many records.
const SEEK_RECORDS: usize = 32;

/// The result of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rows {
    /// Rows in key order.
    pub rows: Vec<(Bytes, Versioned)>,
    /// The first key that the scan did not cover. `None` if it reached the end of the range.
    pub next: Option<Bytes>,
    /// The work of the scan. A small record counts 1.
    pub work: usize,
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

    /// Returns the rows from `start` (inclusive) to `end` (exclusive). An empty `end` means no end.
    ///
    /// It returns at most `limit` rows and approximately `max_bytes`. The first row may be larger. If `slots` is set,
    /// it skips the keys of other slots. It ends early, even without a row, if it has skipped many records.
    pub fn scan(
        &self,
        store: &Store,
        start: &[u8],
        end: &[u8],
        limit: usize,
        max_bytes: usize,
        slots: Option<&SlotSet>,
    ) -> Result<Rows, StorageError> {
        let (first, after) = state_range(self.group, self.generation, StateKind::Value);
        let from = state_key(self.group, self.generation, StateKind::Value, start);
        let to = if end.is_empty() {
            after
        } else {
            state_key(self.group, self.generation, StateKind::Value, end)
        };
        let (at, skipped) = (self.time(), Cell::new(0));
        let skip = |work: usize| skipped.set(skipped.get() + work);
        // Replicated time never goes back, so an expired value stays hidden.
        let is_hidden = |value: &Bytes| {
            let is_hidden = ValueRecord::decode(value.clone()).is_ok_and(|record| record.visible(at).is_none());
            skip(usize::from(is_hidden) * value.len() / BYTES_PER_RECORD);
            is_hidden
        };
        let (mut found, mut bytes, mut foreign) = (Rows::default(), 0, 0);
        let mut records = store.visible(&from, &to, is_hidden);
        while let Some(record) = records.next() {
            let (key, value) = record?;
            let key = key.slice(first.len()..);
            match value {
                None => skip(1),
                Some(value) if slots.is_some_and(|slots| !slots.contains(self.slot_of(&key))) => {
                    skip(1 + value.len() / BYTES_PER_RECORD);
                    foreign += 1;
                    if let Some(next) = (foreign >= SEEK_AFTER).then(|| self.after_partition(&key)).flatten() {
                        skip(SEEK_RECORDS);
                        (records, foreign) = (store.visible(&next, &to, is_hidden), 0);
                    }
                }
                Some(value) => {
                    let record = ValueRecord::decode(value).map_err(|e| damaged("value", e))?;
                    let Some(row) = record.visible(at) else { continue };
                    (bytes, foreign) = (bytes + key.len() + row.value.len(), 0);
                    if found.rows.len() == limit || (bytes > max_bytes && !found.rows.is_empty()) {
                        found.next = Some(key);
                        break;
                    }
                    found.rows.push((key, row));
                    continue;
                }
            }
            if skipped.get() >= SKIPPED_MAX {
                found.next = Some([&key, &[0][..]].concat().into());
                break;
            }
        }
        found.work = SEEK_RECORDS + skipped.get() + found.rows.len() + bytes / BYTES_PER_RECORD;
        Ok(found)
    }

    /// Returns the first state key after all keys that begin like `key`, up to the end of its partition key. All these
    /// keys are in one slot. Returns `None` if the whole key is the partition key.
    fn after_partition(&self, key: &[u8]) -> Option<Bytes> {
        let partition = self.limits.partitioning.partition_key(key);
        let end = partition.as_ptr_range().end.addr() - key.as_ptr().addr();
        let after = key.get(end)?.checked_add(1)?;
        Some(self.value_key(&[&key[..end], &[after]].concat()))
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

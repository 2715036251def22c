//! Reads of the state at the applied position.

use super::StateMachine;
use super::value::Summary;
use crate::storage::{Reader, SEEK_WORK, Space, StateKind, StorageError, Store, state_key, state_range};
use bytes::Bytes;
use fulcrum_types::{ReplicatedTime, SlotSet, Versioned};
use xxhash_rust::xxh3::Xxh3;

/// After this many consecutive keys of other slots, a scan jumps past their partition. During a slot move, a group can
/// hold a large partition that it does not serve. Reading all of it would block the event loop.
const SEEK_AFTER: usize = 32;

/// Maximum work that one scan spends on records that it does not return. A small record counts 1.
const SKIPPED_MAX: usize = 2_048;

/// The result of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rows {
    /// Rows in key order.
    pub rows: Vec<(Bytes, Versioned)>,
    /// The first key that the scan did not cover. `None` if it reached the end of the range.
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
        let to = if end.is_empty() { after } else { state_key(self.group, self.generation, StateKind::Value, end) };
        let at = self.time();
        // Replicated time never goes back, so an expired value stays hidden.
        let is_hidden = |stored: &Bytes| Summary::decode(stored.clone()).is_ok_and(|found| found.current(at).is_none());
        let (mut found, mut bytes, mut skipped, mut foreign) = (Rows::default(), 0, 0, 0);
        let mut records = store.visible(&from, &to, is_hidden);
        while let Some(record) = records.next().transpose()? {
            let key = record.key.slice(first.len()..);
            skipped += record.wasted();
            match &record.value {
                None => {}
                Some(_) if slots.is_some_and(|slots| !slots.contains(self.slot_of(&key))) => {
                    skipped += record.work() - record.wasted();
                    foreign += 1;
                    if let Some(next) = (foreign >= SEEK_AFTER).then(|| self.after_partition(&key)).flatten() {
                        skipped += SEEK_WORK;
                        (records, foreign) = (store.visible(&next, &to, is_hidden), 0);
                    }
                }
                Some(stored) => {
                    let length = Summary::decode(stored.clone())?.length.unwrap_or(0);
                    (bytes, foreign) = (bytes + key.len() + length, 0);
                    if found.rows.len() == limit || (bytes > max_bytes && !found.rows.is_empty()) {
                        found.next = Some(key);
                        break;
                    }
                    let row = self.place().record(store, &key, stored.clone())?.visible(at);
                    found.rows.extend(row.map(|row| (key.clone(), row)));
                }
            }
            if skipped >= SKIPPED_MAX {
                found.next = Some([&key, &[0][..]].concat().into());
                break;
            }
        }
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

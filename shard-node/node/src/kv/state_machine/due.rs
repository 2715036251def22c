//! Indexes of records by the time at which they are due. Values, transaction records and clients each have one.
//!
//! The key of an index entry is a big-endian time followed by a subject, so a scan finds the earliest entries first.
//! An index entry is only a reminder: its record may have changed since, so the sweep reads the record before it acts.
//! Each log entry sweeps a bounded number of index entries, the same number on every replica.

use super::place::Place;
use super::undecodable;
use bytes::{Buf, Bytes};
use fulcrum_storage::{Reader, STATE_PREFIX, Space, StateKind, StorageError, Store};

/// Sentinel due time for when no record is scheduled.
pub(super) const NEVER: u64 = u64::MAX;

/// Opening an index passes at most this many deleted entries. After a split, all entries can be orphaned keys.
const SKIPPED_MAX: usize = 4_096;

/// An index in the store whose keys consist of a time and a subject.
pub(super) struct DueIndex {
    place: Place,
    kind: StateKind,
    /// No entry has an earlier time. Scans start here, because the store would have to skip the deleted entries one by
    /// one until compaction removes them.
    next_ms: u64,
}

/// An entry of a [`DueIndex`].
pub(super) struct DueEntry {
    pub(super) at_ms: u64,
    /// The complete key in the store.
    pub(super) index_key: Bytes,
    /// What is due: a key, a transaction id or a client id.
    pub(super) subject: Bytes,
}

impl DueIndex {
    /// Opens an index whose earliest time is known.
    pub(super) fn starting_at(place: Place, kind: StateKind, next_ms: u64) -> Self {
        Self { place, kind, next_ms }
    }

    /// Opens an index, and reads its earliest time.
    pub(super) fn load(reader: &impl Reader, place: Place, kind: StateKind) -> Result<Self, StorageError> {
        for (skipped, record) in reader.records(Space::State, &place.key(kind, &[]), &place.end(kind)).enumerate() {
            let record = record?;
            if record.value.is_some() || skipped == SKIPPED_MAX {
                return Ok(Self { place, kind, next_ms: DueEntry::decode(record.key)?.at_ms });
            }
        }
        Ok(Self { place, kind, next_ms: NEVER })
    }

    /// A time that no entry precedes, or [`NEVER`].
    pub(super) fn next_ms(&self) -> u64 {
        self.next_ms
    }

    pub(super) fn schedule(&mut self, store: &mut Store, at_ms: u64, subject: &[u8]) {
        store.put(Space::State, self.key(at_ms, subject), Bytes::new());
        self.next_ms = self.next_ms.min(at_ms);
    }

    /// Deletes an entry, if it exists.
    pub(super) fn cancel(&self, store: &mut Store, at_ms: u64, subject: &[u8]) {
        store.delete(Space::State, self.key(at_ms, subject));
    }

    fn key(&self, at_ms: u64, subject: &[u8]) -> Bytes {
        [&self.place.prefix(self.kind)[..], &at_ms.to_be_bytes(), subject].concat().into()
    }

    /// Returns up to `limit` due entries, and moves past them. The caller must delete them from the store, or call
    /// [`DueIndex::rewind_to`].
    pub(super) fn take(&mut self, store: &Store, now_ms: u64, limit: usize) -> Result<Vec<DueEntry>, StorageError> {
        let (entries, next_ms) = self.scan(store, self.next_ms, now_ms, limit)?;
        self.next_ms = next_ms;
        Ok(entries)
    }

    /// Makes the next [`DueIndex::take`] return this entry again, and those after it.
    pub(super) fn rewind_to(&mut self, entry: &DueEntry) {
        self.next_ms = self.next_ms.min(entry.at_ms);
    }

    /// Loads and returns the entries that [`DueIndex::take`] would return. Ignores errors, because `take` reports them.
    pub(super) fn prefetch(&self, store: &Store, now_ms: u64, limit: usize) -> Vec<DueEntry> {
        self.prefetch_from(store, self.next_ms, now_ms, limit)
    }

    /// Like [`DueIndex::prefetch`], if the log entry first schedules a record at `from_ms`.
    pub(super) fn prefetch_from(&self, store: &Store, from_ms: u64, now_ms: u64, limit: usize) -> Vec<DueEntry> {
        let (entries, _) = self.scan(store, from_ms, now_ms, limit).unwrap_or_default();
        entries
    }

    /// Returns up to `limit` due entries, and the time of the entry after them.
    fn scan(
        &self,
        store: &Store,
        from_ms: u64,
        now_ms: u64,
        limit: usize,
    ) -> Result<(Vec<DueEntry>, u64), StorageError> {
        let mut entries = Vec::new();
        if from_ms > now_ms {
            return Ok((entries, from_ms));
        }

        let start = self.place.key(self.kind, &from_ms.to_be_bytes());
        for record in store.records(Space::State, &start, &self.place.end(self.kind)) {
            let record = record?;
            let entry = DueEntry::decode(record.key)?;

            // An orphaned key in the future ends the walk too. Replicas drop those at different times, which is
            // harmless because the index of values does not store its earliest time.
            if record.value.is_none() && (self.kind != StateKind::Due || entry.at_ms <= now_ms) {
                continue;
            }
            if entries.len() == limit || entry.at_ms > now_ms {
                return Ok((entries, entry.at_ms));
            }
            entries.push(entry);
        }
        Ok((entries, NEVER))
    }
}

impl DueEntry {
    fn decode(index_key: Bytes) -> Result<Self, StorageError> {
        if index_key.len() < STATE_PREFIX + size_of::<u64>() {
            return Err(undecodable("expiry index", "a key has the wrong length"));
        }
        let mut subject = index_key.slice(STATE_PREFIX..);
        let at_ms = subject.get_u64();
        Ok(Self { at_ms, index_key, subject })
    }
}

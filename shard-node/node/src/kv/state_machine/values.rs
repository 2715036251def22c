//! The keys of a group, with their values and tombstones.
//!
//! [`Values`] keeps the records in the store consistent with their cache, the data size and the index of due times.
//!
//! A record that is due in the future has an entry in that index, at that time or earlier. A write that postpones the
//! time therefore adds no entry, and the sweep moves an entry that comes too early. Renewals thus do not grow the
//! index. Until it is swept, an expired value stays stored but invisible.

mod sorted;

use super::cache::{Cache, touch};
use super::due::{DueEntry, DueIndex};
use super::limits::Limits;
use super::place::Place;
use super::tombstone_sizes::TombstoneSizes;
use super::value::{Content, LARGE_VALUE_BYTES, NO_EXPIRY, Summary, ValueRecord};
use super::{read_decoded, undecodable};
use bytes::Bytes;
use fulcrum_cluster::{Partitioning, slot_of};
use fulcrum_storage::{KeptSlots, Reader, RecordIter, Space, StateKind, StorageError, Store};
use fulcrum_types::{
    Condition, DataSize, Direction, KeyRange, ReadCheck, ReplicatedTime, SlotSet, SlotSizes, Version, WriteOp, codec,
};

/// The key of the [`TombstoneSizes`] among the records of the kind `SlotSizes`.
const TOMBSTONE_SIZES_KEY: &[u8] = b"tombstones";

/// The records of a group's keys.
pub(crate) struct Values {
    place: Place,
    cache: Cache,
    /// When values expire, and when tombstones are no longer needed.
    due: DueIndex,
    /// How long a tombstone stays.
    tombstone_ms: u64,
    /// The highest version of a purged tombstone.
    purged: Version,
    size: DataSize,
    partitioning: Partitioning,
    slot_sizes: SlotSizes,
    has_unstaged_sizes: bool,
    tombstone_sizes: TombstoneSizes,
    has_unstaged_tombstone_sizes: bool,
}

impl Values {
    pub(super) fn load(
        store: &Store,
        place: Place,
        limits: &Limits,
        size: DataSize,
        cache_bytes: usize,
    ) -> Result<Self, StorageError> {
        let due = DueIndex::load(store, place, StateKind::Due)?;
        let stored = store.get(Space::State, &place.key(StateKind::SlotSizes, &[]))?.unwrap_or_default();
        let purged = read_decoded(store, &place.key(StateKind::Purged, &[]), "purged version")?;
        let tombstone_sizes =
            read_decoded(store, &place.key(StateKind::SlotSizes, TOMBSTONE_SIZES_KEY), "sizes of tombstones")?;
        Ok(Self {
            place,
            cache: Cache::new(cache_bytes),
            due,
            tombstone_ms: limits.tombstone_ms(),
            purged: purged.unwrap_or_default(),
            size,
            partitioning: limits.partitioning,
            slot_sizes: SlotSizes::decode(&stored).map_err(|e| undecodable("sizes of slots", e))?,
            has_unstaged_sizes: false,
            tombstone_sizes: tombstone_sizes.unwrap_or_default(),
            has_unstaged_tombstone_sizes: false,
        })
    }

    pub(super) fn size(&self) -> DataSize {
        self.size
    }

    pub(super) fn tombstone_bytes(&self) -> u64 {
        self.tombstone_sizes.bytes_from(self.due.next_ms())
    }

    pub(super) fn largest_slot(&self) -> DataSize {
        self.slot_sizes.largest()
    }

    pub(super) fn due(&self) -> &DueIndex {
        &self.due
    }

    pub(super) fn resize_cache(&mut self, bytes: usize) {
        self.cache.resize(bytes);
    }

    fn value_key(&self, key: &[u8]) -> Bytes {
        self.place.key(StateKind::Value, key)
    }
}

/// Reads.
impl Values {
    /// Reads a record of the kind `Value`.
    fn read_stored(&mut self, store: &Store, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        // The cache holds an empty record for an absent key.
        if let Some(cached) = self.cache.get(key, Bytes::copy_from_slice) {
            return Ok(if cached.is_empty() { None } else { Some(cached) });
        }
        let found = store.get(Space::State, &self.value_key(key))?;
        self.cache.insert(key, found.as_deref().unwrap_or_default());
        Ok(found)
    }

    /// Reads the record of a key, without its value if that is large.
    pub(super) fn read_summary(&mut self, store: &Store, key: &[u8]) -> Result<Summary, StorageError> {
        match self.read_stored(store, key)? {
            Some(stored) => Summary::decode(stored),
            None => Ok(Summary::default()),
        }
    }

    /// Like [`Values::read_summary`], but may omit a small value too. That saves the copy of a cached record.
    pub(super) fn read_header(&mut self, store: &Store, key: &[u8]) -> Result<Summary, StorageError> {
        let decode =
            |cached: &[u8]| if cached.is_empty() { Ok(Summary::default()) } else { Summary::decode_header(cached) };
        self.cache.get(key, decode).unwrap_or_else(|| self.read_summary(store, key))
    }

    pub(super) fn read_record(&mut self, store: &Store, key: &[u8]) -> Result<Option<ValueRecord>, StorageError> {
        let stored = self.read_stored(store, key)?;
        stored.map(|stored| self.place.record(store, key, stored)).transpose()
    }

    /// Like [`Values::read_record`] for each key, but faster. Records that are not cached are read on demand.
    pub(super) fn read_records(
        &mut self,
        store: &Store,
        keys: &[Bytes],
    ) -> impl Iterator<Item = Result<Option<ValueRecord>, StorageError>> {
        let cached = if keys.len() > 1 { self.cache.get_many(keys) } else { Vec::new() };
        let mut cached = cached.into_iter();
        keys.iter().map(move |key| match cached.next().flatten() {
            Some(stored) if stored.is_empty() => Ok(None),
            Some(stored) => self.place.record(store, key, stored).map(Some),
            None => self.read_record(store, key),
        })
    }

    /// Whether a condition holds for a key with the record `found`.
    pub(super) fn holds(
        &mut self,
        store: &Store,
        key: &[u8],
        found: &Summary,
        condition: &Condition,
        now: ReplicatedTime,
    ) -> Result<bool, StorageError> {
        let current = found.live_version(now);
        Ok(match condition {
            Condition::None => true,
            Condition::Absent => current.is_none(),
            Condition::Exists => current.is_some(),
            Condition::VersionIs(version) => current == Some(*version),
            // Compare the sizes first, so that a small condition cannot cause the read of a large value.
            Condition::ValueIs(value) if found.length != Some(value.len()) => false,
            Condition::ValueIs(value) => {
                let visible = self.read_record(store, key)?.and_then(|record| record.visible(now));
                visible.is_some_and(|stored| stored.value == *value)
            }
            Condition::UnchangedSince(version) => found.version.is_none_or(|changed| changed <= *version),
        })
    }

    /// Whether a key is as a transaction has read it. It may have had a value in between, if it has no record.
    pub(super) fn is_unchanged(
        &mut self,
        store: &Store,
        read: &ReadCheck,
        now: ReplicatedTime,
    ) -> Result<bool, StorageError> {
        let found = self.read_header(store, &read.key)?;
        let exists = found.live_version(now).is_some();
        Ok(found.version.is_none_or(|version| version == read.version) && exists == read.exists)
    }

    /// Whether a key has been as a transaction has read it at all times since the read.
    pub(super) fn is_untouched(
        &mut self,
        store: &Store,
        read: &ReadCheck,
        now: ReplicatedTime,
    ) -> Result<bool, StorageError> {
        let has_record = self.read_header(store, &read.key)?.version.is_some();
        let is_provable = has_record || self.keeps_tombstones_above(read.version);
        Ok(is_provable && self.is_unchanged(store, read, now)?)
    }

    /// Whether every delete and expiry with a higher version still has its tombstone, or a later record. The age of a
    /// transaction cannot prove that, because the group's time can jump.
    pub(super) fn keeps_tombstones_above(&self, version: Version) -> bool {
        self.purged <= version
    }

    /// Walks over the values of a range. Tombstones and expired values count as deleted records. The store remembers
    /// them, so `applied_time` must never go back.
    pub(super) fn walk<'a>(
        &self,
        store: &'a Store,
        range: &KeyRange,
        direction: Direction,
        applied_time: ReplicatedTime,
    ) -> RecordIter<'a> {
        let hidden_version = move |stored: &[u8]| {
            let found = Summary::decode_header(stored).ok()?;
            if found.live_version(applied_time).is_some() { None } else { found.version }
        };
        let end = if range.end.is_empty() { self.place.end(StateKind::Value) } else { self.value_key(&range.end) };
        store.visible(KeyRange::new(self.value_key(&range.start), end), direction, hidden_version)
    }

    /// Like [`Values::prefetch`] for each write. Also loads the memory that they overwrite into the processor's cache.
    ///
    /// Returns the headers of the first writes if it has found them without the cache.
    pub(super) fn prefetch_writes<'a>(
        &mut self,
        store: &Store,
        ops: impl Iterator<Item = &'a WriteOp> + Clone,
    ) -> Vec<Summary> {
        let cached = self.cache.prefetch(ops.clone().map(|op| &op.key[..]));
        touch(store.deferred_values(self.place.group, cached.iter().flatten().copied()));

        let misses = cached.iter().filter(|location| location.is_none()).count();
        let is_mostly_missing = misses >= sorted::KEYS_MIN.max(cached.len() / 2);
        let headers =
            if is_mostly_missing { self.walk_headers(store, &Vec::from_iter(ops.clone())) } else { Vec::new() };

        // The record of a miss can evict those of later writes.
        let mut has_missed = false;
        for (op, cached) in ops.zip(cached).skip(headers.len()) {
            has_missed |= cached.is_none();
            if has_missed || matches!(op.condition, Condition::ValueIs(_)) {
                self.prefetch(store, &op.key, &op.condition);
            }
        }
        headers
    }

    /// Loads the records that a write with this condition needs. Ignores errors, because the write reports them.
    pub(super) fn prefetch(&mut self, store: &Store, key: &[u8], condition: &Condition) {
        if matches!(condition, Condition::ValueIs(value) if value.len() >= LARGE_VALUE_BYTES) {
            drop(self.read_record(store, key));
        } else if self.cache.get(key, |_| ()).is_none() {
            drop(self.read_stored(store, key));
        }
    }
}

/// Writes. Most of them take the summary of the record that they replace.
impl Values {
    /// Writes a record. Adds an entry to the due index, unless that of `replaced` is still pending and early enough.
    pub(super) fn put(
        &mut self,
        store: &mut Store,
        key: &[u8],
        replaced: &Summary,
        record: &ValueRecord,
        now: ReplicatedTime,
    ) {
        self.write_record(store, key, replaced, record);

        let due_ms = record.due_ms();
        let is_scheduled = replaced.due_ms > now.0 && replaced.due_ms <= due_ms;
        if is_scheduled || (due_ms == NO_EXPIRY && replaced.due_ms == NO_EXPIRY) {
            return;
        }

        // The entry of a deleted value would otherwise stay for its whole time to live.
        if self.is_distant(replaced.due_ms, now) {
            self.due.cancel(store, replaced.due_ms, key);
        }
        if due_ms != NO_EXPIRY {
            self.schedule(store, due_ms, key, now);
        }
    }

    /// Whether a time is later than the end of any tombstone.
    fn is_distant(&self, due_ms: u64, now: ReplicatedTime) -> bool {
        due_ms > now.0.saturating_add(self.tombstone_ms)
    }

    pub(super) fn put_tombstone(
        &mut self,
        store: &mut Store,
        key: &[u8],
        replaced: &Summary,
        version: Version,
        now: ReplicatedTime,
    ) {
        let until_ms = now.0.saturating_add(self.tombstone_ms);
        let tombstone = ValueRecord { version, content: Content::Tombstone { until_ms } };
        self.put(store, key, replaced, &tombstone, now);
    }

    /// Removes the keys of all other slots. No command reads them again, so their cached records just age.
    pub(super) fn retain(&mut self, store: &mut Store, slots: SlotSet, slots_before: usize) {
        store.retain_slots(
            self.place.group,
            self.place.generation,
            KeptSlots { partitioning: self.partitioning, slots },
        );
        self.slot_sizes.retain(&slots);
        self.size = self.slot_sizes.total();
        self.has_unstaged_sizes = true;
        self.tombstone_sizes.scale(slots.len(), slots_before);
        self.has_unstaged_tombstone_sizes = true;
    }

    /// Stores the sizes of the slots and of the tombstones, if they have changed.
    pub(super) fn stage_sizes(&mut self, store: &mut Store) {
        if std::mem::take(&mut self.has_unstaged_sizes) {
            let sizes = self.slot_sizes.as_bytes();
            store.put_encoded(self.place.prefix(StateKind::SlotSizes), &[], |to| to.extend_from_slice(sizes));
        }
        if std::mem::take(&mut self.has_unstaged_tombstone_sizes) {
            let prefix = self.place.prefix(StateKind::SlotSizes);
            store.put_encoded(prefix, TOMBSTONE_SIZES_KEY, |to| codec::put(to, &self.tombstone_sizes));
        }
    }

    fn resize(&mut self, key: &[u8], old: DataSize, new: DataSize) {
        if old != new {
            self.size.replace(old, new);
            self.slot_sizes.replace(slot_of(key, self.partitioning), old, new);
            self.has_unstaged_sizes = true;
        }
    }

    /// Postpones the expiry of the value `found`. It writes only the summary of a large value. The key's entry in the
    /// due index stays, and the sweep moves it to the new expiry.
    pub(super) fn renew(&mut self, store: &mut Store, key: &[u8], found: Summary, due_ms: u64) {
        let renewed = Summary { due_ms, ..found };
        self.write_stored(store, key, &renewed, renewed.small_value.as_deref());
    }

    /// Deletes the tombstone of a key, which then has no record.
    pub(super) fn purge(&mut self, store: &mut Store, key: &[u8], tombstone: &Summary) {
        self.resize(key, tombstone.size(key), Default::default());
        self.cache.forget(key);
        store.delete(Space::State, self.value_key(key));

        if let Some(version) = tombstone.version.filter(|version| *version > self.purged) {
            self.purged = version;
            store.put(Space::State, self.place.key(StateKind::Purged, &[]), codec::encode(&version));
        }
    }

    /// Schedules a key to be checked at `at_ms`.
    pub(super) fn schedule(&mut self, store: &mut Store, at_ms: u64, key: &[u8], now: ReplicatedTime) {
        self.due.schedule(store, at_ms, key);
        if !self.is_distant(at_ms, now) {
            self.tombstone_sizes.advance(now.0);
            self.tombstone_sizes.add(key, at_ms, self.tombstone_ms);
            self.has_unstaged_tombstone_sizes = true;
        }
    }

    /// See [`DueIndex::take`].
    pub(super) fn take_due(
        &mut self,
        store: &Store,
        now: ReplicatedTime,
        limit: usize,
    ) -> Result<Vec<DueEntry>, StorageError> {
        self.due.take(store, now.0, limit)
    }

    /// Writes the summary of a record and its large value.
    fn write_record(&mut self, store: &mut Store, key: &[u8], replaced: &Summary, record: &ValueRecord) {
        let summary = record.header();
        self.resize(key, replaced.size(key), summary.size(key));
        self.write_stored(store, key, &summary, record.value().map(|value| &value[..]));

        // A large value has a record of its own, which must go when a small value replaces it.
        if let Some(value) = record.value()
            && summary.is_large()
        {
            store.put(Space::State, self.place.key(StateKind::LargeValue, key), value.clone());
        } else if replaced.is_large() {
            store.delete(Space::State, self.place.key(StateKind::LargeValue, key));
        }
    }

    /// Writes a record of the kind `Value`.
    fn write_stored(&mut self, store: &mut Store, key: &[u8], summary: &Summary, value: Option<&[u8]>) {
        let prefix = self.place.prefix(StateKind::Value);
        self.cache.write_through(key, move |location| {
            store.put_encoded_at(prefix, key, location, |to| summary.encode(value, to))
        });
    }
}

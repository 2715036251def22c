//! Records that are due at a replicated time: values that expire and tombstones that are no longer needed.
//!
//! The due index lists times and keys. An entry only says when to look at a key: the key's record decides what is due.
//! A record that is due in the future has an entry at that time or earlier. A write that postpones the time therefore
//! adds no entry, and the sweep moves an entry that comes too early. Renewals thus do not grow the index.
//!
//! Each log entry sweeps a bounded number of due records, the same number on every replica. Until it is swept, an
//! expired value stays stored but invisible.

use super::place::Place;
use super::value::{Content, Summary, ValueRecord};
use super::{Moment, StateMachine, damaged};
use bytes::{Buf, Bytes};
use fulcrum_storage::{Reader, STATE_PREFIX, Space, StateKind, StorageError, Store, state_key, state_range};
use fulcrum_types::{ReplicatedTime, Version};

/// Sentinel due time for when no record is scheduled.
pub(super) const NEVER: u64 = u64::MAX;

/// Shortest and longest delay of an expiry whose slot is moving, in milliseconds. Only the group that serves a slot may
/// remove an expired value, because a watch must see the expiry once.
const POSTPONE_MS: (u64, u64) = (500, 10_000);

impl StateMachine {
    /// Returns the time at which the next record is due, if there is one.
    #[must_use]
    pub fn next_due(&self) -> Option<ReplicatedTime> {
        (self.next_due_ms != NEVER).then_some(ReplicatedTime(self.next_due_ms))
    }

    /// Schedules a key to be checked at `at_ms`.
    pub(super) fn schedule(&mut self, store: &mut Store, at_ms: u64, key: &[u8]) {
        let mut own = Vec::with_capacity(8 + key.len());
        own.extend_from_slice(&at_ms.to_be_bytes());
        own.extend_from_slice(key);
        let key = state_key(self.group, self.generation, StateKind::Due, &own);
        store.put(Space::State, key, Bytes::new());
        self.next_due_ms = self.next_due_ms.min(at_ms);
    }

    /// Schedules a record that replaces the record `replaced`, unless the entry of `replaced` comes in time for it. A
    /// `due_ms` of 0 means never.
    pub(super) fn schedule_unless_earlier(
        &mut self,
        store: &mut Store,
        key: &[u8],
        replaced: &Summary,
        due_ms: u64,
        now: ReplicatedTime,
    ) {
        let has_entry = replaced.due_ms > now.0 && replaced.due_ms <= due_ms;
        if due_ms != 0 && !has_entry {
            self.schedule(store, due_ms, key);
        }
    }

    /// Handles up to `most` records that are due at `now`.
    pub(super) fn sweep_due(&mut self, store: &mut Store, moment: Moment, most: usize) -> Result<(), StorageError> {
        let now = moment.time;
        if self.next_due_ms > now.0 {
            return Ok(());
        }
        let Due { entries, next_ms } = due(store, self.place(), StateKind::Due, self.next_due_ms, now, most)?;
        self.next_due_ms = next_ms;
        for entry in entries {
            store.delete(Space::State, entry.index_key.clone());
            self.handle_due(store, moment, entry)?;
        }
        Ok(())
    }

    fn handle_due(&mut self, store: &mut Store, moment: Moment, entry: DueEntry) -> Result<(), StorageError> {
        let (key, now) = (entry.own, moment.time);
        let found = self.read_summary(store, &key)?;
        let is_served = self.serves_keys([&key].into_iter());
        match found.expired(now) {
            Some(_) if !is_served && self.is_moving(&key) => {
                let delay = (now.0 - found.due_ms).clamp(POSTPONE_MS.0, POSTPONE_MS.1);
                let until = ReplicatedTime(now.0.saturating_add(delay));
                self.schedule(store, until.0, &key);
                self.note_postponed(store, until);
            }
            Some(_) if !is_served => {}
            // The intent may be an increment, which precedes this expiry if it commits. Watches must see that order, so
            // the resolve schedules the key again.
            Some(_) if self.has_intent(&key) && found.is_counter() => {}
            // When an expired value is removed, its tombstone keeps the value's version. A reader therefore sees an
            // absent key with that version both before and after the removal.
            Some(version) => {
                self.touch(store, &key, Some(version), moment.version);
                self.bury(store, &key, &found, version, now);
                self.annotation.expired.push((key, version));
            }
            None if found.is_due_tombstone(now) => self.delete_record(store, &key, &found),
            None if found.due_ms > now.0 => self.schedule(store, found.due_ms, &key),
            None => {}
        }
        Ok(())
    }

    /// Replaces the record `replaced` with a tombstone.
    pub(super) fn bury(
        &mut self,
        store: &mut Store,
        key: &Bytes,
        replaced: &Summary,
        version: Version,
        now: ReplicatedTime,
    ) {
        let until_ms = now.0.saturating_add(self.limits.tombstone_ms());
        let tombstone = ValueRecord { version, content: Content::Tombstone { until_ms } };
        self.write_record(store, key, replaced, &tombstone);
        self.schedule_unless_earlier(store, key, replaced, until_ms, now);
    }
}

/// The entries of a time-ordered index that are due.
pub(super) struct Due {
    pub(super) entries: Vec<DueEntry>,
    /// Time of the next entry, or [`NEVER`] if there is none.
    pub(super) next_ms: u64,
}

/// An entry of a time-ordered index.
pub(super) struct DueEntry {
    pub(super) at_ms: u64,
    /// The complete index key, including its prefix and the time.
    pub(super) index_key: Bytes,
    /// The part of the key after the time.
    pub(super) own: Bytes,
}

/// Returns up to `most` entries that are due at `now`. The index must have no live entries before `from_ms`. The scan
/// starts at `from_ms` to avoid earlier deleted entries. The storage engine would have to skip these one by one until
/// compaction removes them.
pub(super) fn due(
    reader: &impl Reader,
    place: Place,
    kind: StateKind,
    from_ms: u64,
    now: ReplicatedTime,
    most: usize,
) -> Result<Due, StorageError> {
    let start = state_key(place.group, place.generation, kind, &from_ms.to_be_bytes());
    let (_, end) = state_range(place.group, place.generation, kind);
    let mut due = Due { entries: Vec::new(), next_ms: NEVER };
    for record in reader.range(Space::State, &start, &end) {
        let (index_key, _) = record?;
        let (at_ms, own) = split(&index_key)?;
        if due.entries.len() == most || at_ms > now.0 {
            due.next_ms = at_ms;
            break;
        }
        due.entries.push(DueEntry { at_ms, index_key, own });
    }
    Ok(due)
}

/// Returns the earliest time in an index.
pub(super) fn first_due(reader: &impl Reader, place: Place, kind: StateKind) -> Result<u64, StorageError> {
    let (start, end) = state_range(place.group, place.generation, kind);
    match reader.range(Space::State, &start, &end).next() {
        Some(record) => Ok(split(&record?.0)?.0),
        None => Ok(NEVER),
    }
}

/// Splits an index key into its time and the rest.
fn split(index_key: &Bytes) -> Result<(u64, Bytes), StorageError> {
    if index_key.len() < STATE_PREFIX + 8 {
        return Err(damaged("expiry index", "a key has the wrong length"));
    }
    let mut own = index_key.slice(STATE_PREFIX..);
    Ok((own.get_u64(), own))
}

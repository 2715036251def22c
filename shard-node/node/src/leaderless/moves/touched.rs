//! The index of the objects and marks that have changed since a move began. Only the first replica keeps one.

use super::page::{position, slot_of, split_position};
use crate::kv::state_machine::{TOUCHED_PREFIX, touched_end, touched_key};
use bytes::{Buf, Bytes};
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::leaderless::Table;
use fulcrum_storage::{
    Fetch, Generation, Reader, STATE_PREFIX, Space, StateKind, StorageError, Store, state_key, state_range,
};
use fulcrum_types::{Epoch, GroupId, Index, LogPosition, Slot, SlotSet, Version};

/// Prefix of the entries that map a key to the number of its last change. No slot has this number.
const BY_KEY: &[u8] = &[0xff, 0xff];

/// Lists each changed record, by its [`position`], under its slot and the number of its last change.
pub(in crate::leaderless) struct TouchedKeys {
    group: GroupId,
    generation: Generation,
    /// The slots whose changes are listed.
    slots: Option<Box<SlotSet>>,
    /// The number of the last change.
    changes: u64,
    /// Where the deletion of an old index continues. `None` if the store has no entries.
    leftovers: Option<Bytes>,
    /// The reads of that deletion.
    fetch: Fetch,
}

/// An entry of the index.
pub(super) struct TouchedKey {
    /// The position in the index: the slot, the number of the change, and the key.
    pub(super) cursor: Bytes,
    pub(super) table: Table,
    pub(super) key: Bytes,
}

impl TouchedKeys {
    pub(in crate::leaderless) fn new(group: GroupId, generation: Generation) -> Self {
        Self { group, generation, slots: None, changes: 0, leftovers: Some(Bytes::new()), fetch: Fetch::default() }
    }

    /// Starts to list the changes of `slots`, with numbers above `floor`. Entries of an earlier move may remain. They
    /// only cause needless copies.
    pub(super) fn begin(&mut self, slots: SlotSet, floor: u64) {
        self.slots = Some(Box::new(slots));
        self.leftovers = Some(Bytes::new());
        self.changes = self.changes.max(floor);
    }

    /// The position of the last change. This index is the log of the move, and no failover gives it a second epoch.
    pub(super) fn last_position(&self) -> LogPosition {
        LogPosition::new(Epoch::ZERO, Index(self.changes))
    }

    /// The version of the last change, as [`Self::of_slot`] takes it.
    pub(super) fn last_version(&self) -> Version {
        Version(self.changes)
    }

    /// Lists a changed record if its slot is moving away.
    pub(in crate::leaderless) fn touch(&mut self, store: &mut Store, keyspace: &Keyspace, table: Table, key: &[u8]) {
        let Some(slots) = &self.slots else { return };
        let slot = slot_of(keyspace, table, key);
        if !slots.contains(slot) {
            return;
        }
        let key = &position(table, key)[..];

        // If the read fails, the old entry stays and causes a needless copy.
        if let Ok(Some(previous)) = self.entry_of(store, slot, key) {
            store.delete(Space::State, previous);
        }

        self.changes += 1;
        let listed = touched_key(slot, self.last_version(), key);
        let change = self.changes.to_be_bytes();
        store.put(Space::State, self.key(&listed), Bytes::new());
        store.put(Space::State, self.key(&[BY_KEY, key].concat()), Bytes::copy_from_slice(&change));
    }

    /// Reads the entry that a change of this object will replace, so that an attempt covers it.
    pub(in crate::leaderless) fn prefetch(&self, store: &Store, keyspace: &Keyspace, key: &[u8]) {
        let Some(slots) = &self.slots else { return };
        let slot = slot_of(keyspace, Table::Objects, key);
        if slots.contains(slot) {
            drop(self.entry_of(store, slot, &position(Table::Objects, key)));
        }
    }

    /// Where the last change of `key` was listed.
    fn entry_of(&self, store: &Store, slot: Slot, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let change = store.get(Space::State, &self.key(&[BY_KEY, key].concat()))?;
        let change = change.and_then(|mut change| change.try_get_u64().ok());
        Ok(change.map(|change| self.key(&touched_key(slot, Version(change), key))))
    }

    /// Whether [`Self::of_slot`] returns `key`. After an earlier move, only one of its two entries may be left.
    pub(super) fn lists(&self, store: &Store, slot: Slot, key: &[u8]) -> Result<bool, StorageError> {
        let Some(entry) = self.entry_of(store, slot, key)? else {
            return Ok(false);
        };
        Ok(store.get(Space::State, &entry)?.is_some())
    }

    /// Returns the entries of `slot` whose changes are in `after + 1..=through`, from the cursor `start` on.
    pub(super) fn of_slot<'a>(
        &self,
        store: &'a Store,
        slot: Slot,
        (after, through): (Version, Version),
        start: &[u8],
    ) -> impl Iterator<Item = Result<TouchedKey, StorageError>> + use<'a> {
        let first = touched_end(slot, after);
        let end = touched_end(slot, through);
        let start = start.max(&first[..]).min(&end[..]);

        let records = store.range(Space::State, &self.key(start), &self.key(&end));
        records.map(|record| {
            let cursor = record?.0.slice(STATE_PREFIX..);
            let (table, key) = split_position(&cursor.slice(TOUCHED_PREFIX.min(cursor.len())..));
            Ok(TouchedKey { cursor, table, key })
        })
    }

    /// Stops listing changes, and deletes at most `limit` entries.
    pub(super) fn tidy(&mut self, store: &mut Store, limit: usize) -> Result<(), StorageError> {
        self.slots = None;
        let start = match &self.leftovers {
            Some(start) if !self.fetch.is_pending() => self.key(start),
            _ => return Ok(()),
        };

        // If the read needs the disk, a later tick repeats it.
        let (_, end) = state_range(self.group, self.generation, StateKind::Touched);
        let read = || store.range(Space::State, &start, &end).take(limit).collect::<Result<Vec<_>, _>>();
        let Some(records) = self.fetch.attempt(read) else {
            return Ok(());
        };

        self.leftovers = None;
        for (listed, _) in records? {
            self.leftovers = Some(listed.slice(STATE_PREFIX..));
            store.delete(Space::State, listed);
        }
        Ok(())
    }

    fn key(&self, cursor: &[u8]) -> Bytes {
        state_key(self.group, self.generation, StateKind::Touched, cursor)
    }
}

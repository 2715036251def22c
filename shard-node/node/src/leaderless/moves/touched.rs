//! The index of the records that have changed at the source since a slot move began.
//!
//! Clients keep writing while a move copies the records, so the move must later copy the changes too. A leaderless
//! group has no log to read them from. The replica that serves the move therefore numbers its changes, and lists each
//! changed record under its last number. A record is an object (the state of a key) or a mark (of an applied request).
//!
//! Each changed record has two entries of the kind [`StateKind::Touched`]:
//!
//! | entry | key | value | purpose |
//! | --- | --- | --- | --- |
//! | listing | slot, change number, record id | empty | finds the changes of a slot, in order |
//! | pointer | [`POINTER_PREFIX`], record id | change number | finds the listing that the next change replaces |
//!
//! A [`record_id`] is the record's table and key. A surplus listing is harmless: it only causes a needless copy.

use super::page::{record_id, slot_of, split_record_id};
use crate::kv::state_machine::{TOUCHED_PREFIX, touched_end, touched_key};
use bytes::{Buf, Bytes};
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::leaderless::Table;
use fulcrum_storage::{
    Fetch, Generation, Reader, STATE_PREFIX, Space, StateKind, StorageError, Store, state_key, state_range,
};
use fulcrum_types::{Epoch, GroupId, Index, LogPosition, Slot, SlotSet, Version};

/// The first bytes of a pointer's key. No slot has this number, so pointers sort after all listings.
const POINTER_PREFIX: &[u8] = &[0xff, 0xff];

/// The index of one replica. Its entries are in the store.
pub(in crate::leaderless) struct TouchedKeys {
    group: GroupId,
    generation: Generation,
    /// The slots whose changes are listed. `None` between moves.
    moving_slots: Option<Box<SlotSet>>,
    last_change: ChangeNumber,
    cleanup: Cleanup,
    /// Loads the entries that the cleanup deletes next.
    cleanup_fetch: Fetch,
}

/// The place of a change among all changes that one replica has listed.
///
/// The move protocol is shared with the ordered modes, which identify a change by its log position and its version. A
/// change number stands in for both.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ChangeNumber(pub(super) u64);

impl ChangeNumber {
    /// The stand-in for a log position. A leaderless group has no failovers, so the epoch is constant.
    pub(super) fn as_position(self) -> LogPosition {
        LogPosition::new(Epoch::ZERO, Index(self.0))
    }

    /// The stand-in for a version, by which the move protocol selects changes.
    pub(super) fn as_version(self) -> Version {
        Version(self.0)
    }
}

/// How far the entries of past moves are deleted.
enum Cleanup {
    /// The store may hold entries anywhere in the index.
    NotStarted,
    /// The entries up to this cursor are deleted.
    Reached(Bytes),
    Finished,
}

/// A decoded listing.
pub(super) struct TouchedKey {
    /// The key of the listing. A later read can continue here.
    pub(super) cursor: Bytes,
    pub(super) table: Table,
    /// The key of the changed record in `table`.
    pub(super) key: Bytes,
}

/// The change numbers above `after`, up to and including `through`. The steps of a move carry them as versions.
#[derive(Clone, Copy)]
pub(super) struct ChangeRange {
    pub(super) after: Version,
    pub(super) through: Version,
}

impl TouchedKeys {
    pub(in crate::leaderless) fn new(group: GroupId, generation: Generation) -> Self {
        Self {
            group,
            generation,
            moving_slots: None,
            last_change: ChangeNumber(0),
            // A move before the restart may have left entries.
            cleanup: Cleanup::NotStarted,
            cleanup_fetch: Fetch::default(),
        }
    }

    /// Starts to list the changes of `slots`. Entries of an earlier move may remain.
    pub(super) fn start_listing(&mut self, slots: SlotSet, numbers_above: ChangeNumber) {
        self.moving_slots = Some(Box::new(slots));
        self.cleanup = Cleanup::NotStarted;
        self.last_change = self.last_change.max(numbers_above);
    }

    /// Stops listing changes. The entries stay until [`Self::delete_entries`] has removed them.
    pub(super) fn stop_listing(&mut self) {
        self.moving_slots = None;
    }

    pub(super) fn last_change(&self) -> ChangeNumber {
        self.last_change
    }

    /// Lists a changed record if its slot is moving away.
    pub(in crate::leaderless) fn touch(&mut self, store: &mut Store, keyspace: &Keyspace, table: Table, key: &[u8]) {
        let Some(slot) = self.moving_slot_of(keyspace, table, key) else { return };
        let id = record_id(table, key);

        // A failed read only leaves a surplus listing.
        if let Ok(Some(previous)) = self.follow_pointer(store, slot, &id) {
            store.delete(Space::State, previous);
        }

        self.last_change.0 += 1;
        store.put(Space::State, self.listing_key(slot, self.last_change, &id), Bytes::new());
        store.put(Space::State, self.pointer_key(&id), Bytes::copy_from_slice(&self.last_change.0.to_be_bytes()));
    }

    /// Loads the pointer of an object into memory, so that [`Self::touch`] does not wait for the disk.
    pub(in crate::leaderless) fn prefetch(&self, store: &Store, keyspace: &Keyspace, key: &[u8]) {
        if let Some(slot) = self.moving_slot_of(keyspace, Table::Objects, key) {
            // The result does not matter, because `touch` repeats the read.
            drop(self.follow_pointer(store, slot, &record_id(Table::Objects, key)));
        }
    }

    /// Returns the slot of a record, if that slot is moving away.
    fn moving_slot_of(&self, keyspace: &Keyspace, table: Table, key: &[u8]) -> Option<Slot> {
        let moving_slots = self.moving_slots.as_ref()?;
        let slot = slot_of(keyspace, table, key);
        moving_slots.contains(slot).then_some(slot)
    }

    /// Reads the pointer of the record `id`. Returns the store key of the listing that it points to.
    fn follow_pointer(&self, store: &Store, slot: Slot, id: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let Some(mut pointer) = store.get(Space::State, &self.pointer_key(id))? else { return Ok(None) };
        let Ok(change) = pointer.try_get_u64() else { return Ok(None) };
        Ok(Some(self.listing_key(slot, ChangeNumber(change), id)))
    }

    /// Whether the record `id` has a listing. Its pointer is no proof, because a cleanup deletes the listings first.
    pub(super) fn is_listed(&self, store: &Store, slot: Slot, id: &[u8]) -> Result<bool, StorageError> {
        let Some(listing) = self.follow_pointer(store, slot, id)? else { return Ok(false) };
        Ok(store.get(Space::State, &listing)?.is_some())
    }

    /// Returns the listings of `slot` within `changes`, from the cursor `start` on.
    pub(super) fn of_slot<'a>(
        &self,
        store: &'a Store,
        slot: Slot,
        changes: ChangeRange,
        start: &[u8],
    ) -> impl Iterator<Item = Result<TouchedKey, StorageError>> + use<'a> {
        // The end of the entries of `after` is the first key above them.
        let first = touched_end(slot, changes.after);
        let end = touched_end(slot, changes.through);
        let start = start.max(&first[..]).min(&end[..]);

        let records = store.range(Space::State, &self.store_key(start), &self.store_key(&end));
        records.map(|record| {
            let (listing, _) = record?;
            let cursor = listing.slice(STATE_PREFIX..);
            let (table, key) = split_record_id(&cursor.slice(TOUCHED_PREFIX.min(cursor.len())..));
            Ok(TouchedKey { cursor, table, key })
        })
    }

    /// Deletes up to `limit` entries of past moves. If they are not in memory, it loads them for a later call.
    pub(super) fn delete_entries(&mut self, store: &mut Store, limit: usize) -> Result<(), StorageError> {
        let cursor: &[u8] = match &self.cleanup {
            Cleanup::NotStarted => &[],
            Cleanup::Reached(cursor) => &cursor[..],
            Cleanup::Finished => return Ok(()),
        };
        if self.cleanup_fetch.is_pending() {
            return Ok(());
        }

        // Read the next entries, without waiting for the disk.
        let start = self.store_key(cursor);
        let (_, end) = state_range(self.group, self.generation, StateKind::Touched);
        let read = || store.range(Space::State, &start, &end).take(limit).collect::<Result<Vec<_>, _>>();
        let Some(entries) = self.cleanup_fetch.attempt(read) else { return Ok(()) };

        // The cleanup continues only while it finds entries.
        let entries = entries?;
        self.cleanup = match entries.last() {
            Some((last_key, _)) => Cleanup::Reached(last_key.slice(STATE_PREFIX..)),
            None => Cleanup::Finished,
        };
        for (store_key, _) in entries {
            store.delete(Space::State, store_key);
        }
        Ok(())
    }

    fn listing_key(&self, slot: Slot, change: ChangeNumber, id: &[u8]) -> Bytes {
        self.store_key(&touched_key(slot, change.as_version(), id))
    }

    fn pointer_key(&self, id: &[u8]) -> Bytes {
        self.store_key(&[POINTER_PREFIX, id].concat())
    }

    /// Turns a key within the index into a key of the store.
    fn store_key(&self, cursor: &[u8]) -> Bytes {
        state_key(self.group, self.generation, StateKind::Touched, cursor)
    }
}

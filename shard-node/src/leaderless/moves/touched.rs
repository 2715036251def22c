//! The index of the objects that have changed since the source began a move. Only the first replica keeps one.

use crate::storage::{Generation, Reader, STATE_PREFIX, Space, StateKind, StorageError, Store, state_key, state_range};
use bytes::{Buf, Bytes};
use fulcrum_common::keyspace::Keyspace;
use fulcrum_types::{GroupId, Slot, SlotSet};

/// Maps the slot and the key of each changed object to the number of its last change.
pub(in crate::leaderless) struct TouchedKeys {
    group: GroupId,
    generation: Generation,
    /// The slots whose changes are listed.
    slots: Option<Box<SlotSet>>,
    /// The number of the last change.
    pub(super) changes: u64,
    /// Where the deletion of an old index continues. `None` if the store has no entries.
    leftovers: Option<Bytes>,
}

/// An entry of the index.
pub(super) struct Touched {
    /// The position in the index: the slot, then the key.
    pub(super) cursor: Bytes,
    pub(super) key: Bytes,
    pub(super) change: u64,
}

impl TouchedKeys {
    pub(in crate::leaderless) fn new(group: GroupId, generation: Generation) -> Self {
        Self {
            group,
            generation,
            slots: None,
            changes: 0,
            leftovers: Some(Bytes::new()),
        }
    }

    /// Starts to list the changes of `slots`, with numbers above `floor`. Entries of an earlier move may remain. They
    /// only cause needless copies.
    pub(super) fn begin(&mut self, slots: SlotSet, floor: u64) {
        (self.slots, self.leftovers) = (Some(Box::new(slots)), Some(Bytes::new()));
        self.changes = self.changes.max(floor);
    }

    /// Lists a changed object if its slot is moving away.
    pub(in crate::leaderless) fn touch(&mut self, store: &mut Store, keyspace: &Keyspace, key: &[u8]) {
        let Some(slots) = &self.slots else { return };
        let slot = keyspace.slot_of(key);
        if slots.contains(slot) {
            self.changes += 1;
            let listed = self.key(&[&slot.0.to_be_bytes(), key].concat());
            store.put(
                Space::State,
                listed,
                Bytes::copy_from_slice(&self.changes.to_be_bytes()),
            );
        }
    }

    /// Returns the entries of `slot` from the cursor `start` on.
    pub(super) fn of_slot<'a>(
        &self,
        store: &'a Store,
        slot: Slot,
        start: &[u8],
    ) -> impl Iterator<Item = Result<Touched, StorageError>> + use<'a> {
        let (first, end) = (slot.0.to_be_bytes(), (slot.0 + 1).to_be_bytes());
        let start = start.clamp(&first[..], &end[..]);
        let records = store.range(Space::State, &self.key(start), &self.key(&end));
        records.map(move |record| {
            let (listed, mut change) = record?;
            Ok(Touched {
                cursor: listed.slice(STATE_PREFIX..),
                key: listed.slice(STATE_PREFIX + first.len()..),
                change: change.try_get_u64().unwrap_or(u64::MAX),
            })
        })
    }

    /// Stops listing changes, and deletes at most `most` entries.
    pub(super) fn tidy(&mut self, store: &mut Store, most: usize) -> Result<(), StorageError> {
        self.slots = None;
        let Some(start) = self.leftovers.take() else {
            return Ok(());
        };
        let (_, end) = state_range(self.group, self.generation, StateKind::Touched);
        let records = store.range(Space::State, &self.key(&start), &end).take(most);
        for (listed, _) in records.collect::<Result<Vec<_>, _>>()? {
            self.leftovers = Some(listed.slice(STATE_PREFIX..));
            store.delete(Space::State, listed);
        }
        Ok(())
    }

    fn key(&self, cursor: &[u8]) -> Bytes {
        state_key(self.group, self.generation, StateKind::Touched, cursor)
    }
}

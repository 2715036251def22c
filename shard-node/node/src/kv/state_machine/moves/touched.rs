//! The `Touched` index: the keys that have changed at the source since a move began, by slot and version.
//!
//! The copy of a move reads the values while clients keep writing. Later passes read this index to catch up.
//!
//! | key | value |
//! | --- | --- |
//! | slot, version of the change, key | [`CREATED`] if the change created the key, otherwise empty |
//! | [`RENEWED`], key | the version under which the key's last renewal is listed |
//!
//! A renewal extends the expiry of a value and keeps its version, so it needs the second kind of entry.

use super::Moves;
use super::ownership::Task;
use crate::kv::state_machine::read_decoded;
use bytes::Bytes;
use fulcrum_storage::{Reader, Space, StateKind, StorageError, Store};
use fulcrum_types::{Slot, Version, codec};

/// The value of an entry in the `Touched` index if the change created the key. Other entries are empty.
const CREATED: &[u8] = &[1];

/// The first bytes of the keys in the `Touched` index that hold where a key's last renewal is listed. No slot has this
/// number.
const RENEWED: [u8; 2] = [u8::MAX, u8::MAX - 1];

/// Length of the slot and the version at the start of a key in the `Touched` index.
pub(crate) const TOUCHED_PREFIX: usize = 2 + 8;

/// The key of a change in the `Touched` index.
pub(crate) fn touched_key(slot: Slot, version: Version, key: &[u8]) -> Vec<u8> {
    [&slot.0.to_be_bytes()[..], &version.0.to_be_bytes(), key].concat()
}

/// The first key in the `Touched` index after the changes of `slot` up to the version `through`.
pub(crate) fn touched_end(slot: Slot, through: Version) -> Vec<u8> {
    touched_key(slot, Version(through.0.saturating_add(1)), &[])
}

impl Moves {
    /// Whether the write with `version` created `key` during the current move.
    pub(super) fn is_created(&self, store: &Store, key: &[u8], version: Version) -> Result<bool, StorageError> {
        let mark = store.get(Space::State, &self.index_key(self.slot_of(key), version, key))?;
        Ok(mark.is_some_and(|mark| mark == CREATED))
    }

    fn index_key(&self, slot: Slot, version: Version, key: &[u8]) -> Bytes {
        self.place.key(StateKind::Touched, &touched_key(slot, version, key))
    }

    /// Lists a changed key under `version` if its slot is moving away. `previous` is the version of the replaced
    /// record. The key's entry under that version is removed, so that the index does not grow with every write.
    pub(crate) fn touch(&self, store: &mut Store, key: &[u8], previous: Option<Version>, version: Version) {
        let Task::Source(outgoing) = &self.ownership.task else {
            return;
        };
        let slot = self.slot_of(key);
        if !outgoing.moving.contains(slot) {
            return;
        }

        // Only a change during this move has an entry to remove.
        let begun = self.ownership.bases.version_at(outgoing.begun.index);
        if let Some(previous) = previous
            && previous > begun
        {
            store.delete(Space::State, self.index_key(slot, previous, key));
        }

        let mark = if previous.is_none() { CREATED } else { &[] };
        store.put(Space::State, self.index_key(slot, version, key), Bytes::from_static(mark));
    }

    /// Like [`Moves::touch`], for a renewal by the entry with `version`. The record keeps its older version, so
    /// the index itself must store where the previous renewal is listed.
    pub(crate) fn touch_renewed(&self, store: &mut Store, key: &[u8], version: Version) -> Result<(), StorageError> {
        if let Some((renewal_key, previous)) = self.last_renewal(store, key)? {
            self.touch(store, key, Some(previous), version);
            store.put(Space::State, renewal_key, codec::encode(&version));
        }
        Ok(())
    }

    /// Returns where the index stores the previous renewal of a key that is moving away, and its version.
    pub(crate) fn last_renewal(&self, store: &Store, key: &[u8]) -> Result<Option<(Bytes, Version)>, StorageError> {
        if !self.is_source() || !self.is_moving(key) {
            return Ok(None);
        }
        let renewal_key = self.place.key(StateKind::Touched, &[&RENEWED[..], key].concat());
        let previous = read_decoded(store, &renewal_key, "renewed key")?;
        Ok(Some((renewal_key, previous.unwrap_or_default())))
    }
}

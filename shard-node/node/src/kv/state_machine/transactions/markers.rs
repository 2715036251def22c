//! Transaction markers in slot moves.
//!
//! A repeated commit or a lookup goes to the current owner of the transaction's keys. That group must know how the
//! transaction ended at the previous owner, or the transaction could run twice. Records do not name their slots, so a
//! move copies all markers and decisions of the source. The destination keeps them apart from its own records, because
//! it can be a participant of the same transaction.

use super::Moment;
use super::keys::id_key;
use super::record::{Committed, TransactionRecord};
use crate::kv::state_machine::{StateMachine, read_decoded};
use bytes::Bytes;
use fulcrum_storage::{Space, StateKind, StorageError, Store, state_key};
use fulcrum_types::codec;
use fulcrum_types::{SlotSet, TransactionId};
use serde::{Deserialize, Deserializer, Serialize};

/// How a transaction ended in a group. The record is never `Prepared`.
#[derive(Serialize, Deserialize)]
pub(in crate::kv::state_machine) struct Marker {
    id: TransactionId,
    #[serde(deserialize_with = "ended")]
    record: TransactionRecord,
}

impl Marker {
    fn of(id: TransactionId, record: TransactionRecord) -> Option<Self> {
        (!matches!(record, TransactionRecord::Prepared(_))).then_some(Self { id, record })
    }
}

fn ended<'de, D: Deserializer<'de>>(from: D) -> Result<TransactionRecord, D::Error> {
    codec::checked(from, |record| !matches!(record, TransactionRecord::Prepared(_)))
}

/// Of two imported markers of one transaction, the group keeps the one with the higher rank.
fn rank(record: &TransactionRecord) -> u8 {
    match record {
        TransactionRecord::Committed(_) => 2,
        TransactionRecord::Resolved { .. } => 1,
        _ => 0,
    }
}

impl StateMachine {
    /// Reads the record that [`StateMachine::import_marker`] needs.
    pub(in crate::kv::state_machine) fn prefetch_marker(&self, store: &Store, marker: &Marker) {
        drop(self.imported(store, marker.id));
    }

    fn imported_key(&self, id: TransactionId) -> Bytes {
        state_key(self.group, self.generation, StateKind::ImportedMarker, &id_key(id))
    }

    pub(super) fn imported(&self, store: &Store, id: TransactionId) -> Result<Option<TransactionRecord>, StorageError> {
        if !self.has_moved() {
            return Ok(None);
        }
        read_decoded(store, &self.imported_key(id), "imported marker")
    }

    /// The record that applies to this group as a participant: its own, or else an imported one.
    pub(super) fn as_participant(
        &self,
        store: &Store,
        id: TransactionId,
    ) -> Result<Option<TransactionRecord>, StorageError> {
        match self.transaction(store, id)? {
            None => self.imported(store, id),
            own => Ok(own),
        }
    }

    /// The record that applies to this group as the home group. The previous home group may have committed a
    /// transaction in which this group was a participant.
    pub(super) fn as_home(&self, store: &Store, id: TransactionId) -> Result<Option<TransactionRecord>, StorageError> {
        let known = self.as_participant(store, id)?;
        if !matches!(known, Some(TransactionRecord::Prepared(_) | TransactionRecord::Resolved { .. })) {
            return Ok(known);
        }
        let imported = self.imported(store, id)?;
        Ok(imported.filter(|record| matches!(record, TransactionRecord::Committed(_))).or(known))
    }

    /// Whether a transaction holds a lock in one of these slots. Read locks do not count. They may be lost, and a seal
    /// that waited for them would stop all other transactions in these slots for up to 30 s.
    pub(in crate::kv::state_machine) fn has_locks_in(&self, slots: &SlotSet) -> bool {
        let prepared = self.transactions.prepared.values().filter(|prepared| !prepared.only_locks());
        let mut keys = prepared.flat_map(|prepared| {
            prepared.exclusive.iter().chain(&prepared.shared).chain(prepared.ranges.iter().map(|range| &range.start))
        });
        keys.any(|key| slots.contains(self.slot_of(key)))
    }

    /// Reads the group's own marker of a transaction, or its imported one.
    pub(in crate::kv::state_machine) fn export_marker(
        &self,
        store: &Store,
        id: TransactionId,
        is_own: bool,
    ) -> Result<Option<Marker>, StorageError> {
        let record = if is_own { self.transaction(store, id)? } else { self.imported(store, id)? };
        Ok(record.and_then(|record| Marker::of(id, record)))
    }

    pub(in crate::kv::state_machine) fn import_marker(
        &mut self,
        store: &mut Store,
        moment: Moment,
        marker: Marker,
    ) -> Result<(), StorageError> {
        let Marker { id, record } = marker;
        let is_outlived = self.marker_expiry(id, &record) <= moment.time.0;
        if is_outlived || self.imported(store, id)?.is_some_and(|known| rank(&known) >= rank(&record)) {
            return Ok(());
        }
        self.schedule_marker(store, self.marker_expiry(id, &record), id);
        store.put(Space::State, self.imported_key(id), record.encode());
        Ok(())
    }

    /// When an imported marker expires, in milliseconds. It lasts as long as the original.
    fn marker_expiry(&self, id: TransactionId, record: &TransactionRecord) -> u64 {
        match record {
            TransactionRecord::Committed(Committed { at_ms, .. }) => self.outlived_at(id, *at_ms),
            _ => self.past_at(id),
        }
    }

    /// Removes an imported marker if it expires at `at_ms` or earlier.
    pub(super) fn outlive_marker(
        &mut self,
        store: &mut Store,
        id: TransactionId,
        at_ms: u64,
    ) -> Result<(), StorageError> {
        if self.imported(store, id)?.is_some_and(|record| self.marker_expiry(id, &record) <= at_ms) {
            store.delete(Space::State, self.imported_key(id));
        }
        Ok(())
    }
}

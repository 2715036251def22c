//! Transaction markers in slot moves.
//!
//! A repeated commit or a lookup goes to the current owner of the transaction's keys. That group must know how the
//! transaction ended at the previous owner, or the transaction could run twice. Records do not name their slots, so a
//! move copies all markers and decisions of the source. The destination keeps them apart from its own records, because
//! it can be a participant of the same transaction.

use super::Moment;
use super::codec::id_key;
use super::record::{Committed, TransactionRecord};
use crate::kv::state_machine::{StateMachine, damaged};
use crate::storage::{Reader, Space, StateKind, StorageError, Store, state_key};
use bytes::{Bytes, BytesMut};
use fulcrum_cluster::record::transaction::{get_id, put_id};
use fulcrum_cluster::record::{Decoder, Malformed, put_bytes};
use fulcrum_types::{SlotSet, TransactionId};

/// How a transaction ended in a group. The record is never `Prepared`.
pub(in crate::kv::state_machine) struct Marker {
    id: TransactionId,
    record: TransactionRecord,
}

impl Marker {
    fn of(id: TransactionId, record: TransactionRecord) -> Option<Self> {
        (!matches!(record, TransactionRecord::Prepared(_))).then_some(Self { id, record })
    }

    pub(in crate::kv::state_machine) fn put(&self, buffer: &mut BytesMut) {
        put_id(buffer, self.id);
        put_bytes(buffer, &self.record.encode());
    }

    pub(in crate::kv::state_machine) fn get(decoder: &mut Decoder) -> Result<Self, Malformed> {
        let (id, record) = (get_id(decoder)?, TransactionRecord::decode(decoder.bytes()?)?);
        Self::of(id, record).ok_or(Malformed::Number)
    }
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
    fn imported_key(&self, id: TransactionId) -> Bytes {
        state_key(self.group, self.generation, StateKind::ImportedMarker, &id_key(id))
    }

    fn imported(&self, store: &Store, id: TransactionId) -> Result<Option<TransactionRecord>, StorageError> {
        if !self.has_moved() {
            return Ok(None);
        }
        let found = store.get(Space::State, &self.imported_key(id))?;
        found.map(TransactionRecord::decode).transpose().map_err(|e| damaged("imported marker", e))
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

    /// Whether a transaction holds a lock in one of these slots.
    pub(in crate::kv::state_machine) fn has_locks_in(&self, slots: &SlotSet) -> bool {
        let prepared = self.transactions.prepared.values();
        let mut keys = prepared.flat_map(|prepared| prepared.exclusive.iter().chain(&prepared.shared));
        keys.any(|key| slots.contains(self.slot_of(key)))
    }

    /// Reads the group's own marker of a transaction, or its imported one.
    pub(in crate::kv::state_machine) fn export_marker(
        &self,
        store: &Store,
        id: TransactionId,
        is_own: bool,
    ) -> Result<Option<Marker>, StorageError> {
        let record = match is_own {
            true => self.transaction(store, id)?,
            false => self.imported(store, id)?,
        };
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

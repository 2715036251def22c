//! Transaction markers in slot moves.
//!
//! A *marker* is the record that a group keeps of a finished transaction, to answer late commands.
//!
//! A repeated commit or a lookup goes to the current owner of the transaction's keys. That group must know how the
//! transaction ended at the previous owner, or the transaction could run twice. Records do not name their slots, so a
//! move copies all markers and decisions of the source. The destination keeps them apart from its own records, because
//! it can be a participant of the same transaction.

use super::Transactions;
use super::keys::id_key;
use super::record::TransactionRecord;
use crate::kv::state_machine::moves::Moves;
use crate::kv::state_machine::read_decoded;
use crate::kv::state_machine::writer::EntryWriter;
use bytes::Bytes;
use fulcrum_storage::{Space, StateKind, StorageError, Store};
use fulcrum_types::{TransactionId, codec};
use serde::{Deserialize, Deserializer, Serialize};

/// How a transaction ended in a group. The record is never `Prepared`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Marker {
    id: TransactionId,
    #[serde(deserialize_with = "deserialize_ended")]
    record: TransactionRecord,
}

impl Marker {
    /// Returns the marker of a transaction, if it has ended.
    fn of(id: TransactionId, record: Option<TransactionRecord>) -> Option<Self> {
        match record? {
            TransactionRecord::Prepared(_) => None,
            record => Some(Self { id, record }),
        }
    }
}

fn deserialize_ended<'de, D: Deserializer<'de>>(from: D) -> Result<TransactionRecord, D::Error> {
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

impl Transactions {
    fn imported_key(&self, id: TransactionId) -> Bytes {
        self.place.key(StateKind::ImportedMarker, &id_key(id))
    }

    pub(super) fn imported_record(
        &self,
        store: &Store,
        moves: &Moves,
        id: TransactionId,
    ) -> Result<Option<TransactionRecord>, StorageError> {
        if !moves.has_moved() {
            return Ok(None);
        }
        read_decoded(store, &self.imported_key(id), "imported marker")
    }

    /// The record that applies to this group as a participant: its own, or else an imported one.
    pub(super) fn record_as_participant(
        &self,
        store: &Store,
        moves: &Moves,
        id: TransactionId,
    ) -> Result<Option<TransactionRecord>, StorageError> {
        match self.own_record(store, id)? {
            None => self.imported_record(store, moves, id),
            own => Ok(own),
        }
    }

    /// The record that applies to this group as the home group. The previous home group may have committed a
    /// transaction in which this group was a participant.
    pub(super) fn record_as_home(
        &self,
        store: &Store,
        moves: &Moves,
        id: TransactionId,
    ) -> Result<Option<TransactionRecord>, StorageError> {
        let record = self.record_as_participant(store, moves, id)?;
        if matches!(record, Some(TransactionRecord::Prepared(_) | TransactionRecord::Resolved { .. }))
            && let Some(commit @ TransactionRecord::Committed(_)) = self.imported_record(store, moves, id)?
        {
            return Ok(Some(commit));
        }
        Ok(record)
    }

    /// Reads how a transaction ended in this group.
    pub(crate) fn own_marker(&self, store: &Store, id: TransactionId) -> Result<Option<Marker>, StorageError> {
        Ok(Marker::of(id, self.own_record(store, id)?))
    }

    /// Reads how a transaction ended in the source of an earlier move.
    pub(crate) fn imported_marker(
        &self,
        store: &Store,
        moves: &Moves,
        id: TransactionId,
    ) -> Result<Option<Marker>, StorageError> {
        Ok(Marker::of(id, self.imported_record(store, moves, id)?))
    }

    /// Reads the record that [`Transactions::import_marker`] needs.
    pub(crate) fn prefetch_marker(&self, store: &Store, moves: &Moves, marker: &Marker) {
        drop(self.imported_record(store, moves, marker.id));
    }

    /// Stores a marker of the source, unless it has expired or tells nothing new.
    pub(crate) fn import_marker(&mut self, writer: &mut EntryWriter<'_>, marker: Marker) -> Result<(), StorageError> {
        let Marker { id, record } = marker;
        let expiry_ms = self.marker_expiry(id, &record);
        if expiry_ms <= writer.moment.time.0 {
            return Ok(());
        }

        let known = self.imported_record(writer.store, writer.moves, id)?;

        // The marker replaces a known one only if it has a higher rank.
        if known.is_none_or(|known| rank(&known) < rank(&record)) {
            self.schedule_marker(writer.store, expiry_ms, id);
            writer.store.put(Space::State, self.imported_key(id), record.encode());
        }
        Ok(())
    }

    /// When an imported marker expires, in milliseconds. It lasts as long as the original.
    fn marker_expiry(&self, id: TransactionId, record: &TransactionRecord) -> u64 {
        match record {
            TransactionRecord::Committed(commit) => self.commit_expiry(id, commit),
            _ => self.too_old_at(id),
        }
    }

    /// Removes an imported marker if it expires at `at_ms` or earlier.
    pub(super) fn expire_marker(
        &self,
        writer: &mut EntryWriter<'_>,
        id: TransactionId,
        at_ms: u64,
    ) -> Result<(), StorageError> {
        let record = self.imported_record(writer.store, writer.moves, id)?;
        if record.is_some_and(|record| self.marker_expiry(id, &record) <= at_ms) {
            writer.store.delete(Space::State, self.imported_key(id));
        }
        Ok(())
    }
}

//! The open transactions of a group, in memory. Opening a state reads their records, and no others.

use super::keys::id_from_key;
use super::locks::{Locks, Mode};
use super::ranges::EntryRanges;
use super::record::{Committed, Prepared, TransactionRecord};
use crate::kv::state_machine::damaged;
use crate::kv::state_machine::due::first_due;
use crate::kv::state_machine::place::Place;
use fulcrum_cluster::Partitioning;
use fulcrum_storage::{Reader, Space, StateKind, StorageError, state_range};
use fulcrum_types::{AbortCause, TransactionId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Effect of an applied entry on a transaction. The primary uses it to wake waiting requests and to update metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionEvent {
    /// The transaction was prepared and holds locks.
    Prepared(TransactionId),
    /// The prepare was rejected, and a marker was stored.
    Refused(TransactionId, AbortCause),
    /// The locks were released.
    Released {
        /// The transaction.
        id: TransactionId,
        /// Whether its writes took effect.
        committed: bool,
    },
    /// This home group recorded a commit that other participants must still resolve.
    Unresolved(TransactionId),
    /// This home group recorded a commit.
    Committed(TransactionId),
    /// This home group recorded an abort.
    Aborted(TransactionId, AbortCause),
    /// Every participant has resolved the transaction.
    Forgotten(TransactionId),
    /// An abort arrived for a transaction that is committed here. This is always a bug.
    InvalidAbort(TransactionId),
}

#[derive(Default)]
pub(in crate::kv::state_machine) struct Table {
    pub(super) prepared: BTreeMap<TransactionId, Arc<Prepared>>,
    pub(super) unresolved: BTreeMap<TransactionId, Committed>,
    pub(in crate::kv::state_machine) locks: Locks,
    /// No transaction record is due for removal before this replicated time.
    pub(super) next_due_ms: u64,
    pub(super) events: Vec<TransactionEvent>,
    pub(super) entry_ranges: EntryRanges,
}

impl Table {
    pub(in crate::kv::state_machine) fn load(
        reader: &impl Reader,
        place: Place,
        partitioning: Partitioning,
    ) -> Result<Self, StorageError> {
        let next_due_ms = first_due(reader, place, StateKind::TransactionDue)?;
        let mut table = Table { next_due_ms, locks: Locks::new(partitioning), ..Table::default() };
        let (start, end) = state_range(place.group, place.generation, StateKind::OpenTransaction);
        for record in reader.range(Space::State, &start, &end) {
            let id = id_from_key(&record?.0[start.len()..]).map_err(|e| damaged("open transaction", e))?;
            match super::find(reader, place.group, place.generation, id)? {
                Some(TransactionRecord::Prepared(prepared)) => table.hold(id, Arc::new(prepared)),
                Some(TransactionRecord::Committed(committed)) if committed.unresolved => {
                    table.unresolved.insert(id, committed);
                }
                _ => return Err(damaged("open transaction", "its record is missing or closed")),
            }
        }
        Ok(table)
    }

    /// Adds a prepared transaction and takes all its locks.
    pub(super) fn hold(&mut self, id: TransactionId, prepared: Arc<Prepared>) {
        for key in &prepared.exclusive {
            self.locks.take(key, Mode::Exclusive, id);
        }
        for key in &prepared.shared {
            self.locks.take(key, Mode::Shared, id);
        }
        for range in &prepared.ranges {
            self.locks.take_range(range, id);
        }
        self.prepared.insert(id, prepared);
    }

    /// Removes a prepared transaction and releases all its locks.
    pub(super) fn release(&mut self, id: TransactionId) {
        let Some(prepared) = self.prepared.remove(&id) else {
            return;
        };
        for key in prepared.exclusive.iter().chain(&prepared.shared) {
            self.locks.release(key, id);
        }
        for range in &prepared.ranges {
            self.locks.release_range(range, id);
        }
    }
}

//! Removes old transaction records. Their age is measured in the group's replicated time. Each log entry removes a
//! bounded number of records.

use super::Moment;
use super::keys::{ID_BYTES, id_from_key, id_key};
use super::record::{Committed, TransactionRecord};
use crate::kv::state_machine::due::{Due, due};
use crate::kv::state_machine::{StateMachine, damaged};
use bytes::Bytes;
use fulcrum_storage::{Space, StateKind, StorageError, Store, state_key};
use fulcrum_types::{ReplicatedTime, TransactionId};

impl StateMachine {
    /// Schedules the transaction's record to be checked for removal at `at_ms`.
    pub(super) fn schedule_transaction(&mut self, store: &mut Store, at_ms: u64, id: TransactionId) {
        self.schedule_key(store, at_ms, self.due_key(at_ms, id));
    }

    /// Schedules an imported marker to be checked for removal at `at_ms`. One more byte in the key distinguishes the
    /// entry from that of the group's own record.
    pub(super) fn schedule_marker(&mut self, store: &mut Store, at_ms: u64, id: TransactionId) {
        self.schedule_key(store, at_ms, [&self.due_key(at_ms, id)[..], &[1]].concat().into());
    }

    fn schedule_key(&mut self, store: &mut Store, at_ms: u64, key: Bytes) {
        store.put(Space::State, key, Bytes::new());
        let next = &mut self.transactions.next_due_ms;
        *next = (*next).min(at_ms);
    }

    fn due_key(&self, at_ms: u64, id: TransactionId) -> Bytes {
        let mut own = [0; 8 + ID_BYTES];
        own[..8].copy_from_slice(&at_ms.to_be_bytes());
        own[8..].copy_from_slice(&id_key(id));
        state_key(self.group, self.generation, StateKind::TransactionDue, &own)
    }

    /// Keeps the record of a fully resolved commit, to answer clients that ask for the outcome.
    pub(super) fn keep_decided(&mut self, store: &mut Store, id: TransactionId, committed: &Committed) {
        self.schedule_transaction(store, self.outlived_at(id, committed.at_ms), id);
    }

    /// Returns when the record of a resolved commit expires, in milliseconds.
    pub(super) fn outlived_at(&self, id: TransactionId, decided_at_ms: u64) -> u64 {
        let retained = decided_at_ms.saturating_add(self.limits.retention_ms()).saturating_add(1);
        self.past_at(id).max(retained)
    }

    /// Removes up to `most` expired records.
    pub(in crate::kv::state_machine) fn sweep_transactions(
        &mut self,
        store: &mut Store,
        moment: Moment,
        most: usize,
    ) -> Result<(), StorageError> {
        if self.transactions.next_due_ms <= moment.time.0 {
            self.sweep_due_transactions(store, moment.time, most)?;
        }
        Ok(())
    }

    /// Reads the records that [`StateMachine::sweep_transactions`] needs.
    pub(in crate::kv::state_machine) fn prefetch_due_transactions(
        &self,
        store: &Store,
        now: ReplicatedTime,
        most: usize,
    ) {
        self.prefetch_due_from(store, self.transactions.next_due_ms, now, most);
    }

    /// Reads the records that the sweep needs if an entry schedules an old transaction, which is due at once.
    pub(in crate::kv::state_machine) fn prefetch_overdue(&self, store: &Store, id: TransactionId, now: ReplicatedTime) {
        self.prefetch_due_from(store, self.past_at(id), now, 1);
    }

    fn prefetch_due_from(&self, store: &Store, from_ms: u64, now: ReplicatedTime, most: usize) {
        if from_ms <= now.0
            && let Ok(due) = due(store, self.place(), StateKind::TransactionDue, from_ms, now, most)
        {
            for id in due.entries.iter().filter_map(|entry| id_from_key(entry.own.get(..ID_BYTES)?).ok()) {
                drop((self.transaction(store, id), self.imported(store, id)));
            }
        }
    }

    fn sweep_due_transactions(
        &mut self,
        store: &mut Store,
        now: ReplicatedTime,
        most: usize,
    ) -> Result<(), StorageError> {
        let from_ms = self.transactions.next_due_ms;
        let Due { entries, next_ms } = due(store, self.place(), StateKind::TransactionDue, from_ms, now, most)?;
        self.transactions.next_due_ms = next_ms;
        for entry in entries {
            let is_imported = entry.own.len() > ID_BYTES;
            let id = id_from_key(entry.own.get(..ID_BYTES).unwrap_or_default());
            let id = id.map_err(|e| damaged("transaction expiry index", e))?;
            store.delete(Space::State, entry.index_key);
            if is_imported { self.outlive_marker(store, id, entry.at_ms)? } else { self.outlive(store, id)? }
        }
        Ok(())
    }

    /// Removes a record that has expired.
    fn outlive(&mut self, store: &mut Store, id: TransactionId) -> Result<(), StorageError> {
        match self.transaction(store, id)? {
            Some(
                TransactionRecord::Refused(_) | TransactionRecord::Resolved { .. } | TransactionRecord::Aborted(_),
            ) => self.drop_transaction(store, id),
            Some(TransactionRecord::Committed(committed)) if !committed.unresolved => self.drop_transaction(store, id),
            Some(TransactionRecord::Prepared(_) | TransactionRecord::Committed(_)) | None => {}
        }
        Ok(())
    }
}

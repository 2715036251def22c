//! Removes old transaction records. Their age is measured in the group's replicated time. Each log entry removes a
//! bounded number of records.
//!
//! A record must stay while a late command for its transaction could still be accepted: until the maximum transaction
//! age. In the home group, a commit also stays for the retention of outcomes.

use super::Transactions;
use super::keys::{id_from_key, id_key};
use super::record::{CommitRecord, TransactionRecord};
use crate::kv::state_machine::due::DueEntry;
use crate::kv::state_machine::undecodable;
use crate::kv::state_machine::writer::EntryWriter;
use fulcrum_storage::{Space, StorageError, Store};
use fulcrum_types::{ReplicatedTime, TransactionId};

impl Transactions {
    /// Schedules the transaction's record to be checked for removal at `at_ms`.
    pub(super) fn schedule_record(&mut self, store: &mut Store, at_ms: u64, id: TransactionId) {
        self.expiries.schedule(store, at_ms, &id_key(id));
    }

    /// Writes a record that answers late commands until the age of its transaction rejects them.
    pub(super) fn put_until_too_old(
        &mut self,
        writer: &mut EntryWriter<'_>,
        id: TransactionId,
        record: &TransactionRecord,
    ) {
        self.put_record(writer, id, record);
        self.schedule_record(writer.store, self.too_old_at(id), id);
    }

    /// Returns when the record of a resolved commit expires. Until then, the home group tells clients the outcome.
    pub(super) fn commit_expiry(&self, id: TransactionId, commit: &CommitRecord) -> u64 {
        if commit.other_home.is_some() {
            return self.too_old_at(id);
        }
        let retained_until = commit.at_ms.saturating_add(self.limits.retention_ms()).saturating_add(1);
        self.too_old_at(id).max(retained_until)
    }

    /// A replicated time before which no record expires. `u64::MAX` if none is scheduled.
    pub fn next_expiry_ms(&self) -> u64 {
        self.expiries.next_ms()
    }

    /// Removes up to `limit` expired records.
    pub(crate) fn sweep(&mut self, writer: &mut EntryWriter<'_>, limit: usize) -> Result<(), StorageError> {
        for entry in self.expiries.take(writer.store, writer.moment.time.0, limit)? {
            let id = transaction_of(&entry)?;
            writer.store.delete(Space::State, entry.index_key);

            self.expire_record(writer.store, id)?;
        }
        Ok(())
    }

    /// Removes the record of a transaction, unless the transaction is still open.
    fn expire_record(&mut self, store: &mut Store, id: TransactionId) -> Result<(), StorageError> {
        let Some(record) = self.record(store, id)? else { return Ok(()) };
        let is_open = match &record {
            TransactionRecord::Prepared(_) => true,
            TransactionRecord::Committed(commit) => commit.unresolved,
            TransactionRecord::Refused(_) => false,
        };
        if !is_open {
            self.finished_bytes = self.finished_bytes.saturating_sub(record.finished_bytes());
            self.delete_record(store, id);
        }
        Ok(())
    }

    /// Reads the records that [`Transactions::sweep`] needs.
    pub(crate) fn prefetch_sweep(&self, store: &Store, now: ReplicatedTime, limit: usize) {
        self.prefetch_records(store, &self.expiries.prefetch(store, now.0, limit));
    }

    /// Reads the records that the sweep needs if an entry schedules an old transaction, which is due at once.
    pub(crate) fn prefetch_overdue(&self, store: &Store, id: TransactionId, now: ReplicatedTime) {
        self.prefetch_records(store, &self.expiries.prefetch_from(store, self.too_old_at(id), now.0, 1));
    }

    fn prefetch_records(&self, store: &Store, entries: &[DueEntry]) {
        for entry in entries {
            let Ok(id) = transaction_of(entry) else { continue };
            // The sweep repeats this read, and reports any error.
            drop(self.record(store, id));
        }
    }
}

fn transaction_of(entry: &DueEntry) -> Result<TransactionId, StorageError> {
    id_from_key(&entry.subject).map_err(|e| undecodable("transaction expiry index", e))
}

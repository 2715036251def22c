//! Reads the records that an entry will need, before the entry changes anything.
//!
//! An entry cannot stop halfway to wait for the disk. These reads run as an attempt of a [`Fetch`], and the replica
//! applies the entry once they have all found their blocks. They ignore errors, because the entry meets them again.
//!
//! [`Fetch`]: fulcrum_storage::Fetch

use super::value::{NO_EXPIRY, Summary};
use super::{Command, StateMachine, SweepLimits};
use fulcrum_storage::Store;
use fulcrum_types::{Condition, CutStep, Entry, Part, ReplicatedTime, TransactionId, WriteOp, WriteRequest};

impl StateMachine {
    /// Reads the records for an entry with this command. Returns the headers of the keys of its first writes, if the
    /// cache does not hold them.
    pub(super) fn prefetch_entry(&mut self, store: &Store, command: Option<&Command>, entry: &Entry) -> Vec<Summary> {
        let now = entry.time;
        let mut writes = 0;
        let mut headers = Vec::new();

        // Read what the command itself will read.
        match command {
            Some(Command::Write(requests)) => (writes, headers) = self.prefetch_writes(store, requests, now),
            Some(Command::Transact { request, .. }) => self.prefetch_part(store, request.id, &request.part, now),
            Some(Command::Prepare { request, .. }) => {
                self.prefetch_part(store, request.id, &request.part, now);
                if let Some(id) = request.client_attempt() {
                    self.prefetch_transaction(store, id, now);
                }
            }
            Some(Command::Close(close)) => self.prefetch_transaction(store, close.id, now),
            Some(Command::Resolve(resolutions)) => {
                for resolution in resolutions {
                    self.prefetch_transaction(store, resolution.id, now);
                }
            }
            Some(Command::Forget(ids)) => {
                for id in ids {
                    self.transactions.prefetch_overdue(store, *id, now);
                }
            }
            Some(Command::Cut(CutStep::Resume { transactions, .. })) => {
                for id in transactions {
                    drop(self.transactions.cut_verdict(store, *id, now));
                }
            }
            Some(Command::Split(_) | Command::Cut(_) | Command::Sweep { .. } | Command::Upgrade(_)) | None => {}
        }

        // Every entry also sweeps due records.
        let sweep_limits = SweepLimits::of(command, writes);
        let expiry_time = self.expiry_clock.read_at(entry.position.epoch, now);
        for due in self.values.due().prefetch(store, expiry_time.0, sweep_limits.values) {
            self.values.prefetch(store, &due.subject, &Condition::None);
        }
        self.transactions.prefetch_sweep(store, now, sweep_limits.transactions);
        self.retries.prefetch_sweep(store, now, sweep_limits.retries);
        headers
    }

    /// Returns the number of writes, and the headers of the first ones.
    fn prefetch_writes(
        &mut self,
        store: &Store,
        requests: &[WriteRequest],
        now: ReplicatedTime,
    ) -> (usize, Vec<Summary>) {
        let ops = requests.iter().flat_map(|request| &request.ops);
        let headers = self.values.prefetch_writes(store, ops.clone());
        self.retries.prefetch(store, requests, now);
        for op in ops.clone() {
            self.prefetch_expiry(store, op, now);
        }
        (ops.count(), headers)
    }

    /// Reads the due index if the value of a write has already expired, because its own entry sweeps it.
    fn prefetch_expiry(&self, store: &Store, op: &WriteOp, now: ReplicatedTime) {
        let expires_at_ms = op.mutation.expires_at_ms(now.0, None);
        if expires_at_ms != NO_EXPIRY && expires_at_ms <= now.0 {
            self.values.due().prefetch_from(store, expires_at_ms, now.0, 1);
        }
    }

    fn prefetch_transaction(&mut self, store: &Store, id: TransactionId, now: ReplicatedTime) {
        self.transactions.prefetch(store, &mut self.values, id, now);
    }

    fn prefetch_part(&mut self, store: &Store, id: TransactionId, part: &Part, now: ReplicatedTime) {
        self.prefetch_transaction(store, id, now);
        for read in &part.reads {
            self.values.prefetch(store, &read.key, &Condition::None);
        }
        for write in &part.writes {
            self.values.prefetch(store, &write.key, &Condition::None);
        }
        for test in &part.conditions {
            self.values.prefetch(store, &test.key, &test.condition);
        }
    }
}

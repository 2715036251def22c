//! Reads the records that an entry will need, before the entry changes anything.
//!
//! An entry cannot stop halfway to wait for the disk. These reads run as an attempt of a [`Fetch`], and the replica
//! applies the entry once they have all found their blocks. They ignore errors, because the entry meets them again.
//!
//! [`Fetch`]: fulcrum_storage::Fetch

use super::due::due;
use super::{Command, SWEEP_PER_ENTRY, StateMachine};
use bytes::Bytes;
use fulcrum_storage::{StateKind, Store};
use fulcrum_types::{Condition, MoveRequest, MoveStep, Mutation, Part, ReplicatedTime, WriteOp, WriteRequest};

impl StateMachine {
    /// Reads the records for an entry with this command and replicated time.
    pub(super) fn prefetch_entry(&mut self, store: &Store, command: Option<&Command>, now: ReplicatedTime) {
        let mut sweep = SWEEP_PER_ENTRY;
        match command {
            Some(Command::Write(requests)) => sweep = sweep.max(2 * self.prefetch_writes(store, requests, now)),
            Some(Command::Transact { request, .. }) => {
                self.prefetch_transaction(store, request.id, now);
                self.prefetch_part(store, &request.part);
            }
            Some(Command::Prepare { request, .. }) => {
                self.prefetch_transaction(store, request.id, now);
                self.prefetch_part(store, &request.part);
            }
            Some(Command::Decide(decide)) => self.prefetch_transaction(store, decide.id, now),
            Some(Command::Resolve(all)) => all.iter().for_each(|one| self.prefetch_transaction(store, one.id, now)),
            Some(Command::Move(operation)) => match &operation.request {
                MoveRequest::Step(MoveStep::Purge { budget }) => self.prefetch_purge(store, *budget as usize),
                MoveRequest::Step(MoveStep::Import { page, copy_start, .. }) => {
                    self.prefetch_page(store, page, copy_start.is_some());
                }
                _ => {}
            },
            Some(Command::Forget(ids)) => ids.iter().for_each(|id| self.prefetch_overdue(store, *id, now)),
            Some(Command::Cut(_) | Command::Upgrade(_)) | None => {}
        }
        if self.next_due_ms <= now.0
            && let Ok(due) = due(store, self.place(), StateKind::Due, self.next_due_ms, now, sweep)
        {
            due.entries.iter().for_each(|entry| self.prefetch_key(store, &entry.own, &Condition::None));
        }
        self.prefetch_due_transactions(store, now, SWEEP_PER_ENTRY);
        self.prefetch_due_clients(store, now, 2 * sweep);
    }

    /// Returns the number of writes.
    fn prefetch_writes(&mut self, store: &Store, requests: &[WriteRequest], now: ReplicatedTime) -> usize {
        let ops = requests.iter().flat_map(|request| &request.ops);
        self.cache.prefetch(ops.clone().map(|op| &op.key[..]));
        self.prefetch_retries(store, requests, now);
        ops.map(|op| self.prefetch_write(store, op, now)).count()
    }

    fn prefetch_write(&mut self, store: &Store, op: &WriteOp, now: ReplicatedTime) {
        self.prefetch_key(store, &op.key, &op.condition);
        if let Mutation::Renew { .. } = op.mutation {
            drop(self.last_renewal(store, &op.key));
        }
        // The entry itself sweeps a value that has already expired.
        let expires_at_ms = op.mutation.expires_at_ms(now.0, None);
        if (1..=now.0).contains(&expires_at_ms) {
            drop(due(store, self.place(), StateKind::Due, expires_at_ms, now, 1));
        }
    }

    fn prefetch_part(&mut self, store: &Store, part: &Part) {
        let keys = part.reads.iter().map(|read| &read.key).chain(part.writes.iter().map(|write| &write.key));
        keys.for_each(|key| self.prefetch_key(store, key, &Condition::None));
        part.conditions.iter().for_each(|test| self.prefetch_key(store, &test.key, &test.condition));
    }

    pub(super) fn prefetch_key(&mut self, store: &Store, key: &Bytes, condition: &Condition) {
        match condition {
            Condition::ValueIs(value) if value.len() >= super::value::LARGE_VALUE_BYTES => {
                drop(self.read_record(store, key));
            }
            _ if self.cache.get(key, |_| ()).is_some() => {}
            _ => drop(self.read_stored(store, key)),
        }
    }
}

//! Reads the records that an entry will need, before the entry changes anything.
//!
//! An entry cannot stop halfway to wait for the disk. These reads run as an attempt of a [`Fetch`], and the replica
//! applies the entry once they have all found their blocks. They ignore errors, because the entry meets them again.
//!
//! [`Fetch`]: crate::storage::Fetch

use super::due::due;
use super::{Command, SWEEP_PER_ENTRY, StateMachine};
use crate::storage::{StateKind, Store};
use bytes::Bytes;
use fulcrum_types::{Condition, Direction, MoveRequest, MoveStep, Part, ReplicatedTime, WriteRequest};

/// How many records of a transaction's range are read ahead.
const RANGE_RECORDS: usize = 256;

impl StateMachine {
    /// Reads the records for an entry with this command and replicated time.
    pub(super) fn prefetch_entry(&mut self, store: &Store, command: Option<&Command>, now: ReplicatedTime) {
        let mut sweep = SWEEP_PER_ENTRY;
        match command {
            Some(Command::Write(requests)) => sweep = sweep.max(2 * self.prefetch_writes(store, requests)),
            Some(Command::Transact { request, .. }) => {
                drop(self.verdict_on(store, request.id));
                self.prefetch_part(store, &request.part);
            }
            Some(Command::Prepare { request, .. }) => {
                drop(self.verdict_on(store, request.id));
                self.prefetch_part(store, &request.part);
            }
            Some(Command::Move(operation)) => {
                if let MoveRequest::Step(MoveStep::Purge { budget }) = operation.request {
                    self.prefetch_purge(store, budget as usize);
                }
            }
            _ => {}
        }
        if self.next_due_ms <= now.0
            && let Ok(due) = due(store, self.place(), StateKind::Due, self.next_due_ms, now, sweep)
        {
            due.entries.iter().for_each(|entry| self.prefetch_key(store, &entry.own, &Condition::None));
        }
    }

    /// Returns the number of writes.
    fn prefetch_writes(&mut self, store: &Store, requests: &[WriteRequest]) -> usize {
        let ops = requests.iter().flat_map(|request| &request.ops);
        self.cache.prefetch(ops.clone().map(|op| &op.key[..]));
        let mut last_client = None;
        for key in requests.iter().filter_map(|request| request.idempotency.as_ref()) {
            if last_client.replace(key.client) != Some(key.client) {
                drop(self.find_retry(store, key));
            }
        }
        ops.map(|op| self.prefetch_key(store, &op.key, &op.condition)).count()
    }

    fn prefetch_part(&mut self, store: &Store, part: &Part) {
        let keys = part.reads.iter().map(|read| &read.key).chain(part.writes.iter().map(|write| &write.key));
        keys.for_each(|key| self.prefetch_key(store, key, &Condition::None));
        part.conditions.iter().for_each(|test| self.prefetch_key(store, &test.key, &test.condition));
        for check in &part.ranges {
            let records = self.visible_values(store, &check.range, Direction::Forward);
            records.take(RANGE_RECORDS).map_while(Result::ok).for_each(drop);
        }
    }

    fn prefetch_key(&mut self, store: &Store, key: &Bytes, condition: &Condition) {
        match condition {
            Condition::ValueIs(value) if value.len() >= super::value::LARGE_VALUE_BYTES => {
                drop(self.read_record(store, key));
            }
            _ if self.cache.get(key, |_| ()).is_some() => {}
            _ => drop(self.read_stored(store, key)),
        }
    }
}

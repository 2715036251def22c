//! Deletes old outcomes and idle clients. Each entry deletes a bounded number of records, the same on every replica.
//!
//! The sweep visits a client with outcomes once per retention period. Each visit raises the mark above the sequence
//! numbers that the previous visit saw. An outcome therefore stays for one to two periods, and needs no index entry of
//! its own.
//!
//! The *mark* is the client's low-water mark: the group rejects lower sequence numbers, so it needs no outcomes for
//! them. For example, a visit finds outcomes up to number 9, and sets `next_low_water` to 10. The next visit raises the
//! mark to 10, and deletes these outcomes.

use super::record::{Client, NO_VISIT};
use super::{OUTCOME_KEY_BYTES, RetryTable};
use crate::kv::state_machine::due::{DueIndex, NEVER};
use crate::kv::state_machine::place::Place;
use crate::kv::state_machine::writer::EntryWriter;
use crate::kv::state_machine::{key_numbers, undecodable};
use fulcrum_storage::{Reader, STATE_PREFIX, Space, StorageError, Store};
use fulcrum_types::ClientId;

/// How the visit of a client has ended.
#[derive(PartialEq, Eq)]
enum Visit {
    Finished,
    /// The next log entry must continue the visit.
    OutOfBudget,
}

impl RetryTable {
    /// Visits the clients that are due. Each visit and each deleted outcome counts towards `limit`.
    pub(crate) fn sweep(&mut self, writer: &mut EntryWriter<'_>, limit: usize) -> Result<(), StorageError> {
        let now_ms = self.clock(writer.moment.time);
        let mut budget = limit;

        for entry in self.visits.take(writer.store, now_ms, limit)? {
            let [id] = key_numbers(&entry.subject).map_err(|e| undecodable("client expiry index", e))?;
            let visit = self.visit(writer, ClientId(id), entry.at_ms, &mut budget)?;
            if visit == Visit::OutOfBudget {
                self.visits.rewind_to(&entry);
                break;
            }
            writer.store.delete(Space::State, entry.index_key);
        }
        Ok(())
    }

    /// Deletes the old outcomes of a client whose visit is due, and subtracts the work from `budget`.
    fn visit(
        &mut self,
        writer: &mut EntryWriter<'_>,
        id: ClientId,
        due_ms: u64,
        budget: &mut usize,
    ) -> Result<Visit, StorageError> {
        // The visit itself costs one unit of work.
        if *budget == 0 {
            return Ok(Visit::OutOfBudget);
        }
        *budget -= 1;
        let mut client = match self.client(writer.store, id)? {
            Some(client) if client.due_ms == due_ms => client.into_owned(),
            // An idle client that writes again leaves an obsolete index entry.
            _ => return Ok(Visit::Finished),
        };

        // The outcomes that the previous visit saw are now older than the retention.
        let low_water = client.next_low_water.unwrap_or(0);
        let bytes_before = client.bytes();
        client.raise_mark(low_water);
        self.bytes = self.bytes.saturating_sub(bytes_before - client.bytes());
        *budget -= client.trim(writer.store, self.place, id, *budget, &mut self.bytes)?;
        let has_old_outcomes = !client.stored.is_empty() && client.stored.start < low_water;
        if has_old_outcomes {
            self.unstaged_clients.insert(id, client);
            return Ok(Visit::OutOfBudget);
        }

        // Forget an idle client. Any other needs its next visit.
        if client.outcomes_end().is_none() && client.forget_ms <= self.clock(writer.moment.time) {
            self.unstaged_clients.remove(&id);
            self.bytes = self.bytes.saturating_sub(client.bytes());
            writer.store.delete(Space::State, self.place.client(id));
        } else {
            client.next_low_water = None;
            client.due_ms = NO_VISIT;
            let retained_until = self.retained_until(writer.moment.time);
            client.schedule_visit(writer.store, &mut self.visits, id, retained_until);
            self.unstaged_clients.insert(id, client);
        }
        Ok(Visit::Finished)
    }
}

impl Client {
    /// Schedules a visit if the client lacks one: at `retained_until` if it has outcomes, and otherwise when its record
    /// may be deleted.
    pub(super) fn schedule_visit(
        &mut self,
        store: &mut Store,
        visits: &mut DueIndex,
        id: ClientId,
        retained_until: u64,
    ) {
        if self.next_low_water.is_some() {
            return;
        }
        self.next_low_water = self.outcomes_end();
        let at_ms = match self.next_low_water {
            Some(_) => retained_until,
            None if self.has_scheduled_visit() => return,
            None => self.forget_ms,
        };

        // `NO_VISIT` and `NEVER` both mean that there is no visit.
        self.due_ms = at_ms.clamp(1, NEVER - 1);
        visits.schedule(store, self.due_ms, &id.0.to_be_bytes());
    }

    /// Deletes up to `limit` outcomes below the mark, and subtracts them from `table_bytes`. Returns their number.
    pub(super) fn trim(
        &mut self,
        store: &mut Store,
        place: Place,
        id: ClientId,
        limit: usize,
        table_bytes: &mut u64,
    ) -> Result<usize, StorageError> {
        let end = self.low_water.min(self.stored.end);
        if self.stored.start >= end {
            return Ok(0);
        }

        // Delete the records in order.
        let first = place.outcome(id, self.stored.start);
        let last = place.outcome(id, end);
        let records: Vec<_> = store.range(Space::State, &first, &last).take(limit).collect::<Result<_, _>>()?;
        let deleted = records.len();
        for (key, record) in records {
            *table_bytes = table_bytes.saturating_sub(OUTCOME_KEY_BYTES + record.len() as u64);
            let [_, sequence] = key_numbers(&key[STATE_PREFIX..]).map_err(|e| undecodable("outcome", e))?;
            store.delete(Space::State, key);
            self.stored.start = sequence + 1;
        }

        // If the scan has ended early, the rest of the range has no records.
        if deleted < limit {
            self.stored.start = end;
        }
        Ok(deleted)
    }
}

//! Deletes old outcomes and idle clients. Each entry deletes a bounded number of records, the same on every replica.
//!
//! The sweep visits a client with outcomes once per retention period. Each visit raises the mark above the sequence
//! numbers that the previous visit saw. An outcome therefore stays for one to two periods, and needs no index entry of
//! its own.

use super::record::Client;
use crate::kv::state_machine::due::{Due, NEVER, due};
use crate::kv::state_machine::moves::Listed;
use crate::kv::state_machine::{StateMachine, damaged, key_numbers, millis};
use bytes::Bytes;
use fulcrum_storage::{Reader, STATE_PREFIX, Space, StateKind, StorageError, Store};
use fulcrum_types::codec;
use fulcrum_types::{ClientId, Index, ReplicatedTime};
use std::borrow::Cow;

impl StateMachine {
    /// Advances the table's clock to an entry with replicated time `time`. Call it before the entry is executed.
    pub(in crate::kv::state_machine) fn advance_retry_clock(&mut self, time: ReplicatedTime) {
        if self.retries.next_due_ms != NEVER {
            let passed_ms = time.0.saturating_sub(self.applied.time.0);
            self.retries.skipped_ms += passed_ms.saturating_sub(millis(self.limits.retry_clock_step));
        }
    }

    /// Keeps a changed client record, and schedules a visit if the client needs an earlier one.
    pub(super) fn keep_client(&mut self, store: &mut Store, id: ClientId, mut client: Client, now_ms: u64) {
        let due_ms = match client.next_low_water {
            None if client.outcomes_end().is_some() => {
                client.next_low_water = client.outcomes_end();
                Some(now_ms.saturating_add(self.limits.retry_window_ms()))
            }
            None if client.due_ms == 0 => Some(client.forget_ms),
            _ => None,
        };
        if let Some(due_ms) = due_ms {
            client.due_ms = due_ms.clamp(1, NEVER - 1);
            let own = [client.due_ms, id.0].map(u64::to_be_bytes);
            let key = self.place().key(StateKind::ClientDue, own.as_flattened());
            store.put(Space::State, key, Bytes::new());
            self.retries.next_due_ms = self.retries.next_due_ms.min(client.due_ms);
        }
        self.retries.open.insert(id, client);
    }

    /// Visits the clients that are due. Each visit and each deleted outcome counts towards `most`.
    pub(in crate::kv::state_machine) fn sweep_retries(
        &mut self,
        store: &mut Store,
        time: ReplicatedTime,
        most: usize,
    ) -> Result<(), StorageError> {
        let (from_ms, now_ms) = (self.retries.next_due_ms, self.retries.clock(time));
        if from_ms > now_ms {
            return Ok(());
        }
        let now = ReplicatedTime(now_ms);
        let Due { entries, next_ms } = due(store, self.place(), StateKind::ClientDue, from_ms, now, most)?;
        self.retries.next_due_ms = next_ms;
        let mut left = most;
        for entry in entries {
            let [id] = key_numbers(&entry.own).map_err(|e| damaged("client expiry index", e))?;
            if left == 0 || !self.visit(store, ClientId(id), entry.at_ms, now_ms, &mut left)? {
                self.retries.next_due_ms = self.retries.next_due_ms.min(entry.at_ms);
                break;
            }
            store.delete(Space::State, entry.index_key);
        }
        Ok(())
    }

    /// Reads the records that [`StateMachine::sweep_retries`] needs.
    pub(in crate::kv::state_machine) fn prefetch_due_clients(&self, store: &Store, time: ReplicatedTime, most: usize) {
        let (from_ms, now, mut left) = (self.retries.next_due_ms, ReplicatedTime(self.retries.clock(time)), most);
        if from_ms <= now.0
            && let Ok(due) = due(store, self.place(), StateKind::ClientDue, from_ms, now, most)
        {
            for id in due.entries.iter().filter_map(|entry| key_numbers(&entry.own).ok()).map(|[id]| ClientId(id)) {
                let Ok(Some(client)) = self.client(store, id) else { continue };
                left -= self.prefetch_outcomes(store, id, &client, client.next_low_water.unwrap_or(0), left);
            }
        }
    }

    /// Reads the outcomes that [`StateMachine::trim`] deletes once the mark has reached `low_water`. Returns their
    /// number.
    pub(super) fn prefetch_outcomes(
        &self,
        store: &Store,
        id: ClientId,
        client: &Client,
        low_water: u64,
        most: usize,
    ) -> usize {
        let end = client.low_water.max(low_water).min(client.stored.end);
        if client.stored.start >= end {
            return 0;
        }
        let [first, last] = [client.stored.start, end].map(|sequence| self.place().outcome(id, sequence));
        store.range(Space::State, &first, &last).take(most).map_while(Result::ok).count()
    }

    /// Handles the index entry of a client. Returns false if the next log entry must continue the visit.
    fn visit(
        &mut self,
        store: &mut Store,
        id: ClientId,
        due_ms: u64,
        now_ms: u64,
        left: &mut usize,
    ) -> Result<bool, StorageError> {
        *left -= 1;
        // An idle client that writes again leaves an obsolete index entry.
        let Some(mut client) = self.client(store, id)?.filter(|client| client.due_ms == due_ms).map(Cow::into_owned)
        else {
            return Ok(true);
        };
        let low_water = client.next_low_water.unwrap_or(0);
        self.raise_mark(store, id, &mut client, low_water);
        *left -= self.trim(store, id, &mut client, *left)?;
        if !client.stored.is_empty() && client.stored.start < low_water {
            self.retries.open.insert(id, client);
            return Ok(false);
        }
        if client.outcomes_end().is_none() && client.forget_ms <= now_ms {
            self.unlist(store, client.raised_at, Listed::Mark(id));
            self.retries.open.remove(&id);
            store.delete(Space::State, self.place().client(id));
            return Ok(true);
        }
        (client.next_low_water, client.due_ms) = (None, 0);
        self.keep_client(store, id, client, now_ms);
        Ok(true)
    }

    /// Deletes up to `most` outcomes below the client's mark. Returns their number.
    pub(super) fn trim(
        &self,
        store: &mut Store,
        id: ClientId,
        client: &mut Client,
        most: usize,
    ) -> Result<usize, StorageError> {
        let end = client.low_water.min(client.stored.end);
        if client.stored.start >= end {
            return Ok(0);
        }
        let [first, last] = [client.stored.start, end].map(|sequence| self.place().outcome(id, sequence));
        let records = store.range(Space::State, &first, &last).take(most);
        let records = records.collect::<Result<Vec<_>, _>>()?;
        let deleted = records.len();
        for (key, mut value) in records {
            let wrong = |e| damaged("outcome", e);
            let [_, sequence] = key_numbers(&key[STATE_PREFIX..]).map_err(wrong)?;
            let index: Index = codec::take(&mut value).map_err(wrong)?;
            self.unlist(store, index, Listed::Outcome(id, sequence));
            store.delete(Space::State, key);
            client.stored.start = sequence + 1;
        }
        if deleted < most {
            client.stored.start = end;
        }
        Ok(deleted)
    }
}

//! Reads the records of the retry table that an entry will need, so that the entry does not wait for the disk.
//!
//! The table keeps the *recent* outcomes of a client in the client's record. Other outcomes are *stored* in records of
//! their own. An entry reads those to recognize a retry, and to delete the ones below the client's low-water mark.
//!
//! These reads ignore errors, because the entry meets them again.

use super::{Client, RetryTable, TRIM_EVERY, TRIM_MAX, may_use_client_record};
use crate::kv::state_machine::key_numbers;
use fulcrum_storage::{Reader, Space, Store};
use fulcrum_types::{ClientId, ReplicatedTime, WriteRequest};
use std::collections::btree_map::{BTreeMap, Entry};

impl RetryTable {
    /// Reads the records that the requests of an entry with replicated time `now` need.
    pub(crate) fn prefetch(&mut self, store: &Store, requests: &[WriteRequest], now: ReplicatedTime) {
        // Usually all outcomes are in the records of their clients, and the new ones fit there too.
        let mut are_all_recent = true;
        for request in requests {
            let Some(key) = &request.idempotency else { continue };
            let client = self.load_client(store, key.client);
            let has_room =
                client.is_some_and(|client| client.stored.is_empty() && client.recent.room() >= requests.len());
            are_all_recent &= has_room && may_use_client_record(key, request.ops.len());
        }

        if !are_all_recent {
            self.prefetch_stored_outcomes(store, requests, now);
        }
    }

    /// Keeps a client's record in memory until the table is staged. Returns `None` if it is missing or unreadable.
    fn load_client(&mut self, store: &Store, id: ClientId) -> Option<&Client> {
        Some(match self.unstaged_clients.entry(id) {
            Entry::Occupied(loaded) => loaded.into_mut(),
            Entry::Vacant(missing) => missing.insert(self.place.read_client(store, id).ok()??),
        })
    }

    fn prefetch_stored_outcomes(&self, store: &Store, requests: &[WriteRequest], now: ReplicatedTime) {
        // Play the requests on copies of their clients, to learn which outcomes the entry will delete.
        let mut clients = BTreeMap::new();
        for key in requests.iter().filter_map(|request| request.idempotency.as_ref()) {
            let client = clients.entry(key.client).or_insert_with(|| match self.client(store, key.client) {
                Ok(Some(client)) => client.into_owned(),
                Ok(None) | Err(_) => Client::default(),
            });
            drop(self.recorded(store, key.client, client, key.sequence.0));
            client.note_stored(key.sequence.0);
            client.low_water = client.low_water.max(key.low_water.0);
            client.since_trim += 1;
        }

        // The entry deletes outcomes only when a trim or a visit of the client is due.
        for (id, client) in &clients {
            let is_visit_due = client.has_scheduled_visit() && client.due_ms <= self.clock(now);
            if client.since_trim >= TRIM_EVERY || is_visit_due {
                self.prefetch_outcomes(store, *id, client, client.low_water, TRIM_MAX);
            }
        }
    }

    /// Reads the records that [`RetryTable::sweep`] needs.
    pub(crate) fn prefetch_sweep(&self, store: &Store, now: ReplicatedTime, limit: usize) {
        let mut budget = limit;
        for visit in self.visits.prefetch(store, self.latest_clock(now), limit) {
            let Ok([id]) = key_numbers(&visit.subject) else { continue };
            let Ok(Some(client)) = self.client(store, ClientId(id)) else { continue };
            budget -= self.prefetch_outcomes(store, ClientId(id), &client, client.next_low_water.unwrap_or(0), budget);
        }
    }

    /// Reads the outcomes that [`Client::trim`] deletes once the mark has reached `low_water`. Returns their
    /// number.
    fn prefetch_outcomes(&self, store: &Store, id: ClientId, client: &Client, low_water: u64, limit: usize) -> usize {
        let end = client.low_water.max(low_water).min(client.stored.end);
        if client.stored.start >= end {
            return 0;
        }

        let first = self.place.outcome(id, client.stored.start);
        let last = self.place.outcome(id, end);
        store.range(Space::State, &first, &last).take(limit).map_while(Result::ok).count()
    }
}

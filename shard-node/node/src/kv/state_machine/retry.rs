//! The retry table: outcomes of past writes by client and sequence number. It prevents a retry from being applied
//! twice.
//!
//! **Guarantees.** The table is in the store and has no size limit, so no client can fill it for others. The times in a
//! request never decide how long a record stays. Memory and the work per entry do not depend on the number of clients.
//!
//! **Protocol.** The table deletes an outcome only below its client's low-water mark, and rejects requests below that
//! mark. A client library raises its own mark. For all clients, the [`sweep`] raises the mark above each outcome that
//! is older than the retention. The mark outlives the outcomes by [`Limits::idle_client`].
//!
//! After that, the group cannot tell a late duplicate from the next write of an idle client, and applies it. Keys with a
//! low-water mark avoid this. Their client renews its id, so the group rejects an old id before it forgets the mark.
//!
//! The outcome of a single write with a low-water mark goes into the client's record, while that has room ([`recent`]).
//! All other outcomes have records of their own.
//!
//! Ages are measured on the table's own clock. It follows replicated time, but leaves out jumps. A wrong wall clock
//! therefore cannot make the table forget a recent write.
//!
//! [`Limits::idle_client`]: super::Limits::idle_client

mod moved;
mod recent;
mod record;
mod sweep;

pub(super) use moved::MovedClient;
#[cfg(test)]
pub(super) use recent::RECENT_MAX;
pub(super) use record::{Client, Recorded};

use super::due::NEVER;
use super::moves::Listed;
use super::place::Place;
use super::{ApplyRejection, StateMachine, damaged, read_decoded};
use bytes::Bytes;
use fulcrum_storage::{Reader, Space, StateKind, StorageError, Store};
use fulcrum_types::codec;
use fulcrum_types::{ClientId, IdempotencyKey, Index, ReplicatedTime, Sequence, Slot, WriteOutcome, WriteRequest};
use record::slot_bit;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// After this many writes of a client, the table deletes up to twice as many outcomes below the client's mark. Most
/// outcomes of a busy client library thus never reach the disk.
const TRIM_EVERY: u64 = 64;

/// What the table knows about a request before it is applied.
pub(super) enum Seen {
    /// The request is new and must be applied.
    New,
    /// The request was applied before, with these outcomes.
    Before(Recorded),
    /// The request must not be applied.
    Rejected(ApplyRejection),
}

/// The part of the retry table that is in memory.
pub(super) struct RetryTable {
    /// How far the table's clock is behind replicated time, in milliseconds.
    skipped_ms: u64,
    /// When the sweep next visits a client, on the table's clock. [`NEVER`] if the table is empty.
    next_due_ms: u64,
    /// The two times above, as they are in the store.
    staged: (u64, u64),
    /// The records of the clients that have sent requests or have changed since the table was last staged.
    open: BTreeMap<ClientId, Client>,
}

impl Place {
    fn client(self, client: ClientId) -> Bytes {
        self.key(StateKind::Client, &client.0.to_be_bytes())
    }

    fn outcome(self, client: ClientId, sequence: u64) -> Bytes {
        self.key(StateKind::Outcome, [client.0, sequence].map(u64::to_be_bytes).as_flattened())
    }

    /// Key of the table's times. It sorts before all clients.
    fn times(self) -> Bytes {
        self.key(StateKind::Client, &[])
    }
}

impl RetryTable {
    pub(super) fn load(reader: &impl Reader, place: Place) -> Result<Self, StorageError> {
        let staged = read_decoded(reader, &place.times(), "retry table")?.unwrap_or((0, NEVER));
        Ok(Self { skipped_ms: staged.0, next_due_ms: staged.1, staged, open: BTreeMap::new() })
    }

    /// Stages the open client records, and the times if they have changed.
    pub(super) fn stage(&mut self, store: &mut Store, place: Place) {
        while let Some((id, client)) = self.open.pop_first() {
            store.put_encoded(place.prefix(StateKind::Client), &id.0.to_be_bytes(), |to| codec::put(to, &client));
        }
        let times = (self.skipped_ms, self.next_due_ms);
        if std::mem::replace(&mut self.staged, times) != times {
            store.put(Space::State, place.times(), codec::encode(&times));
        }
    }

    /// Converts the replicated time of the current entry to the table's clock.
    fn clock(&self, time: ReplicatedTime) -> u64 {
        time.0.saturating_sub(self.skipped_ms)
    }
}

impl StateMachine {
    /// Checks a request at replicated time `now`.
    pub(super) fn check_retry(
        &self,
        store: &Store,
        key: &IdempotencyKey,
        now: ReplicatedTime,
    ) -> Result<Seen, StorageError> {
        if key.sequence.0 == u64::MAX {
            return Ok(Seen::Rejected(ApplyRejection::SequenceTooHigh));
        }
        if key.low_water != Sequence::ZERO && self.is_old_id(key, now) {
            return Ok(Seen::Rejected(ApplyRejection::OutcomeExpired));
        }
        self.find_retry(store, key)
    }

    /// Looks a request up, whatever the age of its id.
    pub(super) fn find_retry(&self, store: &Store, key: &IdempotencyKey) -> Result<Seen, StorageError> {
        let Some(client) = self.client(store, key.client)? else {
            return Ok(Seen::New);
        };
        if key.sequence.0 < client.low_water {
            return Ok(Seen::Rejected(ApplyRejection::OutcomeExpired));
        }
        let recorded = self.recorded(store, key.client, &client, key.sequence.0)?;
        Ok(recorded.map_or(Seen::New, Seen::Before))
    }

    /// Whether the group may have applied a request and forgotten it. A key without a mark promises that its request is
    /// recent, but only a known client gets that trust.
    pub(super) fn may_have_forgotten(&self, store: &Store, key: &IdempotencyKey) -> Result<bool, StorageError> {
        Ok(self.is_old_id(key, self.applied.time)
            && (key.low_water != Sequence::ZERO || self.client(store, key.client)?.is_none()))
    }

    /// An id counts as old after half of the idle period. The other half allows for issue times from a group whose
    /// replicated time is ahead.
    fn is_old_id(&self, key: &IdempotencyKey, now: ReplicatedTime) -> bool {
        let age_ms = self.id_time(now).0.saturating_sub(key.issued_at_ms);
        age_ms > self.limits.retry_window_ms() + self.limits.idle_client_ms() / 2
    }

    /// Stores the outcomes of a request that [`Self::check_retry`] has accepted. `is_new` is false if they replace
    /// earlier outcomes of the request.
    pub(super) fn record_retry(
        &mut self,
        store: &mut Store,
        key: &IdempotencyKey,
        now: ReplicatedTime,
        mut outcomes: impl ExactSizeIterator<Item = (Slot, WriteOutcome)>,
        is_new: bool,
    ) -> Result<(), StorageError> {
        let id = key.client;
        let now_ms = self.retries.clock(now);
        let mut client = match self.retries.open.remove(&id) {
            Some(client) => client,
            None => self.stored_client(store, id)?.unwrap_or_default(),
        };
        let life_ms = self.limits.retry_window_ms() + self.limits.idle_client_ms();
        client.forget_ms = client.forget_ms.max(now_ms.saturating_add(life_ms));
        self.raise_mark(store, id, &mut client, key.low_water.0);

        let is_recent = is_new && client.recent.room() > 0 && self.may_be_recent(key, outcomes.len());
        if is_recent && let Some((slot, outcome)) = outcomes.next() {
            client.slots |= slot_bit(slot);
            client.recent.insert(key.sequence.0, slot, &outcome);
        } else {
            self.put_outcome(store, id, &mut client, key.sequence.0, outcomes, is_new);
        }

        client.since_trim = (client.since_trim + 1) % TRIM_EVERY;
        let trimmed =
            if client.since_trim == 0 { self.trim(store, id, &mut client, 2 * TRIM_EVERY as usize) } else { Ok(0) };
        // Keep the client even after an error, because it holds the outcomes of earlier entries.
        self.keep_client(store, id, client, now_ms);
        trimmed.map(drop)
    }

    /// Whether the outcome of a request with this number of writes may go into its client's record. A move reads such
    /// outcomes only in its first pass, so its source adds none.
    fn may_be_recent(&self, key: &IdempotencyKey, writes: usize) -> bool {
        key.low_water != Sequence::ZERO && writes == 1 && !self.is_move_source()
    }

    /// Reads the records that the requests of an entry with replicated time `now` need.
    pub(super) fn prefetch_retries(&mut self, store: &Store, requests: &[WriteRequest], now: ReplicatedTime) {
        let mut needs_stored = false;
        for request in requests {
            let Some(key) = &request.idempotency else { continue };
            let has_room = |client: &Client| client.stored.is_empty() && client.recent.room() >= requests.len();
            let fits = self.open_client(store, key.client).is_some_and(has_room);
            needs_stored |= !fits || !self.may_be_recent(key, request.ops.len());
        }
        if needs_stored {
            self.prefetch_stored_outcomes(store, requests, now);
        }
    }

    /// Keeps a client's record in memory until the table is staged. Returns `None` if it is missing or unreadable.
    fn open_client(&mut self, store: &Store, id: ClientId) -> Option<&Client> {
        if !self.retries.open.contains_key(&id) {
            let client = self.stored_client(store, id).ok()??;
            self.retries.open.insert(id, client);
        }
        self.retries.open.get(&id)
    }

    fn prefetch_stored_outcomes(&self, store: &Store, requests: &[WriteRequest], now: ReplicatedTime) {
        let mut clients = BTreeMap::new();
        for key in requests.iter().filter_map(|request| request.idempotency.as_ref()) {
            let load = || self.client(store, key.client).ok().flatten().unwrap_or_default().into_owned();
            let client: &mut Client = clients.entry(key.client).or_insert_with(load);
            drop(self.recorded(store, key.client, client, key.sequence.0));
            client.note_stored(key.sequence.0);
            (client.low_water, client.since_trim) = (client.low_water.max(key.low_water.0), client.since_trim + 1);
        }
        let is_due = |client: &Client| (1..=self.retries.clock(now)).contains(&client.due_ms);
        for (id, client) in clients.iter().filter(|(_, client)| client.since_trim >= TRIM_EVERY || is_due(client)) {
            self.prefetch_outcomes(store, *id, client, 0, 2 * TRIM_EVERY as usize);
        }
    }

    fn client(&self, store: &Store, id: ClientId) -> Result<Option<Cow<'_, Client>>, StorageError> {
        match self.retries.open.get(&id) {
            Some(client) => Ok(Some(Cow::Borrowed(client))),
            None => Ok(self.stored_client(store, id)?.map(Cow::Owned)),
        }
    }

    fn stored_client(&self, store: &Store, id: ClientId) -> Result<Option<Client>, StorageError> {
        read_decoded(store, &self.place().client(id), "client")
    }

    /// Reads the outcomes of a request.
    fn recorded(
        &self,
        store: &Store,
        id: ClientId,
        client: &Client,
        sequence: u64,
    ) -> Result<Option<Recorded>, StorageError> {
        let recent = client.recent.get(sequence).map_err(|e| damaged("recent outcome", e))?;
        if recent.is_some() || !client.stored.contains(&sequence) {
            return Ok(recent);
        }
        let record: Option<(Index, Recorded)> = read_decoded(store, &self.place().outcome(id, sequence), "outcome")?;
        Ok(record.map(|(_, outcomes)| outcomes))
    }

    /// Stores the outcomes of a request in a record of their own, after the index of the current entry.
    fn put_outcome(
        &self,
        store: &mut Store,
        id: ClientId,
        client: &mut Client,
        sequence: u64,
        outcomes: impl Iterator<Item = (Slot, WriteOutcome)>,
        is_new: bool,
    ) {
        let (index, mut is_moving) = (self.next_index(), false);
        let outcomes = outcomes.inspect(|(slot, _)| {
            client.slots |= slot_bit(*slot);
            is_moving |= self.is_leaving(*slot);
        });
        let record = codec::encode(&(index, outcomes.collect::<Recorded>()));
        client.recent.remove(sequence);
        client.note_stored(sequence);
        let put = if is_new { Store::put_new } else { Store::put };
        put(store, Space::State, self.place().outcome(id, sequence), record);
        if is_moving && let Some(listed) = self.listed_key(index, Listed::Outcome(id, sequence)) {
            put(store, Space::State, listed, Bytes::new());
        }
    }

    /// Raises the client's mark to `low_water`, unless it is higher already.
    fn raise_mark(&self, store: &mut Store, id: ClientId, client: &mut Client, low_water: u64) {
        if low_water <= client.low_water {
            return;
        }
        client.low_water = low_water;
        client.recent.remove_below(low_water);
        let index = self.next_index();
        if client.raised_at != index {
            self.unlist(store, client.raised_at, Listed::Mark(id));
            if let Some(listed) = self.listed_key(index, Listed::Mark(id)) {
                store.put_new(Space::State, listed, Bytes::new());
            }
            client.raised_at = index;
        }
    }

    /// Index of the entry that is being applied.
    pub(super) fn next_index(&self) -> Index {
        self.applied.position.index.next()
    }
}

//! The retry table: outcomes of past writes by client and sequence number. It prevents a retry from being applied
//! twice.
//!
//! A client numbers its writes. Its *low-water mark* says that all writes with lower numbers have completed. For a
//! client with mark 5 and outcomes for 5 and 6, the table rejects write 4, answers 6 from its record, and lets 7 be
//! applied. Copies of a client process share its id and its numbers. The table therefore answers 6 only if the request
//! has the recorded fingerprint, and rejects it otherwise.
//!
//! **Guarantees.** The table is in the store and has no size limit, so no client can fill it for others. The times in a
//! request never decide how long a record stays. Memory and the work per entry do not depend on the number of clients.
//!
//! **Protocol.** The table deletes an outcome only below its client's low-water mark, and rejects requests below that
//! mark. A client library raises its own mark. For all clients, the [`sweep`] raises the mark above each outcome that
//! is older than the retention. The mark outlives the outcomes by [`Limits::idle_client`].
//!
//! After that, the group cannot tell a late duplicate from the next write of an idle client, and applies it. Keys with
//! a low-water mark avoid this. Their client renews its id, so the group rejects an old id before it forgets the mark.
//!
//! The outcome of a single write with a low-water mark goes into the client's record, while that has room ([`recent`]).
//! All other outcomes have records of their own.
//!
//! Ages are measured on the table's own clock. It follows replicated time, but leaves out jumps. A wrong wall clock
//! therefore cannot make the table forget a recent write.
//!
//! A long gap between two entries looks like a jump, so it stays *unconfirmed*. A later `Sweep` command says how much
//! time the primary's monotonic clock has measured, and the table's clock catches up by at most these gaps. A new
//! record counts its age from the time after all unconfirmed gaps, so no confirmation shortens its retention.
//!
//! [`Limits::idle_client`]: super::Limits::idle_client

mod outcomes;
mod prefetch;
mod recent;
mod record;
mod sweep;

pub(super) use outcomes::RequestOutcomes;
#[cfg(test)]
pub(super) use recent::RECENT_MAX;
pub(super) use record::Client;

use super::due::{DueIndex, NEVER};
use super::limits::{Limits, millis};
use super::ownership::Ownership;
use super::place::Place;
use super::writer::EntryWriter;
use super::{ApplyRejection, read_decoded, undecodable};
use bytes::Bytes;
use fulcrum_storage::{Reader, Space, StateKind, StorageError, Store};
use fulcrum_types::{
    ClientId, IdempotencyKey, RecordedOutcome, ReplicatedTime, Sequence, Slot, WriteFingerprint, WriteOutcome, codec,
};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::btree_map::{BTreeMap, Entry};

/// After this many writes of a client, the table deletes up to [`TRIM_MAX`] outcomes below the client's mark. Most
/// outcomes of a busy client library thus never reach the disk.
const TRIM_EVERY: u64 = 64;
const TRIM_MAX: usize = 2 * TRIM_EVERY as usize;
/// At most this many retention periods are unconfirmed. The records that follow a real jump stay that much longer.
const UNCONFIRMED_PERIODS_MAX: u64 = 2;
/// Approximate size of the key of an outcome.
const OUTCOME_KEY_BYTES: u64 = 32;

/// What the table knows about a request before it is applied.
pub(super) enum RetryStatus {
    /// The request is new and must be applied.
    New,
    /// The request was applied before, with these outcomes.
    Applied(RequestOutcomes),
    /// The request must not be applied.
    Rejected(ApplyRejection),
}

/// The retry table of a group.
pub(crate) struct RetryTable {
    place: Place,
    limits: Limits,
    /// How far the table's clock is behind replicated time, in milliseconds.
    skipped_ms: u64,
    /// The part of `skipped_ms` that a `Sweep` command can still confirm.
    unconfirmed_ms: u64,
    /// When the sweep visits each client, on the table's clock.
    visits: DueIndex,
    staged_times: StoredTimes,
    /// The records of the clients that have sent requests or have changed since the table was last staged.
    unstaged_clients: BTreeMap<ClientId, Client>,
    /// Approximate size of all clients and outcomes.
    bytes: u64,
}

/// The times of the table, as they are in the store.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct StoredTimes {
    skipped_ms: u64,
    unconfirmed_ms: u64,
    next_visit_ms: u64,
}

/// A reading of the table's clock, from which the primary plans its sweeps.
#[derive(Clone, Copy)]
pub(crate) struct RetryClock {
    pub(crate) now_ms: u64,
    /// Whether the clock has no unconfirmed gaps.
    pub(crate) is_confirmed: bool,
    next_visit_ms: u64,
    retention_ms: u64,
}

impl RetryClock {
    /// When the table needs a sweep, if its clock was last confirmed at `confirmed_ms`. The unconfirmed time is limited,
    /// so a distant visit needs a sweep in each retention period.
    pub(crate) fn next_sweep_ms(self, confirmed_ms: u64) -> u64 {
        self.next_visit_ms.min(confirmed_ms.saturating_add(self.retention_ms))
    }
}

impl Place {
    fn client(self, client: ClientId) -> Bytes {
        self.key(StateKind::Client, &client.0.to_be_bytes())
    }

    fn read_client(self, store: &Store, id: ClientId) -> Result<Option<Client>, StorageError> {
        read_decoded(store, &self.client(id), "client")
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
    pub(super) fn load(reader: &impl Reader, place: Place, limits: &Limits, bytes: u64) -> Result<Self, StorageError> {
        let stored = read_decoded(reader, &place.times(), "retry table")?;
        let times = stored.unwrap_or(StoredTimes { skipped_ms: 0, unconfirmed_ms: 0, next_visit_ms: NEVER });
        Ok(Self {
            place,
            limits: limits.clone(),
            skipped_ms: times.skipped_ms,
            unconfirmed_ms: times.unconfirmed_ms,
            visits: DueIndex::starting_at(place, StateKind::ClientDue, times.next_visit_ms),
            staged_times: times,
            unstaged_clients: BTreeMap::new(),
            bytes,
        })
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Stages the client records that are in memory, and the times if they have changed.
    pub(super) fn stage(&mut self, store: &mut Store) {
        while let Some((id, client)) = self.unstaged_clients.pop_first() {
            store.put_encoded(self.place.prefix(StateKind::Client), &id.0.to_be_bytes(), |to| codec::put(to, &client));
        }

        let times = StoredTimes {
            skipped_ms: self.skipped_ms,
            unconfirmed_ms: self.unconfirmed_ms,
            next_visit_ms: self.visits.next_ms(),
        };
        if times != self.staged_times {
            store.put(Space::State, self.place.times(), codec::encode(&times));
            self.staged_times = times;
        }
    }

    /// Advances the table's clock from the previous entry to the next one. Call it before that entry is executed.
    pub(super) fn advance_clock(&mut self, previous: ReplicatedTime, next: ReplicatedTime) {
        if self.visits.next_ms() == NEVER {
            self.unconfirmed_ms = 0;
            return;
        }

        let gap_ms = next.0.saturating_sub(previous.0).saturating_sub(millis(self.limits.retry_clock_step));
        let unconfirmed_max_ms = self.limits.retry_window_ms().saturating_mul(UNCONFIRMED_PERIODS_MAX);
        self.skipped_ms += gap_ms;
        self.unconfirmed_ms = self.unconfirmed_ms.saturating_add(gap_ms).min(unconfirmed_max_ms);
    }

    /// Advances the clock towards `reached_ms`, by at most the unconfirmed gaps. The rest of them counts as a jump.
    pub(super) fn confirm_clock(&mut self, time: ReplicatedTime, reached_ms: u64) {
        let confirmed_ms = reached_ms.saturating_sub(self.clock(time)).min(self.unconfirmed_ms);
        self.skipped_ms = self.skipped_ms.saturating_sub(confirmed_ms);
        self.unconfirmed_ms = 0;
    }

    /// Reads the clock at the replicated time of the last entry. Returns `None` if the table is empty.
    pub(super) fn read_clock(&self, time: ReplicatedTime) -> Option<RetryClock> {
        let next_visit_ms = self.visits.next_ms();
        (next_visit_ms != NEVER).then(|| RetryClock {
            now_ms: self.clock(time),
            is_confirmed: self.unconfirmed_ms == 0,
            next_visit_ms,
            retention_ms: self.limits.retry_window_ms(),
        })
    }

    /// What the clock would show if all gaps were confirmed.
    fn latest_clock(&self, time: ReplicatedTime) -> u64 {
        self.clock(time).saturating_add(self.unconfirmed_ms)
    }

    /// When the retention of an outcome ends that an entry with this time records.
    fn retained_until(&self, time: ReplicatedTime) -> u64 {
        self.latest_clock(time).saturating_add(self.limits.retry_window_ms())
    }

    /// Converts the replicated time of the current entry to the table's clock.
    fn clock(&self, time: ReplicatedTime) -> u64 {
        time.0.saturating_sub(self.skipped_ms)
    }

    /// Checks a request before it is applied.
    pub(super) fn check(
        &self,
        store: &Store,
        key: &IdempotencyKey,
        fingerprint: WriteFingerprint,
        now: ReplicatedTime,
    ) -> Result<RetryStatus, StorageError> {
        if key.sequence.0 == u64::MAX {
            return Ok(RetryStatus::Rejected(ApplyRejection::SequenceTooHigh));
        }
        if has_mark(key) && self.is_old_id(key, now) {
            return Ok(RetryStatus::Rejected(ApplyRejection::OutcomeExpired));
        }
        Ok(match self.find(store, key)? {
            RetryStatus::Applied(recorded) if recorded.fingerprint != fingerprint => {
                RetryStatus::Rejected(ApplyRejection::IdempotencyKeyReused)
            }
            status => status,
        })
    }

    /// Looks a request up, whatever the age of its id.
    fn find(&self, store: &Store, key: &IdempotencyKey) -> Result<RetryStatus, StorageError> {
        let Some(client) = self.client(store, key.client)? else {
            return Ok(RetryStatus::New);
        };
        if key.sequence.0 < client.low_water {
            return Ok(RetryStatus::Rejected(ApplyRejection::OutcomeExpired));
        }
        let recorded = self.recorded(store, key.client, &client, key.sequence.0)?;
        Ok(recorded.map_or(RetryStatus::New, RetryStatus::Applied))
    }

    /// Returns the recorded outcome of a request that has written a key of `slot`.
    pub(super) fn outcome(
        &self,
        store: &Store,
        ownership: &Ownership,
        key: &IdempotencyKey,
        slot: Slot,
        now: ReplicatedTime,
    ) -> Result<RecordedOutcome, StorageError> {
        // If the client id is old, the group may have applied the request and forgotten it since. Clients without a
        // mark need not renew their ids, so for them this holds only if the record of the client is gone too.
        let may_have_forgotten =
            self.is_old_id(key, now) && (has_mark(key) || self.client(store, key.client)?.is_none());
        let unknown = if may_have_forgotten { RecordedOutcome::Expired } else { RecordedOutcome::NotSeen };

        // A lookup has no fingerprint. Only the slot can show that the record is of another request.
        let is_owned = |slot: &Slot| ownership.owned_slots().is_none_or(|owned| owned.contains(*slot));
        Ok(match self.find(store, key)? {
            RetryStatus::Applied(recorded) if recorded.has_slot(slot) => {
                RecordedOutcome::Known(recorded.in_slots(is_owned))
            }
            RetryStatus::Applied(_) | RetryStatus::New => unknown,
            RetryStatus::Rejected(_) => RecordedOutcome::Expired,
        })
    }

    /// An id counts as old after half of the idle period. The other half allows for issue times from a group whose
    /// replicated time is ahead.
    fn is_old_id(&self, key: &IdempotencyKey, now: ReplicatedTime) -> bool {
        let age_ms = now.0.saturating_sub(key.issued_at_ms);
        age_ms > self.limits.retry_window_ms() + self.limits.idle_client_ms() / 2
    }

    /// Stores the outcomes of a request that [`Self::check`] has accepted.
    pub(super) fn record(
        &mut self,
        writer: &mut EntryWriter<'_>,
        key: &IdempotencyKey,
        fingerprint: WriteFingerprint,
        outcomes: impl ExactSizeIterator<Item = (Slot, WriteOutcome)>,
    ) -> Result<(), StorageError> {
        let mut outcomes = outcomes.peekable();

        // Renew the client's record, and take over the mark from its request.
        let id = key.client;
        let retained_until = self.retained_until(writer.moment.time);
        let client = match self.unstaged_clients.entry(id) {
            Entry::Occupied(loaded) => loaded.into_mut(),
            Entry::Vacant(missing) => missing.insert(self.place.read_client(writer.store, id)?.unwrap_or_default()),
        };
        self.bytes = self.bytes.saturating_sub(client.bytes());
        client.keep_until(retained_until.saturating_add(self.limits.idle_client_ms()));
        client.raise_mark(key.low_water.0);

        // Prefer the client's record, which costs no further write.
        let has_room = client.recent.room() > 0;
        let is_recent = has_room && may_use_client_record(key, outcomes.len());
        let fits = |(_, outcome): &(Slot, WriteOutcome)| {
            !matches!(outcome, WriteOutcome::IncrementedUntil { .. })
                || codec::size(outcome) <= recent::OUTCOME_BYTES_MAX
        };
        if is_recent && let Some((slot, outcome)) = outcomes.next_if(fits) {
            client.recent.insert(key.sequence.0, fingerprint, slot, &outcome);
        } else {
            let record = codec::encode(&RequestOutcomes { fingerprint, writes: outcomes.collect() });
            client.note_stored(key.sequence.0);
            self.bytes += OUTCOME_KEY_BYTES + record.len() as u64;
            writer.store.put_new(Space::State, self.place.outcome(id, key.sequence.0), record);
        }

        // Delete old outcomes in batches, so that most writes cause no scan.
        client.since_trim = (client.since_trim + 1) % TRIM_EVERY;
        if client.since_trim == 0 {
            client.trim(writer.store, self.place, id, TRIM_MAX, &mut self.bytes)?;
        }
        self.bytes += client.bytes();
        client.schedule_visit(writer.store, &mut self.visits, id, retained_until);
        Ok(())
    }

    fn client(&self, store: &Store, id: ClientId) -> Result<Option<Cow<'_, Client>>, StorageError> {
        match self.unstaged_clients.get(&id) {
            Some(client) => Ok(Some(Cow::Borrowed(client))),
            None => Ok(self.place.read_client(store, id)?.map(Cow::Owned)),
        }
    }

    /// Reads the outcomes of a request.
    fn recorded(
        &self,
        store: &Store,
        id: ClientId,
        client: &Client,
        sequence: u64,
    ) -> Result<Option<RequestOutcomes>, StorageError> {
        let recent = client.recent.get(sequence).map_err(|e| undecodable("recent outcome", e))?;
        if recent.is_some() || !client.stored.contains(&sequence) {
            return Ok(recent);
        }
        read_decoded(store, &self.place.outcome(id, sequence), "outcome")
    }
}

/// Whether the sender of a request maintains its own low-water mark, as client libraries do.
fn has_mark(key: &IdempotencyKey) -> bool {
    key.low_water != Sequence::ZERO
}

/// Whether the outcome of a request with this number of writes may go into its client's record.
fn may_use_client_record(key: &IdempotencyKey, writes: usize) -> bool {
    has_mark(key) && writes == 1
}

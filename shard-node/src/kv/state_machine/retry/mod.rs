//! The retry table: outcomes of past writes by client and sequence number. It prevents a retry from being applied
//! twice.
//!
//! One condition decides both when the table drops an outcome and when it rejects retries of that request: `issue
//! time + retention < replicated time`. Both checks use the time in the log, so a clock error cannot cause a request to
//! be applied twice.
//!
//! A client can have several requests in flight. The table therefore keeps all outcomes above the client's low-water
//! mark, and rejects requests below the mark.
//!
//! The outcomes are in the store. Only their sequence numbers and sizes are in memory. The table's size is computed
//! from its content alone, so all replicas reject the same requests at the size limit, even after a restart.

mod moved;

pub(super) use moved::MovedClient;

use super::{ApplyRejection, Limits, damaged};
use crate::storage::{Generation, Reader, Space, StateKind, StorageError, Store, state_key, state_range};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use fulcrum_common::record::slot_move::{get_slot, put_slot};
use fulcrum_common::record::{Decoder, Malformed, decode_with, put_signed, put_varint};
use fulcrum_types::{ClientId, GroupId, IdempotencyKey, Index, ReplicatedTime, Sequence, Slot, Version, WriteOutcome};
use std::collections::{BTreeMap, BTreeSet};

/// The outcomes of a request's writes, in order, each with the slot of its key.
pub(super) type Recorded = Vec<(Slot, WriteOutcome)>;

/// What the table knows about a request before it is applied.
pub(super) enum Seen {
    /// The request is new and must be applied.
    New,
    /// The request was applied before, with these outcomes.
    Before(Recorded),
    /// The request must not be applied.
    Rejected(ApplyRejection),
}

#[derive(Default)]
pub(super) struct RetryTable {
    clients: BTreeMap<ClientId, Client>,
    /// Clients by issue time. The first is the next to expire.
    by_age: BTreeSet<(u64, ClientId)>,
    /// Estimated size of the whole table, in bytes.
    bytes: usize,
    /// Clients with changed records, which must be staged again.
    changed: BTreeSet<ClientId>,
}

/// Estimated size of a client without outcomes, in memory and in the store, in bytes. Like [`Limits`], it must be the
/// same on all replicas and must never change.
const CLIENT_BYTES: usize = 256;
/// Estimated size of an outcome without its record, in bytes.
const OUTCOME_BYTES: usize = 64;

#[derive(Default)]
struct Client {
    issued_at_ms: u64,
    low_water: Sequence,
    kept: BTreeMap<Sequence, Kept>,
    /// The client has not changed after this index. Only slot moves read it, and it can differ between replicas.
    changed_at: Index,
}

/// A stored outcome.
struct Kept {
    bytes: usize,
    /// See [`Client::changed_at`].
    changed_at: Index,
}

impl Client {
    /// Returns the size of all outcomes below a sequence number, in bytes.
    fn bytes_below(&self, sequence: Sequence) -> usize {
        self.kept.range(..sequence).map(|(_, kept)| kept.bytes).sum()
    }
}

/// Group and generation of the table's records.
#[derive(Clone, Copy)]
pub(super) struct Place {
    pub(super) group: GroupId,
    pub(super) generation: Generation,
}

impl Place {
    fn client(self, client: ClientId) -> Bytes {
        state_key(self.group, self.generation, StateKind::Client, &client.0.to_be_bytes())
    }

    fn outcome(self, client: ClientId, sequence: Sequence) -> Bytes {
        let mut key = [0; 16];
        key[..8].copy_from_slice(&client.0.to_be_bytes());
        key[8..].copy_from_slice(&sequence.0.to_be_bytes());
        state_key(self.group, self.generation, StateKind::Outcome, &key)
    }
}

impl RetryTable {
    /// Loads the table of a state whose last applied entry is at `changed_at`.
    pub(super) fn load(reader: &impl Reader, place: Place, changed_at: Index) -> Result<Self, StorageError> {
        let mut table = RetryTable::default();
        let (start, end) = state_range(place.group, place.generation, StateKind::Client);
        for record in reader.range(Space::State, &start, &end) {
            let (key, value) = record?;
            let client = ClientId(own_key(&key, start.len(), 8)?.get_u64());
            let (issued_at_ms, low_water) = decode_client(value).map_err(|e| damaged("client", e))?;
            table.by_age.insert((issued_at_ms, client));
            table.clients.insert(
                client,
                Client {
                    issued_at_ms,
                    low_water,
                    kept: BTreeMap::new(),
                    changed_at,
                },
            );
            table.bytes += CLIENT_BYTES;
        }
        let (start, end) = state_range(place.group, place.generation, StateKind::Outcome);
        for record in reader.range(Space::State, &start, &end) {
            let (key, outcomes) = record?;
            let mut key = own_key(&key, start.len(), 16)?;
            let (client, sequence) = (ClientId(key.get_u64()), Sequence(key.get_u64()));
            let client = table
                .clients
                .get_mut(&client)
                .ok_or_else(|| damaged("outcome", "its client is unknown"))?;
            let bytes = OUTCOME_BYTES + outcomes.len();
            client.kept.insert(sequence, Kept { bytes, changed_at });
            table.bytes += bytes;
        }
        Ok(table)
    }

    /// Checks a request that is about to be applied at `now`.
    pub(super) fn check(
        &self,
        reader: &impl Reader,
        place: Place,
        limits: &Limits,
        key: &IdempotencyKey,
        now: ReplicatedTime,
    ) -> Result<Seen, StorageError> {
        if is_expired(key.issued_at_ms, limits, now) {
            return Ok(Seen::Rejected(ApplyRejection::OutcomeExpired));
        }
        if key.issued_at_ms > now.0.saturating_add(limits.spread_ms()) {
            return Ok(Seen::Rejected(ApplyRejection::IssuedInTheFuture));
        }
        let Some(client) = self.known(key.client, limits, now) else {
            return Ok(if self.clients.len() >= limits.clients {
                Seen::Rejected(ApplyRejection::TooManyClients)
            } else if self.bytes >= limits.retry_bytes {
                Seen::Rejected(ApplyRejection::RetryTableFull)
            } else {
                Seen::New
            });
        };
        if client.issued_at_ms != key.issued_at_ms {
            return Ok(Seen::Rejected(ApplyRejection::IssueTimeChanged));
        }
        if key.sequence < client.low_water {
            return Ok(Seen::Rejected(ApplyRejection::OutcomeExpired));
        }
        if client.kept.contains_key(&key.sequence) {
            return Ok(Seen::Before(read_outcome(reader, place, key.client, key.sequence)?));
        }
        // Recording this request will drop the outcomes below its low-water mark, so those outcomes do not count
        // towards the limits.
        let kept = if client.kept.len() < limits.outcomes_per_client {
            client.kept.len()
        } else {
            client.kept.range(key.low_water..).count()
        };
        if kept >= limits.outcomes_per_client {
            return Ok(Seen::Rejected(ApplyRejection::TooManyOutcomes));
        }
        let full = self.bytes - client.bytes_below(key.low_water) >= limits.retry_bytes;
        Ok(if full {
            Seen::Rejected(ApplyRejection::RetryTableFull)
        } else {
            Seen::New
        })
    }

    /// Stores the outcomes of a request, in the entry at `index`. Drops the outcomes below its low-water mark.
    pub(super) fn record(
        &mut self,
        store: &mut Store,
        place: Place,
        index: Index,
        key: &IdempotencyKey,
        outcomes: impl Iterator<Item = (Slot, WriteOutcome)>,
    ) {
        let known = self.advance(store, place, index, key);
        if key.sequence < known.low_water {
            return;
        }
        let mut record = BytesMut::with_capacity(outcomes.size_hint().0 * 8);
        put_outcomes(&mut record, outcomes);
        let bytes = OUTCOME_BYTES + record.len();
        let replaced = known.kept.insert(
            key.sequence,
            Kept {
                bytes,
                changed_at: index,
            },
        );
        self.bytes += bytes;
        let stored_key = place.outcome(key.client, key.sequence);
        match replaced {
            // With `put_new`, an outcome that is dropped before its batch is written never reaches the disk. This
            // applies to most outcomes.
            None => store.put_new(Space::State, stored_key, record.freeze()),
            Some(replaced) => {
                self.bytes -= replaced.bytes;
                store.put(Space::State, stored_key, record.freeze());
            }
        }
    }

    /// Adds the client of `key` if it is new, and raises its low-water mark to that of `key`.
    fn advance(&mut self, store: &mut Store, place: Place, index: Index, key: &IdempotencyKey) -> &mut Client {
        let bytes = &mut self.bytes;
        let known = self.clients.entry(key.client).or_insert_with(|| {
            *bytes += CLIENT_BYTES;
            self.by_age.insert((0, key.client));
            Client::default()
        });
        let mut drop_one = |sequence, freed: Kept| {
            *bytes -= freed.bytes;
            store.delete(Space::State, place.outcome(key.client, sequence));
        };
        if known.issued_at_ms != key.issued_at_ms {
            // The client is new, or it has expired and was not swept yet. Drop its old outcomes.
            self.by_age.remove(&(known.issued_at_ms, key.client));
            self.by_age.insert((key.issued_at_ms, key.client));
            let old = std::mem::replace(
                known,
                Client {
                    issued_at_ms: key.issued_at_ms,
                    ..Client::default()
                },
            );
            old.kept
                .into_iter()
                .for_each(|(sequence, freed)| drop_one(sequence, freed));
        }
        known.low_water = known.low_water.max(key.low_water);
        while let Some(first) = known.kept.first_entry().filter(|kept| *kept.key() < known.low_water) {
            let (sequence, freed) = first.remove_entry();
            drop_one(sequence, freed);
        }
        known.changed_at = index;
        self.changed.insert(key.client);
        known
    }

    /// Stages the records of all changed clients.
    pub(super) fn stage_clients(&mut self, store: &mut Store, place: Place) {
        while let Some(id) = self.changed.pop_first() {
            let Some(client) = self.clients.get(&id) else { continue };
            let mut record = BytesMut::with_capacity(20);
            put_varint(&mut record, client.issued_at_ms);
            put_varint(&mut record, client.low_water.0);
            store.put(Space::State, place.client(id), record.freeze());
        }
    }

    /// Returns the recorded outcome of a request. Clients use it when they have lost a response.
    pub(super) fn look_up(
        &self,
        reader: &impl Reader,
        place: Place,
        limits: &Limits,
        key: &IdempotencyKey,
        now: ReplicatedTime,
    ) -> Result<Seen, StorageError> {
        if is_expired(key.issued_at_ms, limits, now) {
            return Ok(Seen::Rejected(ApplyRejection::OutcomeExpired));
        }
        let Some(client) = self.known(key.client, limits, now) else {
            return Ok(Seen::New);
        };
        if key.sequence < client.low_water || client.issued_at_ms != key.issued_at_ms {
            return Ok(Seen::Rejected(ApplyRejection::OutcomeExpired));
        }
        if !client.kept.contains_key(&key.sequence) {
            return Ok(Seen::New);
        }
        Ok(Seen::Before(read_outcome(reader, place, key.client, key.sequence)?))
    }

    /// Removes up to `most` records of expired clients.
    pub(super) fn sweep(&mut self, store: &mut Store, place: Place, limits: &Limits, now: ReplicatedTime, most: usize) {
        let mut left = most;
        while left > 0 {
            let Some(&(issued_at_ms, id)) = self.by_age.first() else {
                return;
            };
            if !is_expired(issued_at_ms, limits, now) {
                return;
            }
            let Some(client) = self.clients.get_mut(&id) else {
                return;
            };
            while left > 0
                && let Some((sequence, freed)) = client.kept.pop_first()
            {
                self.bytes -= freed.bytes;
                store.delete(Space::State, place.outcome(id, sequence));
                left -= 1;
            }
            if left > 0 {
                store.delete(Space::State, place.client(id));
                self.clients.remove(&id);
                self.bytes -= CLIENT_BYTES;
                self.by_age.pop_first();
                left -= 1;
            }
        }
    }

    /// Returns a client unless it has expired. An expired client counts as unknown, even if its records still exist.
    fn known(&self, client: ClientId, limits: &Limits, now: ReplicatedTime) -> Option<&Client> {
        self.clients
            .get(&client)
            .filter(|c| !is_expired(c.issued_at_ms, limits, now))
    }
}

/// Whether a request's client id has expired. The table uses this same check to drop outcomes and to reject requests.
fn is_expired(issued_at_ms: u64, limits: &Limits, now: ReplicatedTime) -> bool {
    issued_at_ms.saturating_add(limits.retention_ms()) < now.0
}

fn own_key(key: &Bytes, prefix: usize, length: usize) -> Result<Bytes, StorageError> {
    if key.len() == prefix + length {
        Ok(key.slice(prefix..))
    } else {
        Err(damaged("retry table", "a key has the wrong length"))
    }
}

fn read_outcome(
    reader: &impl Reader,
    place: Place,
    client: ClientId,
    sequence: Sequence,
) -> Result<Recorded, StorageError> {
    let record = reader.get(Space::State, &place.outcome(client, sequence))?;
    let record = record.ok_or_else(|| damaged("outcome", "the record is missing"))?;
    decode_with(record, get_outcomes).map_err(|e| damaged("outcome", e))
}

fn decode_client(record: Bytes) -> Result<(u64, Sequence), Malformed> {
    let mut decoder = Decoder::new(record);
    let client = (decoder.varint()?, Sequence(decoder.varint()?));
    decoder.finish()?;
    Ok(client)
}

const APPLIED: u8 = 0;
const APPLIED_OVER_VALUE: u8 = 1;
const FAILED_ABSENT: u8 = 2;
const FAILED_AT_VERSION: u8 = 3;
const INCREMENTED: u8 = 4;
const NOT_A_COUNTER: u8 = 5;
const OVERFLOW: u8 = 6;

fn put_outcomes(buffer: &mut BytesMut, outcomes: impl Iterator<Item = (Slot, WriteOutcome)>) {
    for (slot, outcome) in outcomes {
        put_slot(buffer, slot);
        match outcome {
            WriteOutcome::Applied { version, existed } => {
                buffer.put_u8(if existed { APPLIED_OVER_VALUE } else { APPLIED });
                put_varint(buffer, version.0);
            }
            WriteOutcome::ConditionFailed { current: None } => buffer.put_u8(FAILED_ABSENT),
            WriteOutcome::ConditionFailed { current: Some(version) } => {
                buffer.put_u8(FAILED_AT_VERSION);
                put_varint(buffer, version.0);
            }
            WriteOutcome::Incremented { version, value } => {
                buffer.put_u8(INCREMENTED);
                put_varint(buffer, version.0);
                put_signed(buffer, value);
            }
            WriteOutcome::NotIncremented { overflow } => buffer.put_u8(if overflow { OVERFLOW } else { NOT_A_COUNTER }),
            WriteOutcome::Stored { .. } | WriteOutcome::TooManySiblings => {
                unreachable!("only leaderless groups have this outcome, and they have no retry table")
            }
        }
    }
}

fn get_outcomes(decoder: &mut Decoder) -> Result<Recorded, Malformed> {
    let mut outcomes = Vec::new();
    while !decoder.is_empty() {
        let slot = get_slot(decoder)?;
        let outcome = match decoder.u8()? {
            tag @ (APPLIED | APPLIED_OVER_VALUE) => WriteOutcome::Applied {
                version: Version(decoder.varint()?),
                existed: tag == APPLIED_OVER_VALUE,
            },
            FAILED_ABSENT => WriteOutcome::ConditionFailed { current: None },
            FAILED_AT_VERSION => WriteOutcome::ConditionFailed {
                current: Some(Version(decoder.varint()?)),
            },
            INCREMENTED => WriteOutcome::Incremented {
                version: Version(decoder.varint()?),
                value: decoder.signed()?,
            },
            NOT_A_COUNTER => WriteOutcome::NotIncremented { overflow: false },
            OVERFLOW => WriteOutcome::NotIncremented { overflow: true },
            other => return Err(Malformed::Tag(other)),
        };
        outcomes.push((slot, outcome));
    }
    Ok(outcomes)
}

//! The state machine of a group. It applies log entries to the state, deterministically.
//!
//! **Guarantees.** The same entries produce the same state and the same outcomes on every replica. Restarts and
//! snapshots make no difference. The state machine never reads a clock. The current time is the replicated time of the
//! entry.
//!
//! **Protocol.** [`StateMachine::apply`] takes the next entry. It defers the changes and the applied position to the
//! same checkpoint, so a crash cannot separate them.
//!
//! - A write is applied at most once. The state machine first looks up its idempotency key in the retry table.
//! - The version of a key is the index of the entry that wrote it, plus the version base. A delete leaves a tombstone
//!   with a version, so versions never repeat.
//! - An expired value becomes invisible immediately. Later log entries remove expired values, a bounded number per
//!   entry.
//! - Some effects do not show in the command: a failed condition, a retry, an expiry. The state machine stores them as
//!   an annotation of the entry. [`changes_of`] reads the command and the annotation.
//! - A write to a key that a transaction has locked is *blocked* as a whole and changes nothing.
//!
//! The module `transactions` documents transactions. The module `cut` documents the consistent cuts for backups.
//! The module `moves` documents slot moves.
//!
//! **Out of scope.** The replication core decides when a replica may serve a read. Limits on keys and values are
//! checked before a command is proposed.

mod annotation;
mod cache;
mod changes;
mod coalesced;
mod cut;
mod due;
mod moves;
mod place;
mod prefetch;
mod read;
mod retry;
#[cfg(test)]
mod tests;
mod transactions;
mod upgrade;
mod value;
mod versions;
mod writes;

pub(crate) use cache::Cache;
pub use changes::{changes_of, ownership_change_of, resets_slots};
pub(crate) use cut::page;
pub use fulcrum_storage::Applied;
pub use fulcrum_types::command::{Command, encode_writes};
pub(super) use moves::check_records;
pub(crate) use moves::{TOUCHED_PREFIX, added_cost, touched_end, touched_key};
pub use read::Rows;
pub(crate) use transactions::pinned::verdicts;
pub use transactions::{
    Committed, Intent, LockKeys, Prepared, TransactionEvent, TransactionReadError, waits_for_any_holder,
};
pub use versions::VersionBases;

use annotation::EntryAnnotation;
use bytes::Bytes;
use fulcrum_cluster::Partitioning;
use fulcrum_cluster::limits::{MAX_GROUP_TIME_SPREAD, MAX_TRANSACTION_AGE};
use fulcrum_storage::{Fetch, Generation, Reader, Space, StateKind, StorageError, Store, put_annotation, state_key};
use fulcrum_types::codec::{self, Malformed};
use fulcrum_types::{
    ClusterVersion, Condition, CutAnswer, Entry, GroupId, Index, MoveState, Participant, Payload, ReplicatedTime,
    RequestError, TransactionAnswer, TransactionId, WriteOutcome,
};
use moves::Ownership;
use place::Place;
use retry::RetryTable;
use serde::de::DeserializeOwned;
use std::time::Duration;
use transactions::{Moment, Table};
use value::{Content, Summary, ValueRecord};

/// Maximum number of due records swept per applied entry. An entry with many writes raises the limit to two records per
/// write. The sweep thus keeps up with the writes without delaying them noticeably.
const SWEEP_PER_ENTRY: usize = 64;

/// Limits of the state machine. They affect the replicated state, so they must be the same on all replicas. A new
/// value may apply only from a new [`StateMachine::cluster_version`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// How long the outcomes of writes and commits are kept at least.
    pub retention: Duration,
    /// The retry table keeps outcomes at least this long, whatever the retention. Retries must outlast a failover.
    pub retry_window_min: Duration,
    /// How long the retry table keeps a client's low-water mark after its last outcome.
    pub idle_client: Duration,
    /// How far one entry advances the retry table's clock at most.
    pub retry_clock_step: Duration,
    /// How long a tombstone is kept. This must be at least twice the maximum transaction age.
    pub tombstones: Duration,
    /// Maximum age of a transaction, from its begin to its decision.
    pub max_transaction_age: Duration,
    /// How far a timestamp may be ahead of this group's replicated time. This allows for timestamps issued by other
    /// groups, whose replicated time may be ahead.
    pub spread: Duration,
    /// Maximum number of transactions that are prepared and not resolved.
    pub prepared: usize,
    /// Determines the slot of a key.
    pub partitioning: Partitioning,
    /// The version base of the first entry.
    pub version_base: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            retention: Duration::from_secs(3600),
            retry_window_min: Duration::from_secs(60),
            idle_client: Duration::from_secs(3600),
            retry_clock_step: Duration::from_secs(1),
            tombstones: Duration::from_secs(60),
            max_transaction_age: MAX_TRANSACTION_AGE,
            spread: MAX_GROUP_TIME_SPREAD,
            prepared: 10_000,
            partitioning: Partitioning::default(),
            version_base: 0,
        }
    }
}

impl Limits {
    fn retention_ms(&self) -> u64 {
        millis(self.retention)
    }

    fn retry_window_ms(&self) -> u64 {
        millis(self.retention.max(self.retry_window_min))
    }

    fn idle_client_ms(&self) -> u64 {
        millis(self.idle_client)
    }

    fn tombstone_ms(&self) -> u64 {
        millis(self.tombstones)
    }

    fn max_transaction_age_ms(&self) -> u64 {
        millis(self.max_transaction_age)
    }

    fn spread_ms(&self) -> u64 {
        millis(self.spread)
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Result of applying an entry. It is the same on every replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyOutcome {
    /// The entry had no command.
    Noop,
    /// The writes were applied.
    Written(Vec<WriteOutcome>),
    /// An earlier entry had applied the same request, with these outcomes. Nothing changed.
    Repeated(Vec<WriteOutcome>),
    /// The result of each write request, if the entry has several.
    Several(Vec<Result<Vec<WriteOutcome>, RequestError>>),
    /// The command was rejected. Nothing changed.
    Rejected(ApplyRejection),
    /// The result of a transaction command.
    Transaction(TransactionAnswer),
    /// The result of a step of a backup cut.
    Cut(CutAnswer),
    /// The state of a slot move after one of its steps.
    Move(Box<MoveState>),
    /// A key is locked. Nothing changed, and nothing was recorded. The primary must propose the command again.
    Blocked {
        /// The transaction that holds the lock.
        by: TransactionId,
    },
}

impl ApplyOutcome {
    /// Number of writes in the entry.
    pub(in crate::kv) fn writes(&self) -> usize {
        match self {
            ApplyOutcome::Written(outcomes) => outcomes.len(),
            ApplyOutcome::Several(results) => results.iter().map(|result| result.as_ref().map_or(1, Vec::len)).sum(),
            _ => 0,
        }
    }
}

/// Why a committed command was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
pub enum ApplyRejection {
    /// The request's id is too old, or its sequence number is below its client's low-water mark.
    #[error("the idempotency key or transaction id has expired")]
    OutcomeExpired,
    /// No low-water mark could pass the sequence number.
    #[error("the sequence number is 2^64 - 1; the request was not applied; number the writes with a counter from 1")]
    SequenceTooHigh,
    /// The transaction's begin time is too far in the future.
    #[error(
        "the begin time of the transaction is too far in the future; nothing was applied; request a new client id and \
         compute the begin time from its issue time"
    )]
    TransactionOfTheFuture,
    /// Another transaction has used the id.
    #[error("transaction id {0} was already used for another transaction")]
    TransactionIdReused(TransactionId),
    /// Too many transactions are prepared in this group.
    #[error("the group has too many prepared transactions")]
    TooManyPrepared,
    /// The group is paused for a backup.
    #[error("the group's transactions are paused for a backup")]
    PausedForBackup,
    /// The group does not serve a slot of the request, or a slot move has changed how the transaction is split.
    #[error("a slot of the request is moving to another group")]
    SlotMoving,
    /// Another group is the home group of the transaction.
    #[error(
        "this group cannot decide transaction {id}; nothing was changed; ask its home group, {} of keyspace {}",
        home.group, home.keyspace
    )]
    NotTheHome {
        /// The transaction.
        id: TransactionId,
        /// The home group.
        home: Participant,
    },
}

impl From<ApplyRejection> for RequestError {
    fn from(error: ApplyRejection) -> Self {
        match error {
            ApplyRejection::OutcomeExpired => RequestError::OutcomeExpired,
            ApplyRejection::TooManyPrepared => RequestError::Overloaded,
            ApplyRejection::PausedForBackup => RequestError::PausedForBackup,
            ApplyRejection::SlotMoving => RequestError::SlotMoving,
            ApplyRejection::TransactionIdReused(id) => RequestError::TransactionIdReused { id },
            other => RequestError::Invalid { reason: other.to_string() },
        }
    }
}

/// Why an entry could not be applied. The replica must stop, because skipping the entry would make it differ from its
/// peers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// Storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The command cannot be decoded.
    #[error("cannot apply log entry {index}: {error}")]
    Command {
        /// The index of the entry.
        index: Index,
        /// The cause.
        error: Malformed,
    },
    /// The entry is not the next one.
    #[error("cannot apply log entry {found}: expected entry {due}")]
    OutOfOrder {
        /// The expected index.
        due: Index,
        /// The index of the given entry.
        found: Index,
    },
}

/// One group's state.
pub struct StateMachine {
    group: GroupId,
    generation: Generation,
    limits: Limits,
    cluster_version: ClusterVersion,
    applied: Applied,
    retries: RetryTable,
    /// No value expiry or tombstone removal is due before this replicated time.
    next_due_ms: u64,
    cache: Cache,
    /// Annotation of the entry that is being applied.
    annotation: EntryAnnotation,
    transactions: Table,
    /// The last backup cut.
    pause: Option<cut::Pause>,
    ownership: Ownership,
    /// See `MoveAnswer::added`. It differs between replicas.
    pub(in crate::kv) added: u64,
}

impl StateMachine {
    /// Opens a group's state from the store. `cache_bytes` limits the memory for cached records.
    pub fn open(
        store: &Store,
        group: GroupId,
        generation: Generation,
        limits: Limits,
        cache_bytes: usize,
    ) -> Result<Self, StorageError> {
        let place = Place { group, generation };
        let cluster_version = upgrade::load(store, place)?;
        let applied = Applied::read(store, group, generation)?;
        let partitioning = limits.partitioning;
        let mut machine = StateMachine {
            group,
            generation,
            limits,
            cluster_version,
            applied,
            retries: RetryTable::load(store, place)?,
            next_due_ms: due::first_due(store, place, StateKind::Due)?,
            cache: Cache::new(cache_bytes),
            annotation: EntryAnnotation::default(),
            transactions: Table::load(store, place, partitioning)?,
            pause: cut::Pause::load(store, group, generation)?,
            ownership: Ownership::load(store, place)?,
            added: 0,
        };
        machine.ownership.bases.start_at(machine.limits.version_base);
        Ok(machine)
    }

    /// Maximum age of a transaction, from its begin to its decision, in milliseconds of replicated time.
    #[must_use]
    pub fn max_transaction_age_ms(&self) -> u64 {
        self.limits.max_transaction_age_ms()
    }

    /// Changes the memory limit for cached records.
    pub fn resize_cache(&mut self, bytes: usize) {
        self.cache.resize(bytes);
    }

    /// Position and replicated time of the last applied entry.
    #[must_use]
    pub fn applied(&self) -> Applied {
        self.applied
    }

    /// Applies the next entry and stages the applied position.
    pub fn apply(&mut self, store: &mut Store, entry: &Entry) -> Result<ApplyOutcome, ApplyError> {
        let outcome = self.apply_next(store, entry);
        self.stage_applied(store);
        outcome
    }

    /// Applies the next entry without staging the applied position.
    ///
    /// Call [`StateMachine::stage_applied`] before the event loop iteration ends. One call is enough for many entries.
    /// Call it after an error, too, because earlier entries were applied.
    pub fn apply_next(&mut self, store: &mut Store, entry: &Entry) -> Result<ApplyOutcome, ApplyError> {
        loop {
            if let Some(outcome) = self.apply_step(store, entry, None)? {
                return Ok(outcome);
            }
        }
    }

    /// Like [`StateMachine::apply_next`], but returns `None` if the range checks of the entry need more work than one
    /// step may do, or if `fetch` is given and must load records. Nothing has changed then, and the next call with the
    /// same entry continues.
    pub(in crate::kv) fn apply_step(
        &mut self,
        store: &mut Store,
        entry: &Entry,
        fetch: Option<&mut Fetch>,
    ) -> Result<Option<ApplyOutcome>, ApplyError> {
        let index = entry.position.index;
        let due = self.applied.position.index.next();
        if index != due {
            return Err(ApplyError::OutOfOrder { due, found: index });
        }
        let command = match &entry.payload {
            Payload::Noop => None,
            Payload::Command(bytes) => {
                Some(Command::decode(bytes).map_err(|error| ApplyError::Command { index, error })?)
            }
        };
        let is_ready = match fetch {
            None => self.walk_ranges(store, entry, command.as_ref()),
            Some(fetch) => {
                let attempt = fetch.attempt(|| {
                    self.prefetch_entry(store, command.as_ref(), entry.time);
                    self.walk_ranges(store, entry, command.as_ref())
                });
                attempt.unwrap_or(Ok(false))
            }
        };
        if !is_ready? {
            return Ok(None);
        }
        Ok(Some(store.deferring(|store| self.change(store, entry, command.as_ref()))?))
    }

    /// Makes the changes of an entry.
    fn change(
        &mut self,
        store: &mut Store,
        entry: &Entry,
        command: Option<&Command>,
    ) -> Result<ApplyOutcome, StorageError> {
        let index = entry.position.index;
        let moment = Moment {
            epoch: entry.position.epoch,
            index,
            time: entry.time,
            version: self.version_bases().version_at(index),
        };
        self.advance_retry_clock(entry.time);
        let outcome = match command {
            None => ApplyOutcome::Noop,
            Some(command) => self.execute(store, moment, command)?,
        };
        let sweep = SWEEP_PER_ENTRY.max(2 * outcome.writes());
        self.sweep_due(store, moment, sweep)?;
        self.sweep_transactions(store, moment, SWEEP_PER_ENTRY)?;
        // The write of a new client causes two visits and one deleted outcome.
        self.sweep_retries(store, entry.time, 2 * sweep)?;
        if !self.annotation.is_empty() {
            let annotation = std::mem::take(&mut self.annotation);
            put_annotation(store, self.group, index, &codec::encode(&annotation));
        }
        self.applied = Applied { position: entry.position, time: entry.time, ..self.applied };
        Ok(outcome)
    }

    /// Stages the applied position and the changed client records of the retry table. Calling it once for many entries
    /// saves writes.
    pub fn stage_applied(&mut self, store: &mut Store) {
        store.deferring(|store| {
            self.retries.stage(store, self.place());
            self.applied.stage(store, self.group, self.generation);
        });
    }

    fn execute(&mut self, store: &mut Store, moment: Moment, command: &Command) -> Result<ApplyOutcome, StorageError> {
        match command {
            Command::Write(requests) => match &requests[..] {
                [request] => {
                    let outcome = self.write(store, moment, request.idempotency.as_ref(), 0, &request.ops)?;
                    self.annotation.nothing = !matches!(outcome, ApplyOutcome::Written(_));
                    Ok(outcome)
                }
                several => self.coalesced(store, moment, several),
            },
            Command::Transact { at, request } => self.transact(store, moment, *at, request),
            Command::Prepare { request, give_way } => self.prepare(store, moment, request, *give_way),
            Command::Decide(decide) => self.decide(store, moment, decide),
            Command::Resolve(resolutions) => self.resolve(store, moment, resolutions),
            Command::Forget(ids) => self.forget(store, ids),
            Command::Cut(step) => Ok(self.cut(store, moment, *step)),
            Command::Move(operation) => self.move_step(store, moment, operation),
            Command::Upgrade(version) => self.upgrade(store, *version),
        }
    }

    fn place(&self) -> Place {
        Place { group: self.group, generation: self.generation }
    }

    fn value_key(&self, key: &[u8]) -> Bytes {
        state_key(self.group, self.generation, StateKind::Value, key)
    }

    /// Reads a record of the kind `Value`.
    fn read_stored(&mut self, store: &Store, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if let Some(known) = self.cache.get(key, Bytes::copy_from_slice) {
            return Ok(Some(known).filter(|known| !known.is_empty()));
        }
        let found = store.get(Space::State, &self.value_key(key))?;
        self.cache.insert(key, found.as_deref().unwrap_or_default());
        Ok(found)
    }

    fn read_summary(&mut self, store: &Store, key: &[u8]) -> Result<Summary, StorageError> {
        self.read_stored(store, key)?.map_or_else(|| Ok(Summary::default()), Summary::decode)
    }

    fn read_record(&mut self, store: &Store, key: &[u8]) -> Result<Option<ValueRecord>, StorageError> {
        let stored = self.read_stored(store, key)?;
        stored.map(|stored| self.place().record(store, key, stored)).transpose()
    }

    /// Writes the record of a key, in place of the record `replaced`.
    fn write_record(&mut self, store: &mut Store, key: &[u8], replaced: &Summary, record: &ValueRecord) {
        let summary = Summary::from(record.clone());
        self.applied.size.replace(replaced.size(key), summary.size(key));
        let large = match &record.content {
            Content::Value { value, .. } if summary.is_large() => Some(value),
            _ => None,
        };
        let encoded = self.write_stored(store, key, &summary);
        if replaced.length.is_none() {
            self.added += added_cost(key, large.map_or(encoded, |value| value));
        }
        if let Some(value) = large {
            store.put(Space::State, self.place().key(StateKind::LargeValue, key), value.clone());
        } else if replaced.is_large() {
            store.delete(Space::State, self.place().key(StateKind::LargeValue, key));
        }
    }

    /// Writes a record of the kind `Value`. Returns its encoding.
    fn write_stored<'a>(&mut self, store: &'a mut Store, key: &[u8], summary: &Summary) -> &'a [u8] {
        let stored = store.put_encoded(self.place().prefix(StateKind::Value), key, |to| summary.encode(to));
        self.cache.update(key, stored);
        stored
    }

    /// Deletes the record of a key without leaving a tombstone.
    fn delete_record(&mut self, store: &mut Store, key: &[u8], deleted: &Summary) {
        self.applied.size.replace(deleted.size(key), Default::default());
        if deleted.is_large() {
            store.delete(Space::State, self.place().key(StateKind::LargeValue, key));
        }
        self.cache.forget(key);
        store.delete(Space::State, self.value_key(key));
    }

    /// Whether a condition holds for a key with the record `found`.
    fn holds(
        &mut self,
        store: &Store,
        key: &[u8],
        found: &Summary,
        condition: &Condition,
        now: ReplicatedTime,
    ) -> Result<bool, StorageError> {
        let current = found.current(now);
        Ok(match condition {
            Condition::None => true,
            Condition::Absent => current.is_none(),
            Condition::Exists => current.is_some(),
            Condition::VersionIs(version) => current == Some(*version),
            // Compare the sizes first, so that an entry reads no more bytes than it has.
            Condition::ValueIs(value) if found.length != Some(value.len()) => false,
            Condition::ValueIs(value) => {
                let found = self.read_record(store, key)?.and_then(|record| record.visible(now));
                found.is_some_and(|found| found.value == *value)
            }
            Condition::UnchangedSince(version) => found.version.is_none_or(|changed| changed <= *version),
        })
    }
}

/// Decodes the part of a key that consists of `N` big-endian numbers.
fn key_numbers<const N: usize>(own: &[u8]) -> Result<[u64; N], Malformed> {
    let (numbers, []) = own.as_chunks::<8>() else { return Err(Malformed::Invalid) };
    let numbers: [[u8; 8]; N] = numbers.try_into().map_err(|_| Malformed::Invalid)?;
    Ok(numbers.map(u64::from_be_bytes))
}

/// Reads and decodes a record of the state. An error calls the record `what`.
fn read_decoded<T: DeserializeOwned>(reader: &impl Reader, key: &[u8], what: &str) -> Result<Option<T>, StorageError> {
    let record = reader.get(Space::State, key)?;
    record.map(|record| codec::decode(&record)).transpose().map_err(|e| damaged(what, e))
}

fn damaged(what: &str, reason: impl ToString) -> StorageError {
    StorageError::Damaged { space: Space::State, reason: format!("{what}: {}", reason.to_string()) }
}

//! The state machine of a group. It applies log entries to the state, deterministically.
//!
//! **Guarantees.** The same entries produce the same state and the same outcomes on every replica. Restarts and
//! snapshots make no difference. The state machine never reads a clock. The current time is the replicated time of the
//! entry. No record takes a group id from the replica, because a late fork applies the entries of its ancestor.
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
//! **Parts.** Each part of the state is a type with private fields. A command borrows the parts that it needs.
//!
//! | part | holds |
//! | --- | --- |
//! | `Values` | the keys with their values, tombstones and expiry times |
//! | `LastAppended` | the number of the last append |
//! | `ExpiryClock` | the time by which values expire |
//! | `Ownership` | the slots that the group owns, and the seal of a split |
//! | `RetryTable` | the outcomes of past writes |
//! | `Transactions` | locks, intents and decisions |
//! | `RecentTransactions` | the keys that transactions have written lately |
//! | `Pauses` | the pauses of consistent cuts |
//!
//! **Out of scope.** The replication core decides when a replica may serve a read. Limits on keys and values are
//! checked before a command is proposed.

mod annotation;
mod appends;
mod cache;
mod changes;
mod coalesced;
mod cut;
mod due;
mod expiry_clock;
mod interruption;
mod limits;
mod moment;
mod outcome;
mod ownership;
mod page;
mod pinned;
mod place;
mod prefetch;
pub mod queries;
mod quota;
mod read;
mod recent_transactions;
mod record_check;
mod retry;
mod splits;
#[cfg(test)]
mod tests;
mod tombstone_sizes;
mod transactions;
mod upgrade;
mod value;
mod values;
mod versions;
mod writer;
mod writes;

pub(crate) use cache::Cache;
pub(crate) use changes::effects_of;
pub use changes::{changes_of, resets_slots, split_of};
pub use fulcrum_storage::Applied;
pub use fulcrum_types::command::{Command, encode_writes};
pub use limits::Limits;
pub use outcome::{ApplyError, ApplyOutcome, ApplyRejection};
pub use page::Rows;
pub use pinned::PinnedState;
pub(crate) use record_check::check_record;
pub(crate) use retry::RetryClock;
pub(crate) use transactions::Rank;
pub use transactions::{
    CommitRecord, Intent, LockKeys, PreparedTransaction, RangeWalks, ResponseSize, TransactionEvent,
    TransactionReadError, TransactionRecord, Transactions, waits_for_any_holder,
};
pub use versions::VersionBases;

use appends::{EntryAppends, LastAppended};
use bytes::Bytes;
use cut::Pauses;
use expiry_clock::ExpiryClock;
use fulcrum_storage::{Fetch, Generation, Reader, Space, StorageError, Store};
use fulcrum_types::codec::{self, Malformed};
use fulcrum_types::command::decode_writes;
use fulcrum_types::{
    ClusterVersion, Condition, Entry, GroupId, Index, LogPosition, Payload, ReplicatedTime, WriteRequest,
};
use ownership::Ownership;
use place::Place;
use recent_transactions::RecentTransactions;
use retry::RetryTable;
use serde::de::DeserializeOwned;
use value::Summary;
use values::Values;
use writer::EntryWriter;

/// Number of due records that an entry with few writes may sweep.
const SWEEP_PER_ENTRY: usize = 64;
/// Number of due transaction records that a [`Command::Sweep`] may remove.
const SWEEP_PER_COMMAND: usize = 256;
/// A restore counts as running for this long after each of its entries, in milliseconds of replicated time.
const RESTORING_FOR_MS: u64 = 1_000;
/// Smaller entries do not count as those of a restore.
const RESTORE_ENTRY_BYTES_MIN: usize = 4 * 1024;

/// How many due records of each kind one entry sweeps at most. The limits grow with the entry, so the sweeps keep up
/// with the writes without delaying them noticeably.
struct SweepLimits {
    values: usize,
    transactions: usize,
    retries: usize,
}

impl SweepLimits {
    fn of(command: Option<&Command>, writes: usize) -> Self {
        if matches!(command, Some(Command::Sweep { .. })) {
            return Self { values: SWEEP_PER_ENTRY, transactions: SWEEP_PER_COMMAND, retries: 2 * SWEEP_PER_COMMAND };
        }

        let values = SWEEP_PER_ENTRY.max(2 * writes);
        // One write of a new client later costs the retry table three steps: two visits and one deletion.
        Self { values, transactions: SWEEP_PER_ENTRY, retries: 2 * values }
    }
}

/// What an entry has found before its first change.
struct ReadAhead {
    appends: EntryAppends,
    /// See [`EntryWriter::headers`].
    headers: Vec<Summary>,
}

/// One group's state.
pub struct StateMachine {
    place: Place,
    limits: Limits,
    cluster_version: ClusterVersion,
    /// Position of the last applied entry.
    position: LogPosition,
    /// Replicated time of the last applied entry.
    time: ReplicatedTime,
    expiry_clock: ExpiryClock,
    values: Values,
    last_appended: LastAppended,
    ownership: Ownership,
    retries: RetryTable,
    transactions: Transactions,
    /// `None` in cluster version 1.
    recent_transactions: Option<RecentTransactions>,
    pauses: Pauses,
    /// The last applied requests. The next entry reuses their memory, until [`StateMachine::stage_applied`] frees it.
    spare_requests: Vec<WriteRequest>,
    /// See [`StateMachine::is_restoring`]. It is not stored, and changes no outcome.
    restoring_until: ReplicatedTime,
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
        // A state that holds half an entry, or needs a newer release, must not be opened.
        let place = Place { group, generation };
        interruption::check(store, place)?;
        let cluster_version = upgrade::load(store, place, limits.initial_version)?;
        let applied = Applied::read(store, group, generation)?;

        // Each part loads its own records.
        let load_recent = || RecentTransactions::load(store, place, limits.initial_version, applied.position.index);
        Ok(StateMachine {
            place,
            cluster_version,
            position: applied.position,
            time: applied.time,
            expiry_clock: ExpiryClock::load(store, place, applied.time)?,
            retries: RetryTable::load(store, place, &limits, applied.retry_bytes)?,
            values: Values::load(store, place, &limits, applied.size, cache_bytes)?,
            last_appended: LastAppended::load(store, place)?,
            transactions: Transactions::load(store, place, &limits, applied.transaction_bytes)?,
            recent_transactions: (cluster_version >= ClusterVersion::SECOND).then(load_recent).transpose()?,
            pauses: Pauses::load(store, place)?,
            ownership: Ownership::load(store, place, &limits)?,
            restoring_until: ReplicatedTime(0),
            limits,
            spare_requests: Vec::new(),
        })
    }

    /// The version by which the state machine applies the next entry.
    #[must_use]
    pub fn cluster_version(&self) -> ClusterVersion {
        self.cluster_version
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.limits
    }

    pub(crate) fn ownership(&self) -> &Ownership {
        &self.ownership
    }

    /// The locks, intents and decisions of the group.
    #[must_use]
    pub fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    /// Whether the latest entries include a batch of a restore.
    pub(crate) fn is_restoring(&self) -> bool {
        self.time < self.restoring_until
    }

    /// Recognises the batch of a restore by its size and its condition.
    fn note_restore(&mut self, entry: &Entry, command: Option<&Command>) {
        if let Some(Command::Write(requests)) = command
            && entry.size() >= RESTORE_ENTRY_BYTES_MIN
            && let Some(op) = requests.iter().flat_map(|request| &request.ops).next()
            && matches!(op.condition, Condition::UnchangedSince(_))
        {
            self.restoring_until = ReplicatedTime(entry.time.0.saturating_add(RESTORING_FOR_MS));
        }
    }

    /// The clock of the retry table at the last entry. `None` if the table is empty.
    pub(crate) fn retry_clock(&self) -> Option<RetryClock> {
        self.retries.read_clock(self.time)
    }

    /// Returns and clears the transaction events of the entries applied since the last call, in order.
    pub fn take_events(&mut self) -> Vec<TransactionEvent> {
        self.transactions.take_events()
    }

    /// Changes the memory limit for cached records.
    pub fn resize_cache(&mut self, bytes: usize) {
        self.values.resize_cache(bytes);
    }

    /// Position and replicated time of the last applied entry.
    #[must_use]
    pub fn applied(&self) -> Applied {
        Applied {
            position: self.position,
            time: self.time,
            size: self.values.size(),
            retry_bytes: self.retries.bytes(),
            transaction_bytes: self.transactions.finished_bytes(),
        }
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
    pub(crate) fn apply_step(
        &mut self,
        store: &mut Store,
        entry: &Entry,
        fetch: Option<&mut Fetch>,
    ) -> Result<Option<ApplyOutcome>, ApplyError> {
        let index = entry.position.index;
        let due = self.position.index.next();
        if index != due {
            return Err(ApplyError::OutOfOrder { due, found: index });
        }
        let mut command = match &entry.payload {
            Payload::Noop => None,
            Payload::Command(bytes) => {
                Some(self.decode_command(bytes).map_err(|error| ApplyError::Command { index, error })?)
            }
        };
        if let Some(Command::Upgrade(version)) = command {
            upgrade::supported(version)?;
        }

        // An entry cannot stop halfway, so all slow work comes before its first change.
        let Some(found) = self.read_ahead(store, entry, command.as_mut(), fetch)? else { return Ok(None) };

        // If damage stops the entry halfway, record that, so that a restart does not continue from this state.
        let changes_before = store.changes();
        let outcome = store.deferring(|store| self.execute(store, entry, command.as_ref(), found));
        let has_met_damage = matches!(outcome, Err(StorageError::Unreadable { .. } | StorageError::Undecodable { .. }));
        if has_met_damage && store.changes() > changes_before {
            interruption::record(store, self.place);
        }
        if let Some(Command::Write(requests)) = command {
            self.spare_requests = requests;
        }
        Ok(Some(outcome?))
    }

    /// Decodes the command of an entry. Plain writes borrow their keys and small values, which the store copies.
    fn decode_command(&mut self, bytes: &Bytes) -> Result<Command, Malformed> {
        const { assert!(codec::BORROWED_BELOW <= value::LARGE_VALUE_BYTES) };
        if Command::is_transactional(bytes) {
            return Command::decode(bytes);
        }
        let mut requests = std::mem::take(&mut self.spare_requests);
        decode_writes(bytes, &mut requests)?;
        Ok(Command::Write(requests))
    }

    /// Numbers the appends of an entry, loads its records, and continues the checks of its ranges. Returns `None` unless
    /// all that is complete.
    fn read_ahead(
        &mut self,
        store: &Store,
        entry: &Entry,
        mut command: Option<&mut Command>,
        fetch: Option<&mut Fetch>,
    ) -> Result<Option<ReadAhead>, StorageError> {
        let prefetches = fetch.is_some();
        let mut read = || {
            let appends = command.as_mut().map(|command| self.number_appends(store, entry, command)).transpose()?;
            let headers = if prefetches { self.prefetch_entry(store, command.as_deref(), entry) } else { Vec::new() };
            let is_complete = self.walk_ranges(store, entry, command.as_deref())?;
            Ok(is_complete.then(|| ReadAhead { appends: appends.unwrap_or_default(), headers }))
        };
        match fetch {
            // An attempt has no result if it has missed a block.
            Some(fetch) => fetch.attempt(read).unwrap_or(Ok(None)),
            None => read(),
        }
    }

    /// Makes the changes of an entry.
    fn execute(
        &mut self,
        store: &mut Store,
        entry: &Entry,
        command: Option<&Command>,
        ReadAhead { appends, headers }: ReadAhead,
    ) -> Result<ApplyOutcome, StorageError> {
        debug_assert!(entry.position.index == self.position.index.next(), "entries must be applied in order");

        // From its first entry on, the state names its version, so that snapshots and forks carry it.
        if self.position.index == Index::ZERO {
            upgrade::raise(store, self.place, ClusterVersion::FIRST, self.cluster_version)?;
        }

        self.last_appended.record(store, &appends);

        // Advance the clocks to the time of the entry.
        let Self { expiry_clock, values, ownership, retries, transactions, pauses, .. } = self;
        expiry_clock.advance(store, entry.position.epoch, entry.time);
        let writer =
            &mut EntryWriter::new(store, values, ownership, expiry_clock, entry, appends, self.cluster_version);
        writer.headers = headers;
        retries.advance_clock(self.time, entry.time);
        if writer.ownership.is_fork() {
            splits::begin_child(writer, transactions);
        }

        // Pass the command to the part that owns it.
        let outcome = match command {
            None => ApplyOutcome::Noop,
            Some(Command::Write(requests)) => coalesced::apply(writer, retries, transactions, requests)?,
            Some(Command::Transact { at, request }) => {
                transactions.transact(writer, pauses.is_paused(entry.time), *at, request)?
            }
            Some(Command::Prepare { at, request, give_way }) => {
                transactions.prepare(writer, pauses.is_paused(entry.time), *at, request, *give_way)?
            }
            Some(Command::Close(close)) => transactions.close(writer, close)?,
            Some(Command::Resolve(resolutions)) => transactions.resolve(writer, resolutions)?,
            Some(Command::Forget(ids)) => transactions.mark_resolved(writer, ids),
            Some(Command::Cut(step)) => pauses.apply(writer, self.place, transactions, step)?,
            Some(Command::Split(step)) => splits::apply(writer, transactions, pauses, step),
            Some(Command::Sweep { retry_clock_ms }) => {
                retries.confirm_clock(entry.time, *retry_clock_ms);
                ApplyOutcome::Noop
            }
            Some(Command::Upgrade(version)) => {
                self.cluster_version = upgrade::raise(writer.store, self.place, self.cluster_version, *version)?;
                if self.cluster_version >= ClusterVersion::SECOND && self.recent_transactions.is_none() {
                    let recent = RecentTransactions::after_upgrade(writer.store, self.place, entry, transactions);
                    self.recent_transactions = Some(recent);
                }
                ApplyOutcome::Noop
            }
        };

        if let Some(recent) = &mut self.recent_transactions {
            recent.apply(writer.store, entry, &writer.transaction_keys);
        }

        // Only entries remove old records, so that all replicas remove the same ones.
        let sweep_limits = SweepLimits::of(command, outcome.writes());
        writer.sweep_values(sweep_limits.values, |key| transactions.has_intent(key))?;
        transactions.sweep(writer, sweep_limits.transactions)?;
        retries.sweep(writer, sweep_limits.retries)?;

        writer.stage_annotation(self.place.group);
        self.note_restore(entry, command);
        self.position = entry.position;
        self.time = entry.time;
        Ok(outcome)
    }

    /// Stages the applied position, the sizes and the changed client records. Calling it once for many entries
    /// saves writes.
    pub fn stage_applied(&mut self, store: &mut Store) {
        self.spare_requests = Vec::new();
        store.deferring(|store| {
            self.retries.stage(store);
            self.values.stage_sizes(store);
            self.applied().stage(store, self.place.group, self.place.generation);
        });
    }
}

/// Decodes the part of a key that consists of `N` big-endian numbers.
fn key_numbers<const N: usize>(suffix: &[u8]) -> Result<[u64; N], Malformed> {
    let (numbers, []) = suffix.as_chunks::<8>() else { return Err(Malformed::Invalid) };
    let numbers: [[u8; 8]; N] = numbers.try_into().map_err(|_| Malformed::Invalid)?;
    Ok(numbers.map(u64::from_be_bytes))
}

/// Reads and decodes a record of the state. `record_name` appears in errors.
fn read_decoded<T: DeserializeOwned>(
    reader: &impl Reader,
    key: &[u8],
    record_name: &str,
) -> Result<Option<T>, StorageError> {
    let record = reader.get(Space::State, key)?;
    record.map(|record| codec::decode(&record)).transpose().map_err(|e| undecodable(record_name, e))
}

fn undecodable(what: &str, reason: impl ToString) -> StorageError {
    StorageError::Undecodable { space: Space::State, reason: format!("{what}: {}", reason.to_string()) }
}

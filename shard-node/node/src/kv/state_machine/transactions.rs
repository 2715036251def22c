//! Transactions as replicated state, for both participants and home groups.
//!
//! **Guarantees.** A group decides its answer to a transaction command when it applies the command. Every replica gives
//! the same answer, even after a failover, a restart or a snapshot. No transaction is both committed and aborted. Only
//! a decision releases a prepared transaction. Every command may be retried at any time, and a retry is answered from
//! the recorded state.
//!
//! **Protocol.** Each transaction has one [`record`] per group, and transaction commands change that record.
//! `internals/transactions.md` lists all commands and states. A prepare takes all locks of its part or none
//! ([`locks`]), and stores its writes as [`intents`]. When the commit is known, the intents become values. They get the
//! version of the prepare. A transaction can also read and lock [`ranges`].
//!
//! A command that needs a locked key is *blocked*. A prepare is rejected instead if an older transaction holds the
//! lock. The state machine records nothing for a blocked command. One age check decides both when a transaction's
//! record is removed and when its late commands are rejected ([`sweep`]).
//!
//! Records and intents are stored under their own `StateKind`s, so snapshots and checksums include them. Only the data
//! that every command needs is in memory ([`table`]): prepared transactions, locks, and commits that are not resolved
//! everywhere.
//!
//! **Out of scope.** The primary handles lock waits, timeouts and requests to other groups (`kv`). The state of these
//! tasks is not replicated.

mod conflicts;
mod decide;
mod intents;
mod keys;
mod locks;
mod prepare;
mod ranges;
mod reads;
mod record;
mod resolve;
mod sweep;
mod table;

pub(crate) use conflicts::Rank;
pub use conflicts::{LockKeys, waits_for_any_holder};
pub use ranges::{RangeWalks, ResponseSize, TransactionReadError};
pub use reads::Intent;
pub use record::{CommitRecord, PreparedTransaction, TransactionRecord};

pub(super) use intents::decode_intent;

use super::ApplyOutcome;
use super::due::DueIndex;
use super::limits::Limits;
use super::outcome::ApplyRejection;
use super::place::Place;
use super::writer::EntryWriter;
use fulcrum_storage::{Reader, Space, StateKind, StorageError, Store};
use fulcrum_types::{
    AbortCause, CutVerdict, Decision, PlanOutline, ReplicatedTime, TransactionAnswer, TransactionId, Vote,
};
use ranges::EntryRanges;
use std::collections::BTreeMap;
use std::sync::Arc;
use table::OpenTransactions;

/// Effect of an applied entry on a transaction. The primary uses it to wake waiting requests and to update metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionEvent {
    /// The transaction was prepared and holds locks.
    Prepared(TransactionId),
    /// The group voted no, and stored a marker.
    Refused(TransactionId, AbortCause),
    /// The locks were released.
    Released {
        /// The transaction.
        id: TransactionId,
        /// Whether its writes took effect.
        committed: bool,
    },
    /// This group recorded a commit that another participant must still resolve.
    Unresolved(TransactionId),
    /// This home group recorded a commit.
    Committed(TransactionId),
    /// No other participant needs the record of the commit any more.
    Forgotten(TransactionId),
    /// An abort arrived for a transaction that is committed here. This is always a bug.
    InvalidAbort(TransactionId),
}

/// The transactions of a group.
pub struct Transactions {
    place: Place,
    limits: Limits,
    open: OpenTransactions,
    /// When the records of finished transactions may be removed.
    expiries: DueIndex,
    /// The events since the last [`Transactions::take_events`].
    events: Vec<TransactionEvent>,
    entry_ranges: EntryRanges,
    /// The sum of [`TransactionRecord::finished_bytes`].
    finished_bytes: u64,
}

impl Transactions {
    pub(super) fn load(
        reader: &impl Reader,
        place: Place,
        limits: &Limits,
        finished_bytes: u64,
    ) -> Result<Self, StorageError> {
        Ok(Self {
            place,
            limits: limits.clone(),
            expiries: DueIndex::load(reader, place, StateKind::TransactionDue)?,
            open: OpenTransactions::load(reader, place, limits.partitioning)?,
            events: Vec::new(),
            entry_ranges: EntryRanges::default(),
            finished_bytes,
        })
    }

    pub(super) fn finished_bytes(&self) -> u64 {
        self.finished_bytes
    }

    /// Transactions that are prepared in this group, oldest first.
    pub fn prepared(&self) -> impl Iterator<Item = (TransactionId, &Arc<PreparedTransaction>)> {
        self.open.prepared().iter().map(|(id, prepared)| (*id, prepared))
    }

    /// Returns a transaction if it is prepared in this group.
    pub(crate) fn find_prepared(&self, id: TransactionId) -> Option<&Arc<PreparedTransaction>> {
        self.open.prepared().get(&id)
    }

    /// Commits recorded in this group that some participant may not have resolved yet, oldest first.
    pub fn unresolved(&self) -> impl Iterator<Item = (TransactionId, &CommitRecord)> {
        self.open.unresolved().iter().map(|(id, committed)| (*id, committed))
    }

    /// Returns the commit record of this transaction, but only while some participant may not have resolved it yet.
    pub(crate) fn find_unresolved(&self, id: TransactionId) -> Option<&CommitRecord> {
        self.open.unresolved().get(&id)
    }

    /// Number of locked keys and ranges.
    pub fn locked_keys(&self) -> usize {
        self.open.locks().len()
    }

    /// Whether any key is locked. Without locks there are no intents.
    pub(crate) fn holds_locks(&self) -> bool {
        !self.open.locks().is_empty()
    }

    /// Returns how a transaction ended in this group, as home group or as participant.
    pub(crate) fn decision_on(&self, store: &Store, id: TransactionId) -> Result<Option<Decision>, StorageError> {
        Ok(match self.record(store, id)? {
            Some(TransactionRecord::Committed(commit)) => Some(Decision::recorded_commit(commit.fingerprint)),
            Some(TransactionRecord::Refused(cause)) => Some(Decision::Aborted(cause)),
            Some(TransactionRecord::Prepared(_)) | None => None,
        })
    }

    /// Returns the vote of this paused group on a transaction. Another participant may have resolved it since its own
    /// pause, so a missing record means "not committed" only up to the maximum transaction age.
    pub(super) fn cut_verdict(
        &self,
        store: &Store,
        id: TransactionId,
        now: ReplicatedTime,
    ) -> Result<CutVerdict, StorageError> {
        Ok(match self.record(store, id)? {
            Some(TransactionRecord::Committed(commit)) => CutVerdict::Committed(commit.fingerprint),
            Some(TransactionRecord::Prepared(prepared)) => CutVerdict::Prepared(prepared.plan()),
            None if self.is_too_old(id, now) => CutVerdict::Expired,
            Some(TransactionRecord::Refused(_)) | None => CutVerdict::NotCommitted,
        })
    }

    /// Returns the plans of the transactions that this group has prepared as their home group.
    pub(super) fn home_plans(&self) -> BTreeMap<TransactionId, PlanOutline> {
        let own = self.prepared().filter(|(_, prepared)| prepared.home.group == self.place.group);
        own.filter(|(_, prepared)| !prepared.purpose.is_read_locks())
            .map(|(id, prepared)| (id, prepared.plan()))
            .collect()
    }

    /// Returns and clears the transaction events of the entries applied since the last call, in order.
    pub(crate) fn take_events(&mut self) -> Vec<TransactionEvent> {
        std::mem::take(&mut self.events)
    }

    /// Rejects a transaction that is too old at `now`, or whose begin time is further ahead than the replicated time of
    /// any group can be.
    fn check_age(&self, begun_at_ms: u64, now: ReplicatedTime) -> Result<(), ApplyRejection> {
        if now.0 > begun_at_ms.saturating_add(self.limits.max_transaction_age_ms()) {
            return Err(ApplyRejection::OutcomeExpired);
        }
        if begun_at_ms > now.0.saturating_add(self.limits.spread_ms()) {
            return Err(ApplyRejection::TransactionOfTheFuture);
        }
        Ok(())
    }

    /// Whether a transaction exceeds the maximum transaction age.
    fn is_too_old(&self, id: TransactionId, now: ReplicatedTime) -> bool {
        self.check_age(id.begun_at_ms, now) == Err(ApplyRejection::OutcomeExpired)
    }

    /// Returns the first replicated time, in milliseconds, at which the transaction exceeds the maximum transaction
    /// age.
    fn too_old_at(&self, id: TransactionId) -> u64 {
        id.begun_at_ms.saturating_add(self.limits.max_transaction_age_ms()).saturating_add(1)
    }

    /// Closes the open transactions of a fork, because its parent finishes them. Decisions stay for late commands.
    pub(super) fn leave_to_parent(&mut self, writer: &mut EntryWriter<'_>) {
        for (id, prepared) in self.open.prepared().clone() {
            for key in &prepared.exclusive {
                writer.store.delete(Space::State, self.intent_key(key));
            }
            self.open.remove_prepared(writer.store, id);
            self.delete_record(writer.store, id);
        }

        let unresolved: Vec<TransactionId> = self.open.unresolved().keys().copied().collect();
        self.mark_resolved(writer, &unresolved);
    }

    /// Returns the record of a transaction in this group.
    pub fn record(&self, store: &Store, id: TransactionId) -> Result<Option<TransactionRecord>, StorageError> {
        TransactionRecord::read(store, self.place, id)
    }

    /// Writes a record. It never replaces that of a finished transaction, which only the sweep removes.
    fn put_record(&mut self, writer: &mut EntryWriter<'_>, id: TransactionId, record: &TransactionRecord) {
        self.finished_bytes += record.finished_bytes();
        writer.store.put(Space::State, TransactionRecord::key(self.place, id), record.encode());
    }

    fn delete_record(&self, store: &mut Store, id: TransactionId) {
        store.delete(Space::State, TransactionRecord::key(self.place, id));
    }
}

fn vote(vote: Vote) -> ApplyOutcome {
    ApplyOutcome::Transaction(TransactionAnswer::Vote(vote))
}

fn decided(decision: Decision) -> ApplyOutcome {
    vote(Vote::Decided(decision))
}

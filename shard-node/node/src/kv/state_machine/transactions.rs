//! Transactions as replicated state, for both participants and home groups.
//!
//! **Guarantees.** A group decides its answer to a transaction command when it applies the command. Every replica gives
//! the same answer, even after a failover, a restart or a snapshot. No transaction is both committed and aborted. Only
//! a decision releases a prepared transaction. Every command may be retried at any time, and a retry is answered from
//! the recorded state.
//!
//! **Protocol.** Each transaction has one [`record`] per group, and transaction commands change that record.
//! `docs/design/transactions.md` lists all commands and states. A prepare takes all locks of its part or none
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
//! **Out of scope.** The primary handles lock waits, timeouts and requests to the home group (`kv`). The state of these
//! tasks is not replicated.

mod decide;
mod intents;
mod keys;
mod locks;
mod markers;
pub(super) mod pinned;
mod prepare;
mod ranges;
mod record;
mod resolve;
mod sweep;
mod table;

pub use intents::Intent;
pub use prepare::{LockKeys, waits_for_any_holder};
pub use ranges::TransactionReadError;
pub use record::{Committed, Prepared};
pub use table::TransactionEvent;

pub(super) use keys::id_from_key;
pub(super) use markers::Marker;
pub(super) use record::TransactionRecord;
pub(super) use table::Table;

use super::moves::Listed;
use super::{ApplyOutcome, StateMachine, read_decoded};
use bytes::Bytes;
use fulcrum_storage::{Generation, Reader, Space, StateKind, StorageError, Store, state_key};
use fulcrum_types::{
    Decision, Epoch, GroupId, Index, LogPosition, ReplicatedTime, TransactionAnswer, TransactionId, TransactionState,
    Verdict, Version, Vote,
};
use std::sync::Arc;

/// Position and time of the entry that is being applied.
#[derive(Clone, Copy)]
pub(super) struct Moment {
    pub(super) epoch: Epoch,
    pub(super) index: Index,
    pub(super) time: ReplicatedTime,
    /// The version of the entry's writes.
    pub(super) version: Version,
}

impl Moment {
    pub(super) fn position(self) -> LogPosition {
        LogPosition::new(self.epoch, self.index)
    }
}

/// Age of a transaction, compared with the group's replicated time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Age {
    /// The transaction is older than the maximum transaction age.
    Past,
    Now,
    /// The begin time is ahead of the group's replicated time by more than the largest allowed difference between
    /// groups.
    Future,
}

fn key(group: GroupId, generation: Generation, id: TransactionId) -> Bytes {
    state_key(group, generation, StateKind::Transaction, &keys::id_key(id))
}

/// Reads the record of a transaction, from the current state or from a pinned snapshot.
fn find(
    state: &impl Reader,
    group: GroupId,
    generation: Generation,
    id: TransactionId,
) -> Result<Option<TransactionRecord>, StorageError> {
    read_decoded(state, &key(group, generation, id), "transaction")
}

impl StateMachine {
    fn age(&self, id: TransactionId, now: ReplicatedTime) -> Age {
        let max_transaction_age = self.limits.max_transaction_age_ms();
        if self.id_time(now).0 > id.begun_at_ms.saturating_add(max_transaction_age) {
            Age::Past
        } else if id.begun_at_ms > now.0.saturating_add(self.limits.spread_ms()) {
            Age::Future
        } else {
            Age::Now
        }
    }

    /// Returns the first replicated time, in milliseconds, at which the transaction exceeds the maximum transaction
    /// age.
    fn past_at(&self, id: TransactionId) -> u64 {
        id.begun_at_ms.saturating_add(self.limits.max_transaction_age_ms()).saturating_add(1)
    }

    fn transaction_key(&self, id: TransactionId) -> Bytes {
        key(self.group, self.generation, id)
    }

    fn transaction(&self, reader: &impl Reader, id: TransactionId) -> Result<Option<TransactionRecord>, StorageError> {
        find(reader, self.group, self.generation, id)
    }

    fn put_transaction(&mut self, store: &mut Store, id: TransactionId, record: Bytes) {
        if let Some(listed) = self.listed_key(self.next_index(), Listed::Transaction(id)) {
            store.put(Space::State, listed, Bytes::new());
        }
        store.put(Space::State, self.transaction_key(id), record);
    }

    fn drop_transaction(&mut self, store: &mut Store, id: TransactionId) {
        store.delete(Space::State, self.transaction_key(id));
    }

    /// Updates the index of open transactions. Call it before a transaction enters the table, with `opens` set, and
    /// after it has left the table.
    fn index_open(&self, store: &mut Store, id: TransactionId, opens: bool) {
        if self.transactions.prepared.contains_key(&id) || self.transactions.unresolved.contains_key(&id) {
            return;
        }
        let key = state_key(self.group, self.generation, StateKind::OpenTransaction, &keys::id_key(id));
        if opens { store.put_new(Space::State, key, Bytes::new()) } else { store.delete(Space::State, key) }
    }

    /// Returns what this group knows about a transaction, as of the applied position. Returns `None` if this group
    /// resolved the transaction as a participant, because only the home group reports the decision.
    pub fn state_of(&self, store: &Store, id: TransactionId) -> Result<Option<TransactionState>, StorageError> {
        Ok(Some(match self.as_home(store, id)? {
            Some(TransactionRecord::Committed(committed)) => TransactionState::Decided(committed.decision()),
            Some(TransactionRecord::Aborted(cause) | TransactionRecord::Refused(cause)) => {
                TransactionState::Decided(Decision::Aborted(cause))
            }
            Some(TransactionRecord::Prepared(prepared)) => TransactionState::Promised { home: prepared.home },
            Some(TransactionRecord::Resolved { .. }) => return Ok(None),
            None if self.age(id, self.time()) == Age::Past => TransactionState::Expired,
            None => TransactionState::NotSeen,
        }))
    }

    /// Returns how a transaction ended in this group, as home group or as participant.
    pub fn verdict_on(&self, store: &Store, id: TransactionId) -> Result<Option<Verdict>, StorageError> {
        Ok(match self.transaction(store, id)? {
            Some(
                TransactionRecord::Committed(Committed { fingerprint, .. })
                | TransactionRecord::Resolved { fingerprint, .. },
            ) => Some(Verdict::Commit(fingerprint)),
            Some(TransactionRecord::Aborted(cause) | TransactionRecord::Refused(cause)) => {
                Some(Verdict::Abort { of: None, cause })
            }
            Some(TransactionRecord::Prepared(_)) | None => None,
        })
    }

    /// Returns an error if a transaction that began at `begun_at_ms` is too old or too far in the future at `now`.
    ///
    /// To detect old transactions, the caller can pass the time of the last applied entry as `now`. To detect begin
    /// times in the future, the caller must pass the current time, because the applied time does not advance in a group
    /// without writes.
    #[must_use]
    pub fn out_of_time(&self, begun_at_ms: u64, now: ReplicatedTime) -> Option<super::ApplyRejection> {
        let id = TransactionId { begun_at_ms, ..TransactionId::default() };
        match self.age(id, now) {
            Age::Past => Some(super::ApplyRejection::OutcomeExpired),
            Age::Future => Some(super::ApplyRejection::TransactionOfTheFuture),
            Age::Now => None,
        }
    }

    /// Transactions that are prepared in this group, oldest first.
    pub fn prepared(&self) -> impl Iterator<Item = (TransactionId, &Arc<Prepared>)> {
        self.transactions.prepared.iter().map(|(id, prepared)| (*id, prepared))
    }

    /// Returns a transaction if it is prepared in this group.
    #[must_use]
    pub fn promise_to(&self, id: TransactionId) -> Option<&Arc<Prepared>> {
        self.transactions.prepared.get(&id)
    }

    /// Commits recorded in this home group that some participant may not have resolved yet, oldest first.
    pub fn unresolved(&self) -> impl Iterator<Item = (TransactionId, &Committed)> {
        self.transactions.unresolved.iter().map(|(id, committed)| (*id, committed))
    }

    /// Returns the commit record of this transaction, but only while some participant may not have resolved it yet.
    #[must_use]
    pub fn unresolved_one(&self, id: TransactionId) -> Option<&Committed> {
        self.transactions.unresolved.get(&id)
    }

    /// Number of locked keys and ranges.
    #[must_use]
    pub fn locked_keys(&self) -> usize {
        self.transactions.locks.len()
    }

    /// Returns and clears the transaction events of the entries applied since the last call, in order.
    pub fn take_events(&mut self) -> Vec<TransactionEvent> {
        std::mem::take(&mut self.transactions.events)
    }

    /// Whether [`StateMachine::take_events`] would return any events.
    #[must_use]
    pub fn has_events(&self) -> bool {
        !self.transactions.events.is_empty()
    }
}

fn vote(vote: Vote) -> ApplyOutcome {
    ApplyOutcome::Transaction(TransactionAnswer::Vote(vote))
}

fn decided(decision: Decision) -> ApplyOutcome {
    vote(Vote::Decided(decision))
}

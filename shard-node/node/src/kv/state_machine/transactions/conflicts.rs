//! Finds the locks that conflict with a request.
//!
//! Prepares follow wait-die: a prepare waits for younger holders, and aborts if a holder is older. Plain writes and
//! one-group transactions hold no locks, so they always wait.
//!
//! *Read locks* are a special case. A transaction that aborts repeatedly can lock keys before it reads them. These
//! locks are stored as a prepared transaction that never commits (`LockPurpose::ReadLocks`). The reads are still validated, so an
//! older transaction may safely break the locks.

use super::locks::LockMode;
use super::{PreparedTransaction, Transactions};
use crate::kv::state_machine::writer::EntryWriter;
use bytes::Bytes;
use fulcrum_cluster::partitioning::{slot_of, slot_of_range};
use fulcrum_storage::StorageError;
use fulcrum_types::{AbortCause, KeyRange, Part, PrepareRequest, Priority, SlotSet, TransactionId, WriteOp};
use std::collections::BTreeSet;

/// Orders transactions by age. A smaller rank means an older transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    pub(crate) priority: Priority,
    pub(crate) id: TransactionId,
}

/// What a prepare must do about the holder of a conflicting lock.
pub(super) enum LockConflict {
    Wait(TransactionId),
    Die(TransactionId),
}

/// The keys and ranges that a request locks.
#[derive(Clone, Debug, Default)]
pub struct LockKeys {
    /// Keys that the request writes.
    pub exclusive: Vec<Bytes>,
    /// Keys that the request only reads or tests in a condition.
    pub shared: Vec<Bytes>,
    /// Ranges that the request reads.
    pub ranges: Vec<KeyRange>,
}

impl LockKeys {
    /// Returns the keys of a part, without duplicates. An append has no key until it is numbered.
    #[must_use]
    pub fn of(part: &Part) -> Self {
        let writes = part.writes.iter().filter(|write| !write.mutation.is_append());
        let exclusive: BTreeSet<&Bytes> = writes.map(|write| &write.key).collect();
        let read = part.reads.iter().map(|read| &read.key);
        let tested = part.conditions.iter().map(|condition| &condition.key);
        let shared: BTreeSet<&Bytes> = read.chain(tested).filter(|key| !exclusive.contains(key)).collect();
        Self {
            exclusive: exclusive.into_iter().cloned().collect(),
            shared: shared.into_iter().cloned().collect(),
            ranges: part.ranges.iter().map(|check| check.range.clone()).collect(),
        }
    }

    /// Returns all keys, without the ranges.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.exclusive.iter().chain(&self.shared)
    }

    fn with_modes(&self) -> impl Iterator<Item = (&Bytes, LockMode)> {
        let exclusive = self.exclusive.iter().map(|key| (key, LockMode::Exclusive));
        exclusive.chain(self.shared.iter().map(|key| (key, LockMode::Shared)))
    }
}

/// Whether a prepare also waits for older transactions, instead of following wait-die. Two kinds of prepare can do so
/// without a deadlock:
///
/// - A request for read locks. A transaction that holds locks never waits for read locks: it breaks them or is aborted.
/// - The first prepare of a transaction in two groups that increments a counter. Its home group votes last, so it holds
///   no locks yet. It must have read nothing here, because the holder's commit would invalidate a read.
#[must_use]
pub fn waits_for_any_holder(request: &PrepareRequest) -> bool {
    let Part { reads, ranges, writes, .. } = &request.part;
    let holds_no_locks = request.purpose.participants().len() == 2 && !request.decides();
    let increments = writes.iter().any(|write| write.mutation.is_increment());
    request.purpose.is_read_locks() || (holds_no_locks && increments && reads.is_empty() && ranges.is_empty())
}

impl Transactions {
    /// Checks the `keys` of a prepare for lock conflicts.
    pub(super) fn lock_conflict(&self, keys: &LockKeys, request: &PrepareRequest) -> Option<LockConflict> {
        if !self.holds_locks() {
            return None;
        }

        // An older holder aborts the prepare at once. Otherwise it waits for the first holder.
        let rank = Rank { priority: request.priority, id: request.id };
        let may_die = !waits_for_any_holder(request);
        let mut first_holder = None;
        for holder in self.blockers(keys, Some(request.priority)) {
            if may_die && holder < rank {
                return Some(LockConflict::Die(holder.id));
            }
            first_holder.get_or_insert(holder.id);
        }
        first_holder.map(LockConflict::Wait)
    }

    /// Returns the transactions that hold a conflicting lock, possibly more than once.
    fn holders(&self, keys: &LockKeys) -> impl Iterator<Item = TransactionId> {
        let locks = self.open.locks();
        let of_keys = keys.with_modes().flat_map(move |(key, mode)| locks.conflicting_holders(key, mode));
        of_keys.chain(keys.ranges.iter().flat_map(move |range| locks.writers_in(range)))
    }

    /// Returns the holders that block a request. A plain write has no `priority`. A transaction is not blocked by its
    /// own read locks, or by those of a younger one.
    pub(crate) fn blockers(&self, keys: &LockKeys, priority: Option<Priority>) -> impl Iterator<Item = Rank> {
        self.holders(keys).filter_map(move |id| {
            let holder = self.find_prepared(id)?;
            let is_breakable = holder.purpose.is_read_locks() && priority.is_some_and(|own| own <= holder.priority);
            if is_breakable { None } else { Some(Rank { priority: holder.priority, id }) }
        })
    }

    /// Releases the read locks that conflict with the transaction `winner`, which has no blockers.
    pub(super) fn break_read_locks(
        &mut self,
        writer: &mut EntryWriter<'_>,
        keys: &LockKeys,
        winner: TransactionId,
    ) -> Result<(), StorageError> {
        let is_reader =
            |id: &TransactionId| self.find_prepared(*id).is_some_and(|holder| holder.purpose.is_read_locks());
        let readers: BTreeSet<_> = self.holders(keys).filter(is_reader).collect();
        for id in readers {
            self.abort_prepared(writer, id, AbortCause::Conflict { with: winner })?;
        }
        debug_assert!(self.holders(keys).next().is_none(), "a transaction must not pass a conflicting lock");
        Ok(())
    }

    /// Returns a transaction that holds a lock on one of the written keys. A shared lock does not block a renewal,
    /// which changes neither value nor version.
    pub(crate) fn blocker_of_writes<'a>(&self, mut ops: impl Iterator<Item = &'a WriteOp>) -> Option<TransactionId> {
        let locks = self.open.locks();
        if locks.is_empty() {
            return None;
        }
        ops.find_map(|op| {
            let mode = if op.is_renewal() { LockMode::Shared } else { LockMode::Exclusive };
            locks.conflicting_holders(&op.key, mode).first().copied()
        })
    }

    /// The transactions that hold a lock in one of these slots. Read locks do not count. They may be lost, and a seal
    /// that waited for them would stop all other transactions in these slots for up to 30 s.
    pub(crate) fn holders_in(&self, slots: &SlotSet) -> impl Iterator<Item = &PreparedTransaction> {
        self.open.prepared().values().map(|prepared| &**prepared).filter(move |prepared| {
            !prepared.purpose.is_read_locks()
                && self.locks_slot(prepared.exclusive.iter().chain(&prepared.shared), &prepared.ranges, slots)
        })
    }

    /// Whether the locks on these keys and ranges reach one of the slots. The lock of a range that spans partition keys
    /// covers every slot of its group.
    pub(super) fn locks_slot<'a>(
        &self,
        mut keys: impl Iterator<Item = &'a Bytes>,
        ranges: &[KeyRange],
        slots: &SlotSet,
    ) -> bool {
        let partitioning = self.limits.partitioning;
        let mut range_slots = ranges.iter().map(|range| slot_of_range(range, partitioning));
        range_slots.any(|slot| slot.is_none_or(|slot| slots.contains(slot)))
            || keys.any(|key| slots.contains(slot_of(key, partitioning)))
    }
}

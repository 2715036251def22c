//! Table of locked keys and ranges. It exists only in memory and is rebuilt from the prepared transactions when a state
//! is opened.

use bytes::Bytes;
use foldhash::fast::RandomState;
use fulcrum_cluster::partitioning::slot_of_range;
use fulcrum_cluster::{Partitioning, locks, slot_of};
use fulcrum_types::{KeyRange, Slot, TransactionId};
use std::collections::{BTreeMap, BTreeSet, HashMap, btree_set};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockMode {
    /// A write lock. Only one transaction can hold it.
    Exclusive,
    /// A read lock. Several transactions can hold it, and it prevents changes to the value.
    Shared,
}

#[derive(Debug)]
enum Lock {
    Exclusive(TransactionId),
    Shared(BTreeSet<TransactionId>),
}

/// The locks of a group. The hash map has a random seed per process, so its order differs between replicas. Never
/// iterate over it.
#[derive(Debug, Default)]
pub(crate) struct Locks {
    by_key: HashMap<Bytes, Lock, RandomState>,
    /// The keys with an exclusive lock. Scans find intents here, because the store also holds the deleted ones.
    exclusive: BTreeSet<Bytes>,
    /// The ranges with a shared lock, by their slot. Those that span partition keys have none. Such a lock also blocks
    /// writes of new keys.
    ranges: BTreeMap<Option<Slot>, Vec<(TransactionId, KeyRange)>>,
    partitioning: Partitioning,
}

impl Locks {
    pub(super) fn new(partitioning: Partitioning) -> Self {
        Self { partitioning, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty() && self.ranges.is_empty()
    }

    /// Number of locked keys and ranges.
    pub(super) fn len(&self) -> usize {
        self.by_key.len() + self.ranges.values().map(Vec::len).sum::<usize>()
    }

    /// Returns the transactions that hold conflicting locks, oldest first.
    pub(super) fn conflicting_holders(&self, key: &[u8], mode: LockMode) -> Vec<TransactionId> {
        let mut holders = match (self.by_key.get(key), mode) {
            (None, _) | (Some(Lock::Shared(_)), LockMode::Shared) => Vec::new(),
            (Some(Lock::Exclusive(holder)), _) => vec![*holder],
            (Some(Lock::Shared(holders)), LockMode::Exclusive) => holders.iter().copied().collect(),
        };

        // A write also conflicts with the locked ranges that contain its key. No range contains a reserved key.
        if mode == LockMode::Exclusive && !self.ranges.is_empty() && !locks::is_reserved(key) {
            let slots = [Some(slot_of(key, self.partitioning)), None];
            let ranges = slots.iter().filter_map(|slot| self.ranges.get(slot)).flatten();
            holders.extend(ranges.filter(|(_, range)| range.contains(key)).map(|(holder, _)| *holder));
            holders.sort_unstable();
        }
        holders
    }

    /// Returns the transaction that holds the exclusive lock on the key.
    pub(crate) fn writer(&self, key: &[u8]) -> Option<TransactionId> {
        match self.by_key.get(key)? {
            Lock::Exclusive(holder) => Some(*holder),
            Lock::Shared(_) => None,
        }
    }

    /// Returns the keys of a range that have an exclusive lock, in order.
    pub(super) fn exclusive_in(&self, range: &KeyRange) -> btree_set::Range<'_, Bytes> {
        self.exclusive.range::<Bytes, _>(range.bounds())
    }

    /// Returns the transactions that hold an exclusive lock on a key of the range.
    pub(super) fn writers_in(&self, range: &KeyRange) -> BTreeSet<TransactionId> {
        self.exclusive_in(range).filter_map(|key| self.writer(key)).collect()
    }

    /// Takes a shared lock on a range. The caller has checked that no key in it has an exclusive lock of another
    /// transaction.
    pub(super) fn take_range(&mut self, range: &KeyRange, id: TransactionId) {
        self.ranges.entry(slot_of_range(range, self.partitioning)).or_default().push((id, range.clone()));
    }

    pub(super) fn release_range(&mut self, range: &KeyRange, id: TransactionId) {
        let slot = slot_of_range(range, self.partitioning);
        let Some(ranges) = self.ranges.get_mut(&slot) else { return };
        ranges.retain(|(holder, locked)| (*holder, locked) != (id, range));
        if ranges.is_empty() {
            self.ranges.remove(&slot);
        }
    }

    /// Takes a lock. The caller has checked that no other lock conflicts with it.
    pub(super) fn take(&mut self, key: &Bytes, mode: LockMode, id: TransactionId) {
        match (self.by_key.get_mut(key), mode) {
            (Some(Lock::Shared(holders)), LockMode::Shared) => {
                holders.insert(id);
            }
            (None, LockMode::Shared) => {
                self.by_key.insert(key.clone(), Lock::Shared(BTreeSet::from([id])));
            }
            (_, LockMode::Exclusive) | (Some(Lock::Exclusive(_)), _) => {
                self.by_key.insert(key.clone(), Lock::Exclusive(id));
                self.exclusive.insert(key.clone());
            }
        }
    }

    /// Releases the lock of a transaction on a key. Other holders of a shared lock keep theirs.
    pub(super) fn release(&mut self, key: &[u8], id: TransactionId) {
        let is_free = match self.by_key.get_mut(key) {
            None => return,
            Some(Lock::Exclusive(holder)) => *holder == id,
            Some(Lock::Shared(holders)) => {
                holders.remove(&id);
                holders.is_empty()
            }
        };

        if is_free {
            self.by_key.remove(key);
            self.exclusive.remove(key);
        }
    }
}

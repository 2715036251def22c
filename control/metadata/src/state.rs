//! State of the embedded store: keys with revisions, leases, and a bounded history of changes. Performs no I/O.
//!
//! A write has two steps. A `plan_...` method returns a [`MetadataChange`] and modifies nothing.
//! [`MetadataState::apply`] then makes it visible. In between, a store with a file makes the change durable.

use super::snapshot::MetadataSnapshot;
use super::{Compare, KeyValue, LeaseId, Listing, Op, Revision, WatchError, WatchEvent};
use fulcrum_types::Mono;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Number of changes kept for watchers. A watcher that needs older ones must list the keys again.
const HISTORY: usize = 4096;

#[derive(Debug)]
struct Lease {
    ttl: Duration,
    deadline: Mono,
}

/// A change of the state.
#[derive(Clone, Debug)]
pub(super) enum MetadataChange {
    /// A transaction: its revision, its operations, and the leases that it ends.
    Transaction { revision: Revision, ops: Vec<Op>, ended_leases: Vec<LeaseId> },
    /// A new lease.
    Grant { lease: LeaseId, ttl: Duration },
}

/// The keys and leases of the store, and the history for its watchers.
#[derive(Debug)]
pub(super) struct MetadataState {
    /// The revision of the last change.
    revision: Revision,
    entries: BTreeMap<String, KeyValue>,
    leases: BTreeMap<LeaseId, Lease>,
    next_lease: LeaseId,
    /// The latest changes, oldest first.
    history: VecDeque<WatchEvent>,
    /// Changes up to and including this revision were dropped from `history`.
    compacted: Revision,
}

impl MetadataState {
    pub(super) fn new() -> Self {
        Self {
            revision: Revision::ABSENT,
            entries: BTreeMap::new(),
            leases: BTreeMap::new(),
            next_lease: LeaseId(1),
            history: VecDeque::new(),
            compacted: Revision::ABSENT,
        }
    }

    /// Restores the state from a snapshot. All leases start again with their full duration, because their holders could
    /// not renew them while the store was down. The history is empty, so watchers must list the keys again.
    pub(super) fn restore(snapshot: MetadataSnapshot, now: Mono) -> Self {
        let entries = snapshot.entries.into_iter().map(|kv| (kv.key.clone(), kv));
        let lease = |ttl| Lease { ttl, deadline: now + ttl };
        let leases = snapshot.leases.into_iter().map(|(id, ttl)| (id, lease(ttl)));
        Self {
            revision: snapshot.revision,
            entries: entries.collect(),
            leases: leases.collect(),
            next_lease: snapshot.next_lease,
            history: VecDeque::new(),
            compacted: snapshot.revision,
        }
    }

    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn get(&self, key: &str) -> Option<&KeyValue> {
        self.entries.get(key)
    }

    pub(super) fn has_lease(&self, lease: LeaseId) -> bool {
        self.leases.contains_key(&lease)
    }

    pub(super) fn next_lease(&self) -> LeaseId {
        self.next_lease
    }

    pub(super) fn list(&self, prefix: &str) -> Listing {
        let from_prefix = self.entries.range(prefix.to_owned()..);
        let entries = from_prefix.take_while(|(key, _)| key.starts_with(prefix)).map(|(_, kv)| kv.clone()).collect();
        Listing { revision: self.revision, entries }
    }

    /// Whether all comparisons of a transaction hold. An absent key has [`Revision::ABSENT`].
    pub(super) fn holds(&self, compare: &[Compare]) -> bool {
        compare.iter().all(|comparison| {
            comparison.accepts(self.get(&comparison.key).map_or(Revision::ABSENT, |kv| kv.mod_revision))
        })
    }

    /// Returns the change for a transaction. Omits deletes of keys that do not exist. A transaction without changes
    /// does not increment the revision.
    pub(super) fn plan_transaction(&self, ops: Vec<Op>, ended_leases: Vec<LeaseId>) -> MetadataChange {
        let has_effect = |op: &Op| match op {
            Op::Put { .. } => true,
            Op::Delete { key } => self.entries.contains_key(key),
        };
        let ops: Vec<Op> = ops.into_iter().filter(has_effect).collect();
        let revision = if ops.is_empty() { self.revision } else { self.revision.next() };
        MetadataChange::Transaction { revision, ops, ended_leases }
    }

    /// Returns the change that ends these leases and deletes their keys.
    pub(super) fn plan_end_of_leases(&self, ended_leases: Vec<LeaseId>) -> MetadataChange {
        let attached = self.entries.values().filter(|kv| kv.lease.is_some_and(|lease| ended_leases.contains(&lease)));
        self.plan_transaction(attached.map(|kv| Op::Delete { key: kv.key.clone() }).collect(), ended_leases)
    }

    /// Returns the leases whose deadline has passed.
    pub(super) fn expired(&self, now: Mono) -> Vec<LeaseId> {
        self.leases.iter().filter(|(_, lease)| lease.deadline <= now).map(|(id, _)| *id).collect()
    }

    /// Renews a lease. Returns false if it does not exist.
    pub(super) fn keep_alive(&mut self, id: LeaseId, now: Mono) -> bool {
        let Some(lease) = self.leases.get_mut(&id) else {
            return false;
        };
        lease.deadline = now + lease.ttl;
        true
    }

    pub(super) fn snapshot(&self) -> MetadataSnapshot {
        MetadataSnapshot {
            revision: self.revision,
            next_lease: self.next_lease,
            leases: self.leases.iter().map(|(id, lease)| (*id, lease.ttl)).collect(),
            entries: self.entries.values().cloned().collect(),
        }
    }

    /// Returns the state that results from a change, without applying it.
    pub(super) fn snapshot_after(&self, change: &MetadataChange) -> MetadataSnapshot {
        let mut next = Self::restore(self.snapshot(), Mono::default());
        next.apply(change.clone(), Mono::default());
        next.snapshot()
    }

    /// Makes a planned change visible.
    pub(super) fn apply(&mut self, change: MetadataChange, now: Mono) {
        match change {
            MetadataChange::Transaction { revision, ops, ended_leases } => {
                self.revision = revision;
                for op in ops {
                    self.apply_op(op, revision);
                }
                for lease in ended_leases {
                    self.leases.remove(&lease);
                }
                self.compact_history();
            }
            MetadataChange::Grant { lease, ttl } => {
                let deadline = now + ttl;
                self.leases.insert(lease, Lease { ttl, deadline });
                self.next_lease = LeaseId(lease.0 + 1);
            }
        }
    }

    fn apply_op(&mut self, op: Op, revision: Revision) {
        match op {
            Op::Put { key, value, lease } => {
                let kv = KeyValue { key: key.clone(), value, mod_revision: revision, lease };
                self.history.push_back(WatchEvent::Put(kv.clone()));
                self.entries.insert(key, kv);
            }
            Op::Delete { key } => {
                self.entries.remove(&key);
                self.history.push_back(WatchEvent::Delete { key, revision });
            }
        }
    }

    /// Drops the oldest changes beyond [`HISTORY`]. Always drops all changes of a revision together.
    fn compact_history(&mut self) {
        while self.history.len() > HISTORY {
            let Some(oldest) = self.history.pop_front() else { return };
            self.compacted = oldest.revision();
            while self.history.front().is_some_and(|event| event.revision() == self.compacted) {
                self.history.pop_front();
            }
        }
    }

    /// Returns the changes to keys under `prefix`, starting at revision `from`. Also returns the revision at which the
    /// next call should continue.
    ///
    /// Stops at the end of a revision once it has found `limit` changes. All changes of one revision are returned
    /// together, so there can be more than `limit`.
    pub(super) fn events_from(
        &self,
        prefix: &str,
        from: Revision,
        limit: usize,
    ) -> Result<(Vec<WatchEvent>, Revision), WatchError> {
        if from <= self.compacted {
            return Err(WatchError::Compacted { compacted: self.compacted });
        }

        let mut found: Vec<WatchEvent> = Vec::new();
        let start = self.history.partition_point(|event| event.revision() < from);
        for event in self.history.range(start..) {
            let full = found.len() >= limit;
            if full && found.last().is_some_and(|last| last.revision() != event.revision()) {
                return Ok((found, event.revision()));
            }
            if event.key().starts_with(prefix) {
                found.push(event.clone());
            }
        }

        // The next call must not start before `from`, which can be a future revision.
        Ok((found, from.max(self.revision.next())))
    }
}

//! The keys of reads and commits, as the queues name them.

use crate::contract::{Plan, PlannedRead};
use fulcrum_types::{KeyspaceId, Participant};
use xxhash_rust::xxh3::xxh3_64;

/// A read with more keys reserves none, because it would stop too many transactions. A commit makes at most this many
/// keys contended.
pub(crate) const KEYS_MAX: usize = 16;

/// A keyspace and the hash of a key. Two keys with one hash share a queue. A split changes neither part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HashedKey(KeyspaceId, u64);

impl HashedKey {
    pub(crate) fn new(group: Participant, key: &[u8]) -> Self {
        Self(group.keyspace, xxh3_64(key))
    }

    pub(super) fn hash(self) -> u64 {
        self.1
    }

    /// Returns the keys that a read may reserve. `may_write` tells whether a write in a group can follow the read.
    #[must_use]
    pub fn of_read(parts: &[PlannedRead], may_write: impl Fn(Participant) -> bool) -> Vec<Self> {
        let writable = parts.iter().filter(|part| may_write(part.participant));
        let keys = writable.flat_map(|part| part.keys.iter().map(move |key| Self::new(part.participant, key)));
        let keys: Vec<_> = keys.take(KEYS_MAX + 1).collect();
        if keys.len() > KEYS_MAX { Vec::new() } else { keys }
    }
}

/// The keys that a commit writes.
#[derive(Debug, Default)]
pub struct WrittenKeys {
    /// Sorted.
    written: Vec<HashedKey>,
    read: Vec<HashedKey>,
}

impl WrittenKeys {
    /// Returns the written keys of a plan.
    #[must_use]
    pub fn of(plan: &Plan) -> Self {
        let mut keys = Self::default();
        for planned in &plan.parts {
            let group = planned.participant;
            keys.written.extend(planned.part.writes.iter().map(|write| HashedKey::new(group, &write.key)));
            keys.read.extend(planned.part.reads.iter().map(|read| HashedKey::new(group, &read.key)));
        }
        keys.written.sort_unstable();
        keys
    }

    pub(super) fn contains(&self, key: HashedKey) -> bool {
        self.written.binary_search(&key).is_ok()
    }

    /// Returns the first written keys that the transaction has also read.
    pub(super) fn also_read(&self) -> impl Iterator<Item = HashedKey> {
        self.read.iter().copied().filter(|key| self.contains(*key)).take(KEYS_MAX)
    }
}

//! The keys of reads and commits, as the queues name them.

use crate::contract::PlannedRead;
use fulcrum_types::{KeyspaceId, Participant};
use xxhash_rust::xxh3::xxh3_64;

/// A read with more keys reserves none, because it would stop too many transactions. A commit makes at most this many
/// keys contended.
pub(super) const KEYS_MAX: usize = 16;

/// A keyspace and the hash of a key. Two keys with one hash share a queue. A split changes neither part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HashedKey(KeyspaceId, u64);

impl HashedKey {
    pub(super) fn new(group: Participant, key: &[u8]) -> Self {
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

//! The keys of reads and commits, as the queues name them.
//!
//! A range counts as one more key: the bound at which its scan begins. Its other end moves with the rows if it has a
//! limit. Scans from the same bound conflict whenever one of their transactions writes within what it has read.

use crate::contract::{PlannedRange, PlannedRead};
use fulcrum_types::{Direction, KeyRange, KeyspaceId, Participant};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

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

    pub(super) fn of_range(group: Participant, range: &KeyRange, direction: Direction) -> Self {
        match direction {
            Direction::Forward => Self(group.keyspace, xxh3_64_with_seed(&range.start, 1)),
            Direction::Reverse => Self(group.keyspace, xxh3_64_with_seed(&range.end, 2)),
        }
    }

    pub(super) fn hash(self) -> u64 {
        self.1
    }

    /// Returns the keys that a read may reserve. `may_write` tells whether a write in a group can follow the read.
    #[must_use]
    pub fn of_read(parts: &[PlannedRead], may_write: impl Fn(Participant) -> bool) -> Vec<Self> {
        let writable = Self::with_groups(parts).filter(|(group, _)| may_write(*group));
        let keys: Vec<_> = writable.map(|(_, key)| key).take(KEYS_MAX + 1).collect();
        if keys.len() > KEYS_MAX { Vec::new() } else { keys }
    }

    /// Returns the keys and ranges of a read, each with the group whose primary reserves it. For a range, that is its
    /// lowest group. Reservations in all its groups could go to different coordinators.
    pub(super) fn with_groups(parts: &[PlannedRead]) -> impl Iterator<Item = (Participant, Self)> {
        let mut ranges = BTreeMap::new();
        for part in parts {
            for PlannedRange { number, query } in &part.ranges {
                let (lowest, _) = ranges.entry(number).or_insert((part.participant, query));
                *lowest = part.participant.min(*lowest);
            }
        }
        let ranges =
            ranges.into_values().map(|(group, query)| (group, Self::of_range(group, &query.range, query.direction)));
        let keys = parts
            .iter()
            .flat_map(|part| part.keys.iter().map(|key| (part.participant, Self::new(part.participant, key))));
        keys.chain(ranges)
    }
}

//! Identifiers. Each has its own type, so that an epoch cannot be used as an index.

use serde::{Deserialize, Deserializer, Serialize};
use std::fmt;

/// Defines an identifier that wraps a `u64`. With a prefix such as `"n"`, it is a counter, displayed as `n3`.
macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $short:literal) => {
        id!($(#[$doc])* $name);

        impl $name {
            /// The next value.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0 + 1)
            }
            /// The previous value, saturating at zero.
            #[must_use]
            pub const fn prev(self) -> Self {
                Self(self.0.saturating_sub(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($short, "{}"), self.0)
            }
        }
    };
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub u64);

        impl $name {
            /// The smallest value. For counters it means "none yet".
            pub const ZERO: Self = Self(0);
        }

        impl From<u64> for $name {
            fn from(value: u64) -> Self {
                Self(value)
            }
        }
    };
}

id!(
    /// A shard-node.
    NodeId,
    "n"
);
id!(
    /// A shard group: the replicas that hold a set of slots of one keyspace.
    ///
    /// Groups are numbered from 1, and their name has that number: `g3`. With etcd, the id is the number followed by 9
    /// random digits, because a restored etcd assigns numbers again. Otherwise, the id is the number.
    GroupId
);
id!(
    /// A keyspace. Never reused, even after the keyspace is dropped.
    KeyspaceId,
    "k"
);
id!(
    /// Increases whenever the primary changes or restarts. Replicas reject messages of older epochs.
    Epoch,
    "e"
);
id!(
    /// A position in a group's log. The first entry has index 1, and 0 means "no entry".
    Index,
    ""
);
id!(
    /// Version of a group's configuration. In `sync` and `async`, it is a revision of the metadata store.
    ConfigVersion,
    "v"
);

impl GroupId {
    /// The random suffix of an id is below this. The ids of 9 million groups stay below 2^53, as JavaScript requires.
    const SUFFIXES: u64 = 1_000_000_000;

    /// Returns the number in the group's name.
    #[must_use]
    pub const fn number(self) -> u64 {
        self.0 / self.step()
    }

    /// Returns an id with the same number, and a suffix taken from `random`.
    #[must_use]
    pub const fn with_suffix(self, random: u64) -> Self {
        Self(self.number() * Self::SUFFIXES + random % Self::SUFFIXES)
    }

    /// Returns the id with the same suffix, and a number that is higher by `count`.
    #[must_use]
    pub const fn advanced_by(self, count: u64) -> Self {
        Self(self.0.saturating_add(count.saturating_mul(self.step())))
    }

    /// Returns the id with the same suffix and the next number.
    #[must_use]
    pub const fn next(self) -> Self {
        self.advanced_by(1)
    }

    /// Returns the position, among `replica_count` replicas, of the replica that campaigns first in a new group.
    #[must_use]
    pub fn first_candidate(self, replica_count: usize) -> usize {
        (self.0.saturating_sub(1) % replica_count.max(1) as u64) as usize
    }

    /// Returns whether `given` is the id or the number of this group.
    #[must_use]
    pub const fn is_named_by(self, given: Self) -> bool {
        self.0 == given.0 || self.number() == given.0
    }

    /// The difference between the ids of two consecutive numbers. It is 1 for an id without a suffix.
    const fn step(self) -> u64 {
        if self.0 < Self::SUFFIXES { 1 } else { Self::SUFFIXES }
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "g{}", self.number())
    }
}

/// Groups in `raft` or `paxos` mode assign versions from `1 << 36` upward, and the metadata store assigns lower
/// versions. This leaves room for 6.8e10 revisions of the store, and for 2.7e8 epochs of a group.
const GROUP_VERSION_BITS: u32 = 36;

impl ConfigVersion {
    /// First configuration version of `epoch` in a `raft` or `paxos` group. Configurations of later epochs have higher
    /// versions, so the version alone orders them.
    #[must_use]
    pub const fn first_of(epoch: Epoch) -> Self {
        Self(epoch.0 << GROUP_VERSION_BITS)
    }

    /// Whether this version is in the range that `raft` and `paxos` groups assign. A group stays in this range after it
    /// has changed to `sync`.
    #[must_use]
    pub const fn is_assigned_by_group(self) -> bool {
        self.0 >> GROUP_VERSION_BITS > 0
    }
}
id!(
    /// Version of the cluster map.
    MapVersion,
    "m"
);
id!(
    /// Identity of a replica's *data*. A replica that may have lost acknowledged data takes a new data id.
    DataId,
    "d"
);
id!(
    /// Id of one incarnation, which is one run of a node process. Promises and acknowledgements of earlier incarnations
    /// do not count.
    BootId,
    "b"
);
id!(
    /// A client. The retry table stores outcomes per client.
    ClientId,
    "c"
);
id!(
    /// Number of a request. Each client counts its own requests.
    Sequence,
    "s"
);
id!(
    /// Sequence number of a durable write that a protocol core requested. See `replication::Effect`.
    WriteId,
    "w"
);

/// One of a keyspace's 1024 hash slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Slot(#[serde(deserialize_with = "slot_number")] pub u16);

fn slot_number<'de, D: Deserializer<'de>>(from: D) -> Result<u16, D::Error> {
    crate::codec::checked(from, |number| *number < SLOTS)
}

/// Number of hash slots in a keyspace. Fixed, so that the meaning of a slot number never changes.
pub const SLOTS: u16 = 1024;

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

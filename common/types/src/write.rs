//! The write of one key: its condition, its mutation, its outcome and the version that it creates.

use crate::{ClusterVersion, RequestError};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Version of a key. It increases with every write of the key and never recurs. It is the index of the log entry that
/// wrote the key, plus the group's version base. A restore or a reused name of a keyspace raises the base above 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Version(pub u64);

impl Version {
    /// The time in microseconds, as a version. A group writes less than one log entry per microsecond, so its versions
    /// stay below this bound. The bound fits a JSON number until the year 2255.
    #[must_use]
    pub const fn bound_at(time_ms: u64) -> Self {
        Self(time_ms.saturating_mul(1_000))
    }
}

/// The expiry time of a value that does not expire. Real expiry times are at least 1.
const NEVER: u64 = 0;

/// A value with its version and expiry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionedValue {
    /// The value.
    pub value: Bytes,
    /// Version of the write that set the value.
    pub version: Version,
    /// Expiry in replicated time, in milliseconds since the Unix epoch. 0 means never.
    pub expires_at_ms: u64,
}

/// Condition for a write to take effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// Always true.
    #[default]
    None,
    /// The key has no value.
    Absent,
    /// The key has a value.
    Exists,
    /// The key's value has this version.
    VersionIs(Version),
    /// The key has exactly this value.
    ValueIs(Bytes),
    /// The key was neither set nor deleted after this version, according to its value or tombstone.
    UnchangedSince(Version),
}

/// What a write does to its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mutation {
    /// Sets the value. A time to live counts in replicated time.
    Put {
        /// The new value.
        #[serde(deserialize_with = "crate::codec::shared")]
        value: Bytes,
        /// Time to live. `None` means that the value never expires, even if the key had an expiry.
        ttl: Option<Duration>,
    },
    /// Sets the value until a fixed point in replicated time. Imports and restores use it to preserve a value's expiry.
    PutUntil {
        /// The new value.
        #[serde(deserialize_with = "crate::codec::shared")]
        value: Bytes,
        /// Expiry in milliseconds since the Unix epoch. A time in the past is valid, and the value expires at once.
        expires_at_ms: u64,
    },
    /// Removes the value. A versioned tombstone remains for the keyspace's `tombstone_retention`.
    Delete,
    /// Adds to a counter. The value of a counter is a decimal `i64` in ASCII. A key without a value counts as 0.
    Increment {
        /// The amount to add. It can be negative.
        by: i64,
        /// Time to live, if the increment creates the key. An existing counter keeps its expiry.
        ttl: Option<Duration>,
        /// A condition: the counter must have at least this value after the increment.
        at_least: Option<i64>,
    },
    /// Extends the expiry of a value, and never shortens it. Value and version stay the same, and watches report
    /// nothing. See [`WriteOp::renew`].
    Renew {
        /// The value lives for at least this much longer. A value without an expiry gets none.
        ttl: Duration,
    },
    /// Sets the value, which takes over the expiry of the value that it replaces. If the key has no value, the new one
    /// never expires. Only ordered keyspaces have this put.
    PutKeepingExpiry {
        /// The new value.
        #[serde(deserialize_with = "crate::codec::shared")]
        value: Bytes,
    },
    /// Stores the value under the write's key and one more integer part, which the group chooses. It needs an ordered
    /// keyspace and cluster version 3.
    Append {
        /// The value.
        #[serde(deserialize_with = "crate::codec::shared")]
        value: Bytes,
        /// Time to live. `None` means that the value never expires.
        ttl: Option<Duration>,
    },
    /// Like [`Mutation::Increment`], with an upper bound. It needs cluster version 3.
    IncrementUpTo {
        /// See [`Increment`].
        by: i64,
        /// See [`Increment`].
        ttl: Option<Duration>,
        /// See [`Increment`].
        at_least: Option<i64>,
        /// See [`Increment`].
        at_most: i64,
    },
}

/// An increment in either of its stored forms, [`Mutation::Increment`] and [`Mutation::IncrementUpTo`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Increment {
    /// The amount to add. It can be negative.
    pub by: i64,
    /// Time to live, if the increment creates the key. An existing counter keeps its expiry.
    pub ttl: Option<Duration>,
    /// A condition: the counter must have at least this value after the increment.
    pub at_least: Option<i64>,
    /// A condition: the counter must have at most this value after the increment.
    pub at_most: Option<i64>,
}

impl Increment {
    /// Whether the increment has a condition.
    #[must_use]
    pub const fn is_bounded(self) -> bool {
        self.at_least.is_some() || self.at_most.is_some()
    }

    /// Whether this result is within the bounds.
    #[must_use]
    pub fn allows(self, counter: i64) -> bool {
        self.at_least.is_none_or(|bound| counter >= bound) && self.at_most.is_none_or(|bound| counter <= bound)
    }
}

impl From<Increment> for Mutation {
    fn from(Increment { by, ttl, at_least, at_most }: Increment) -> Self {
        match at_most {
            None => Self::Increment { by, ttl, at_least },
            Some(at_most) => Self::IncrementUpTo { by, ttl, at_least, at_most },
        }
    }
}

impl Mutation {
    /// Sets a value that never expires.
    #[must_use]
    pub fn put(value: impl Into<Bytes>) -> Self {
        let value = value.into();
        Mutation::Put { value, ttl: None }
    }

    /// Adds to a counter, without a time to live and without bounds.
    #[must_use]
    pub const fn increment(by: i64) -> Self {
        Mutation::Increment { by, ttl: None, at_least: None }
    }

    /// Whether this is a [`Mutation::PutKeepingExpiry`].
    #[must_use]
    pub const fn is_put_keeping_expiry(&self) -> bool {
        matches!(self, Mutation::PutKeepingExpiry { .. })
    }

    /// Whether this is a [`Mutation::Append`].
    #[must_use]
    pub const fn is_append(&self) -> bool {
        matches!(self, Mutation::Append { .. })
    }

    /// The increment, if this is one.
    #[must_use]
    pub const fn as_increment(&self) -> Option<Increment> {
        match *self {
            Mutation::Increment { by, ttl, at_least } => Some(Increment { by, ttl, at_least, at_most: None }),
            Mutation::IncrementUpTo { by, ttl, at_least, at_most } => {
                Some(Increment { by, ttl, at_least, at_most: Some(at_most) })
            }
            _ => None,
        }
    }

    /// Whether this adds to a counter.
    #[must_use]
    pub const fn is_increment(&self) -> bool {
        self.as_increment().is_some()
    }

    /// Whether this is an increment with a bound.
    #[must_use]
    pub fn is_bounded(&self) -> bool {
        self.as_increment().is_some_and(Increment::is_bounded)
    }

    /// Rejects a mutation that a cluster in this version cannot store.
    ///
    /// # Errors
    /// Names the feature.
    pub fn check_version(&self, version: ClusterVersion) -> Result<(), RequestError> {
        let feature = match self {
            _ if version >= ClusterVersion::THIRD => return Ok(()),
            Mutation::Append { .. } => "an append",
            Mutation::IncrementUpTo { .. } => "`at_most`",
            _ => return Ok(()),
        };
        let reason = format!(
            "{feature} needs cluster version 3; nothing was applied; complete the upgrade with `fulcrum upgrade finalize`"
        );
        Err(RequestError::Invalid { reason })
    }

    /// The result of adding `by` to the counter in `value`. A key without a value counts as 0.
    ///
    /// # Errors
    /// [`WriteOutcome::NotIncremented`], if the value is not a counter or the result would overflow.
    pub fn add_to_counter(value: Option<&[u8]>, by: i64) -> Result<i64, WriteOutcome> {
        let parse = |value| std::str::from_utf8(value).ok()?.parse::<i64>().ok();
        let counter = match value {
            Some(value) => parse(value).ok_or(WriteOutcome::NotIncremented { overflow: false })?,
            None => 0,
        };
        counter.checked_add(by).ok_or(WriteOutcome::NotIncremented { overflow: true })
    }

    /// The new value. `None` unless the mutation is a put or an append.
    #[must_use]
    pub fn value(&self) -> Option<&Bytes> {
        match self {
            Mutation::Put { value, .. }
            | Mutation::PutUntil { value, .. }
            | Mutation::PutKeepingExpiry { value }
            | Mutation::Append { value, .. } => Some(value),
            Mutation::Delete | Mutation::Increment { .. } | Mutation::IncrementUpTo { .. } | Mutation::Renew { .. } => {
                None
            }
        }
    }

    /// Expiry of the key's value after the write is applied at `now_ms`. `current_ms` is the expiry before the write,
    /// if the key has a value. All times are in milliseconds since the Unix epoch, and 0 means never.
    #[must_use]
    pub fn expires_at_ms(&self, now_ms: u64, current_ms: Option<u64>) -> u64 {
        let after = |ttl: Duration| {
            let ttl_ms = u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
            now_ms.saturating_add(ttl_ms).max(1)
        };

        match self {
            Mutation::Put { ttl, .. } | Mutation::Append { ttl, .. } => ttl.map_or(NEVER, after),
            Mutation::PutUntil { expires_at_ms, .. } => (*expires_at_ms).max(1),
            Mutation::PutKeepingExpiry { .. } => current_ms.unwrap_or(NEVER),
            Mutation::Delete => NEVER,
            Mutation::Increment { ttl, .. } | Mutation::IncrementUpTo { ttl, .. } => {
                current_ms.unwrap_or_else(|| ttl.map_or(NEVER, after))
            }
            Mutation::Renew { ttl } => match current_ms {
                None | Some(NEVER) => NEVER,
                Some(current_ms) => current_ms.max(after(*ttl)),
            },
        }
    }
}

/// The first bytes of a [restore context](WriteOp::restore_context). No causal context begins with them.
const RESTORE_TAG: &[u8] = b"restore:";

/// One conditional write of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteOp {
    /// The key.
    #[serde(deserialize_with = "crate::codec::shared")]
    pub key: Bytes,
    /// Condition for the write to take effect.
    pub condition: Condition,
    /// The change to the key.
    pub mutation: Mutation,
    /// In `leaderless`: the causal context of the values that the write replaces. Empty if the client has seen none.
    pub context: Bytes,
}

impl WriteOp {
    /// An unconditional write.
    #[must_use]
    pub fn new(key: impl Into<Bytes>, mutation: Mutation) -> Self {
        Self { key: key.into(), condition: Condition::None, mutation, context: Bytes::new() }
    }

    /// Renews a value if it still has this version. The outcome is [`WriteOutcome::Applied`] with the same version, or
    /// [`WriteOutcome::ConditionFailed`] if the value has expired or was replaced. `ttl` must be above 0.
    ///
    /// Only batches in `sync`, `raft` and `paxos` keyspaces can renew.
    #[must_use]
    pub fn renew(key: impl Into<Bytes>, version: Version, ttl: Duration) -> Self {
        Self { condition: Condition::VersionIs(version), ..Self::new(key, Mutation::Renew { ttl }) }
    }

    /// This write with a causal context.
    #[must_use]
    pub fn with_context(self, context: Bytes) -> Self {
        Self { context, ..self }
    }

    /// Returns the context for the writes of a restore, which need the right `admin`. An ordered group gives all later
    /// entries versions above `floor`, even if the write's condition fails. In a `leaderless` group, a put replaces
    /// nothing and may exceed the sibling limits, as the merge of a partition can.
    #[must_use]
    pub fn restore_context(floor: Version) -> Bytes {
        [RESTORE_TAG, &floor.0.to_be_bytes()].concat().into()
    }

    /// Returns the floor of a [restore context](Self::restore_context). `None` for any other context.
    #[must_use]
    pub fn restore_floor(context: &[u8]) -> Option<Version> {
        let floor = context.strip_prefix(RESTORE_TAG)?.try_into().ok()?;
        Some(Version(u64::from_be_bytes(floor)))
    }

    /// Whether the write has a [restore context](Self::restore_context).
    #[must_use]
    pub fn is_restore(&self) -> bool {
        Self::restore_floor(&self.context).is_some()
    }

    /// Whether the write adds to a counter.
    #[must_use]
    pub fn is_increment(&self) -> bool {
        self.mutation.is_increment()
    }

    /// Whether the write only extends an expiry.
    #[must_use]
    pub fn is_renewal(&self) -> bool {
        matches!(self.mutation, Mutation::Renew { .. })
    }
}

/// Outcome of one conditional write. It is decided when the command is applied, and is the same on every replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteOutcome {
    /// The write took effect.
    Applied {
        /// New version of the key. For a delete, the version of the tombstone. A renewal keeps the version.
        version: Version,
        /// Whether the key had a value before the write.
        existed: bool,
    },
    /// The condition did not hold, and nothing changed.
    ConditionFailed {
        /// Current version of the key, if it has a value.
        current: Option<Version>,
    },
    /// A `leaderless` group stored the put or delete.
    Stored {
        /// The causal context for the client's next write of the key.
        context: Bytes,
        /// Number of values that the key has after the write, on the replica that accepted it.
        siblings: u32,
    },
    /// The increment took effect.
    Incremented {
        /// New version of the key. 0 in `leaderless`.
        version: Version,
        /// The counter after the increment. In `leaderless`, it lacks increments that the replica has not received yet.
        value: i64,
    },
    /// The increment changed nothing.
    NotIncremented {
        /// Whether the result would overflow. Otherwise the key's value is not a counter.
        overflow: bool,
    },
    /// The put changed nothing, because the key already has too many siblings.
    TooManySiblings,
    /// The append took effect.
    Appended {
        /// Version of the new key.
        version: Version,
        /// The integer part that follows the prefix. See [`append::key_of`](crate::append::key_of).
        number: u64,
    },
    /// How groups in cluster version 3 report [`Self::Incremented`] for a counter that expires. Clients never get it.
    IncrementedUntil {
        /// New version of the key.
        version: Version,
        /// The counter after the increment.
        value: i64,
        /// Its expiry, in milliseconds since the Unix epoch.
        expires_at_ms: u64,
    },
    /// How these groups report [`Self::ConditionFailed`] for a bound of such a counter. Clients never get it.
    RefusedUntil {
        /// Current version of the key.
        current: Version,
        /// Its expiry, in milliseconds since the Unix epoch.
        expires_at_ms: u64,
    },
}

impl WriteOutcome {
    /// Adds the expiry that the counter has after an increment. 0 means never.
    #[must_use]
    pub fn with_expiry(self, expires_at_ms: u64) -> Self {
        match self {
            _ if expires_at_ms == NEVER => self,
            Self::Incremented { version, value } => Self::IncrementedUntil { version, value, expires_at_ms },
            Self::ConditionFailed { current: Some(current) } => Self::RefusedUntil { current, expires_at_ms },
            other => other,
        }
    }

    /// The version that the write has given its key, if it took effect in a group with versions.
    #[must_use]
    pub const fn written_version(&self) -> Option<Version> {
        match *self {
            Self::Applied { version, .. }
            | Self::Incremented { version, .. }
            | Self::IncrementedUntil { version, .. }
            | Self::Appended { version, .. } => Some(version),
            Self::ConditionFailed { .. }
            | Self::RefusedUntil { .. }
            | Self::NotIncremented { .. }
            | Self::Stored { .. }
            | Self::TooManySiblings => None,
        }
    }

    /// Whether the write took effect.
    #[must_use]
    pub const fn is_applied(&self) -> bool {
        self.written_version().is_some() || matches!(self, Self::Stored { .. })
    }
}

//! Results of transactions and snapshots.

use bytes::Bytes;
use fulcrum_types::{Receipt, TransactionId, TransactionValues, Version, VersionedValue};
use std::collections::BTreeMap;
use std::time::Duration;

/// A finished transaction with its statistics. Aborts are reported as errors instead.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "nothing was written if a condition, bound or fence has failed; check `outcome` or `committed`"]
pub struct TransactionResult<T> {
    /// The return value of the closure if the transaction committed, otherwise the condition that did not hold. After a
    /// failed condition, nothing was written, and a retry fails too unless the key changes.
    pub outcome: Result<T, ConditionFailed>,
    /// The version of each append, and then of each other write, in the order in which the keys were first written.
    /// Empty if nothing was written, or if the client learned of a commit on several groups only from an outcome lookup.
    /// Also empty if the client had to repeat the commit and a group has split meanwhile.
    pub versions: Vec<Version>,
    /// The key of each append, in the order of the calls.
    pub appended_keys: Vec<Bytes>,
    /// Number of replication rounds that the commit took: 0 without writes, 1 in one group, 1 or 2 in several groups.
    /// Also 0 after an outcome lookup.
    pub rounds: u32,
    /// The id of the last attempt.
    pub id: TransactionId,
    /// One receipt per group. After an outcome lookup, only the home group's receipt is present. The session, if any,
    /// has already observed all receipts.
    pub receipts: Vec<Receipt>,
    /// Number of attempts.
    pub attempts: u32,
    /// Number of retries, by the name of their cause. It includes commits of increments that one attempt repeated.
    pub retries: BTreeMap<&'static str, u32>,
    /// How long each phase took.
    pub took: PhaseTimes,
}

impl<T> TransactionResult<T> {
    /// Whether the transaction committed.
    #[must_use]
    pub fn committed(&self) -> bool {
        self.outcome.is_ok()
    }
}

/// A condition that did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionFailed {
    /// The keyspace of the condition.
    pub keyspace: String,
    /// The key of the condition.
    pub key: Bytes,
    /// The version of the key when the condition was checked. `None` if it had no value.
    pub current: Option<Version>,
    /// Whether the condition is a fence. `key` is then the name of the lock, and `current` is its fencing token.
    pub is_fence: bool,
}

/// Time spent in each phase of a transaction, summed over all attempts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PhaseTimes {
    /// Time in the closure. Most of it is spent on reads.
    pub running: Duration,
    /// Time between sending commits and receiving their responses.
    pub committing: Duration,
    /// Time in pauses between attempts.
    pub pausing: Duration,
}

/// The values of several keys and ranges at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionSnapshot {
    /// One item per requested key, in the same order. `None` if the key had no value.
    pub values: Vec<Option<VersionedValue>>,
    /// The keys and values of each requested range, in the same order.
    pub ranges: Vec<Vec<(Bytes, VersionedValue)>>,
    /// One receipt per group.
    pub receipts: Vec<Receipt>,
}

impl TransactionSnapshot {
    pub(super) fn new(values: TransactionValues) -> Self {
        Self {
            values: values.observed.into_iter().map(|observed| observed.value).collect(),
            ranges: values.ranges.into_iter().map(|range| range.rows).collect(),
            receipts: values.receipts,
        }
    }
}

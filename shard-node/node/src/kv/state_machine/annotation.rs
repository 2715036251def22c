//! Annotations of log entries: effects that the command of an entry does not show.
//!
//! A watch reads the log, not the state. It cannot evaluate a write's condition, because the state may have changed
//! since the write. The state machine therefore records writes without effect, retries, expired values, the results of
//! increments and the numbers of appends next to the entry. Most entries need no annotation and cost nothing.

use super::value::ValueRecord;
use bytes::Bytes;
use fulcrum_types::codec::{self, Malformed};
use fulcrum_types::{Split, TransactionId, Version};
use serde::{Deserialize, Serialize};

/// The annotation of one entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EntryAnnotation {
    /// The command had no effect, because it was a retry or was rejected.
    pub(super) has_no_effect: bool,
    /// Indexes, within the entry, of the writes that had no effect: the condition failed, there was nothing to
    /// delete, or an increment was impossible.
    pub(super) unchanged: Vec<u32>,
    /// Increments that took effect, in order: the index of the write within the entry, and the key's new record.
    pub(super) incremented: Vec<(u32, ValueRecord)>,
    /// Puts that kept an expiry, in order: the index of the write, and that expiry.
    pub(super) kept_expiries: Vec<(u32, u64)>,
    /// Renewals that took effect, in order: the index of the write, the value's version, and its new expiry.
    pub(super) renewed: Vec<(u32, Version, u64)>,
    /// Writes that replaced an expired value: the index of the write within the entry, and the version of the expired
    /// value.
    pub(super) upon_expired: Vec<(u32, Version)>,
    /// Expired values that were removed after the writes: their keys and versions.
    pub(super) expired: Vec<(Bytes, Version)>,
    /// Writes of the transactions that this entry committed. The entry's command does not include these writes.
    pub(super) committed: Vec<CommittedWrite>,
    /// The split whose slots the entry gave up.
    pub(super) split: Option<Box<Split>>,
    /// Whether the entry gave up slots that it had not sealed.
    pub(super) slots_reset: bool,
    /// The number of the entry's first append. The released format has no field for it, so it follows the others.
    #[serde(skip)]
    pub(super) first_appended: Option<u64>,
}

/// The effect of a committed transaction on one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CommittedWrite {
    /// The id of the client's attempt.
    pub(super) transaction: TransactionId,
    /// The version of its intents.
    pub(super) version: Version,
    pub(super) key: Bytes,
    /// Version of the expired value that was replaced, if there was one.
    pub(super) upon_expired: Option<Version>,
    /// The new record. `None` if there was nothing to delete.
    pub(super) record: Option<ValueRecord>,
}

impl EntryAnnotation {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn encode(&self) -> Bytes {
        match self.first_appended {
            Some(number) => codec::encode(&(self, number)),
            None => codec::encode(self),
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let (annotation, left) = codec::decode_prefix(bytes)?;
        let first_appended = (left > 0).then(|| codec::decode(&bytes[bytes.len() - left..])).transpose()?;
        Ok(Self { first_appended, ..annotation })
    }
}

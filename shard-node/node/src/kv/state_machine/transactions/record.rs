//! Transaction records. Each group that a transaction touches stores one record for that transaction.

use super::keys::id_key;
use crate::kv::state_machine::place::Place;
use crate::kv::state_machine::read_decoded;
use bytes::Bytes;
use fulcrum_storage::{Reader, StateKind, StorageError};
use fulcrum_types::{
    AbortCause, CommittedPart, Decision, Fingerprint, KeyRange, LockPurpose, Participant, PlanOutline, Priority,
    TransactionId, TransactionState, Version, codec,
};
use serde::{Deserialize, Serialize};

/// Approximate size of a record without its participants, and of its entry in the index of expiries.
const RECORD_BYTES: u64 = 96;
/// Approximate size of one participant in the record of a commit.
const PART_BYTES: u64 = 16;

/// State of a transaction in this group. Its first record is its vote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionRecord {
    /// A yes vote. Its locks and intents stay until the decision is known.
    Prepared(PreparedTransaction),
    /// Marker of an attempt that can never commit: this group voted no, or learned of its abort.
    Refused(AbortCause),
    /// The transaction is committed, and its writes have become values.
    Committed(CommitRecord),
}

/// A prepared transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparedTransaction {
    /// Version of its writes: the version of the prepare entry.
    pub version: Version,
    /// Priority for wait-die. It decides which transaction waits for a lock and which one is aborted.
    pub priority: Priority,
    /// Fingerprint of the whole transaction.
    pub fingerprint: Fingerprint,
    /// The home group.
    pub home: Participant,
    /// Whether the record is a vote, or holds read locks.
    #[serde(rename = "participants")]
    pub purpose: LockPurpose,
    /// Replicated time of the prepare, in milliseconds.
    pub at_ms: u64,
    /// Size of its writes, in bytes.
    pub bytes: u64,
    /// Written keys, in order.
    pub(crate) exclusive: Vec<Bytes>,
    /// Keys that were only read or tested, in order.
    pub(crate) shared: Vec<Bytes>,
    /// Ranges that were read.
    pub(crate) ranges: Vec<KeyRange>,
    /// Whether the caller may not write in this keyspace, so that its locks take turns with the writers.
    pub(crate) is_limited: bool,
}

impl PreparedTransaction {
    /// The plan for which the group has voted.
    #[must_use]
    pub fn plan(&self) -> PlanOutline {
        PlanOutline { fingerprint: self.fingerprint, home: self.home, purpose: self.purpose.clone() }
    }

    /// The vote, as the group reports it.
    #[must_use]
    pub fn state(&self) -> TransactionState {
        TransactionState::Prepared { plan: Box::new(self.plan()), version: self.version }
    }

    /// Number of locked keys and ranges.
    #[must_use]
    pub fn keys(&self) -> usize {
        self.exclusive.len() + self.shared.len() + self.ranges.len()
    }

    /// The highest version below that of its writes.
    pub(crate) fn version_before(&self) -> Version {
        Version(self.version.0.saturating_sub(1))
    }
}

/// A recorded commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitRecord {
    /// Fingerprint of the whole transaction.
    pub fingerprint: Fingerprint,
    /// Version of the writes in this group.
    pub version: Version,
    /// The home group, unless it has written this record. Only its record keeps the outcome for clients.
    pub other_home: Option<Participant>,
    /// All participants, with the versions of their writes. Empty if the home group had recorded them before.
    #[serde(with = "fulcrum_types::transaction::committed_parts")]
    pub parts: Vec<CommittedPart>,
    /// Replicated time of the decision, in milliseconds.
    pub at_ms: u64,
    /// Whether the record must stay, because another participant may still need it for its decision.
    pub unresolved: bool,
}

impl CommitRecord {
    /// Returns the `Decision` to send in responses.
    #[must_use]
    pub fn decision(&self) -> Decision {
        Decision::Committed { fingerprint: self.fingerprint, parts: self.parts.clone() }
    }

    /// Returns the groups for which the record stays, and the decision that they need. The home group waits for all
    /// participants, and any other one for the home group.
    #[must_use]
    pub fn announcement(&self) -> (Vec<Participant>, Decision) {
        match self.other_home {
            Some(home) => (vec![home], self.decision()),
            None => {
                (self.parts.iter().map(|part| part.participant).collect(), Decision::recorded_commit(self.fingerprint))
            }
        }
    }
}

impl TransactionRecord {
    /// Returns the state that the group reports.
    pub(super) fn state(&self) -> TransactionState {
        match *self {
            Self::Prepared(ref prepared) => prepared.state(),
            Self::Refused(cause) => TransactionState::Decided(Decision::Aborted(cause)),
            Self::Committed(CommitRecord { other_home: Some(_), fingerprint, version, .. }) => {
                TransactionState::Resolved { fingerprint, version }
            }
            Self::Committed(ref commit) => TransactionState::Decided(commit.decision()),
        }
    }

    pub(super) fn key(place: Place, id: TransactionId) -> Bytes {
        place.key(StateKind::Transaction, &id_key(id))
    }

    /// Reads the record of a transaction.
    pub(crate) fn read(reader: &impl Reader, place: Place, id: TransactionId) -> Result<Option<Self>, StorageError> {
        read_decoded(reader, &Self::key(place, id), "transaction")
    }

    /// Approximate size of the record of a finished transaction. It is 0 while the transaction is open.
    pub(super) fn finished_bytes(&self) -> u64 {
        match self {
            Self::Prepared(_) | Self::Committed(CommitRecord { unresolved: true, .. }) => 0,
            Self::Committed(commit) => RECORD_BYTES + PART_BYTES * commit.parts.len() as u64,
            Self::Refused(_) => RECORD_BYTES,
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        codec::encode(self)
    }
}

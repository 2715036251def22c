//! Whole reads: batches and scans that have exactly the transactions of one moment, each completely.
//!
//! That moment is the begin of the read. Each replica reports the [`LastTransaction`] in the keys that it has returned.
//! If the reader knew before its begin that this entry was applied, the transaction had committed by then. A
//! transaction that had committed has a vote in each of its groups, so no replica can miss it.
//! `docs/design/whole-reads.md` has the reasons.

use crate::{GroupId, Index, Level, LogPosition, Receipt, RequestError, SlotSet, StalenessBasis, codec};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What a replica knows about the transactions that have written the keys or the range of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LastTransaction {
    /// The group has never recorded a transaction, and has applied none after this entry.
    NoneInGroupAfter(Index),
    /// No entry after this one has made the write of a transaction visible in these keys.
    NoneInKeysAfter(Index),
    /// The result has the intent of a committed transaction. No entry tells when that has committed.
    Unresolved,
}

impl LastTransaction {
    /// Returns the entry that a reader must have known, unless none is enough.
    #[must_use]
    pub fn index(self) -> Option<Index> {
        match self {
            Self::NoneInGroupAfter(index) | Self::NoneInKeysAfter(index) => Some(index),
            Self::Unresolved => None,
        }
    }
}

/// A position that each group has applied.
pub type AppliedPositions = BTreeMap<GroupId, LogPosition>;

/// Returns a position that the group of a receipt has applied.
#[must_use]
pub fn applied_position(receipt: &Receipt) -> LogPosition {
    if receipt.basis != StalenessBasis::ReadLease {
        return receipt.position();
    }
    // A local read can name the position from the client's session, which may not even be committed.
    let index = receipt.last_transaction.and_then(LastTransaction::index);
    LogPosition::new(receipt.epoch, index.unwrap_or(Index::ZERO))
}

/// Decides from the receipts of a read whether its result is whole.
#[derive(Clone, Debug, Default)]
pub struct WholeRead {
    /// Nothing that the reader has learned since its begin may enter this.
    applied: AppliedPositions,
    /// Whether the client already has a whole part of the result.
    is_continued: bool,
    responses: usize,
    /// Whether a response may have a transaction that committed after the begin.
    has_later_transaction: bool,
    /// Whether a response does not even show the transactions of one log entry.
    has_intent: bool,
    has_transactions: bool,
    is_lowered: bool,
}

impl WholeRead {
    /// Begins a read. The caller must have learned `applied` before it sends any request.
    #[must_use]
    pub fn begin(applied: AppliedPositions) -> Self {
        Self { applied, ..Self::default() }
    }

    /// Notes that the client gets a whole part, to which all groups have responded, and that further parts follow.
    pub fn continue_after_part(&mut self) {
        self.is_continued = true;
    }

    /// Adds the receipt of one group's response.
    pub fn add(&mut self, receipt: &Receipt) {
        self.responses += 1;
        self.is_lowered |= receipt.achieved != Level::Linearizable;

        // A group in cluster version 1 reports nothing.
        let last = receipt.last_transaction.unwrap_or(LastTransaction::Unresolved);
        let is_earlier = match last {
            // The first part has shown that the group recorded its transactions from before the begin on.
            LastTransaction::NoneInGroupAfter(_) if self.is_continued => true,
            last => last.index().is_some_and(|index| self.had_applied(receipt, index)),
        };
        self.has_later_transaction |= !is_earlier;
        self.has_intent |= last == LastTransaction::Unresolved;
        self.has_transactions |= !matches!(last, LastTransaction::NoneInGroupAfter(_));
    }

    /// Whether the group had applied this entry before the begin.
    fn had_applied(&self, receipt: &Receipt, index: Index) -> bool {
        // After a forced start, or a failover in `async`, a later epoch uses the same indexes for other entries.
        let is_covered = |known: &LogPosition| known.epoch == receipt.epoch && index <= known.index;
        index == Index::ZERO || self.applied.get(&receipt.group).is_some_and(is_covered)
    }

    /// Whether the responses so far have the transactions of the begin.
    #[must_use]
    pub fn is_whole_part(&self) -> bool {
        !self.is_lowered && !self.has_later_transaction
    }

    /// Whether the responses are whole, if no further one follows. A single response has a moment of its own.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        let is_one_state = self.responses == 1 && !self.is_continued && !self.has_intent && !self.is_lowered;
        is_one_state || self.is_whole_part()
    }

    /// Whether a group has had a transaction. A further one would make a later part fail.
    #[must_use]
    pub fn has_transactions(&self) -> bool {
        self.has_transactions
    }

    /// Whether a response has a weaker level, which the client accepts.
    #[must_use]
    pub fn is_lowered(&self) -> bool {
        self.is_lowered
    }

    /// Whether the client already has a part.
    #[must_use]
    pub fn is_continued(&self) -> bool {
        self.is_continued
    }

    /// Returns the moment at which another call continues this read.
    #[must_use]
    pub fn moment(&self) -> ReadMoment {
        ReadMoment::Begin(self.applied.clone())
    }
}

/// The moment of a whole read that takes several calls. Clients hold it, so it is not trustworthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadMoment {
    /// The begin of the read, with the positions that were known then.
    Begin(AppliedPositions),
    /// A cut.
    Cut {
        /// The slots whose owners have pinned it. The pin of another group can have outdated keys of further slots.
        slots: Box<SlotSet>,
        /// The encoded [`SnapshotToken`](crate::SnapshotToken).
        snapshot: Bytes,
    },
}

impl ReadMoment {
    /// Limits the memory that decoding needs.
    const BYTES_MAX: usize = 264 * 1024;

    /// Encodes the moment. The result is never empty.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode_versioned(self)
    }

    /// Decodes a client's moment.
    ///
    /// # Errors
    /// The bytes are not a moment.
    pub fn decode(bytes: &[u8]) -> Result<Self, RequestError> {
        let malformed = || RequestError::Invalid {
            reason: "the token that continues this read is malformed; nothing was read; start the read again".into(),
        };
        if bytes.len() > Self::BYTES_MAX {
            return Err(malformed());
        }
        codec::decode_versioned(bytes).map_err(|_| malformed())
    }
}

#[cfg(test)]
mod tests;

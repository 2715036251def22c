//! Whole reads: batches and scans that have exactly the transactions of one moment, each completely.
//!
//! That moment is the begin of the read. Each replica reports the [`LastTransaction`] in the keys that it has returned.
//! If the reader knew before its begin that this entry was applied, the transaction had committed by then. A
//! transaction that had committed has a vote in each of its groups, so no replica can miss it.
//! `internals/whole-reads.md` has the reasons.

use crate::{
    GroupId, Index, KeyRange, Level, LogPosition, PinnedGroup, Receipt, RequestError, SlotSet, StalenessBasis, codec,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What a replica knows about the transactions that have written the keys or the range of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LastTransaction {
    /// The group has never recorded a transaction, and has applied none after this entry. Only the reads that a router
    /// of 0.2.0 has begun tell this from the next variant.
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

/// What the responses to one round of reads or pins prove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wholeness {
    /// They show one moment, and each group at one position.
    Whole,
    /// A write may lie between them. Another round can succeed, because it knows newer positions.
    Raced,
    /// Most of the groups have intents, so another round would probably fail too.
    Busy,
    /// One of them has a weaker level, which the client accepts.
    Lowered,
}

/// Decides from the responses of the groups whether a result is whole.
#[derive(Clone, Debug, Default)]
pub struct WholeRead {
    /// Nothing that the reader has learned since its begin may enter this.
    applied: AppliedPositions,
    /// Whether this continues a [`ReadMoment::Begin`].
    is_continued: bool,
    /// The position of each group's latest response.
    responded: BTreeMap<GroupId, LogPosition>,
    /// Whether a group has responded at two positions.
    has_moved: bool,
    /// Whether a response may have a transaction that committed after the begin.
    has_later_transaction: bool,
    /// The number of responses that do not even show the transactions of one log entry.
    with_intents: usize,
    is_lowered: bool,
}

impl WholeRead {
    /// Begins a read. The caller must have learned `applied` before it sends any request.
    #[must_use]
    pub fn begin(applied: AppliedPositions) -> Self {
        Self { applied, ..Self::default() }
    }

    /// Continues a read at its [`ReadMoment::Begin`]. It has no snapshot, so only its transactions are checked.
    #[must_use]
    pub fn continue_at_begin(applied: AppliedPositions) -> Self {
        Self { applied, is_continued: true, ..Self::default() }
    }

    /// Adds the receipt of one group's response.
    pub fn add(&mut self, receipt: &Receipt) {
        self.is_lowered |= receipt.achieved != Level::Linearizable;
        // A group in cluster version 1 reports nothing.
        let last = receipt.last_transaction.unwrap_or(LastTransaction::Unresolved);
        self.add_response(receipt.group, receipt.position(), last);
    }

    /// Adds the pin of one group.
    pub fn add_pin(&mut self, group: GroupId, pin: &PinnedGroup) {
        self.add_response(group, pin.position, pin.last_transaction);
    }

    fn add_response(&mut self, group: GroupId, position: LogPosition, last: LastTransaction) {
        let is_earlier = match last {
            // The first part has shown that the group recorded its transactions from before the begin on.
            LastTransaction::NoneInGroupAfter(_) if self.is_continued => true,
            last => last.index().is_some_and(|index| self.had_applied(group, LogPosition { index, ..position })),
        };
        self.has_later_transaction |= !is_earlier;
        self.with_intents += usize::from(last == LastTransaction::Unresolved);
        self.has_moved |= self.responded.insert(group, position).is_some_and(|earlier| earlier != position);
    }

    /// Whether the group had applied this entry before the begin.
    fn had_applied(&self, group: GroupId, entry: LogPosition) -> bool {
        // After a forced start, or a failover in `async`, a later epoch uses the same indexes for other entries.
        let is_covered = |known: &LogPosition| known.epoch == entry.epoch && entry.index <= known.index;
        entry.index == Index::ZERO || self.applied.get(&group).is_some_and(is_covered)
    }

    /// Whether the responses so far are whole. A single group without intents has a moment of its own.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        if self.is_continued {
            return !self.is_lowered && !self.has_later_transaction;
        }
        let is_one_state = self.responded.len() == 1 && self.with_intents == 0;
        !self.is_lowered && !self.has_moved && (is_one_state || !self.has_later_transaction)
    }

    /// Returns what the responses so far prove.
    #[must_use]
    pub fn wholeness(&self) -> Wholeness {
        match self {
            _ if self.is_whole() => Wholeness::Whole,
            Self { is_lowered: true, .. } => Wholeness::Lowered,
            _ if 2 * self.with_intents > self.responded.len() => Wholeness::Busy,
            _ => Wholeness::Raced,
        }
    }
}

/// The moment of a whole read that takes several calls. Clients hold it, so it is not trustworthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadMoment {
    /// The begin of the read, with the positions that were known then. Only a router of 0.2.0 chooses it.
    Begin(AppliedPositions),
    /// A cut.
    Cut {
        /// The slots whose owners have pinned it. The pin of another group can have outdated keys of further slots.
        slots: Box<SlotSet>,
        /// The encoded [`SnapshotToken`](crate::SnapshotToken).
        snapshot: Bytes,
    },
    /// A cut that is whole only within a range. It needs cluster version 3.
    CutOfRange {
        /// See [`Self::Cut`].
        slots: Box<SlotSet>,
        /// See [`Self::Cut`].
        snapshot: Bytes,
        /// The range.
        range: KeyRange,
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

//! Node scans: one request that reads the same range in several groups of one node.
//!
//! The node runs an ordinary read in each group. It returns a page for each read that has succeeded, even without rows.
//! A group without a page has failed, and the sender must read it again.

use super::{Answer, Answered, Operation, ReadRequest};
use crate::causal::{Siblings, VersionVector};
use crate::cut::{CutId, CutOperation, CutRead, GroupCut};
use crate::entry::LogPosition;
use crate::ids::GroupId;
use crate::mode::Level;
use crate::query::{Query, ScanQuery};
use crate::receipt::Receipt;
use crate::slots::SlotSet;
use crate::whole_read::LastTransaction;
use crate::write::VersionedValue;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Reads the same range in several groups of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeScan {
    /// The requested level. The reads of a cut are [`Level::Snapshot`].
    pub level: Level,
    /// See [`ReadRequest::quorum`].
    pub quorum: u32,
    /// The read of each group.
    pub query: ScanQuery,
    /// The node returns only the first so many rows of all groups together.
    pub total_limit: u32,
    /// The groups, in ascending order.
    pub groups: Vec<ScannedGroup>,
}

/// One group of a [`NodeScan`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScannedGroup {
    /// Id of the group.
    pub id: GroupId,
    /// See [`ReadRequest::slots`].
    pub slots: Box<SlotSet>,
    /// The [boundary](crate::range) within the range at which this group continues. It is empty at the beginning.
    pub from: Bytes,
    /// The state to read.
    pub source: ScanSource,
}

/// The state that a scan reads in one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScanSource {
    /// The applied state of a group with a log. It holds [`ReadRequest::seen`].
    Log(Option<LogPosition>),
    /// The objects of a `leaderless` group. It holds [`ReadRequest::seen_clock`].
    Leaderless(VersionVector),
    /// The pin of this reader of a cut.
    Cut(CutId, GroupCut),
}

impl ScanSource {
    /// The newest log position that the client's session has seen.
    #[must_use]
    pub fn seen(&self) -> Option<LogPosition> {
        match self {
            Self::Log(seen) => *seen,
            Self::Leaderless(_) | Self::Cut(..) => None,
        }
    }
}

impl NodeScan {
    /// Maximum number of groups. It limits the work of one step of a node's event loop.
    pub const GROUPS_MAX: usize = 64;

    /// Whether the scan reads a cut.
    #[must_use]
    pub fn reads_cut(&self) -> bool {
        self.groups.iter().all(|group| matches!(group.source, ScanSource::Cut(..)))
    }
}

impl ScannedGroup {
    /// Returns the ordinary read of this group.
    #[must_use]
    pub fn into_read(self, level: Level, quorum: u32, query: ScanQuery) -> Operation {
        let query = Query::Scan(ScanQuery { range: query.range.rest(query.direction, self.from), ..query });
        let (seen, seen_clock) = match self.source {
            ScanSource::Log(seen) => (seen, VersionVector::new()),
            ScanSource::Leaderless(clock) => (None, clock),
            ScanSource::Cut(reader, cut) => {
                let read = CutRead { reader, cut, slots: Some(*self.slots), query, is_background: false };
                return Operation::Cut(CutOperation::Read(Box::new(read)));
            }
        };
        Operation::Read(ReadRequest {
            level,
            seen,
            slots: Some(self.slots),
            quorum,
            seen_clock,
            is_local: false,
            query,
        })
    }
}

/// What one group of a [`NodeScan`] has returned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupPage {
    /// Id of the group.
    pub group: GroupId,
    /// The rows of a group with a log, in the direction of the scan.
    pub rows: Vec<(Bytes, VersionedValue)>,
    /// The rows of a `leaderless` group, in the direction of the scan.
    pub object_rows: Vec<(Bytes, Siblings)>,
    /// The [boundary](crate::range) at which the page ends, or `None` if it covers the whole range.
    pub next: Option<Bytes>,
    position: LogPosition,
    staleness: Option<Duration>,
    /// The other fields of the group's receipt, unless they equal those in the receipt of the whole response.
    own_receipt: Option<Box<Receipt>>,
    /// See [`Receipt::last_transaction`].
    #[serde(skip)]
    pub last_transaction: Option<LastTransaction>,
}

impl GroupPage {
    /// Converts the response of one group. `shared` is the receipt of the whole response. Returns `None` if the
    /// response is not that of a scan.
    #[must_use]
    pub fn new(answered: Answered, shared: &Receipt) -> Option<Self> {
        let (rows, object_rows, next) = match answered.answer {
            Answer::Rows { rows, next } => (rows, Vec::new(), next),
            Answer::ObjectRows { rows, next } => (Vec::new(), rows, next),
            _ => return None,
        };

        let mut receipt = answered.receipt;
        let position = receipt.position();
        receipt.epoch = shared.epoch;
        receipt.index = shared.index;
        receipt.elapsed = shared.elapsed;
        let group = std::mem::replace(&mut receipt.group, shared.group);
        let staleness = std::mem::replace(&mut receipt.staleness, shared.staleness);
        let last_transaction = std::mem::replace(&mut receipt.last_transaction, shared.last_transaction);
        let own_receipt = if receipt == *shared { None } else { Some(Box::new(receipt)) };
        Some(Self { group, rows, object_rows, next, position, staleness, own_receipt, last_transaction })
    }

    /// Returns the receipt of the group. `shared` is the receipt of the whole response.
    #[must_use]
    pub fn receipt(&self, shared: &Receipt) -> Receipt {
        Receipt {
            group: self.group,
            epoch: self.position.epoch,
            index: self.position.index,
            staleness: self.staleness,
            elapsed: shared.elapsed,
            last_transaction: self.last_transaction,
            ..self.own_receipt.as_deref().unwrap_or(shared).clone()
        }
    }

    /// The keys of the rows.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.rows.iter().map(|(key, _)| key).chain(self.object_rows.iter().map(|(key, _)| key))
    }
}

//! Node resources that the replicas share, and the faults that stop a replica.
//!
//! A *transfer* sends a snapshot or old log entries to a lagging peer, page by page. A page occupies memory until the
//! peer confirms it. [`NodeIo`] divides a fixed amount of memory among the transfers of all replicas.

use super::commit_notices::CommitNotices;
use crate::event::{Observation, Output};
use fulcrum_replication::{Probation, Probations};
use fulcrum_storage::{SNAPSHOT_PART_BYTES, StorageError, Store};
use fulcrum_types::{GroupId, NodeId};
use std::collections::BTreeMap;

/// The share of a transfer holds this many pages, so that the sender need not wait for each confirmation.
const PAGES_PER_SHARE: usize = 4;
/// The smallest page, however little memory a transfer has.
const PAGE_BYTES_MIN: usize = 4 * 1024;
/// Transfers divide the size of one page among themselves, down to this size. Smaller pages cost more than they carry.
const SHARED_PAGE_BYTES_MIN: usize = 16 * 1024;

/// The parts of a node that its replicated logs use.
pub(crate) struct NodeIo {
    /// This node.
    pub(crate) node: NodeId,
    /// The store that all groups of the node share.
    pub(crate) store: Store,
    /// Memory for the pages of rebuilds that one peer has not confirmed, in bytes.
    pub(crate) transfer_bytes: usize,
    /// Number of replicas on the node. All of them can be rebuilt at once.
    pub(crate) replicas: usize,
    /// The load of all active logs at the last tick.
    pub(crate) logs: LogLoad,
    /// The commit notices that wait for another message to their peer.
    pub(crate) commit_notices: CommitNotices,
    /// The probations that any replica of this node has decided or heard of.
    pub(crate) probations: Probations,
    /// Outputs for the node's environment, in order.
    pub(crate) out: Vec<Output>,
}

/// The memory that the logs of a node use together.
#[derive(Default)]
pub(crate) struct LogLoad {
    /// Size of all entries in memory.
    pub(crate) bytes: usize,
    /// Size of those that are not applied yet.
    pub(crate) unapplied_bytes: usize,
    /// Number of logs with such entries.
    pub(crate) behind: usize,
    /// Number of transfers to lagging peers, and of large transfers to this node's leaderless replicas.
    pub(crate) transfers: usize,
    /// Size of the pages that each peer has not confirmed yet.
    pub(crate) unconfirmed: BTreeMap<NodeId, usize>,
}

impl NodeIo {
    /// Memory for the unconfirmed pages of one transfer, if this many transfers run.
    pub(crate) fn transfer_share(&self, transfers: usize) -> usize {
        self.transfer_bytes / transfers.max(1)
    }

    /// Size limit for a page of a rebuild, if this many transfers run.
    pub(crate) fn page_bytes(&self, transfers: usize) -> usize {
        let shared = SHARED_PAGE_BYTES_MIN.max(SNAPSHOT_PART_BYTES / transfers.max(1));
        (self.transfer_share(transfers) / PAGES_PER_SHARE).clamp(PAGE_BYTES_MIN, shared)
    }

    /// Whether the memory allows another page for this peer.
    pub(crate) fn may_send_to(&self, peer: NodeId) -> bool {
        self.logs.unconfirmed.get(&peer).is_none_or(|bytes| *bytes <= self.transfer_bytes)
    }

    /// Records a probation for all replicas. Only the first group that begins or lengthens it causes an observation.
    pub(super) fn note_probation(&mut self, group: GroupId, node: NodeId, probation: Probation) {
        let known_relapses = self.probations.current(node, probation.since).map_or(0, |known| known.relapses);
        if self.probations.extend(node, probation) && probation.relapses > known_relapses {
            self.observe(Observation::ProbationBegan { group, node, probation });
        }
    }

    /// Emits an observation for metrics and logs.
    pub(crate) fn observe(&mut self, observation: Observation) {
        self.out.push(Output::Observed(observation));
    }
}

/// Why a replica cannot continue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) enum ReplicaFault {
    /// The log is incomplete, or a record cannot be decoded. The replica stops and keeps its data. The node rebuilds it
    /// under a new data id (rule "data id") once the primary is intact and the group works without it.
    Damaged(String),
    /// A late fork or a received snapshot is invalid. The node rebuilds the replica at once, because a peer has a copy.
    BadSnapshot(String),
    /// A table of the replica is unreadable. The node repairs or rebuilds the replica from an intact peer.
    Unreadable(String),
    /// The replica would diverge from its peers if it continued, or needs a newer release. A rebuild would not help, so
    /// it stops until an operator acts.
    Stopped(String),
    /// The node's storage failed. The node stops.
    Node(String),
}

impl ReplicaFault {
    /// Converts the fault of an effect of the core. The log lacks that effect, so it cannot outlast an unreadable table.
    pub(super) fn in_log(self) -> Self {
        match self {
            ReplicaFault::Unreadable(reason) => ReplicaFault::Stopped(reason),
            other => other,
        }
    }
}

impl From<StorageError> for ReplicaFault {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Corrupt { .. } | StorageError::Undecodable { .. } => ReplicaFault::Damaged(error.to_string()),
            StorageError::BadSnapshot { .. } => ReplicaFault::BadSnapshot(error.to_string()),
            StorageError::Unreadable { .. } => ReplicaFault::Unreadable(error.to_string()),
            StorageError::Unsupported(_) => ReplicaFault::Stopped(error.to_string()),
            _ => ReplicaFault::Node(error.to_string()),
        }
    }
}

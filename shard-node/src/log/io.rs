//! Node resources that the replicas share, and the faults that stop a replica.

use crate::event::{Observation, Output};
use crate::storage::{StorageError, Store};
use fulcrum_types::NodeId;

/// The parts of a node that its replicated logs use.
pub(crate) struct NodeIo {
    /// This node.
    pub(crate) node: NodeId,
    /// The store that all groups of the node share.
    pub(crate) store: Store,
    /// Size limit for one message of a rebuild. All replicas of a node can be rebuilt at once.
    pub(crate) page_bytes: usize,
    /// Outputs for the node's environment, in order.
    pub(crate) out: Vec<Output>,
}

impl NodeIo {
    /// Emits an observation for metrics and logs.
    pub(crate) fn observe(&mut self, observation: Observation) {
        self.out.push(Output::Observed(observation));
    }
}

/// Why a replica cannot continue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaFault {
    /// The replica's data is damaged. The node rebuilds the replica from its peers, under a new data id (rule
    /// "data id").
    Damaged(String),
    /// A table of the replica is unreadable. The node rebuilds the replica once its group can spare it.
    Unreadable(String),
    /// The replica would diverge from its peers if it continued. It stops until an operator acts.
    Stopped(String),
    /// The node's storage failed. The node stops.
    Node(String),
}

impl From<StorageError> for ReplicaFault {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Corrupt { .. } | StorageError::Damaged { .. } | StorageError::BadSnapshot { .. } => {
                ReplicaFault::Damaged(error.to_string())
            }
            StorageError::Unreadable { .. } => ReplicaFault::Unreadable(error.to_string()),
            _ => ReplicaFault::Node(error.to_string()),
        }
    }
}

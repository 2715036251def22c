//! The reasons why a node is not ready.

use fulcrum_types::{GroupId, NodeId};

/// Why a node is not ready. `/readyz` shows the message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "each message describes its variant")]
pub enum Unready {
    #[error("the node is stopping: {reason}")]
    Stopping { reason: String },
    #[error("no cluster map yet; waiting for the metadata store")]
    NoMap,
    #[error("{0} is not registered in the cluster map yet")]
    Unregistered(NodeId),
    #[error("the disk is unhealthy: an fsync is overdue or has failed")]
    UnhealthyDisk,
    #[error("the replica of {group} has stopped: {reason}")]
    Stopped { group: GroupId, reason: String },
    #[error("{0}: the replica on this node is damaged, and waits for an intact copy")]
    AwaitsRepair(GroupId),
    #[error("{0}: no replica is known to have all of the group's data; an operator must run `fulcrum failover force`")]
    NeedsForcedStart(GroupId),
    #[error("{group}: the restarted replica waits for {member}, which may hold writes that it lacks")]
    AwaitsMember { group: GroupId, member: NodeId },
    #[error("{0}: this node is taking over as primary")]
    TakingOver(GroupId),
    #[error("{0}: no contact with the primary")]
    NoPrimary(GroupId),
    #[error("{0}: the replica on this node is not in sync yet")]
    NotInSync(GroupId),
    #[error("{0}: the replica on this node is copying its change history")]
    CopyingHistory(GroupId),
}

//! The configuration of a group, as its replicas store it and pass it to each other.

use super::codec::RANDOM_BITS;
use fulcrum_types::{ConfigVersion, DataId, Epoch, GroupConfiguration, Member, NodeId};
use serde::{Deserialize, Serialize};

/// The replicas of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Membership {
    pub version: ConfigVersion,
    /// The nodes on which placement wants a replica.
    pub replicas: Vec<NodeId>,
    /// The members. Only they count for quorums.
    pub in_sync: Vec<Member>,
    /// The group's current timeline.
    #[serde(with = "super::codec::era")]
    pub timeline: DataId,
}

impl From<GroupConfiguration> for Membership {
    fn from(configuration: GroupConfiguration) -> Self {
        Self {
            version: configuration.version,
            replicas: configuration.replicas,
            in_sync: configuration.in_sync,
            timeline: timeline_of(configuration.epoch),
        }
    }
}

impl Membership {
    /// Whether this configuration replaces `current`, which is empty on a new replica.
    pub fn supersedes(&self, current: &Self) -> bool {
        self.version > current.version || (self.version == current.version && current.replicas.is_empty())
    }

    /// The nodes of all replicas and members except `own`, sorted.
    pub fn nodes_except(&self, own: NodeId) -> Vec<NodeId> {
        let mut nodes = self.replicas.clone();
        nodes.extend(self.in_sync.iter().map(|member| member.node));
        nodes.retain(|node| *node != own);
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    pub fn members_except(&self, own: NodeId) -> impl Iterator<Item = Member> {
        self.in_sync.iter().copied().filter(move |member| member.node != own)
    }

    pub fn contains(&self, node: NodeId) -> bool {
        self.replicas.contains(&node) || self.is_in_sync(node)
    }

    /// Whether the node is listed as a member, with any data id.
    pub fn is_in_sync(&self, node: NodeId) -> bool {
        self.in_sync.iter().any(|member| member.node == node)
    }

    pub fn is_member(&self, node: NodeId, data: DataId) -> bool {
        self.in_sync.contains(&Member { node, data })
    }

    pub fn counts_for_reads(&self, node: NodeId, responder: Responder) -> bool {
        responder.ready && self.is_member(node, responder.data)
    }
}

/// The sender's state when it made a response. It decides whether the response counts for a quorum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Responder {
    pub version: ConfigVersion,
    pub data: DataId,
    /// Whether the sender has taken over the data of its peers.
    pub ready: bool,
}

/// The [timelines](super::timeline) that a replica knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Timelines {
    /// The replica's data belongs to this timeline.
    #[serde(with = "super::codec::era")]
    pub admitted: DataId,
    /// The last timeline that is known to have had a ready member. It is at most `admitted`.
    #[serde(with = "super::codec::era")]
    pub active: DataId,
}

impl Timelines {
    pub(super) fn is_active(self) -> bool {
        self.active == self.admitted
    }
}

/// The timeline that the epoch of a configuration names.
fn timeline_of(epoch: Epoch) -> DataId {
    DataId(epoch.0 << RANDOM_BITS)
}

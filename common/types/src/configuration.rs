//! Membership of a shard group.
//!
//! In the modes `sync` and `async`, the metadata store holds the configuration, and only a compare-and-swap changes it.
//! In the modes `raft` and `paxos`, the group changes its configuration itself. The metadata store then holds a copy
//! for routers and placement, and the list of nodes that should hold a replica.
//! In the mode `leaderless`, a group has no primary, and `in_sync` lists the replicas that have taken over the data.
//!
//! A configuration's `version` must grow across changes of the mode, although its source changes:
//!
//! | Group | `version` | Field with the store's revision |
//! | --- | --- | --- |
//! | was never in `raft` or `paxos` | the store's revision | `version` |
//! | is in `raft` or `paxos` | assigned by the primary, above all revisions | `replicas_version` |
//! | has left these modes | the store's revision plus a constant offset | `replicas_version` |

use crate::ids::{ConfigVersion, DataId, Epoch, NodeId};
use crate::mode::Mode;
use serde::{Deserialize, Serialize};

/// A node and the data that it held when it was admitted to the in-sync set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// The node.
    pub node: NodeId,
    /// Identity of the replica's data. A node that may have lost acknowledged data takes a new data id and then counts
    /// as a different member.
    pub data: DataId,
}

impl Member {
    /// Creates a member from its node and data id.
    #[must_use]
    pub fn new(node: impl Into<NodeId>, data: impl Into<DataId>) -> Self {
        Self { node: node.into(), data: data.into() }
    }

    /// A voter of a new group whose data id is unknown, because its node did not answer when the group was founded.
    #[must_use]
    pub fn placeholder(node: NodeId) -> Self {
        Self { node, data: DataId::ZERO }
    }

    /// Whether this voter is a [placeholder](Self::placeholder). No replica has its data id, so it never votes.
    #[must_use]
    pub fn is_placeholder(&self) -> bool {
        self.data == DataId::ZERO
    }
}

/// A change of the replication mode. The cluster map requests it, and each group of the keyspace carries it out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ModeChange {
    /// Sequence number of this mode change in its keyspace, starting at 1. It prevents a node with an old cluster map
    /// from undoing a newer change.
    pub number: u64,
    /// The new mode.
    pub to: Mode,
}

impl ModeChange {
    /// The number of a change, or 0 if there is none.
    #[must_use]
    pub fn number_of(change: Option<Self>) -> u64 {
        change.map_or(0, |change| change.number)
    }
}

/// Configuration of a shard group: version, epoch, primary, in-sync set and replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupConfiguration {
    /// Orders the configurations of the group. In `sync` and `async`, the metadata store assigns the version. In `raft`
    /// and `paxos`, the primary assigns it (see [`ConfigVersion::first_of`]). Versions never decrease, even if the mode
    /// changes (see [`GroupConfiguration::stored_in`]).
    pub version: ConfigVersion,
    /// The epoch of `primary`. In `leaderless`, it is 0 until all members have lost their data, and then names the
    /// group's timeline.
    pub epoch: Epoch,
    /// The replica that orders writes. `None` before the first start of the group, and in `leaderless`.
    pub primary: Option<NodeId>,
    /// The replicas that hold every committed entry, the primary included. In `raft` and `paxos`, these are the voters,
    /// and a majority of them holds every committed entry. Sorted by node. Empty before the first start of the group.
    pub in_sync: Vec<Member>,
    /// All nodes that should hold a replica, in sync or learning. In a new group, the first node in the list campaigns
    /// first.
    pub replicas: Vec<NodeId>,
    /// Version of the metadata store record that `replicas` comes from. Set only if the group is or once was in `raft`
    /// or `paxos`. Read it through [`GroupConfiguration::store_version`].
    pub replicas_version: ConfigVersion,
    /// The last mode change that the group has carried out. `None` if the group still has its initial mode.
    pub mode_change: Option<ModeChange>,
    /// The epoch in which the group last changed from `async` to another mode, or 0 if it never did. Writes
    /// acknowledged in earlier epochs may have been lost.
    pub left_async_in: Epoch,
    /// The newest epoch whose primary may lack committed entries of earlier epochs, or 0. That epoch began by a forced
    /// start, or with the help of a restarted replica that could not compare its log with enough other members.
    pub unverified: Epoch,
    /// Whether the group is changing from `raft` or `paxos` to `sync`. Commits then need all voters, and a voter gives
    /// no vote until the metadata store shows that the change has failed.
    pub leaving_votes: bool,
}

impl GroupConfiguration {
    /// The mode of the group. `initial` is the mode with which its keyspace was created.
    #[must_use]
    pub fn mode(&self, initial: Mode) -> Mode {
        self.mode_change.map_or(initial, |change| change.to)
    }

    /// Whether the group elects its primary by votes. False before the first start of a group.
    #[must_use]
    pub fn is_voting(&self) -> bool {
        self.version.is_assigned_by_group() && !self.has_left_votes()
    }

    /// Whether the group was in `raft` or `paxos` once, and is in `sync` or `async` now.
    #[must_use]
    pub fn has_left_votes(&self) -> bool {
        self.version.is_assigned_by_group() && self.mode_change.is_some_and(|change| !change.to.is_voting())
    }

    /// Whether the failover that ended `epoch` can have lost acknowledged writes. Does not consider forced starts.
    #[must_use]
    pub fn may_have_lost(&self, epoch: Epoch, initial: Mode) -> bool {
        self.mode(initial).may_lose_writes() || epoch < self.left_async_in
    }

    /// Whether `node` is in the in-sync set, regardless of its data id.
    #[must_use]
    pub fn is_in_sync(&self, node: NodeId) -> bool {
        self.in_sync.iter().any(|member| member.node == node)
    }

    /// Whether this member, with this data id, is in the in-sync set.
    #[must_use]
    pub fn has_member(&self, member: Member) -> bool {
        self.in_sync.contains(&member)
    }

    /// Version of the metadata store record that this configuration comes from. In `raft` and `paxos`, only `replicas`
    /// comes from that record.
    #[must_use]
    pub fn store_version(&self) -> ConfigVersion {
        if self.version.is_assigned_by_group() { self.replicas_version } else { self.version }
    }

    /// This configuration as the metadata store returns it after storing it at `revision`.
    ///
    /// The version of a group that has left `raft` or `paxos` is above all revisions. It advances by as much as the
    /// revision does, so every write of the record raises it.
    #[must_use]
    pub fn stored_in(mut self, revision: ConfigVersion) -> Self {
        if self.has_left_votes() {
            self.version = ConfigVersion(self.version_offset().saturating_add(revision.0));
        }
        if self.version.is_assigned_by_group() {
            self.replicas_version = revision;
        } else {
            self.version = revision;
        }
        self
    }

    /// The difference between `version` and the revision of the record. It is constant after the group
    /// [has left `raft` or `paxos`](Self::has_left_votes).
    #[must_use]
    pub fn version_offset(&self) -> u64 {
        self.version.0.saturating_sub(self.store_version().0)
    }

    /// The primary, with the data id that the in-sync set lists.
    #[must_use]
    pub fn listed_primary(&self) -> Option<Member> {
        self.in_sync.iter().find(|member| Some(member.node) == self.primary).copied()
    }
}

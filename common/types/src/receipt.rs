//! Receipts. Every response states the requested consistency level, the achieved level and the cost.

use crate::causal::VersionVector;
use crate::entry::LogPosition;
use crate::ids::{Epoch, GroupId, Index, MapVersion, NodeId};
use crate::mode::{Level, Mode};
use crate::whole_read::LastTransaction;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Current role of a replica in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[derive(strum::IntoStaticStr, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Role {
    /// Orders writes.
    Primary,
    /// A member of the in-sync set that is not the primary.
    Backup,
    /// Catching up. Not in the in-sync set.
    Learner,
    /// A replica of a `leaderless` group. It accepts reads and writes.
    Peer,
}

impl Role {
    /// The role's name in API and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Proof of the staleness bound in a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[derive(strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum StalenessBasis {
    /// The primary's lease was still valid after the read was evaluated, so no other primary can have acknowledged a
    /// newer write.
    Lease,
    /// After the read arrived, every in-sync replica confirmed that this replica is still the primary. In `raft` and
    /// `paxos`, a majority confirmed it. If a whole read has used a cut, that round has committed the pause.
    ConfirmingRound,
    /// The primary, while holding a valid lease, sent a heartbeat that echoed an earlier clock reading of this replica.
    /// The staleness bound counts from that reading. A primary without a lease counts from the end of its last one.
    HeartbeatAck,
    /// In `leaderless`: so many replicas answered the read that at least one of them has each acknowledged write.
    Quorum,
    /// In `leaderless`: repair has given this replica everything that so many replicas had, that at least one of them
    /// had each acknowledged write. The staleness bound counts from the start of the oldest of these repairs.
    Repair,
    /// In `sync`: the backup's read lease was still valid after the get was evaluated, and none of its keys was dirty.
    /// The proof covers only these keys. The receipt's position can precede acknowledged writes of other keys.
    ReadLease,
    /// No proof. The staleness is unknown.
    None,
    /// The client's own copy has answered, and a router has proved its age. The receipt names no group, replica or
    /// position.
    Mirror,
}

impl StalenessBasis {
    /// The basis's name in API and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Why a read got a weaker level than the requested one. If several reasons apply, the receipt names the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[derive(strum::IntoStaticStr, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum LoweredBy {
    /// The replicas that serve the level are too far away for the target.
    Distance,
    /// The near replicas are too far behind, or the keyspace's mode cannot prove the level.
    Lag,
    /// The primary or a quorum did not respond in time.
    Silence,
}

impl LoweredBy {
    /// The reason's name in API and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Proof of the consistency level that a response achieved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The keyspace's replication mode.
    pub mode: Mode,
    /// The requested level. Writes count as linearizable in `sync`, `raft` and `paxos`, and otherwise as eventual.
    pub asked: Level,
    /// The achieved level: the requested level, or one that the request lists as acceptable.
    pub achieved: Level,
    /// Why `achieved` is not `asked`.
    pub lowered: Option<LoweredBy>,
    /// The group that answered.
    pub group: GroupId,
    /// The node that answered.
    pub replica: NodeId,
    /// The zone of that node, if it has one.
    pub zone: Option<String>,
    /// Role of that node's replica in the group.
    pub role: Role,
    /// Epoch in which the entry at `index` was created. It can be older than the group's current epoch. Session tokens
    /// store it together with `index`.
    pub epoch: Epoch,
    /// The applied index that a read saw, or the index of the write. For a lookup, the index of the write that was
    /// looked up.
    pub index: Index,
    /// Nodes that had made the write durable when it was acknowledged. For a read, the replicas that answered in
    /// `leaderless`, and otherwise empty.
    pub acknowledged_by: Vec<NodeId>,
    /// Whether the write was on disk at each of these nodes. Always false unless `fsync` is `always`.
    pub durable: bool,
    /// Upper bound of the staleness, if it can be proved. In `async` keyspaces, the bound ignores writes that a
    /// failover lost.
    pub staleness: Option<Duration>,
    /// Proof of the staleness bound.
    pub basis: StalenessBasis,
    /// Version of the cluster map that the responding node used.
    pub map_version: MapVersion,
    /// Number of message rounds to other replicas that the response waited for.
    pub rounds: u32,
    /// Time from arrival to response in the responding node.
    pub elapsed: Duration,
    /// Set if a `leaderless` group answered. Such a group has no log, so `epoch` and `index` are 0.
    pub quorum: Option<Box<QuorumReceipt>>,
    /// For a batch of gets or a page of a scan: whether the result has exactly the transactions of one moment.
    #[serde(skip)]
    pub is_whole: bool,
    /// What a replica tells the router about a linearizable read. It travels in the envelope of the response, which a
    /// router of cluster version 1 can read too. Clients never get it.
    #[serde(skip)]
    #[doc(hidden)]
    pub last_transaction: Option<LastTransaction>,
}

/// The part of a receipt that only `leaderless` groups state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumReceipt {
    /// Number of replicas that had to answer.
    pub required: u32,
    /// The highest number of siblings among the keys of the response.
    pub siblings: u32,
    /// The writes that later reads of the session must see. Session tokens merge it.
    pub clock: VersionVector,
}

impl Receipt {
    /// Position of the entry at `index`.
    #[must_use]
    pub fn position(&self) -> LogPosition {
        LogPosition::new(self.epoch, self.index)
    }
}

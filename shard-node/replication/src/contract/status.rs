//! The state that a core keeps on disk, and the status that it reports.

use fulcrum_types::{ConfigVersion, DataId, Epoch, GroupConfiguration, Index, LogPosition, Member, NodeId, Role};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Durable state besides the log. It is persisted before any message that depends on it leaves the replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardState {
    /// Identity of the data.
    pub data: DataId,
    /// The newest accepted configuration. The replica rejects older ones, even from the metadata store.
    pub configuration: GroupConfiguration,
    /// The newest accepted epoch. At least the epoch of `configuration`.
    pub epoch: Epoch,
    /// Lower bound of the commit index.
    pub commit: Index,
    /// First index of each epoch in the log, including compacted epochs (rule "session history").
    pub epoch_starts: Vec<(Epoch, Index)>,
    /// The last epoch in which this replica voted, and the candidate that it voted for. `raft` and `paxos` only.
    pub voted: Option<(Epoch, NodeId)>,
    /// The last epoch that this replica led. After a restart, the replica cannot lead that epoch again (rule
    /// "new epoch"). The value is 0 if the replica never led, or if it no longer has to report lost writes of that
    /// epoch.
    pub led: Epoch,
    /// The epoch of the latest forced start, or 0 if there was none. While this replica's own forced start is still in
    /// progress, this is the epoch that the forced start will begin (rule "data id").
    ///
    /// The replica that begins this epoch opens a loss certificate, even if it crashes and restarts first. Replicas
    /// that rejoin later record which of their entries the new history lacks.
    pub forced: Epoch,
    /// The data id that this replica gave up because its disk had reverted to an older copy, or 0. If all members of
    /// the in-sync set gave up their ids, the replica with the most advanced log becomes primary.
    pub reverted_from: DataId,
    /// The [`super::RestoredState::dropped_tail`] after which the log was last known to be complete. While the two differ,
    /// the replica may lack entries that it has acknowledged.
    pub checked_tail: u64,
    /// The last epoch in which this replica stepped down as primary, and the highest index that it may have
    /// acknowledged there. Loss certificates do not count later entries of that epoch as acknowledged.
    pub acknowledged: Option<(Epoch, Index)>,
}

impl HardState {
    /// Whether the log ends before the configuration's unverified epoch. It can then hold acknowledged entries that the
    /// group has lost.
    #[must_use]
    pub fn predates_unverified_epoch(&self) -> bool {
        let last = self.epoch_starts.last();
        last.is_some_and(|(epoch, _)| *epoch < self.configuration.unverified)
    }
}

/// What a primary knows about a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The peer.
    pub node: NodeId,
    /// Whether the peer is in the in-sync set.
    pub in_sync: bool,
    /// Highest index that the peer has on disk and has matched with the primary's log in this epoch.
    pub matched: Index,
    /// Time since the peer last acknowledged a new heartbeat.
    pub silent_for: Duration,
    /// Entries by which the peer is behind the primary's log.
    pub lag_entries: u64,
    /// How long the peer has been behind the commit index.
    pub lag: Duration,
    /// Whether the primary is sending a snapshot to the peer.
    pub snapshot: bool,
    /// For how much longer the peer is on probation. Zero if it is not.
    pub probation: Duration,
}

/// A replica's view of itself and its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The replica's role.
    pub role: Role,
    /// The replica's epoch.
    pub epoch: Epoch,
    /// Version of the newest accepted configuration.
    pub version: ConfigVersion,
    /// The newest accepted configuration.
    pub configuration: GroupConfiguration,
    /// The primary, if known.
    pub primary: Option<NodeId>,
    /// Whether this replica is the primary and has committed the inherited entries and its no-op.
    pub ready: bool,
    /// Remaining time of the primary's lease. None at other replicas, and without a lease.
    pub lease_left: Option<Duration>,
    /// Position of the last log entry.
    pub last: LogPosition,
    /// Highest index that is known to be on this replica's disk.
    pub persisted: Index,
    /// Commit index.
    pub commit: Index,
    /// Last applied index that the runner has reported.
    pub applied: Index,
    /// Position of the last compacted entry. The retained log starts after it.
    pub compacted: LogPosition,
    /// Staleness that this replica can prove for an eventual read now.
    pub staleness: Option<Duration>,
    /// Whether all members of the in-sync set have lost their data. The group then needs a forced start by an operator.
    pub needs_forced_start: bool,
    /// The members for which this restarted replica waits before it takes part in an election.
    pub waits_for: Vec<NodeId>,
    /// At a `sync` primary: the members that do not answer, if fewer than `min_in_sync` do. They stay in the in-sync
    /// set, so the group commits nothing.
    pub missing_members: Vec<NodeId>,
    /// At a primary: the peers that receive no entries, because their disks are full.
    pub suspended: Vec<NodeId>,
    /// The primary's view of its peers. Empty at other replicas.
    pub peers: Vec<PeerStatus>,
    /// Log positions that other replicas have reported within the last two `grace` periods. Replicas report them only
    /// while there is no primary.
    pub reported: Vec<ReportedLog>,
}

impl Status {
    /// Size of the in-sync set without the [missing members](Self::missing_members).
    #[must_use]
    pub fn present_members(&self) -> usize {
        self.configuration.in_sync.len() - self.missing_members.len()
    }
}

/// The end of another replica's log, as reported by that replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReportedLog {
    /// The replica, with its current data id.
    pub member: Member,
    /// Position of its last log entry.
    pub last: LogPosition,
    /// Whether it takes no part in elections, because it waits for other members after a restart.
    pub waits: bool,
}

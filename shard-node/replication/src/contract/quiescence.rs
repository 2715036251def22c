//! Quiescence: the runner stops stepping an idle core, and exchanges heartbeats on its behalf.
//!
//! [`Replica::idle`](super::Replica::idle) tells the runner that a core needs only heartbeats. One [`NodeHeartbeat`]
//! then replaces the heartbeats of all idle groups between two nodes. Before any other input, the runner must pass the
//! newest of these messages to the core as [`Input::Resume`](super::Input::Resume). Otherwise a backup would break the
//! promises that the runner made for it.

use super::options::without_drift;
use fulcrum_types::{BootId, ConfigVersion, Epoch, GroupId, Index, Mono, NodeId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The state on which all replicas of an idle group agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdleState {
    /// The current epoch.
    pub epoch: Epoch,
    /// Version of the current configuration.
    pub version: ConfigVersion,
    /// The last log index. All entries are durable, committed and applied.
    pub index: Index,
}

/// Describes a core that has nothing to do except exchange heartbeats.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Idle {
    /// The state of the replica.
    pub state: IdleState,
    /// The node of the group's primary.
    pub primary: NodeId,
    /// The nodes that exchange heartbeats with this replica: the primary, or all of its backups.
    pub peers: Vec<NodeId>,
    /// The group's heartbeat interval.
    pub heartbeat: Duration,
    /// On a backup, the length of the promise that the runner makes for each node heartbeat. Zero on a primary.
    pub promise: Duration,
    /// When the first peer counts as silent, unless a node heartbeat is exchanged before.
    pub silent_at: Mono,
    /// How long after a node heartbeat a peer counts as silent.
    pub silent_after: Duration,
    /// See [`super::Options::drift_ppm`].
    pub drift_ppm: u32,
    /// Whether the core still needs ticks, because a compare-and-swap has no known outcome, or because it has entries
    /// or snapshots to release. A backup accepts node heartbeats even then.
    pub needs_ticks: bool,
}

impl Idle {
    /// Whether the runner must resume the core, because a peer is silent. `contact` is the peer's newest message. On a
    /// primary, a peer also counts as silent when its promise no longer gives a lease.
    #[must_use]
    pub fn is_silent(&self, now: Mono, contact: Option<&Contact>) -> bool {
        let renewed_until = contact.and_then(|contact| self.renewed_until(contact));
        now >= self.silent_at && renewed_until.is_none_or(|until| now >= until)
    }

    /// Until when a message keeps its sender from counting as silent.
    fn renewed_until(&self, contact: &Contact) -> Option<Mono> {
        if contact.from == self.primary {
            return Some(contact.received + self.silent_after);
        }

        // Like a lease, an acknowledgement counts from when its heartbeat was sent.
        let sent = contact.returned?;
        let lease = without_drift(contact.promise, self.drift_ppm);
        Some(sent + self.silent_after.min(lease))
    }
}

/// A heartbeat for the idle groups that a node leads, or its acknowledgement.
///
/// For each listed group, a heartbeat states that the primary has a lease and has committed nothing beyond the listed
/// index. An acknowledgement promises that the backup does not take over for the listed time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeHeartbeat {
    /// Whether this message acknowledges a heartbeat.
    pub is_acknowledgement: bool,
    /// The sender's monotonic clock.
    pub clock: Mono,
    /// Echoes the recipient's boot id and a reading of its clock. An acknowledgement returns the clock of the
    /// heartbeat. A heartbeat returns the clock of the last acknowledgement, which proves a staleness bound.
    pub returned: Option<(BootId, Mono)>,
    /// The groups that this message applies to.
    pub groups: Vec<ListedGroup>,
}

/// One group in a [`NodeHeartbeat`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedGroup {
    /// The group.
    pub group: GroupId,
    /// The state of the sender's replica.
    pub state: IdleState,
    /// In an acknowledgement, the length of the backup's promise. Zero in a heartbeat.
    #[serde(with = "fulcrum_types::codec::millis")]
    pub promise: Duration,
}

/// A [`NodeHeartbeat`] that listed a replica's group with the replica's own [`IdleState`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contact {
    /// The sender.
    pub from: NodeId,
    /// The sender's incarnation.
    pub boot: BootId,
    /// The sender's monotonic clock.
    pub clock: Mono,
    /// The sender's wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// When the message arrived, on this node's clock.
    pub received: Mono,
    /// This node's clock reading that the message echoed. `None` if it is from an earlier incarnation.
    pub returned: Option<Mono>,
    /// The length of the backup's promise for this heartbeat.
    pub promise: Duration,
}

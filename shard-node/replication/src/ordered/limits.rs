//! Limits that the roles derive from the [`Options`] and from the size of the group.
//!
//! Most of them bound the log that a replica keeps for a lagging peer. A peer that needs more gets a snapshot instead.
//! The runner signals a full disk by setting `catch_up_bytes` to 0.

use crate::contract::Options;
use crate::ordered::timers::{PROMPT_HEARTBEATS, SILENT_HEARTBEATS};
use std::time::Duration;

/// The log keeps nothing for a peer that has been silent for longer.
const ABSENCE_MAX: Duration = Duration::from_secs(300);
/// The log may always grow to this multiple of `retain_bytes` for a peer.
const BASE_RETAIN_FACTOR: usize = 8;
/// While a peer catches up, the log may grow to this multiple of `retain_bytes`.
const CATCH_UP_RETAIN_FACTOR: usize = 64;
/// While a peer catches up, the log may grow to this multiple of `in_flight_bytes`.
const CATCH_UP_IN_FLIGHT_FACTOR: usize = 16;
/// How often the size limit of a log on a full disk can double.
const MAX_DOUBLINGS: u32 = 4;

/// The smallest number that is more than half of `members`.
pub(super) fn majority_of(members: usize) -> usize {
    members / 2 + 1
}

/// The smallest number of its `members` with which a group accepts writes.
#[must_use]
pub fn members_for_writes(is_voting: bool, members: usize, min_in_sync: usize) -> usize {
    let majority = if is_voting { majority_of(members) } else { 1 };
    majority.max(min_in_sync)
}

impl Options {
    /// Minimum number of members that a primary expects to reach, including itself. If it reaches fewer, its own links
    /// may be broken, so it gives the other members time to take over.
    pub(super) fn enough_members(&self) -> usize {
        self.min_in_sync.max(2)
    }

    /// The longest silence of a peer on which the primary still relies for a change of the configuration.
    pub(super) fn prompt_within(&self) -> Duration {
        self.heartbeat * PROMPT_HEARTBEATS + self.stalls.margin
    }

    /// The longest silence of a peer that has missed no more than one heartbeat.
    pub(super) fn gap_after(&self) -> Duration {
        self.heartbeat * SILENT_HEARTBEATS + self.stalls.margin
    }

    /// Whether the replica keeps entries and snapshots for silent peers. False while the disk is full.
    pub(super) fn serves_absent_peers(&self) -> bool {
        self.catch_up_bytes > 0
    }

    /// How long this replica keeps entries and snapshots for a silent peer.
    pub(super) fn absence_max(&self) -> Duration {
        if self.serves_absent_peers() { ABSENCE_MAX } else { self.silent_after }
    }

    /// Maximum size of the log while it keeps entries for a silent peer, in bytes.
    pub(super) fn absence_log_bytes(&self) -> usize {
        self.catch_up_bytes.max(self.retain_bytes.saturating_mul(BASE_RETAIN_FACTOR))
    }

    /// Maximum size of the log while a peer catches up, in bytes. It can exceed the size of a snapshot, because the
    /// peer would have to catch up again after that snapshot.
    ///
    /// On a full disk, the limit starts small. It doubles with each of the peer's `transfers` that was too slow.
    pub(super) fn catch_up_log_bytes(&self, transfers: u32) -> usize {
        if !self.serves_absent_peers() {
            let initial = self.retain_bytes.saturating_mul(BASE_RETAIN_FACTOR).max(self.in_flight_bytes);
            let doublings = transfers.saturating_sub(1).min(MAX_DOUBLINGS);
            return initial.saturating_mul(1 << doublings);
        }

        let by_retention = self.retain_bytes.saturating_mul(CATCH_UP_RETAIN_FACTOR);
        let by_flow_control = self.in_flight_bytes.saturating_mul(CATCH_UP_IN_FLIGHT_FACTOR);
        let by_absence = self.catch_up_bytes.saturating_mul(2);
        by_retention.max(by_flow_control).max(by_absence)
    }
}

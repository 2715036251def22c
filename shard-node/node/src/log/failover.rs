//! Measures the phases of a failover at the new primary.
//!
//! A failover starts when a replica campaigns to become primary. The replica does so by a compare-and-swap or, in
//! `raft` and `paxos`, by voting for itself.
//!
//! ```text
//! last message of     campaign     epoch is     primary is     first write is
//! the old primary     starts       won          ready          acknowledged
//!       |--- detect ----|-- fence --|- catch_up -|- first_acknowledgement -|
//! ```
//!
//! The durations are only for metrics and logs.

use super::CoreStatus;
use crate::event::FailoverPhases;
use fulcrum_types::{Epoch, Mono, NodeId, Role};
use std::time::Duration;

/// A campaign that begins this soon after the primary's request to take over is a planned transfer.
const PLANNED_WITHIN: Duration = Duration::from_secs(1);

/// Tracks the failover timing of one replica.
#[derive(Debug)]
pub(super) struct Failover {
    /// When the last message of the primary arrived.
    heard_at: Mono,
    /// The primary that sent that message.
    followed: Option<NodeId>,
    /// When the primary last asked this replica to take over.
    asked_at: Option<Mono>,
    /// Whether this replica was primary in the last status.
    is_primary: bool,
    /// When this replica last led the group. A primary hears no other primary, so `heard_at` is older than its term.
    primary_until: Mono,
    /// When this replica started its current campaign to become primary.
    campaigned_at: Option<Mono>,
    /// The last epoch for which this replica campaigned.
    proposed_epoch: Epoch,
    /// See [`Failover::note_split`].
    first_epoch: Epoch,
    takeover: Takeover,
}

/// The progress of this replica in the last epoch that it has won.
#[derive(Debug, Default)]
struct Takeover {
    epoch: Epoch,
    won_at: Mono,
    /// When the primary began to serve.
    ready_at: Option<Mono>,
    /// The durations of the phases that have ended.
    phases: FailoverPhases,
    /// The primary has not acknowledged a write yet.
    awaits_first_write: bool,
}

impl Failover {
    pub(super) fn new(now: Mono) -> Self {
        Self {
            heard_at: now,
            followed: None,
            asked_at: None,
            is_primary: false,
            primary_until: now,
            campaigned_at: None,
            proposed_epoch: Epoch::ZERO,
            first_epoch: Epoch::ZERO,
            takeover: Takeover { won_at: now, ..Takeover::default() },
        }
    }

    /// Records a message from the primary. The message ends this replica's campaign.
    pub(super) fn heard_primary(&mut self, primary: NodeId, now: Mono) {
        self.heard_at = now;
        self.followed = Some(primary);
        self.campaigned_at = None;
    }

    /// Records the primary's request to take over.
    pub(super) fn asked_to_take_over(&mut self, now: Mono) {
        self.asked_at = Some(now);
    }

    /// Records the first epoch of a child. Its split has named the primary, so nothing has failed.
    pub(super) fn note_split(&mut self, epoch: Epoch) {
        self.first_epoch = epoch;
    }

    /// Returns the primary that this replica last heard, and forgets it.
    pub(super) fn take_followed(&mut self) -> Option<NodeId> {
        self.followed.take()
    }

    /// Whether the last message from the primary is at most `within` old.
    pub(super) fn hears_primary(&self, now: Mono, within: Duration) -> bool {
        now.since(self.heard_at) <= within
    }

    /// Records that this replica campaigns for `epoch`. Returns true on its first campaign for that epoch.
    pub(super) fn note_campaign(&mut self, now: Mono, epoch: Epoch) -> bool {
        self.campaigned_at.get_or_insert(now);
        let is_first = epoch > self.proposed_epoch;
        self.proposed_epoch = self.proposed_epoch.max(epoch);
        is_first
    }

    /// Updates the durations of the failover phases from the core's status. Returns the durations only once, when the
    /// new primary becomes ready to serve.
    pub(super) fn update(&mut self, status: &CoreStatus, now: Mono) -> Option<FailoverPhases> {
        if self.is_primary {
            self.primary_until = now;
        }
        self.is_primary = status.role == Role::Primary;
        if !self.is_primary {
            self.takeover.awaits_first_write = false;
            return None;
        }

        // A new epoch ends the first two phases. The third ends when the primary is ready.
        if self.takeover.epoch != status.epoch {
            self.begin_epoch(status.epoch, now);
        }
        if !status.ready || self.takeover.ready_at.is_some() {
            return None;
        }

        self.takeover.ready_at = Some(now);
        self.takeover.phases.catch_up = now.since(self.takeover.won_at);
        Some(self.takeover.phases)
    }

    /// Records that this replica has won `epoch`, which ends the first two phases.
    fn begin_epoch(&mut self, epoch: Epoch, now: Mono) {
        let campaigned_at = self.campaigned_at.take().unwrap_or(now);
        let was_asked = self.asked_at.take().is_some_and(|asked_at| campaigned_at.since(asked_at) <= PLANNED_WITHIN);
        let phases = FailoverPhases {
            detect: campaigned_at.since(self.heard_at.max(self.primary_until)),
            fence: now.since(campaigned_at),
            is_planned: was_asked || epoch == self.first_epoch,
            ..Default::default()
        };
        self.takeover = Takeover { epoch, won_at: now, ready_at: None, phases, awaits_first_write: true };
    }

    /// Records an acknowledged client write. If it is the first of the epoch, returns the durations of all failover
    /// phases.
    pub(super) fn note_acknowledgement(&mut self, now: Mono) -> Option<(Epoch, FailoverPhases)> {
        if !self.takeover.awaits_first_write {
            return None;
        }
        let ready_at = self.takeover.ready_at?;
        self.takeover.awaits_first_write = false;
        self.takeover.phases.first_acknowledgement = now.since(ready_at);
        Some((self.takeover.epoch, self.takeover.phases))
    }
}

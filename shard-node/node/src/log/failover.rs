//! Measures the phases of a failover at the new primary.
//!
//! A failover starts when a replica campaigns to become primary. The replica does so by a compare-and-swap or, in
//! `raft` and `paxos`, by voting for itself.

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
    heard: Mono,
    /// The primary that sent that message.
    followed: Option<NodeId>,
    /// When the primary last asked this replica to take over.
    asked: Option<Mono>,
    /// Whether this replica was primary in the last status.
    leads: bool,
    /// When this replica last led the group. A primary hears no other primary, so `heard` is older than its term.
    led_until: Mono,
    /// When this replica started its current campaign to become primary.
    campaigned: Option<Mono>,
    /// The last epoch for which this replica campaigned.
    proposed: Epoch,
    epoch: Epoch,
    won: Mono,
    ready: Option<Mono>,
    phases: FailoverPhases,
    /// No write was acknowledged in `epoch` yet.
    awaiting: bool,
}

impl Failover {
    pub(super) fn new(now: Mono) -> Self {
        Self {
            heard: now,
            followed: None,
            asked: None,
            leads: false,
            led_until: now,
            campaigned: None,
            proposed: Epoch::ZERO,
            epoch: Epoch::ZERO,
            won: now,
            ready: None,
            phases: FailoverPhases::default(),
            awaiting: false,
        }
    }

    /// Records a message from the primary. The message ends this replica's campaign.
    pub(super) fn heard_primary(&mut self, primary: NodeId, now: Mono) {
        self.heard = now;
        self.followed = Some(primary);
        self.campaigned = None;
    }

    /// Records the primary's request to take over.
    pub(super) fn asked_to_take_over(&mut self, now: Mono) {
        self.asked = Some(now);
    }

    /// Returns the primary that this replica last heard, and forgets it.
    pub(super) fn take_followed(&mut self) -> Option<NodeId> {
        self.followed.take()
    }

    /// Whether the last message from the primary is at most `within` old.
    pub(super) fn hears_primary(&self, now: Mono, within: Duration) -> bool {
        now.since(self.heard) <= within
    }

    /// Records that this replica campaigns for `epoch`. Returns true on its first campaign for that epoch.
    pub(super) fn campaigns(&mut self, now: Mono, epoch: Epoch) -> bool {
        self.campaigned.get_or_insert(now);
        let is_first = epoch > self.proposed;
        self.proposed = self.proposed.max(epoch);
        is_first
    }

    /// Updates the durations of the failover phases from the core's status. Returns the durations only once, when the
    /// new primary becomes ready to serve.
    pub(super) fn follow(&mut self, status: &CoreStatus, now: Mono) -> Option<FailoverPhases> {
        if std::mem::replace(&mut self.leads, status.role == Role::Primary) {
            self.led_until = now;
        }
        if !self.leads {
            self.awaiting = false;
            return None;
        }
        if self.epoch != status.epoch {
            let campaigned = self.campaigned.take().unwrap_or(now);
            self.epoch = status.epoch;
            self.won = now;
            self.ready = None;
            self.awaiting = true;
            self.phases = FailoverPhases {
                detect: campaigned.since(self.heard.max(self.led_until)),
                fence: now.since(campaigned),
                is_planned: self.asked.take().is_some_and(|asked| campaigned.since(asked) <= PLANNED_WITHIN),
                ..Default::default()
            };
        }
        if !status.ready || self.ready.is_some() {
            return None;
        }
        self.ready = Some(now);
        self.phases.catch_up = now.since(self.won);
        Some(self.phases)
    }

    /// Records an acknowledged client write. If it is the first of the epoch, returns the durations of all failover
    /// phases.
    pub(super) fn acknowledged(&mut self, now: Mono) -> Option<(Epoch, FailoverPhases)> {
        let ready = self.ready.filter(|_| self.awaiting)?;
        self.awaiting = false;
        self.phases.first_acknowledgement = now.since(ready);
        Some((self.epoch, self.phases))
    }
}

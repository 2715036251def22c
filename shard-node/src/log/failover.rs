//! Measures the phases of a failover at the new primary.
//!
//! A replica proposes itself by a compare-and-swap or, in `raft` and `paxos`, by a vote for itself.

use super::CoreStatus;
use crate::event::FailoverPhases;
use fulcrum_types::{Epoch, Mono, Role};
use std::time::Duration;

/// The failovers of one replica.
#[derive(Debug)]
pub(super) struct Failover {
    /// When the last message of the primary arrived.
    heard: Mono,
    /// When this replica first proposed itself in the present campaign.
    campaigned: Option<Mono>,
    /// The last epoch for which this replica proposed itself.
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
            campaigned: None,
            proposed: Epoch::ZERO,
            epoch: Epoch::ZERO,
            won: now,
            ready: None,
            phases: FailoverPhases::default(),
            awaiting: false,
        }
    }

    /// A message of the primary arrived. It ends the campaign of this replica.
    pub(super) fn heard_primary(&mut self, now: Mono) {
        self.heard = now;
        self.campaigned = None;
    }

    /// Whether a message of the primary arrived within this time.
    pub(super) fn hears_primary(&self, now: Mono, within: Duration) -> bool {
        now.since(self.heard) <= within
    }

    /// This replica proposes itself as the primary of `epoch`. Returns whether it does so for the first time.
    pub(super) fn campaigns(&mut self, now: Mono, epoch: Epoch) -> bool {
        self.campaigned.get_or_insert(now);
        let is_first = epoch > self.proposed;
        self.proposed = self.proposed.max(epoch);
        is_first
    }

    /// Follows the core's status. Returns the phases so far when the new primary becomes ready to serve.
    pub(super) fn follow(&mut self, status: &CoreStatus, now: Mono) -> Option<FailoverPhases> {
        if status.role != Role::Primary {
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
                detect: campaigned.since(self.heard),
                fence: now.since(campaigned),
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

    /// A client's write was acknowledged. Returns all phases if it is the first one of the epoch.
    pub(super) fn acknowledged(&mut self, now: Mono) -> Option<(Epoch, FailoverPhases)> {
        let ready = self.ready.filter(|_| self.awaiting)?;
        self.awaiting = false;
        self.phases.first_acknowledgement = now.since(ready);
        Some((self.epoch, self.phases))
    }
}

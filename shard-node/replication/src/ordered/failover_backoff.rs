//! Minimum time between two failovers of a group. It prevents cascading failovers.
//!
//! A primary can be slow because it has just taken over or because the machine is overloaded. That must not trigger
//! another failover immediately. After a failover, replicas therefore pause before they try to replace a silent
//! primary. The pause doubles if the next failover happens within twice the current pause.
//!
//! The wait ends early if the primary is not merely slow: its connection has closed, its node has no lease at the
//! metadata store, or it has lost its data. Safety depends only on promises and compare-and-swap, not on these pauses.

use crate::contract::Options;
use fulcrum_types::{GroupConfiguration, Mono};
use std::time::Duration;

/// Caps the exponent so that the bit shift cannot overflow. Pauses reach `failover_pause_max` before this cap.
const MAX_DOUBLINGS: u32 = 16;

/// The recent failovers of a group.
#[derive(Clone, Debug, Default)]
pub(crate) struct FailoverBackoff {
    /// Number of failovers in close succession, including the last one.
    streak: u32,
    last_failover: Mono,
    /// The pause after the last failover.
    pause: Duration,
}

impl FailoverBackoff {
    /// Starts a pause if `next` is a failover: a change of primary that removes the old one from the in-sync set.
    /// Planned hand-overs and restarts keep it in the set.
    pub(super) fn note_change(
        &mut self,
        now: Mono,
        current: &GroupConfiguration,
        next: &GroupConfiguration,
        options: &Options,
    ) {
        let removes_primary = current.primary.is_some_and(|primary| !next.is_in_sync(primary));
        if next.epoch <= current.epoch || !removes_primary {
            return;
        }

        // Each failover in close succession doubles the pause.
        let is_soon = now.since(self.last_failover) < self.pause * 2;
        self.streak = if is_soon { self.streak + 1 } else { 1 };
        self.last_failover = now;

        let doublings = (self.streak - 1).min(MAX_DOUBLINGS);
        self.pause = options.failover_pause.saturating_mul(1 << doublings).min(options.failover_pause_max);
    }

    /// The earliest time at which a backup replaces a primary that is only silent.
    pub(super) fn pause_end(&self) -> Mono {
        self.last_failover + self.pause
    }

    /// Whether less than the pause plus one `grace` has passed since the last failover. Other replicas cannot take over
    /// during the pause, and need up to one `grace` afterwards.
    pub(super) fn is_pausing(&self, now: Mono, options: &Options) -> bool {
        !self.pause.is_zero() && now < self.pause_end() + options.grace
    }
}

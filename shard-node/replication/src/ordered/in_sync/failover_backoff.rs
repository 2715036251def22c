//! Minimum time between two failovers of a group. It prevents cascading failovers.
//!
//! A primary can be slow because it has just taken over or because the machine is overloaded. That must not trigger
//! another failover immediately. After a failover, replicas therefore pause before they try to replace a silent
//! primary. The pause doubles if the next failover happens within twice the current pause.
//!
//! The wait ends early if the primary is not merely slow: its connection has closed, its node has no lease at the
//! metadata store, or it has lost its data. Safety depends only on promises and compare-and-swap, not on these pauses.

use crate::contract::{Effect, Header, Options};
use crate::ordered::core::OrderedReplica;
use fulcrum_types::{Epoch, GroupConfiguration, Mono, NodeId, Now};
use std::time::Duration;

/// Caps the exponent so that the bit shift cannot overflow. Pauses reach `failover_pause_max` before this cap.
const MAX_DOUBLINGS: u32 = 16;

#[derive(Clone, Debug, Default)]
pub(in crate::ordered) struct FailoverBackoff {
    /// Number of failovers in close succession, including the last one.
    streak: u32,
    last: Mono,
    /// A primary that is known to be gone, with its epoch. A primary is gone if it has restarted or if its node has no
    /// lease at the metadata store.
    gone: Option<(Epoch, NodeId)>,
    next_ask: Mono,
}

impl FailoverBackoff {
    fn pause(&self, options: &Options) -> Duration {
        let Some(doublings) = self.streak.checked_sub(1) else {
            return Duration::ZERO;
        };
        let grown = options.failover_pause.saturating_mul(1 << doublings.min(MAX_DOUBLINGS));
        grown.min(options.failover_pause_max)
    }

    /// Whether less than the pause plus one `grace` has passed since the last failover. Other replicas cannot take over
    /// during the pause, and need up to one `grace` afterwards.
    pub(in crate::ordered) fn is_pausing(&self, now: Mono, options: &Options) -> bool {
        let pause = self.pause(options);
        !pause.is_zero() && now < self.last + pause + options.grace
    }

    fn failed_over(&mut self, now: Mono, options: &Options) {
        let soon = now.since(self.last) < self.pause(options) * 2;
        self.streak = if soon { self.streak + 1 } else { 1 };
        self.last = now;
    }
}

impl OrderedReplica {
    /// Starts a pause if `next` is a failover: a change of primary that removes the old one from the in-sync set.
    /// Planned hand-overs and restarts keep it in the set.
    pub(in crate::ordered) fn note_failover(&mut self, now: Now, next: &GroupConfiguration) {
        let current = &self.hard.configuration;
        let left_out = current.primary.is_some_and(|old| !next.is_in_sync(old));
        if next.epoch > current.epoch && left_out {
            self.failover_backoff.failed_over(now.mono, &self.options);
        }
    }

    pub(in crate::ordered) fn on_lease_gone(&mut self, node: NodeId) {
        let c = &self.hard.configuration;
        if c.primary == Some(node) {
            self.failover_backoff.gone = Some((c.epoch, node));
        }
    }

    /// Records `from` as gone if it is the configured primary and has sent a `Probe` message in the current epoch. An
    /// acting primary sends no such message, so `from` must have restarted and no longer leads the epoch.
    pub(in crate::ordered) fn note_deposed(&mut self, from: NodeId, header: Header) {
        if header.epoch == self.hard.configuration.epoch {
            self.on_lease_gone(from);
        }
    }

    /// Whether the pause since the last failover has ended. If not, asks the metadata store whether the primary's node
    /// has a lease.
    pub(in crate::ordered) fn pause_is_over(&mut self, now: Now, effects: &mut Vec<Effect>) -> bool {
        let pause = self.failover_backoff.pause(&self.options);
        let c = &self.hard.configuration;
        let gone = c.primary.map(|primary| (c.epoch, primary));
        let cannot_return = (gone.is_some() && self.failover_backoff.gone == gone) || self.primary_lost_its_data();
        if now.mono >= self.failover_backoff.last + pause || cannot_return || self.backup.disconnected.is_some() {
            return true;
        }
        let silent = now.mono >= self.backup.election_timeout_until && now.mono >= self.failover_backoff.next_ask;
        if let Some(node) = c.primary.filter(|_| silent) {
            self.failover_backoff.next_ask = now.mono + self.options.retry_after;
            effects.push(Effect::ReadLease { node });
        }
        false
    }
}

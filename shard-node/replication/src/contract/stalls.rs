//! Longer timeouts and fewer heartbeats for a group whose nodes lack CPU time (rule "starved nodes").
//!
//! A *starved* node runs only in bursts, with *stalls* between them. Every message and every disk write then waits for
//! the end of a stall. If most replicas of a group are starved, removing one of them only adds work.
//!
//! No timeout here affects safety. `lease` and `grace` stay the same, and a backup states the length of each promise.

use super::{Options, StallAllowance};
use std::time::Duration;

/// A round trip can meet this many stalls: one at each end.
const STALLS_PER_ROUND_TRIP: u32 = 2;
/// Even a starved node can afford the heartbeats of this many replicas.
const AFFORDABLE_REPLICAS: u32 = 16;
/// Each further replica of the node postpones the heartbeats by this time.
const DELAY_PER_REPLICA: Duration = Duration::from_millis(4);

impl Options {
    /// See [`super::Input::Stall`].
    pub(crate) fn allow_for_stalls(&mut self, length: Duration, replicas: usize) {
        let margin = length.saturating_mul(STALLS_PER_ROUND_TRIP).min(self.lease);
        let surplus = u32::try_from(replicas).unwrap_or(u32::MAX).saturating_sub(AFFORDABLE_REPLICAS);
        // Three heartbeats must still fit into a lease.
        let longest_delay = (self.lease / 3).saturating_sub(self.heartbeat);
        let heartbeat_delay = (DELAY_PER_REPLICA * surplus).min(margin).min(longest_delay);

        let before = std::mem::replace(&mut self.stalls, StallAllowance { margin, heartbeat_delay });
        let Self { silent_after, lag_after, slow, .. } = self;
        for limit in [silent_after, lag_after, &mut slow.remove_above, &mut slow.return_below] {
            *limit = limit.saturating_sub(before.margin).saturating_add(margin);
        }
    }

    /// Whether most replicas of the group are starved.
    pub(crate) fn is_starved(&self) -> bool {
        !self.stalls.margin.is_zero()
    }
}

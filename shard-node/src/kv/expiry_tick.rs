//! Advances replicated time in groups without writes, so that values still expire.
//!
//! **Guarantees.** Expired values and old tombstones are removed soon after they are due, on every replica. Watches see
//! the removals.
//!
//! **Protocol.** Only log entries carry replicated time, because all replicas must judge by the same time. If something
//! is due and no write is queued, the primary asks its core to order a no-op (`Input::ExpiryTick`). The core does so if
//! replicated time has reached that moment, nothing else is in flight, and a write could be ordered now. The primary
//! checks every [`CHECK_EVERY`], so a refused request is not repeated more often. An entry removes a bounded number of
//! values. If it leaves some behind, the next no-op follows at once. At most [`GROUPS_PER_TICK`] groups are checked in
//! one tick, so that many expiries at one moment cannot delay lease renewals.
//!
//! **Out of scope.** Expired outcomes and transaction records alone do not cause a no-op. They are not visible to
//! clients, and the next entry removes them.

use super::KeyValueService;
use crate::bugs::Bug;
use crate::log::ReplicaFault;
use crate::node::NodeContext;
use fulcrum_types::{GroupId, Index, Mono, Now, ReplicatedTime};
use std::time::Duration;

/// Time between two checks, unless an entry has left expired values behind.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// How many groups of a node are checked in one tick.
const GROUPS_PER_TICK: usize = 16;

/// Whether a group is checked in this tick, on a node that hosts this many groups.
pub(super) fn has_turn(tick: u64, group: GroupId, groups: usize) -> bool {
    let turns = groups.div_ceil(GROUPS_PER_TICK).max(1) as u64;
    tick.wrapping_add(group.0).is_multiple_of(turns)
}

/// When a primary checks again whether something is due.
#[derive(Default)]
pub(super) struct ExpiryTicker {
    next_check: Mono,
    /// The last entry that was applied at the last check.
    checked_at: Index,
}

impl KeyValueService {
    /// Lets the core advance replicated time, if something is due and no write is queued.
    pub(super) fn tick_expiry(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        if !self.log.is_primary() {
            return Ok(());
        }
        let Some(due) = self.machine.next_due() else {
            return Ok(());
        };
        if now.mono < self.expiry.next_check && !self.left_some_behind(due) {
            return Ok(());
        }
        self.expiry = ExpiryTicker {
            next_check: now.mono + CHECK_EVERY,
            checked_at: self.applied().index,
        };
        if self.writes.is_queued() || node.io.bugs.has(Bug::TimeStandsStill) {
            return Ok(());
        }
        self.log.expiry_tick(due);
        self.drain(node, now)
    }

    /// Whether the entries applied since the last check left expired records behind.
    fn left_some_behind(&self, due: ReplicatedTime) -> bool {
        let applied = self.machine.applied();
        applied.position.index > self.expiry.checked_at && due <= applied.time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_group_is_checked_once_per_cycle_and_few_in_one_tick() {
        for groups in [0, 1, 16, 17, 500_usize] {
            let turns = groups.div_ceil(GROUPS_PER_TICK).max(1) as u64;
            let mut had = vec![0; groups];
            for tick in 7..7 + turns {
                let mut at_once = 0;
                for (group, had) in (1..).zip(&mut had) {
                    let turn = usize::from(has_turn(tick, GroupId(group), groups));
                    (at_once, *had) = (at_once + turn, *had + turn);
                }
                assert!(
                    at_once <= GROUPS_PER_TICK,
                    "{at_once} of {groups} groups were checked in one tick"
                );
            }
            assert!(
                had.iter().all(|had| *had == 1),
                "checks per group, with {groups} groups: {had:?}"
            );
        }
    }
}

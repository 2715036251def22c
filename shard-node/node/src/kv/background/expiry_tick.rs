//! Advances replicated time in groups without writes, so that values still expire.
//!
//! **Guarantees.** Expired values and old tombstones are removed soon after they are due, on every replica. Watches see
//! the removals.
//!
//! **Protocol.** Only log entries carry replicated time, because all replicas must expire values by the same time. If
//! an expiry is due and no write is queued, the primary asks its core to append a no-op (`Input::ExpiryTick`). The core
//! does so if replicated time has reached the due time, nothing else is in flight, and it could accept a write now. The
//! primary checks every [`EXPIRY_CHECK_EVERY`], which limits how often it repeats a refused request. An entry removes a
//! bounded number of values. If expired values remain, the next no-op follows immediately. One tick checks at most
//! [`GROUPS_PER_TICK`] groups, so that many simultaneous expiries cannot delay lease renewals.
//!
//! A group with leases also needs an entry every second, so that its expiry clock can recognize jumps. It is
//! checked in addition to that limit.
//!
//! **Out of scope.** Expired outcomes and transaction records alone do not cause a no-op. They are not visible to
//! clients, so [`super::sweeps`] removes them less promptly.

use crate::kv::replica::LocalReplica;
use crate::kv::requests::Writes;
use crate::timers::EXPIRY_CHECK_EVERY;
use fulcrum_storage::Applied;
use fulcrum_types::{GroupId, Index, Mono, ReplicatedTime};
use std::time::Duration;

/// How many groups of a node are checked in one tick.
const GROUPS_PER_TICK: usize = 16;

/// Whether tick number `tick` should check `group` for due expiries. `groups` is the number of groups on this node.
pub(crate) fn has_turn(tick: u64, group: GroupId, groups: usize) -> bool {
    let turns = groups.div_ceil(GROUPS_PER_TICK).max(1) as u64;
    tick.wrapping_add(group.number()).is_multiple_of(turns)
}

/// Whether this replica is the primary, and must propose an entry for an expiry within this time.
pub(crate) fn must_expire_within(replica: &LocalReplica, now: Mono, within: Duration) -> bool {
    if !replica.log.is_primary() {
        return false;
    }
    let Some(due) = replica.machine.next_due() else { return false };

    let time = replica.log.replicated_time(now).unwrap_or(due);
    Duration::from_millis(due.0.saturating_sub(time.0)) <= within
}

/// Schedules the primary's next check for due expiries.
#[derive(Default)]
pub(crate) struct ExpiryTicker {
    next_check: Mono,
    /// The applied index at the last check.
    checked_index: Index,
}

impl ExpiryTicker {
    /// Whether the primary should check now. It checks early if it has applied entries since the last check, and
    /// expired records still remain.
    fn wants_check(&self, now: Mono, applied: Applied, due: ReplicatedTime) -> bool {
        let has_backlog = applied.position.index > self.checked_index && due <= applied.time;
        now >= self.next_check || has_backlog
    }

    /// Asks the core to advance replicated time, if an expiry is due and no write is queued. Returns whether it has.
    pub(crate) fn tick(&mut self, replica: &mut LocalReplica, writes: &Writes, now: Mono) -> bool {
        if !replica.log.is_primary() {
            return false;
        }
        let Some(due) = replica.machine.next_due() else {
            return false;
        };

        if !self.wants_check(now, replica.machine.applied(), due) {
            return false;
        }
        *self = Self { next_check: now + EXPIRY_CHECK_EVERY, checked_index: replica.applied().index };

        // A queued write will advance the time by itself.
        if writes.is_queued() {
            return false;
        }
        replica.log.expiry_tick(due);
        true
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
                assert!(at_once <= GROUPS_PER_TICK, "{at_once} of {groups} groups were checked in one tick");
            }
            assert!(had.iter().all(|had| *had == 1), "checks per group, with {groups} groups: {had:?}");
        }
    }
}

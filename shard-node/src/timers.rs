//! The timers of a shard-node's process that depend on each other, and assertions of their relations.

use fulcrum_placement::{STALLED_AFTER, SURVEY_INTERVAL_MAX};
use fulcrum_routing::timers::ISOLATION_TIMEOUT;
use std::time::Duration;

// ---- the metadata store ----

/// The default of the setting `times.node_lease`.
pub(crate) const DEFAULT_NODE_LEASE: Duration = Duration::from_secs(10);
/// The node renews its lease this many times within the lease's duration.
pub(crate) const RENEWALS_PER_LEASE: u32 = 3;
/// Placement looks for isolated nodes this many times per node lease.
pub(crate) const CONNECTION_CHECKS_PER_LEASE: u32 = 2;
/// Deadline of one call to the metadata store.
pub(crate) const STORE_DEADLINE: Duration = Duration::from_secs(2);
/// Longest pause between two attempts to open the store, or to register the node.
pub(crate) const STORE_PAUSE_MAX: Duration = Duration::from_secs(2);
/// A longer time between two checks of another process's lease means that etcd was down. etcd renews all leases when it
/// returns.
pub const LEASE_GAP: Duration = Duration::from_secs(3);

const _: () = {
    let lease = DEFAULT_NODE_LEASE.as_millis();
    let renew_every = lease / RENEWALS_PER_LEASE as u128;
    assert!(2 * renew_every + STORE_DEADLINE.as_millis() < lease, "the lease must survive a failed renewal");

    let check_every = lease / CONNECTION_CHECKS_PER_LEASE as u128;
    assert!(2 * ISOLATION_TIMEOUT.as_millis() < check_every, "both steps of a check must end before the next check");
    assert!(STORE_PAUSE_MAX.as_millis() < LEASE_GAP.as_millis(), "a pause must not look like an outage of etcd");
};

// ---- placement ----

const _: () = assert!(
    2 * SURVEY_INTERVAL_MAX.as_millis() < STALLED_AFTER.as_millis(),
    "one lost report must not make a learner look stalled"
);

// ---- shutdown ----

/// The default of the setting `times.hand_over`.
pub(crate) const DEFAULT_HAND_OVER: Duration = Duration::from_secs(3);
/// Timeout for leaving the in-sync sets. Each group needs an acknowledgement and one compare-and-swap.
pub(crate) const LEAVE_SETS_WITHIN: Duration = Duration::from_secs(1);
/// Interval between two checks of a shutdown's progress.
pub(crate) const DRAIN_CHECK_EVERY: Duration = Duration::from_millis(20);

const _: () = {
    assert!(DRAIN_CHECK_EVERY.as_millis() < LEAVE_SETS_WITHIN.as_millis());
    assert!(LEAVE_SETS_WITHIN.as_millis() < DEFAULT_HAND_OVER.as_millis(), "the hand-over includes leaving the sets");
};

// ---- the groups ----

/// The longest interval between two ticks. The node checks deadlines and heartbeats once per tick.
pub(crate) const TICK_MAX: Duration = Duration::from_millis(25);
/// The node ticks at least this many times per heartbeat of any keyspace.
pub(crate) const TICKS_PER_HEARTBEAT: u32 = 4;
/// A tick that is late by this much shows a stall of the node.
pub(crate) const STALL_MIN: Duration = Duration::from_millis(50);
/// A stall counts for this long.
pub(crate) const STALLS_WITHIN: Duration = Duration::from_secs(3);
/// The default of the setting `times.sync_overdue`.
pub(crate) const DEFAULT_SYNC_OVERDUE: Duration = Duration::from_millis(750);

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::keyspace::Timing;

    #[test]
    fn the_timers_fit_the_default_timing_of_a_group() {
        let timing = Timing::default();
        assert!(TICK_MAX * TICKS_PER_HEARTBEAT <= timing.heartbeat);
        assert!(DEFAULT_SYNC_OVERDUE < timing.lease, "a primary must notice a stalled disk within one lease");
        assert!(timing.grace < DEFAULT_NODE_LEASE, "a group must fail over before placement counts a node as dead");
    }
}

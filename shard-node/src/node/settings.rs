//! Settings of a node, and what its protocol cores derive from them and from keyspace options.

use fulcrum_common::keyspace::{CAMPAIGN_INTERVAL, Keyspace, RATE_DRIFT_PPM};
use fulcrum_replication::{Options, SlowLimits};
use fulcrum_types::{GroupId, NodeId};
use std::time::Duration;

/// Settings that do not change while a node runs.
#[derive(Clone, Debug)]
pub struct NodeSettings {
    /// This node.
    pub node: NodeId,
    /// How many requests may wait. The node rejects further ones as overload.
    pub waiting_max: usize,
    /// How many bytes may be staged and not durable. The node rejects further writes as overload.
    pub staged_bytes_max: usize,
    /// How many bytes of decoded records the node caches. Its replicas share them equally.
    pub cache_bytes: usize,
    /// Interval between syncs of keyspaces with `fsync = interval`.
    pub sync_interval: Duration,
    /// How many records of replaced states and removed groups are deleted in each tick.
    pub sweep_records: usize,
    /// How many polls of watches may wait at one group. The group rejects further ones as overload.
    pub watches_a_group: usize,
    /// How many polls of one group may search the log in one iteration of the event loop.
    pub watch_steps_per_iteration: usize,
    /// How many bytes of log a watched group keeps for watches, in addition to what replication needs.
    pub watch_log_bytes: usize,
    /// How long a group counts as watched after the last poll.
    pub watched_for: Duration,
    /// How long a request waits for locks before it is rejected and the router sends it again. Must be shorter than the
    /// time after which a router gives up on a silent node.
    pub lock_wait: Duration,
    /// How many requests may wait for locks at one group. The group rejects further ones as overload.
    pub lock_waiters_max: usize,
    /// How long a participant waits for a heartbeat of the coordinator before it asks the home group for the decision.
    pub in_doubt_timeout: Duration,
    /// How long a participant waits at most, even with heartbeats.
    pub in_doubt_max: Duration,
    /// How long a group waits after a failover before the next one. Doubles while failovers follow each other closely.
    /// Does not apply if the primary's node has lost its lease.
    pub failover_pause: Duration,
    /// Upper limit of the pause between two failovers.
    pub failover_pause_max: Duration,
    /// When a replica that delays commits is removed from the in-sync set.
    pub slow_replicas: SlowLimits,
    /// How many permits a read requests if the lease expires each time while the read is evaluated.
    pub read_tries: u32,
}

impl NodeSettings {
    /// The defaults.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            waiting_max: 20_000,
            staged_bytes_max: 64 * 1024 * 1024,
            cache_bytes: 32 * 1024 * 1024,
            sync_interval: Duration::from_secs(1),
            sweep_records: 1_000,
            watches_a_group: 1_024,
            watch_steps_per_iteration: 8,
            watch_log_bytes: 32 * 1024 * 1024,
            watched_for: Duration::from_secs(600),
            lock_wait: Duration::from_millis(600),
            lock_waiters_max: 10_000,
            in_doubt_timeout: Duration::from_secs(1),
            in_doubt_max: Duration::from_secs(4),
            failover_pause: Duration::from_secs(2),
            failover_pause_max: Duration::from_secs(30),
            slow_replicas: SlowLimits::default(),
            read_tries: 3,
        }
    }

    /// The options of the protocol core for a group of a keyspace.
    #[must_use]
    pub fn options(&self, group: GroupId, keyspace: &Keyspace) -> Options {
        let choices = &keyspace.options;
        let timing = choices.timing;
        Options {
            min_in_sync: choices.min_in_sync as usize,
            heartbeat: timing.heartbeat,
            lease: timing.lease,
            grace: timing.grace,
            drift_ppm: RATE_DRIFT_PPM,
            silent_after: timing.lease,
            retry_after: CAMPAIGN_INTERVAL,
            failover_pause: self.failover_pause,
            failover_pause_max: self.failover_pause_max,
            slow: self.slow_replicas,
            mode_change: keyspace.alteration.mode_change,
            ..Options::new(group, self.node, keyspace.initial_mode())
        }
    }
}

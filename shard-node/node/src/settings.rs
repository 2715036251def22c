//! Node settings, and the protocol core options derived from them and from the keyspace options.

use crate::timers::LOCK_WAIT;
use fulcrum_cluster::keyspace::{CAMPAIGN_INTERVAL, Keyspace, RATE_DRIFT_PPM};
use fulcrum_replication::{Options, SlowLimits, leaderless};
use fulcrum_types::in_doubt::{IN_DOUBT_MAX, IN_DOUBT_TIMEOUT};
use fulcrum_types::{Conflicts, GroupId, NodeId};
use std::time::Duration;

/// Settings that do not change while a node runs.
#[derive(Clone, Debug)]
pub struct NodeSettings {
    /// This node.
    pub node: NodeId,
    /// Maximum number of waiting requests. The node rejects further requests with `Overloaded`.
    pub waiting_max: usize,
    /// Maximum number of bytes that are staged but not yet durable. The node rejects further writes with `Overloaded`.
    pub staged_bytes_max: usize,
    /// How many bytes of hot records the node caches. Its replicas share them equally.
    pub cache_bytes: usize,
    /// Interval between syncs of keyspaces with `fsync = interval`.
    pub sync_interval: Duration,
    /// How many bytes of applied entries the logs retain in memory. The replicas share them equally, up to
    /// [`RETAIN_BYTES`](fulcrum_replication::RETAIN_BYTES) each.
    pub log_bytes: usize,
    /// Above this many bytes in all logs, the replicas evict the entries that only lagging peers need.
    pub log_bytes_max: usize,
    /// Maximum number of waiting watch polls per group. The group rejects further polls with `Overloaded`.
    pub watches_a_group: usize,
    /// How many polls of one group may search the log in one iteration of the event loop.
    pub watch_steps_per_iteration: usize,
    /// How many bytes of change history a watched group keeps, unless its keyspace sets a limit.
    pub watch_log_bytes: usize,
    /// How long a group counts as watched after the last poll.
    pub watched_for: Duration,
    /// How long a request waits for locks before it fails and the router retries it.
    pub lock_wait: Duration,
    /// Maximum number of requests per group that wait for locks. The group rejects further requests with `Overloaded`.
    pub lock_waiters_max: usize,
    /// How long a participant waits for a heartbeat of the coordinator before it closes the other votes.
    pub in_doubt_timeout: Duration,
    /// Maximum time before a participant closes the other votes, even if coordinator heartbeats arrive.
    pub in_doubt_max: Duration,
    /// Minimum pause between two failovers of a group. The pause doubles while failovers occur in quick succession. It
    /// does not apply if the primary's node has lost its node lease.
    pub failover_pause: Duration,
    /// Upper limit of the pause between two failovers.
    pub failover_pause_max: Duration,
    /// Limits at which a replica that delays commits is removed from the in-sync set.
    pub slow_replicas: SlowLimits,
    /// Maximum number of permits that one read requests. A read needs a new permit if the lease expires during its
    /// evaluation.
    pub read_tries: u32,
    /// An idle primary becomes quiescent after this time without a request.
    pub quiesce_after: Duration,
    /// All quiescent replicas resume at this interval. Their own heartbeats then synchronise replicated time.
    pub resume_every: Duration,
    /// Timeouts and limits of leaderless replicas. The keyspace determines their other options.
    pub leaderless: leaderless::Options,
    /// How the replicas of ordered groups compare their checksums.
    pub scrub: ScrubSettings,
}

/// Intervals and limits of the scrub of ordered groups.
#[derive(Clone, Copy, Debug)]
pub struct ScrubSettings {
    /// Time from the end of a pass over a group's state to the start of the next.
    pub every: Duration,
    /// Time limit for the comparison of one range. A primary also waits this long after a failed one, and after its
    /// start.
    pub timeout: Duration,
    /// Maximum number of records in a range.
    pub range_records: u64,
}

impl Default for ScrubSettings {
    fn default() -> Self {
        Self { every: Duration::from_secs(86_400), timeout: Duration::from_secs(600), range_records: 16_384 }
    }
}

impl NodeSettings {
    /// The defaults.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            // Memory and disk.
            waiting_max: 20_000,
            staged_bytes_max: 64 * 1024 * 1024,
            cache_bytes: 32 * 1024 * 1024,
            sync_interval: Duration::from_secs(1),
            log_bytes: usize::MAX,
            log_bytes_max: usize::MAX,

            // Watches.
            watches_a_group: 8_192,
            watch_steps_per_iteration: 8,
            watch_log_bytes: 36 * 1024 * 1024,
            watched_for: Duration::from_secs(86_400),

            // Transactions.
            lock_wait: LOCK_WAIT,
            lock_waiters_max: 10_000,
            in_doubt_timeout: IN_DOUBT_TIMEOUT,
            in_doubt_max: IN_DOUBT_MAX,

            // Replication and reads.
            failover_pause: Duration::from_secs(2),
            failover_pause_max: Duration::from_secs(30),
            slow_replicas: SlowLimits::default(),
            read_tries: 3,
            quiesce_after: Duration::from_secs(1),
            resume_every: Duration::from_secs(60),
            // `leaderless_options` replaces the group, the conflicts and the replication factor.
            leaderless: leaderless::Options::new(GroupId::ZERO, node, Conflicts::default(), 1),
            scrub: ScrubSettings::default(),
        }
    }

    /// The options of the protocol core for a group of a keyspace.
    #[must_use]
    pub fn options(&self, group: GroupId, keyspace: &Keyspace) -> Options {
        let options = &keyspace.options;
        let timing = options.timing;
        Options {
            min_in_sync: options.min_in_sync as usize,
            wait_after_restart: options.wait_after_restart,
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

    /// The options of the protocol core for a leaderless group of a keyspace.
    #[must_use]
    pub fn leaderless_options(&self, group: GroupId, keyspace: &Keyspace) -> leaderless::Options {
        let options = &keyspace.options;
        leaderless::Options {
            group,
            node: self.node,
            conflicts: options.conflicts,
            replication_factor: options.replication_factor as usize,
            write_quorum: options.write_quorum as usize,
            read_quorum: options.read_quorum as usize,
            drift_ppm: RATE_DRIFT_PPM,
            wait_after_restart: options.wait_after_restart,
            remember_for: options.idempotency_retention.max(self.leaderless.remember_for),
            ..self.leaderless.clone()
        }
    }
}

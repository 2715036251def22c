//! The retention times and other limits that all replicas of a group share.

use fulcrum_cluster::Partitioning;
use fulcrum_cluster::limits::{MAX_GROUP_TIME_SPREAD, MAX_TRANSACTION_AGE};
use fulcrum_types::{ClusterVersion, GroupId};
use std::time::Duration;

/// Limits of the state machine. They affect the replicated state, so they must be the same on all replicas. A new
/// value may apply only from a new [cluster version](super::StateMachine::cluster_version).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// How long the outcomes of writes and commits are kept at least.
    pub retention: Duration,
    /// The retry table keeps outcomes at least this long, whatever the retention. Retries must outlast a failover.
    pub retry_window_min: Duration,
    /// How long the retry table keeps a client's low-water mark after its last outcome.
    pub idle_client: Duration,
    /// How far one entry advances the retry table's clock at most, unless a sweep confirms the rest.
    pub retry_clock_step: Duration,
    /// How long a tombstone is kept. This must be at least twice the maximum transaction age.
    pub tombstones: Duration,
    /// Maximum age of a transaction, from its begin to its decision.
    pub max_transaction_age: Duration,
    /// How far a timestamp may be ahead of this group's replicated time. This allows for timestamps issued by other
    /// groups, whose replicated time may be ahead.
    pub spread: Duration,
    /// Maximum number of transactions that are prepared and not resolved.
    pub prepared: usize,
    /// Determines the slot of a key.
    pub partitioning: Partitioning,
    /// The version base of the first entry.
    pub version_base: u64,
    /// The cluster version of the first entry.
    pub initial_version: ClusterVersion,
    /// The groups from whose splits this group descends.
    pub ancestors: Vec<GroupId>,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            retention: Duration::from_secs(3600),
            retry_window_min: Duration::from_secs(60),
            idle_client: Duration::from_secs(3600),
            retry_clock_step: Duration::from_secs(1),
            tombstones: Duration::from_secs(60),
            max_transaction_age: MAX_TRANSACTION_AGE,
            spread: MAX_GROUP_TIME_SPREAD,
            prepared: 10_000,
            partitioning: Partitioning::default(),
            version_base: 0,
            initial_version: ClusterVersion::FIRST,
            ancestors: Vec::new(),
        }
    }
}

impl Limits {
    pub(super) fn retention_ms(&self) -> u64 {
        millis(self.retention)
    }

    pub(super) fn retry_window_ms(&self) -> u64 {
        millis(self.retention.max(self.retry_window_min))
    }

    pub(super) fn idle_client_ms(&self) -> u64 {
        millis(self.idle_client)
    }

    pub(super) fn tombstone_ms(&self) -> u64 {
        millis(self.tombstones)
    }

    pub(super) fn max_transaction_age_ms(&self) -> u64 {
        millis(self.max_transaction_age)
    }

    pub(super) fn spread_ms(&self) -> u64 {
        millis(self.spread)
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

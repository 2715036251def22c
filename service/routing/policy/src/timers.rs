//! The timers of the retry policy that depend on other timers. `fulcrum-routing` asserts their relations.

use std::time::Duration;

/// How long a request is retried while the group has too few in-sync replicas. The timeout is long enough to wait out a
/// failover, but not an outage. It counts from the first `NotEnoughReplicas` error, because earlier attempts may have
/// spent time waiting for a primary.
pub const IN_SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request is retried while the replicas of a `leaderless` group report `NoQuorum`. It lets replicas that
/// have just started find each other.
pub const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

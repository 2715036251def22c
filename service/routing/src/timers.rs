//! The timers of routing that depend on each other, and assertions of their relations.

use fulcrum_cluster::limits::MAX_MAP_WAIT;
use fulcrum_routing_policy::timers::{IN_SYNC_TIMEOUT, QUORUM_TIMEOUT};
use fulcrum_server::timers::{DEFAULT_DEADLINE, LOAD_PERIOD};
use std::time::Duration;

// ---- requests ----

/// How long calls in flight may continue during a shutdown. Pipelines and watches do not wait for this timeout: they
/// end themselves when the shutdown begins.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a start waits for the shard-nodes to vouch for the stored tokens. A silent node delays that by 1 s.
pub(crate) const FIRST_TRUST_TIMEOUT: Duration = Duration::from_millis(1_500);
/// First timeout of an attempt of a request that is safe to retry. It limits the wait for a paused or partitioned node.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(900);
/// The same for a large request. It may be queued behind others of its size, and each retry would lengthen that queue.
pub(crate) const LARGE_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(2500);
/// The same for a patient request. Missed pings and a new primary still end its attempt early.
pub(crate) const PATIENT_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between checks for timed-out attempts.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_millis(25);
/// How long attempts at a group's former primary end early. Until the new primary is ready, redirects can still lead
/// there. The time is limited, because the node can become primary again while the metadata store is down.
pub(crate) const DEPOSED_FOR: Duration = Duration::from_secs(1);
/// Time limit of such an attempt, in addition to two round trips. After a hand-over, the node still responds.
pub(crate) const DEPOSED_TIMEOUT: Duration = Duration::from_millis(50);
/// A request that waits for a cluster map causes a read of the stored version after this time. It is also the pause
/// between two such reads.
pub(crate) const STORED_VERSION_PAUSE: Duration = Duration::from_millis(250);

const _: () = {
    let deadline = DEFAULT_DEADLINE.as_millis();
    assert!(deadline <= DRAIN_TIMEOUT.as_millis(), "a shutdown must let a call reach its deadline");
    assert!(10 * SWEEP_INTERVAL.as_millis() <= ATTEMPT_TIMEOUT.as_millis(), "an attempt must end nearly on time");
    assert!(DEPOSED_TIMEOUT.as_millis() + SWEEP_INTERVAL.as_millis() < DEPOSED_FOR.as_millis());
    assert!(ATTEMPT_TIMEOUT.as_millis() <= LARGE_ATTEMPT_TIMEOUT.as_millis());
    assert!(2 * LARGE_ATTEMPT_TIMEOUT.as_millis() <= deadline, "a request must have time for a second attempt");
    assert!(IN_SYNC_TIMEOUT.as_millis() < deadline, "the caller must learn that replicas are missing");
    assert!(QUORUM_TIMEOUT.as_millis() < deadline, "the caller must learn that replicas are missing");
    assert!(
        2 * STORED_VERSION_PAUSE.as_millis() < MAX_MAP_WAIT.as_millis(),
        "the read must precede the end of the wait"
    );
};

// ---- connections and probes ----

/// Time limit for a connection to a node.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time limit for the node to accept a stream.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between the HTTP/2 pings on a connection to a node.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// A connection ends if a ping has no response for this long.
pub(crate) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The length of a round of probes, which is also the time limit of its probes.
pub(crate) const PROBE_ROUND: Duration = Duration::from_secs(1);
/// A process is cut off after this many rounds without a response. Rounds do not pass while the process is paused.
pub(crate) const CUT_OFF_ROUNDS: u64 = 3;
/// Pause between the first probes of a node, which measure its distance.
pub(crate) const FIRST_PROBES_PAUSE: Duration = Duration::from_millis(20);
/// A node is checked if it has unanswered requests and has sent no response for this long. This is also the pause
/// between two checks of a suspected node.
pub(crate) const QUIET: Duration = Duration::from_millis(50);
/// Time limit of the probe of such a check, in addition to the round-trip time.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_millis(200);
/// Requests with a choice avoid a flapping node for this long. Silences within twice this time count as relapses.
pub(crate) const FLAPPING_FOR: Duration = Duration::from_secs(30);
/// Time limit of a refresh of the cluster's clock, and of the first probes of a node.
pub(crate) const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a refresh waits for the next node, once a majority has answered. Later responses still count.
pub(crate) const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(50);
/// How long the cluster's clock uses the last times of a node that has stopped responding.
pub(crate) const READING_MAX_AGE: Duration = Duration::from_secs(30);
/// The usual time limit of the probes of [`isolated_nodes`](crate::isolated_nodes).
pub const ISOLATION_TIMEOUT: Duration = Duration::from_secs(1);

const _: () = {
    let connect = CONNECT_TIMEOUT.as_millis();
    assert!(connect < OPEN_TIMEOUT.as_millis() && connect < PROBE_ROUND.as_millis(), "these calls may have to connect");
    assert!(connect < ISOLATION_TIMEOUT.as_millis(), "a failed connection must be reported with its reason");

    let suspicion = QUIET.as_millis() + CHECK_TIMEOUT.as_millis();
    assert!(suspicion < ATTEMPT_TIMEOUT.as_millis(), "a read must leave a silent node before its attempt times out");
    assert!(STRAGGLER_TIMEOUT.as_millis() < REFRESH_TIMEOUT.as_millis());

    let cut_off = CUT_OFF_ROUNDS as u128 * PROBE_ROUND.as_millis();
    let keep_alive = KEEP_ALIVE_INTERVAL.as_millis() + KEEP_ALIVE_TIMEOUT.as_millis();
    assert!(keep_alive < cut_off, "a process must try new connections before it counts as cut off");
    assert!(cut_off + PROBE_ROUND.as_millis() < DEFAULT_DEADLINE.as_millis(), "a client needs time for another router");
    assert!(cut_off < READING_MAX_AGE.as_millis(), "a few lost probes must not move the clock back");
    assert!(PROBE_ROUND.as_millis() <= 2 * LOAD_PERIOD.as_millis(), "a probe reports the load of two periods");
};

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::keyspace::{CAMPAIGN_INTERVAL, Timing};

    #[test]
    fn retries_outlast_a_failover_with_the_default_timing() {
        let failover = Timing::default().grace + CAMPAIGN_INTERVAL;
        assert!(
            failover < 2 * ATTEMPT_TIMEOUT,
            "the third attempt has a longer timeout, so it must find a new primary"
        );
        assert!(failover < IN_SYNC_TIMEOUT);
    }
}

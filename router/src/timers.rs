//! The timers of a router that depend on each other, and assertions of their relations.

use fulcrum_cluster::locks::ENTRY_TTL;
use fulcrum_routing::timers::ATTEMPT_TIMEOUT;
use fulcrum_server::timers::DEFAULT_DEADLINE;
use std::time::Duration;

// ---- locks ----

/// How long a woken client has for its put. A paused client delays the queue once, by this time.
pub(crate) const LOCK_TURN: Duration = Duration::from_secs(1);
/// Interval between two renewals of an entry in the queue of a lock.
pub(crate) const LOCK_RENEW_AFTER: Duration = Duration::from_secs(1);
/// Interval in which a router looks for the entries that are due.
pub(crate) const LOCK_RENEW_CHECK_EVERY: Duration = Duration::from_millis(500);
/// How long a node waits for a change of the lock or its queue.
pub(crate) const LOCK_POLL_WAIT: Duration = Duration::from_millis(500);
/// Time limit of such a poll, including its retries.
pub(crate) const LOCK_POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest time for which `GetLock` waits for the next holder.
pub(crate) const LOCK_OBSERVE_MAX: Duration = Duration::from_secs(10);

const _: () = {
    assert!(LOCK_POLL_WAIT.as_millis() < ATTEMPT_TIMEOUT.as_millis(), "a waiting node must not seem to be silent");
    assert!(LOCK_POLL_WAIT.as_millis() < LOCK_POLL_TIMEOUT.as_millis());

    let after_renewal_is_due = ENTRY_TTL.as_millis() - LOCK_RENEW_AFTER.as_millis();
    assert!(LOCK_RENEW_CHECK_EVERY.as_millis() < after_renewal_is_due, "an entry must last until its renewal");
    assert!(LOCK_TURN.as_millis() < after_renewal_is_due, "an entry must outlast its turn");
};

// ---- watches ----

/// Staleness bound that a replica must prove before it may report that nothing changed.
pub(crate) const WATCH_STALENESS_MAX: Duration = Duration::from_secs(2);
/// How long a node waits for a change.
pub(crate) const WATCH_WAIT: Duration = Duration::from_millis(500);
/// The same for a poll whose sender needs a response soon.
pub(crate) const WATCH_SHORT_WAIT: Duration = Duration::from_millis(20);
/// Time in which a round begins attempts. A slow response may arrive later.
pub(crate) const WATCH_ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a watch waits for an unavailable replica if the others lack its changes. It covers a restart.
pub(crate) const WATCH_REPLICA_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a group may be unavailable before the watch ends.
pub(crate) const WATCH_GROUP_TIMEOUT: Duration = Duration::from_secs(30);

const _: () = {
    let wait = WATCH_WAIT.as_millis();
    assert!(WATCH_SHORT_WAIT.as_millis() < wait);
    assert!(wait < ATTEMPT_TIMEOUT.as_millis(), "a waiting node must not seem to be silent");
    assert!(wait < WATCH_STALENESS_MAX.as_millis(), "the result of a poll must stay fresh until the next one");
    assert!(ATTEMPT_TIMEOUT.as_millis() + wait < WATCH_ROUND_TIMEOUT.as_millis(), "a round must survive a silent node");
    assert!(WATCH_REPLICA_TIMEOUT.as_millis() + 2 * WATCH_ROUND_TIMEOUT.as_millis() < WATCH_GROUP_TIMEOUT.as_millis());
};

// ---- mirrors ----

/// The least `max_stale`.
pub(crate) const MIRROR_STALE_MIN: Duration = Duration::from_secs(1);
/// How long a node waits for a change if a mirror needs the proof of that poll.
pub(crate) const MIRROR_POLL_WAIT: Duration = Duration::from_millis(250);
/// A call waits for changes for a third of `max_stale`, but no longer than this.
pub(crate) const MIRROR_HOLD_MAX: Duration = Duration::from_millis(750);
/// A call collects changes until it is this old, because each call costs a Python client 1 ms.
pub(crate) const MIRROR_COLLECT_MIN: Duration = Duration::from_millis(50);
/// The shortest interval in which a call looks for a new proof.
pub(crate) const MIRROR_LOOK_MIN: Duration = Duration::from_millis(5);
/// A group counts as silent if none of its replicas has been up to date for this time.
pub(crate) const MIRROR_SILENT_AFTER: Duration = Duration::from_secs(1);
/// How long a router keeps the watch of a mirror after a response.
pub(crate) const MIRROR_KEEP: Duration = Duration::from_secs(3);

const _: () = {
    let wait = MIRROR_POLL_WAIT.as_millis();
    assert!(wait < MIRROR_STALE_MIN.as_millis() / 2, "a proof must last until the next response");
    assert!(2 * wait < MIRROR_SILENT_AFTER.as_millis(), "a waiting node must not seem to be silent");
    assert!(MIRROR_HOLD_MAX.as_millis() < 1_000, "the packages take 1 s without a response for an outage");
};

// ---- consistent cuts ----

/// Maximum time that a group stays paused. Transactions wait meanwhile.
pub(crate) const CUT_PAUSE_MAX: Duration = Duration::from_secs(2);
/// Time limit for a group to answer while other groups are paused.
pub(crate) const CUT_STEP_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The shortest time limit of a pause for snapshots.
pub(crate) const SNAPSHOT_PAUSE_MIN: Duration = Duration::from_millis(400);
/// Between two cuts of the same keyspaces, a router collects readers for this many times the duration of the first. The
/// groups then hardly ever have to ask for more rest.
pub(crate) const SNAPSHOT_REST_PER_CUT: u32 = 4;
/// The limits of that rest. The longest one also follows a failed cut.
pub(crate) const SNAPSHOT_REST_MIN: Duration = Duration::from_millis(10);
pub(crate) const SNAPSHOT_REST_MAX: Duration = Duration::from_millis(250);
/// A router collects the readers that have ended for this time. Their pins take memory meanwhile.
pub(crate) const SNAPSHOT_RELEASE_AFTER: Duration = Duration::from_millis(50);

const _: () = {
    assert!(CUT_STEP_TIMEOUT.as_millis() < CUT_PAUSE_MAX.as_millis(), "the pauses must outlast a slow step");
    assert!(CUT_PAUSE_MAX.as_millis() < DEFAULT_DEADLINE.as_millis(), "a pause must not make transactions fail");
};

// ---- reports of routers ----

/// Interval between two reports of a router to the nodes.
pub(crate) const ROUTER_REPORT_EVERY: Duration = Duration::from_secs(2);
/// Time limit for a node to take a report.
pub(crate) const ROUTER_REPORT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A router counts as silent if its newest report is older.
pub(crate) const ROUTER_SILENT_AFTER: Duration = Duration::from_secs(6);

const _: () = assert!(
    2 * ROUTER_REPORT_EVERY.as_millis() + ROUTER_REPORT_TIMEOUT.as_millis() < ROUTER_SILENT_AFTER.as_millis(),
    "one lost report must not make a router silent"
);

// ---- the console ----

/// Deadline of a read.
pub(crate) const CONSOLE_DEADLINE: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::keyspace::{CAMPAIGN_INTERVAL, Timing};

    #[test]
    fn watches_and_reads_of_the_console_outlast_a_failover_with_the_default_timing() {
        let failover = Timing::default().grace + CAMPAIGN_INTERVAL;
        assert!(failover < WATCH_GROUP_TIMEOUT);
        assert!(failover < CONSOLE_DEADLINE);
    }
}

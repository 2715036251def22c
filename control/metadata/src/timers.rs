//! The timers of this crate that depend on each other. The assertions at the end state their relations.

use std::time::Duration;

/// Default of `etcd.connect_timeout`.
pub(crate) const ETCD_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Default of `etcd.request_timeout`.
pub(crate) const ETCD_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// A call that has no response after this time looks for another member of etcd. With [`PROBE_EVERY`], a process thus
/// leaves a frozen member within the 1 s after which a primary removes a silent backup.
pub(crate) const OVERDUE_AFTER: Duration = Duration::from_millis(300);
/// After a call that a member of etcd has not answered, failed calls do not select that member for this long.
pub(crate) const SILENT_FOR: Duration = Duration::from_secs(5);
/// Interval between keep-alive pings. etcd closes connections of clients that ping more often than every 5 s.
pub(crate) const PING_EVERY: Duration = Duration::from_secs(10);
/// A connection to etcd fails if a ping has no response within this time.
pub(crate) const PONG_WITHIN: Duration = Duration::from_secs(5);

/// Pause between two probes of the direct connection to the store.
pub(crate) const PROBE_EVERY: Duration = Duration::from_millis(500);
/// Time limit of a probe or a relayed call.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between pings to a shard-node, and their time limit.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Minimum time between the starts of two rounds of the exchange of copies.
pub(crate) const ROUND_EVERY: Duration = Duration::from_millis(500);
/// How long a difference must last before a copy is sent. The store's watch normally removes it sooner.
pub(crate) const WATCH_DELAY: Duration = Duration::from_millis(50);
/// Time limit for a shard-node's description of its copy and its route.
pub(crate) const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a starting process waits for the cluster map.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two attempts of a starting process to read the cluster map.
pub(crate) const START_RETRY: Duration = Duration::from_millis(200);
/// First pause before a starting process asks the nodes again to vouch for its metadata. It doubles up to a round.
pub(crate) const TRUST_RETRY: Duration = Duration::from_millis(20);

/// Minimum pause between two writes of a node's copy to its disk.
pub(crate) const SAVE_PAUSE: Duration = Duration::from_millis(50);
/// Minimum time from a change to the increment of the canary.
pub(crate) const CANARY_PAUSE: Duration = Duration::from_millis(200);

/// Pause before a process tries again to write the rollback mark.
pub(crate) const MARK_RETRY: Duration = Duration::from_secs(1);
/// Duration of the repair's lease. If the repair dies, groups cannot fail over for up to this long.
pub(crate) const REPAIR_LEASE: Duration = Duration::from_secs(10);
/// Pause between two renewals of the repair's lease.
pub(crate) const REPAIR_RENEWAL: Duration = Duration::from_secs(2);

/// With the default settings, a call to one silent member of etcd fails within this time.
const ETCD_FAILURE_MS: u128 = ETCD_CONNECT_TIMEOUT.as_millis() + ETCD_REQUEST_TIMEOUT.as_millis();
/// A process changes its route within this time: a probe fails, and the next round of the exchange ends.
const ROUTE_CHANGE_MS: u128 =
    PROBE_EVERY.as_millis() + ETCD_FAILURE_MS + ROUND_EVERY.as_millis() + DESCRIBE_TIMEOUT.as_millis();

const _: () = {
    assert!(OVERDUE_AFTER.as_millis() < ETCD_REQUEST_TIMEOUT.as_millis(), "a call must be overdue before it fails");
    assert!(ETCD_FAILURE_MS < SILENT_FOR.as_millis(), "a call must fail before the result of its checks expires");
    assert!(ETCD_FAILURE_MS < CALL_TIMEOUT.as_millis(), "a relay must have time to return the store's own error");
    assert!(2 * KEEP_ALIVE.as_millis() < CALL_TIMEOUT.as_millis(), "pings must find a dead relay before a call does");
    assert!(
        ROUTE_CHANGE_MS < PING_EVERY.as_millis() + PONG_WITHIN.as_millis(),
        "the change of the route must end a silent watch before the pings do"
    );
    assert!(
        ROUTE_CHANGE_MS + START_RETRY.as_millis() < START_TIMEOUT.as_millis(),
        "a starting process must have time to find a relay"
    );
    assert!(WATCH_DELAY.as_millis() < ROUND_EVERY.as_millis(), "the wait for the watch must not delay the next round");
    assert!(
        SAVE_PAUSE.as_millis() < CANARY_PAUSE.as_millis(),
        "the canary describes the copy on disk, so the write of the copy must come first"
    );
    assert!(
        2 * (REPAIR_RENEWAL.as_millis() + ETCD_REQUEST_TIMEOUT.as_millis()) < REPAIR_LEASE.as_millis(),
        "the repair's lease must survive one lost renewal"
    );
};

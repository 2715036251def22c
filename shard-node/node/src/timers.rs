//! The timers of a node that depend on each other, and their relations. Independent timers stay with their users.

use fulcrum_cluster::limits::{LEASE_TTL, MAX_TRANSACTION_AGE};
use fulcrum_replication::contract::TIME_JUMP_MIN;
use fulcrum_types::cut::{KEEP_EVERY, PIN_LEASE};
use fulcrum_types::in_doubt::IN_DOUBT_MAX;
use std::time::Duration;

const fn ms(duration: Duration) -> u128 {
    duration.as_millis()
}

// ---- ticks ----

/// An active replica gets a tick after this time, even if none of its timers is due. Stalls can double the time.
pub(crate) const TICK_REPLICA_WITHIN: Duration = Duration::from_millis(500);

// ---- waits for locks and decisions ----

/// How long a request waits for locks by default. Must be shorter than the router's timeout for an unresponsive node.
pub(crate) const LOCK_WAIT: Duration = Duration::from_millis(600);
/// How long a plain write or one-group transaction waits before it gets precedence over new prepares.
pub(crate) const PRECEDENCE_AFTER: Duration = Duration::from_millis(20);
/// How long a prepare waits before it gets precedence. Precedence aborts other transactions, and is needless if commits
/// are fast. This time therefore exceeds that of a commit within one zone.
pub(crate) const PREPARE_PRECEDENCE_AFTER: Duration = Duration::from_millis(50);
/// Timeout of a call to another group.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before the primary closes the votes of a transaction again after a failed call.
pub(crate) const DECIDE_RETRY_AFTER: Duration = Duration::from_millis(200);

const _: () = assert!(
    ms(PRECEDENCE_AFTER) < ms(LOCK_WAIT) && ms(PREPARE_PRECEDENCE_AFTER) < ms(LOCK_WAIT),
    "a waiting request must get precedence before it fails"
);
const _: () = assert!(
    ms(IN_DOUBT_MAX) + ms(CALL_TIMEOUT) + ms(DECIDE_RETRY_AFTER) < ms(MAX_TRANSACTION_AGE),
    "a participant must be able to ask the home group twice within the maximum age of a transaction"
);

// ---- the debts of limited locks ----

/// The highest debt at which the primary grants limited locks. Ordinary conflicts stay below it.
pub(crate) const DEBT_ALLOWED: Duration = Duration::from_millis(200);
/// The debt stops growing after the longest turn and the longest commit. Only an outage blocks writers for longer, and
/// readers must not pay for that.
pub(crate) const DEBT_MAX: Duration = Duration::from_secs(35);
/// The same limit for the debt of commits.
pub(crate) const COMMIT_DEBT_MAX: Duration = Duration::from_secs(5);
/// The highest debt that an abort of a writer causes. It covers the pause before the writer's next attempt.
pub(crate) const ABORT_DEBT_MAX: Duration = Duration::from_secs(2);

const _: () = assert!(ms(IN_DOUBT_MAX) < ms(COMMIT_DEBT_MAX), "the debt must cover the longest commit");
const _: () = assert!(
    ms(DEBT_MAX) == ms(MAX_TRANSACTION_AGE) + ms(COMMIT_DEBT_MAX),
    "the debt must cover the longest turn and the longest commit"
);
const _: () = assert!(
    ms(DEBT_ALLOWED) < ms(ABORT_DEBT_MAX) && ms(ABORT_DEBT_MAX) <= ms(COMMIT_DEBT_MAX),
    "the abort of a writer must be able to stop limited locks"
);

// ---- consistent cuts ----

/// Maximum duration of a group's pause. Transactions wait until the pause ends.
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The pin of a client's snapshot ends at this age, counted from the pause or the last restart.
pub(crate) const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// From this age on, placement waits for such a pin. Most snapshots end earlier.
pub(crate) const SNAPSHOT_LASTS_AFTER: Duration = Duration::from_secs(5);
/// For this long, a `Keep` entry also serves the other readers of its pin.
pub(crate) const KEEP_SHARED_FOR: Duration = Duration::from_secs(5);
/// After this time without a renewal or a read, a snapshot seems abandoned.
pub(crate) const ABANDONED_AFTER: Duration = Duration::from_secs(25);

const _: () = assert!(ms(PAUSE_MAX) < ms(PIN_LEASE), "a pin must outlast its pause");
const _: () =
    assert!(ms(KEEP_EVERY) + ms(KEEP_SHARED_FOR) < ms(ABANDONED_AFTER), "a renewed pin must not seem abandoned");

// ---- expiry ----

/// Time between two checks for due expiries. The primary checks sooner if expired values remain after the last applied
/// entry.
pub(crate) const EXPIRY_CHECK_EVERY: Duration = Duration::from_millis(100);
/// Longest time between two entries while a lease runs. A failover prolongs a lease by up to this time, and by its own
/// duration.
pub(crate) const LEASE_TICK_MS: u64 = 1_000;

const _: () = assert!(
    LEASE_TICK_MS as u128 + ms(EXPIRY_CHECK_EVERY) < ms(TIME_JUMP_MIN),
    "the gap between two ticks must not look like a jump of time"
);
const _: () = assert!((LEASE_TICK_MS as u128) < ms(*LEASE_TTL.start()), "the shortest lease must span a tick");

// ---- reports to peers ----

/// Interval at which a damaged replica tells its peers.
pub(crate) const ANNOUNCE_DAMAGE_EVERY: Duration = Duration::from_millis(500);
/// A peer's report on its damage or its size counts for this long.
pub(crate) const REPORT_LIFETIME: Duration = Duration::from_secs(2);
/// Interval at which a node repeats that its disk lacks ample room.
pub(crate) const ANNOUNCE_ROOM_EVERY: Duration = Duration::from_millis(250);
/// Such a report counts for this long.
pub(crate) const ROOM_LIFETIME: Duration = Duration::from_secs(1);
/// Interval at which a starved node repeats the length of its stalls.
pub(crate) const ANNOUNCE_STALLS_EVERY: Duration = Duration::from_millis(500);
/// Such a report counts for this long. The stalls of both nodes delay the next one.
pub(crate) const STALLS_LIFETIME: Duration = Duration::from_secs(3);
/// A group usually goes on without a full replica within this time. Until then, routers retry its writes.
pub(crate) const LEAVE_BEHIND_WITHIN: Duration = Duration::from_secs(2);
/// Interval at which a primary reports the size of its state to suspended replicas.
pub(crate) const REPORT_SIZE_EVERY: Duration = Duration::from_millis(500);

const _: () = assert!(3 * ms(ANNOUNCE_DAMAGE_EVERY) < ms(REPORT_LIFETIME), "a report must survive two lost messages");
const _: () = assert!(3 * ms(REPORT_SIZE_EVERY) < ms(REPORT_LIFETIME), "a report must survive two lost messages");
const _: () = assert!(3 * ms(ANNOUNCE_ROOM_EVERY) < ms(ROOM_LIFETIME), "a report must survive two lost messages");

/// A replica reports its stage of a split at this interval.
pub(crate) const REPORT_SPLIT_EVERY: Duration = Duration::from_millis(20);
/// A replica without such a report for this long counts as silent.
pub(crate) const SPLIT_REPORT_FOR: Duration = Duration::from_millis(500);
/// A response of the metadata store allows a seal for this long.
pub(crate) const STORE_RESPONSE_FOR: Duration = Duration::from_millis(20);
/// A replica repeats a split's request to the metadata store after this time.
pub(crate) const SPLIT_RETRY_AFTER: Duration = Duration::from_millis(500);
/// A replica abandons a split if its group is not ready within this time. The plan is the last proof that the
/// metadata store accepts writes, and only such a write ends a seal.
pub(crate) const PREPARE_SPLIT_WITHIN: Duration = Duration::from_secs(5);
/// A replica abandons a split that is not decided this long after the seal.
pub(crate) const SEAL_FOR: Duration = Duration::from_secs(3);

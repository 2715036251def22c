//! The timers that depend on each other. The assertion after each group states their relations.
//!
//! A timer that depends on no other one is in the module that uses it.

use fulcrum_api::sockets::NEXT_ADDRESS_AFTER;
use fulcrum_cluster::limits::{LEASE_TTL, MAX_TRANSACTION_AGE};
use std::time::Duration;

// Requests.

/// The default time limit of a request, including all its retries.
pub(crate) const DEFAULT_DEADLINE: Duration = Duration::from_secs(5);
/// A longer time limit counts as this one. `Duration::MAX` would overflow the clock.
pub(crate) const TIME_LIMIT_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// The longest pause after the first failure.
pub(crate) const FIRST_PAUSE: Duration = Duration::from_millis(5);
/// The longest pause between two attempts.
pub(crate) const LONGEST_PAUSE: Duration = Duration::from_millis(200);

const _: () = {
    assert!(ms(FIRST_PAUSE) < ms(LONGEST_PAUSE), "pauses must grow");
    assert!(ms(DEFAULT_DEADLINE) <= ms(TIME_LIMIT_MAX), "the default must be a valid time limit");
};

// Connections.

/// The default time that a request waits for a connection.
pub(crate) const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// An attempt to connect ends after this time, unless the callers wait longer.
pub(crate) const CONNECT_ATTEMPT_TIME: Duration = Duration::from_secs(10);
/// Time for a server to accept a stream on an open connection.
pub(crate) const ACCEPT_TIME: Duration = Duration::from_secs(1);
/// The silence before a ping, and the time for its answer.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(1);
/// An answer that takes this much longer than a round trip is late.
pub(crate) const LATE_PONG: Duration = Duration::from_millis(500);
/// A second late answer within this time closes the connection.
pub(crate) const RELAPSE_WITHIN: Duration = Duration::from_secs(30);

const _: () = {
    let connect = ms(DEFAULT_CONNECT_TIMEOUT);
    assert!(ms(NEXT_ADDRESS_AFTER) < connect, "a request must reach the second address of a name");
    assert!(connect < ms(CONNECT_ATTEMPT_TIME), "a slow link must be able to connect for a later request");

    let next_router = ms(LONGEST_PAUSE) + connect;
    assert!(connect + ms(ACCEPT_TIME) + next_router < ms(DEFAULT_DEADLINE), "a request must outlast a stuck stream");
    assert!(2 * ms(PING_INTERVAL) + next_router < ms(DEFAULT_DEADLINE), "a request must outlast a silent router");
};

// The choice of a router.

/// A timeout counts against a router only if its deadline was at least this long after the last switch. A retry in the
/// last moments of a call would otherwise lead back to the faulty router.
pub(crate) const TRIAL_TIME: Duration = Duration::from_millis(250);
/// A failure this close to the deadline is a timeout. Routers reserve that time for their response.
pub(crate) const TIMEOUT_MARGIN: Duration = Duration::from_millis(50);
/// For this long after a router has failed, the errors of an unavailable group do not lead to it.
pub(crate) const AVOID_TIME: Duration = Duration::from_secs(30);
/// After [`AVOID_TIME`], the client tries its first router at this interval.
pub(crate) const RETURN_INTERVAL: Duration = Duration::from_secs(10);
/// The client keeps a connection for at least this long. While all routers fail, it also stays at each for this long.
pub(crate) const CONNECTION_AGE_MIN: Duration = Duration::from_secs(1);
/// The same if a group is unavailable. Another router behind the same address rarely helps then.
pub(crate) const UNAVAILABLE_AGE_MIN: Duration = Duration::from_secs(5);
/// The client replaces a connection this long before its router would retire it.
pub(crate) const RETIREMENT_LEAD: Duration = Duration::from_secs(2);

const _: () = {
    assert!(ms(LONGEST_PAUSE) + ms(TIMEOUT_MARGIN) <= ms(TRIAL_TIME), "the trial of a router must include a pause");
    assert!(ms(DEFAULT_DEADLINE) < ms(AVOID_TIME), "a request must not return to the router that it avoids");
};

// Transactions.

/// Maximum time reserved before the deadline for looking up the outcome of an unanswered commit. The client never
/// reserves more than a quarter of the remaining time.
pub(crate) const SETTLE_RESERVE: Duration = Duration::from_secs(1);

const _: () = {
    assert!(ms(LONGEST_PAUSE) < ms(SETTLE_RESERVE), "the lookup must have time for a retry");
    assert!(ms(DEFAULT_DEADLINE) < ms(MAX_TRANSACTION_AGE), "by default, no attempt may become too old to commit");
};

// Leases and locks. A divisor gives a time as a fraction of the time to live.

/// The default time to live of a lease.
pub(crate) const DEFAULT_LEASE_TTL: Duration = Duration::from_secs(10);
/// Time from a put or renewal to the next renewal.
pub(crate) const RENEWAL_INTERVAL_DIVISOR: u32 = 3;
/// The time limit of one renewal.
pub(crate) const RENEWAL_DEADLINE_DIVISOR: u32 = 4;
/// A lease counts as lost this long before its expiry. That covers the drift between this clock and replicated time.
pub(crate) const LEASE_MARGIN_DIVISOR: u32 = 10;
/// For a client that waits for a lock, an outage has ended after this time without a failure.
pub(crate) const OUTAGE_GAP: Duration = Duration::from_millis(1500);
/// An observer of a lock fails after this time without a response. Routers respond within 10 s.
pub(crate) const LOCK_OBSERVE_DEADLINE: Duration = Duration::from_secs(60);

const _: () = {
    let shortest = ms(*LEASE_TTL.start());
    let longest = ms(*LEASE_TTL.end());
    assert!(shortest <= ms(DEFAULT_LEASE_TTL) && ms(DEFAULT_LEASE_TTL) <= longest, "the default must be valid");

    let due_at = shortest / RENEWAL_INTERVAL_DIVISOR as u128;
    let renewal = shortest / RENEWAL_DEADLINE_DIVISOR as u128;
    let lost_at = shortest - shortest / LEASE_MARGIN_DIVISOR as u128;
    assert!(due_at + 2 * renewal + ms(LONGEST_PAUSE) < lost_at, "a lease must survive one unanswered renewal");

    let failed_attempt = ms(LONGEST_PAUSE) + ms(DEFAULT_CONNECT_TIMEOUT);
    assert!(failed_attempt < ms(OUTAGE_GAP), "an outage must not end between two failures to connect");
};

// Watches.

/// Default for how long a broken watch keeps retrying, counted from the last message from a server.
pub(crate) const WATCH_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time without a message before the stream counts as broken. Routers report progress within 10 s. If a group
/// is unavailable, the router ends the watch after 30 s, before this timeout.
pub(crate) const WATCH_QUIET_MAX: Duration = Duration::from_secs(45);

const _: () = {
    let reopened_at = ms(WATCH_QUIET_MAX) + ms(LONGEST_PAUSE) + ms(DEFAULT_DEADLINE);
    assert!(reopened_at < ms(WATCH_STALL_TIMEOUT), "a watch must have time to replace a silent stream");
};

// Mirrors.

/// The least `max_stale`.
pub(crate) const MIRROR_STALE_MIN: Duration = Duration::from_secs(1);
/// The time limit of a call for changes. A router holds it for up to 750 ms.
pub(crate) const MIRROR_CALL_DEADLINE: Duration = Duration::from_secs(3);
/// The longest pause after the first failed call.
pub(crate) const MIRROR_FIRST_PAUSE: Duration = Duration::from_millis(200);
/// The longest pause between two calls.
pub(crate) const MIRROR_LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// The time limit of a read at a router, if an older copy may answer instead.
pub(crate) const LOWERED_READ_DEADLINE: Duration = Duration::from_secs(1);

const _: () = {
    assert!(ms(MIRROR_FIRST_PAUSE) < ms(MIRROR_LONGEST_PAUSE), "pauses must grow");
    assert!(2 * ms(PING_INTERVAL) < ms(MIRROR_CALL_DEADLINE), "a call must outlast a silent router");
};

/// Converts a time to a number, because constants cannot compare values of `Duration`.
const fn ms(time: Duration) -> u128 {
    time.as_millis()
}

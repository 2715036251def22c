//! The timers of the servers that depend on each other, and assertions of their relations.

use fulcrum_api::wire::timeout::LONGEST_DEADLINE;
use fulcrum_types::window::TARGET_DELAY;
use std::time::Duration;

// ---- requests ----

/// The default of the setting `default_deadline`.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(5);
/// Default of `parallel_votes_from`. Rounds within one zone are shorter.
pub const PARALLEL_VOTES_FROM: Duration = Duration::from_millis(10);

const _: () = assert!(DEFAULT_DEADLINE.as_millis() <= LONGEST_DEADLINE.as_millis());

// ---- the scheduler ----

/// The load of a lane is its highest unanswered work in the current and the previous period.
pub const LOAD_PERIOD: Duration = Duration::from_millis(500);
/// The lowest target delay at a node.
pub(crate) const NODE_TARGET_DELAY: Duration = Duration::from_millis(14);
/// The highest target delay.
pub(crate) const TARGET_DELAY_MAX: Duration = Duration::from_secs(1);

const _: () = {
    assert!(TARGET_DELAY.as_millis() < NODE_TARGET_DELAY.as_millis(), "a node must not split the bursts of a router");
    assert!(NODE_TARGET_DELAY.as_millis() < TARGET_DELAY_MAX.as_millis());
};

// ---- the registration of a router or coordinator ----

/// A killed process stays registered for this long.
pub const REGISTRATION_LEASE: Duration = Duration::from_secs(10);
/// Pause between two renewals of that lease.
pub const REGISTRATION_RENEW_EVERY: Duration = Duration::from_secs(2);
/// Time limit of a renewal.
pub const REGISTRATION_CALL_TIMEOUT: Duration = Duration::from_secs(3);

const _: () = {
    let renewal = REGISTRATION_RENEW_EVERY.as_millis() + REGISTRATION_CALL_TIMEOUT.as_millis();
    assert!(2 * renewal <= REGISTRATION_LEASE.as_millis(), "the lease must survive a failed renewal");
};

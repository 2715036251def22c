//! The timers of a coordinator that depend on others, and assertions of their relations.

use fulcrum_cluster::limits::MAX_TRANSACTION_AGE;
use fulcrum_server::timers::DEFAULT_DEADLINE;
use fulcrum_two_phase::InternalAttempts;
use std::time::Duration;

/// Interval between the ticks of the core.
pub(crate) const TICK: Duration = Duration::from_millis(25);
/// Longest wait of a commit in the queue of a counter.
pub(crate) const COUNTER_WAIT_MAX: Duration = Duration::from_secs(10);
/// Longest wait of a commit for a stopped group. It outlasts a failover.
pub(crate) const STOPPED_GROUP_WAIT_MAX: Duration = Duration::from_secs(3);
/// Longest lifetime of the read locks of a caller that may write nowhere.
pub(crate) const READER_LOCK_AGE: Duration = Duration::from_secs(2);
/// Time limit for looking up a transaction in all groups. This lookup runs before an operator's abort is recorded.
pub(crate) const LOOK_BEFORE_RESOLVE: Duration = Duration::from_secs(2);

const _: () = {
    let longest_commit =
        STOPPED_GROUP_WAIT_MAX.as_millis() + COUNTER_WAIT_MAX.as_millis() + InternalAttempts::REPEAT_MAX.as_millis();
    assert!(longest_commit < MAX_TRANSACTION_AGE.as_millis(), "a commit must end before its transaction is too old");

    let deadline = DEFAULT_DEADLINE.as_millis();
    assert!(2 * READER_LOCK_AGE.as_millis() <= deadline, "a caller that only reads must not make writes fail");
    assert!(2 * LOOK_BEFORE_RESOLVE.as_millis() <= deadline, "the lookup must leave time for the abort");
};

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_two_phase::Options;

    #[test]
    fn ticks_are_frequent_enough_for_the_timers_of_the_core() {
        let options = Options::default();
        assert!(2 * TICK <= options.pause);
        assert!(4 * TICK <= options.heartbeat);
    }
}

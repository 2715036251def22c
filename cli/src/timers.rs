//! The timers of the commands that depend on others, and assertions of their relations.

use fulcrum_cluster::limits::LEASE_TTL;
use std::time::Duration;

/// Timeout for each of the two waits before `backup create` exits. It first waits for the nodes to confirm the release
/// of the cut, then for the file writers to finish.
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for removing an unfinished backup.
pub(crate) const ABANDON_TIMEOUT: Duration = Duration::from_secs(15);
/// The time between the SIGTERM and the SIGKILL that the guard of `fulcrum lock` sends.
pub(crate) const GUARD_GRACE: Duration = Duration::from_secs(1);
/// A primary with default timers removes a silent member within this time, if it can.
pub(crate) const LONG_SILENCE_MS: u64 = 3_000;

const _: () = {
    let cleanup = 2 * CLEANUP_TIMEOUT.as_millis() + ABANDON_TIMEOUT.as_millis();
    assert!(cleanup < 30_000, "Kubernetes kills a process 30 s after SIGTERM");
    assert!(
        2 * GUARD_GRACE.as_millis() < LEASE_TTL.start().as_millis(),
        "a lock that was renewed in time has more than half of its time left, and must outlast the command"
    );
};

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::keyspace::Timing;

    #[test]
    fn a_long_silence_leaves_a_primary_time_to_remove_the_member() {
        assert!(2 * Timing::default().lease <= Duration::from_millis(LONG_SILENCE_MS));
    }
}

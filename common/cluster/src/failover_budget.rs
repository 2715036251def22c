//! The duration of a failover: all timers between the failure of a primary and the next acknowledged write.
//!
//! The list contains every deliberate wait of the protocol, computed from the keyspace's options. Each entry names the
//! setting that changes it. Delays that depend on machines and networks count as 0: a round of messages, an fsync, a
//! compare-and-swap. The metrics and logs of real failovers show these delays.
//!
//! The list omits the [pauses](FailoverPauses) between consecutive failovers. A pause applies only if a group fails
//! over again soon while the primary's node still holds its node lease. The pauses are node settings, not keyspace
//! options. Groups in `raft` and `paxos` have no such pauses.
//!
//! The timers are implemented in `in_sync/{election,membership,failover_backoff}.rs` and `voting/election.rs` under
//! `shard-node/replication/src/ordered`. `Options::promise` of that crate has the length of a promise.
//! `shard-node/node/src/context/settings.rs` passes the configured values there.

use crate::keyspace::{CAMPAIGN_INTERVAL, KeyspaceOptions};
use fulcrum_types::Mode;
use std::time::Duration;

/// Maximum number of times that a candidate in an `async` group defers its campaign to a more up-to-date replica.
const DEFERRALS: u32 = 3;

/// One wait of a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The phase that contains the wait, as in the failover log.
    pub phase: Phase,
    /// What the replica waits for.
    pub what: &'static str,
    /// The setting that determines the wait, or `None` if it is fixed.
    pub setting: Option<&'static str>,
    /// Duration in the best case.
    pub least: Duration,
    /// Duration in the worst case: another replica has failed too, or its response is missing.
    pub most: Duration,
}

/// The backoff between consecutive failovers of one group. The node settings `times.failover_pause` and
/// `times.failover_pause_max` configure it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailoverPauses {
    /// Pause after a failover. 0 disables the pauses.
    pub first: Duration,
    /// Maximum pause. The pause doubles whenever the next failover happens within twice the previous pause.
    pub longest: Duration,
}

impl FailoverPauses {
    /// Combines the settings of two nodes by taking the maximum of each field. The result is an upper bound for the
    /// pause on either node.
    #[must_use]
    pub fn or_longer(self, other: Self) -> Self {
        Self { first: self.first.max(other.first), longest: self.longest.max(other.longest) }
    }
}

/// A phase of a failover, as in logs and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// A backup waits until its promise not to campaign has expired, and then campaigns.
    Detect,
    /// The next epoch begins. The metadata store records it or, in `raft` and `paxos`, a majority votes for it.
    Fence,
    /// The new primary replicates the entries from earlier epochs to the in-sync set.
    CatchUp,
}

impl Phase {
    /// Returns the name in logs and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Phase::Detect => "detect",
            Phase::Fence => "fence",
            Phase::CatchUp => "catch up",
        }
    }
}

/// Returns the waits of a failover in a keyspace, in order.
#[must_use]
pub fn failover_budget(options: &KeyspaceOptions) -> Vec<Wait> {
    let timing = options.timing;
    let wait = |phase, what, setting, least, most| Wait { phase, what, setting, least, most };
    let voting = options.mode.is_voting();
    // The number of other backups that can campaign if the first candidate has also failed. The number is lower in
    // `raft` and `paxos` than in the other modes, because a majority must stay alive.
    let others_in_line = if voting {
        (options.replication_factor / 2).saturating_sub(1)
    } else {
        options.replication_factor.saturating_sub(2)
    };
    let (promise, set_by) = match options.mode {
        Mode::Async => (timing.grace, "grace"),
        _ => ((timing.heartbeat * 9 / 4).min(timing.grace), "heartbeat"),
    };
    let mut waits = vec![
        wait(
            Phase::Detect,
            "a backup's promise not to campaign expires (it starts with the last heartbeat)",
            Some(set_by),
            promise.saturating_sub(timing.heartbeat),
            promise,
        ),
        wait(
            Phase::Detect,
            "the backup suspects a silent primary (at once if its process was killed)",
            Some("grace"),
            Duration::ZERO,
            timing.grace - promise,
        ),
        wait(Phase::Detect, "the backup checks its timers", Some("heartbeat"), Duration::ZERO, timing.heartbeat / 4),
        wait(
            Phase::Detect,
            "higher-priority candidates that are also down are skipped",
            None,
            Duration::ZERO,
            CAMPAIGN_INTERVAL * others_in_line,
        ),
    ];
    if voting {
        let what = "the candidate repeats its pre-vote until the promises of a majority have expired";
        waits.push(wait(Phase::Detect, what, None, Duration::ZERO, CAMPAIGN_INTERVAL));
        let what = "a majority votes for the next epoch, or another election follows";
        waits.push(wait(Phase::Fence, what, None, Duration::ZERO, CAMPAIGN_INTERVAL * 2));
        return waits;
    }
    if others_in_line > 0 {
        let what = "the other backups report their log positions";
        waits.push(wait(Phase::Detect, what, None, Duration::ZERO, CAMPAIGN_INTERVAL));
    }
    // Each time the candidate defers to a more up-to-date replica, it waits two campaign intervals. It then queries the
    // other replicas again, which takes up to one more interval.
    let others_first = CAMPAIGN_INTERVAL * 3 * DEFERRALS;
    if options.mode == Mode::Async && others_in_line > 0 {
        let what = "the candidate defers to one with a longer log or more connections";
        waits.push(wait(Phase::Detect, what, None, Duration::ZERO, others_first));
    }
    let what = "a compare-and-swap records the new epoch, and is repeated if its outcome is unknown";
    waits.push(wait(Phase::Fence, what, None, Duration::ZERO, CAMPAIGN_INTERVAL));
    if options.mode == Mode::Sync && others_in_line > 0 {
        let what = "another unresponsive replica is removed from the in-sync set";
        waits.push(wait(
            Phase::CatchUp,
            what,
            Some("lease"),
            Duration::ZERO,
            others_first.max(timing.lease + CAMPAIGN_INTERVAL),
        ));
    }
    waits
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::Timing;

    fn total(options: &KeyspaceOptions, of: fn(&Wait) -> Duration) -> Duration {
        failover_budget(options).iter().map(of).sum()
    }

    #[test]
    fn with_default_timers_the_next_epoch_starts_within_3_s() {
        for mode in [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos] {
            let options = KeyspaceOptions::of(mode, 3);
            let least = if mode == Mode::Async { 1200 } else { 125 };
            assert_eq!(total(&options, |wait| wait.least), Duration::from_millis(least));
            let most = total(&options, |wait| wait.most);
            assert!(most > options.timing.grace, "{most:?}");
        }
        for mode in [Mode::Sync, Mode::Raft, Mode::Paxos] {
            // Leave out the catch-up phase. It waits only for a second unresponsive replica, and this check assumes a
            // single failed node.
            let detected = failover_budget(&KeyspaceOptions::of(mode, 3))
                .iter()
                .filter(|wait| wait.phase != Phase::CatchUp)
                .map(|wait| wait.most)
                .sum::<Duration>();
            assert!(detected < Duration::from_secs(3), "{mode}: {detected:?}");
        }
    }

    #[test]
    fn the_budget_uses_the_timers_of_the_keyspace() {
        let slow = KeyspaceOptions {
            timing: Timing {
                heartbeat: Duration::from_millis(400),
                lease: Duration::from_secs(4),
                grace: Duration::from_secs(6),
            },
            ..KeyspaceOptions::of(Mode::Sync, 3)
        };
        assert_eq!(total(&slow, |wait| wait.least), Duration::from_millis(500));
        let of = |setting: &str| {
            let waits = failover_budget(&slow);
            waits.iter().find(|wait| wait.setting == Some(setting)).map(|wait| wait.most)
        };
        assert_eq!(of("grace"), Some(Duration::from_millis(5100)));
        assert_eq!(of("heartbeat"), Some(Duration::from_millis(900)));
        assert_eq!(of("lease"), Some(Duration::from_secs(4) + CAMPAIGN_INTERVAL));
    }

    #[test]
    fn with_two_replicas_the_new_primary_waits_for_no_other() {
        let two = KeyspaceOptions::of(Mode::Sync, 2);
        assert!(failover_budget(&two).iter().all(|wait| wait.phase != Phase::CatchUp));
    }
}

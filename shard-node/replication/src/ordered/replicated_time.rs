//! Replicated time: the time that a group's log entries carry (rule "replicated time").
//!
//! A single wall clock must not set this time, because a wall clock can jump by hours. The primary advances the time by
//! its monotonic clock. Each heartbeat carries the current time, and the backups advance it by their own monotonic
//! clocks. A failover therefore needs no wall clock.
//!
//! Wall clocks only correct replicated time. The *agreed time* is the latest time that the wall clocks of a majority of
//! the replicas have reached. It is computed from this node's clock and the clock readings received within the last
//! four `grace` periods.
//!
//! - *Start.* A primary that has received no replicated time since its process started sets the time to the agreed
//!   time, but not below the last time in its log. Until the time is set, the primary accepts no commands, because
//!   their time to live would end too early. If a majority has not sent wall clock readings after four `grace` periods,
//!   the primary uses the lowest known wall clock. A time that is too low is corrected as soon as a majority has sent
//!   readings. A time that is too high is corrected only slowly.
//! - *Correction.* Replicated time runs 5 % faster or slower until it has reached the agreed time ([`SLEW`]), which
//!   exceeds the drift of any clock. It never goes back. It jumps forward only if it is more than [`JUMP_ABOVE`]
//!   behind, and if a second clock confirms that.

use super::core::OrderedReplica;
use fulcrum_types::{Mono, Now, ReplicatedTime};
use std::time::Duration;

/// Divisor for gradual corrections: replicated time runs faster or slower by 1/20, which is 5 %.
const SLEW: u32 = 20;
/// A smaller lag is corrected gradually. A primary lags by the delay of the message from which it took its time. A jump
/// would shorten every lease by that delay, and clients allow only for 10 % of the time to live.
const JUMP_ABOVE: Duration = Duration::from_secs(5);

/// The group's time since the Unix epoch, as far as this incarnation knows it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct GroupTime {
    /// A reading of the group's time, and when it was taken on this node's monotonic clock.
    line: Option<(Duration, Mono)>,
}

impl GroupTime {
    pub(super) fn is_anchored(&self) -> bool {
        self.line.is_some()
    }

    pub(super) fn at(&self, now: Mono) -> Option<ReplicatedTime> {
        let (time, since) = self.line?;
        let reading = time.saturating_add(now.since(since)).as_millis();
        Some(ReplicatedTime(u64::try_from(reading).unwrap_or(u64::MAX)))
    }

    /// Sets the time to a reading that the primary has just sent.
    pub(super) fn set(&mut self, time: ReplicatedTime, now: Mono) {
        self.line = Some((Duration::from_millis(time.0), now));
    }

    /// Advances the time to `now` without a correction.
    pub(super) fn advance(&mut self, now: Mono) {
        self.run(now, None, false);
    }

    /// Advances the time to `now` and corrects it towards the agreed time. If `at_once` is set, the time may jump
    /// forward.
    fn run(&mut self, now: Mono, agreed: Option<Duration>, at_once: bool) {
        let Some((time, since)) = self.line else { return };
        let passed = now.since(since);
        let reading = time.saturating_add(passed);
        let reading = match agreed {
            Some(agreed) if agreed > reading.saturating_add(JUMP_ABOVE) && at_once => agreed,
            Some(agreed) if agreed > reading => agreed.min(reading.saturating_add(passed / SLEW)),
            Some(agreed) if agreed < reading => agreed.max(reading.saturating_sub(passed / SLEW)),
            _ => reading,
        };
        self.line = Some((reading, now));
    }
}

impl OrderedReplica {
    /// Initializes the group's time on a new primary, or keeps it close to the agreed time.
    pub(super) fn tend_time(&mut self, now: Now) {
        let agreed = self.agreed_wall(now);
        if self.time.is_anchored() {
            let alone = self.peers().next().is_none();
            return self.time.run(now.mono, agreed, !alone);
        }
        let Some(primary) = &self.primary else { return };
        let overdue = now.mono.since(primary.since) > self.options.grace * 4;
        let anchor = agreed.or_else(|| overdue.then(|| self.lowest_wall(now)));
        if let Some(anchor) = anchor {
            let anchor = u64::try_from(anchor.as_millis()).unwrap_or(u64::MAX);
            let time = ReplicatedTime(anchor).max(self.log.last_time());
            self.time.set(time, now.mono);
        }
    }

    /// Timestamp of an entry that is ordered now. Never earlier than that of the last entry.
    pub(super) fn time_of_entry(&self, now: Now) -> ReplicatedTime {
        let reading = self.time.at(now.mono).unwrap_or_default();
        reading.max(self.log.last_time())
    }

    /// Returns the group's current replicated time, which the primary sends in heartbeats.
    pub(super) fn current_time(&self, now: Mono) -> Option<ReplicatedTime> {
        self.time.at(now).map(|time| time.max(self.log.last_time()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Mono {
        Mono(seconds * 1_000_000_000)
    }

    fn agreed(seconds: u64) -> Option<Duration> {
        Some(Duration::from_secs(seconds))
    }

    fn line() -> GroupTime {
        let mut time = GroupTime::default();
        time.set(ReplicatedTime(1_000_000), at(5));
        time
    }

    #[test]
    fn replicated_time_follows_the_monotonic_clock() {
        let mut time = line();
        assert_eq!(time.at(at(7)), Some(ReplicatedTime(1_002_000)));
        time.run(at(9), None, true);
        assert_eq!(time.at(at(10)), Some(ReplicatedTime(1_005_000)));
        assert_eq!(GroupTime::default().at(at(7)), None);
    }

    #[test]
    fn a_late_time_jumps_to_a_majority_and_follows_a_single_clock_slowly() {
        let mut time = line();
        time.run(at(25), agreed(9_000), false);
        assert_eq!(time.at(at(25)), Some(ReplicatedTime(1_021_000)), "20 s plus 5 %");
        time.run(at(45), agreed(9_000), true);
        assert_eq!(time.at(at(45)), Some(ReplicatedTime(9_000_000)));
    }

    #[test]
    fn the_lag_of_a_late_message_shortens_a_lease_by_at_most_5_percent() {
        let mut time = line();
        time.run(at(9), agreed(1_006), true);
        assert_eq!(time.at(at(9)), Some(ReplicatedTime(1_004_200)), "4 s plus 5 %");
        time.run(at(49), agreed(1_046), true);
        assert_eq!(time.at(at(49)), Some(ReplicatedTime(1_046_000)));
    }

    #[test]
    fn a_time_that_is_ahead_slows_down_and_never_goes_back() {
        let mut time = line();
        time.run(at(25), agreed(500), true);
        assert_eq!(time.at(at(25)), Some(ReplicatedTime(1_019_000)), "20 s minus 5 %");
        time.run(at(25), agreed(500), true);
        assert_eq!(time.at(at(25)), Some(ReplicatedTime(1_019_000)));
    }
}

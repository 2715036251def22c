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
//!   exceeds the drift of any clock. It never goes back. It jumps forward only if it is more than [`TIME_JUMP_MIN`]
//!   behind, and if a second clock confirms that.

use crate::contract::TIME_JUMP_MIN;
use fulcrum_types::{Mono, ReplicatedTime};
use std::time::Duration;

/// Divisor for gradual corrections: replicated time runs faster or slower by 1/20, which is 5 %.
const SLEW: u32 = 20;

/// How replicated time may catch up with the agreed time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Correction {
    /// Only by running faster, because a single clock can be wrong.
    Gradual,
    /// Also by a jump, because a second clock confirms the agreed time.
    MayJump,
}

/// The group's time since the Unix epoch, as far as this incarnation knows it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GroupTime {
    anchor: Option<Anchor>,
}

/// A reading of the group's time, and when it was taken on this node's monotonic clock.
#[derive(Clone, Copy, Debug)]
struct Anchor {
    time: Duration,
    taken: Mono,
}

impl GroupTime {
    /// Whether the time is known.
    pub(super) fn is_anchored(&self) -> bool {
        self.anchor.is_some()
    }

    pub(super) fn at(&self, now: Mono) -> Option<ReplicatedTime> {
        let anchor = self.anchor?;
        let millis = anchor.time.saturating_add(now.since(anchor.taken)).as_millis();
        Some(ReplicatedTime(u64::try_from(millis).unwrap_or(u64::MAX)))
    }

    /// Sets the time to a reading that the primary has just taken.
    pub(super) fn set(&mut self, time: ReplicatedTime, now: Mono) {
        self.anchor = Some(Anchor { time: Duration::from_millis(time.0), taken: now });
    }

    /// Advances the time to `now` without a correction.
    pub(super) fn advance(&mut self, now: Mono) {
        self.correct(now, None, Correction::Gradual);
    }

    /// Advances the time to `now`, and corrects it towards the agreed time if there is one.
    pub(super) fn correct(&mut self, now: Mono, agreed: Option<Duration>, correction: Correction) {
        let Some(anchor) = self.anchor else { return };
        let elapsed = now.since(anchor.taken);
        let uncorrected = anchor.time.saturating_add(elapsed);
        let target = agreed.unwrap_or(uncorrected);

        let is_far_behind = target > uncorrected.saturating_add(TIME_JUMP_MIN);
        let time = if is_far_behind && correction == Correction::MayJump {
            target
        } else {
            let slew = elapsed / SLEW;
            target.clamp(uncorrected.saturating_sub(slew), uncorrected.saturating_add(slew))
        };
        self.anchor = Some(Anchor { time, taken: now });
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
        time.correct(at(9), None, Correction::MayJump);
        assert_eq!(time.at(at(10)), Some(ReplicatedTime(1_005_000)));
        assert_eq!(GroupTime::default().at(at(7)), None);
    }

    #[test]
    fn a_late_time_jumps_to_a_majority_and_follows_a_single_clock_slowly() {
        let mut time = line();
        time.correct(at(25), agreed(9_000), Correction::Gradual);
        assert_eq!(time.at(at(25)), Some(ReplicatedTime(1_021_000)), "20 s plus 5 %");
        time.correct(at(45), agreed(9_000), Correction::MayJump);
        assert_eq!(time.at(at(45)), Some(ReplicatedTime(9_000_000)));
    }

    #[test]
    fn the_lag_of_a_late_message_shortens_a_lease_by_at_most_5_percent() {
        let mut time = line();
        time.correct(at(9), agreed(1_006), Correction::MayJump);
        assert_eq!(time.at(at(9)), Some(ReplicatedTime(1_004_200)), "4 s plus 5 %");
        time.correct(at(49), agreed(1_046), Correction::MayJump);
        assert_eq!(time.at(at(49)), Some(ReplicatedTime(1_046_000)));
    }

    #[test]
    fn a_time_that_is_ahead_slows_down_and_never_goes_back() {
        let mut time = line();
        time.correct(at(25), agreed(500), Correction::MayJump);
        assert_eq!(time.at(at(25)), Some(ReplicatedTime(1_019_000)), "20 s minus 5 %");
        time.correct(at(25), agreed(500), Correction::MayJump);
        assert_eq!(time.at(at(25)), Some(ReplicatedTime(1_019_000)));
    }
}

//! Simulated time, and the clocks of the nodes.

use super::rng::Rng;
use fulcrum_types::{Mono, Now};

/// Nanoseconds since the start of the simulation. This is the true time, which no node can read.
pub type Time = u64;
/// A microsecond.
pub const US: Time = 1_000;
/// A millisecond.
pub const MS: Time = 1_000_000;
/// A second.
pub const SEC: Time = 1_000_000_000;

/// The clocks of one node. The monotonic clock has its own rate and origin. The wall clock can jump.
#[derive(Clone, Debug)]
pub struct NodeClock {
    /// When the current rate began: the true time, and the monotonic clock at that time.
    since: Time,
    shown: u64,
    /// Deviation of the clock's rate, in parts per million. Positive values are fast.
    rate_ppm: i64,
    /// Wall clock minus true time.
    wall_offset_ms: i64,
}

/// The wall clock at true time 0, in September 2026.
pub const WALL_ORIGIN_MS: u64 = 1_790_000_000_000;

impl NodeClock {
    /// Creates a clock that shows `origin` at time 0.
    #[must_use]
    pub fn new(origin: u64, rate_ppm: i64) -> Self {
        Self { since: 0, shown: origin, rate_ppm, wall_offset_ms: 0 }
    }

    /// Creates a clock with a random origin, whose rate deviates by at most `rate_ppm`.
    pub fn random(rng: &mut Rng, rate_ppm: u64) -> Self {
        Self::new(rng.range(0, 1 << 40), rng.signed(rate_ppm))
    }

    fn mono(&self, at: Time) -> u64 {
        let passed = i128::from(at.saturating_sub(self.since));
        let stretched = passed + passed * i128::from(self.rate_ppm) / 1_000_000;
        self.shown + stretched as u64
    }

    /// Returns the time that the clocks show.
    #[must_use]
    pub fn read(&self, at: Time) -> Now {
        let wall = WALL_ORIGIN_MS as i64 + (at / MS) as i64 + self.wall_offset_ms;
        Now { mono: Mono(self.mono(at)), wall_ms: wall.max(0) as u64 }
    }

    /// Changes the rate of the monotonic clock without a jump.
    pub fn set_rate(&mut self, at: Time, rate_ppm: i64) {
        self.shown = self.mono(at);
        self.since = at;
        self.rate_ppm = rate_ppm;
    }

    /// Simulates a reboot: the monotonic clock jumps back by `behind` nanoseconds, but not below zero.
    pub fn reboot(&mut self, at: Time, behind: u64) {
        self.shown = self.mono(at).saturating_sub(behind);
        self.since = at;
    }

    /// Sets the deviation of the wall clock.
    pub fn set_wall_offset(&mut self, offset_ms: i64) {
        self.wall_offset_ms = offset_ms;
    }

    /// Returns the true time that passes while this clock advances by `span`.
    #[must_use]
    pub fn true_span(&self, span: u64) -> Time {
        (i128::from(span) * 1_000_000 / (1_000_000 + i128::from(self.rate_ppm)).max(1)) as Time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_change_does_not_move_the_clock() {
        let mut clock = NodeClock::new(500, 10_000);
        let before = clock.read(100 * MS).mono;
        clock.set_rate(100 * MS, -10_000);
        assert_eq!(clock.read(100 * MS).mono, before);
        assert_eq!(clock.read(200 * MS).mono.0 - before.0, 99 * MS);
    }
}

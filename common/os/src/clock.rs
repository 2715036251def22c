//! The only source of time. All other code gets [`Now`] as an argument or uses [`Clock`].

use fulcrum_types::{Mono, Now};
use rustix::time::{ClockId, clock_gettime};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

/// Maximum time between two clock readings that count as simultaneous.
const SKEW_MAX: Duration = Duration::from_micros(2);
/// How often [`Anchor::now`] repeats readings that are further apart.
const ANCHOR_RETRIES: u32 = 3;

/// The monotonic clock that continues during suspend. With any other clock, a suspended primary could wake up and trust
/// its lease after the backups have elected another.
#[cfg(not(target_vendor = "apple"))]
const MONOTONIC: ClockId = ClockId::Boottime;
/// On macOS, `CLOCK_MONOTONIC` continues during suspend, unlike the clock of `std::time::Instant`.
#[cfg(target_vendor = "apple")]
const MONOTONIC: ClockId = ClockId::Monotonic;

/// The source of time for a service.
pub trait Clock: Send + Sync + 'static {
    /// Returns the current readings of the monotonic clock and the wall clock.
    fn now(&self) -> Now;
}

/// The machine's clocks: a monotonic one that continues during suspend, and `CLOCK_REALTIME`.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Now {
        let mono = mono();
        let wall = clock_gettime(ClockId::Realtime);
        Now { mono, wall_ms: nanos(wall.tv_sec, wall.tv_nsec) / 1_000_000 }
    }
}

/// Simultaneous readings of the monotonic clock and the wall clock, used to convert monotonic times to wall times. Use
/// it only for display: no decision may depend on the results.
#[derive(Clone, Copy, Debug)]
pub struct Anchor {
    mono: Mono,
    wall: SystemTime,
}

impl Anchor {
    /// Reads both clocks at nearly the same time.
    #[must_use]
    pub fn now() -> Self {
        // If the readings are too far apart, the thread was probably preempted. Retry, and keep the closest pair.
        let (mut best, mut best_skew) = Self::read_once();
        for _ in 0..ANCHOR_RETRIES {
            if best_skew <= SKEW_MAX {
                break;
            }
            let (anchor, skew) = Self::read_once();
            if skew < best_skew {
                best = anchor;
                best_skew = skew;
            }
        }
        best
    }

    /// Reads both clocks. Also returns an upper bound for the time between the two readings.
    fn read_once() -> (Self, Duration) {
        let before = mono();
        let wall = clock_gettime(ClockId::Realtime);
        let after = mono();

        let since_1970 = Duration::from_nanos(nanos(wall.tv_sec, wall.tv_nsec));
        let anchor = Self { mono: before, wall: SystemTime::UNIX_EPOCH + since_1970 };
        (anchor, after.since(before))
    }

    /// Returns the wall time of the anchor.
    #[must_use]
    pub fn wall(&self) -> SystemTime {
        self.wall
    }

    /// Returns the anchor's wall time plus the monotonic time that has passed since. Later steps of the wall clock do
    /// not affect the result.
    #[must_use]
    pub fn later(&self) -> SystemTime {
        self.at(mono())
    }

    /// Returns the wall time of a moment before or after the anchor.
    #[must_use]
    pub fn at(&self, moment: Mono) -> SystemTime {
        if moment >= self.mono { self.wall + moment.since(self.mono) } else { self.wall - self.mono.since(moment) }
    }
}

fn mono() -> Mono {
    let mono = clock_gettime(MONOTONIC);
    Mono(nanos(mono.tv_sec, mono.tv_nsec))
}

/// Converts a time to nanoseconds. Times before 1970 become 0.
fn nanos(seconds: i64, nanos: i64) -> u64 {
    let seconds = u64::try_from(seconds).unwrap_or(0);
    seconds.saturating_mul(1_000_000_000).saturating_add(u64::try_from(nanos).unwrap_or(0))
}

/// A fake clock for tests. It moves only when a test sets or advances it.
#[derive(Debug, Default)]
pub struct ManualClock {
    mono_ns: AtomicU64,
    wall_ms: AtomicU64,
}

impl ManualClock {
    /// Creates a clock that shows `now`.
    #[must_use]
    pub fn new(now: Now) -> Self {
        Self { mono_ns: AtomicU64::new(now.mono.0), wall_ms: AtomicU64::new(now.wall_ms) }
    }

    /// Sets the wall clock to any time, like a correction of the system clock.
    pub fn set_wall(&self, wall_ms: u64) {
        self.wall_ms.store(wall_ms, Ordering::SeqCst);
    }

    /// Moves both clocks forward.
    pub fn advance(&self, by: Duration) {
        self.mono_ns.fetch_add(u64::try_from(by.as_nanos()).unwrap_or(u64::MAX), Ordering::SeqCst);
        self.wall_ms.fetch_add(u64::try_from(by.as_millis()).unwrap_or(u64::MAX), Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Now {
        Now { mono: Mono(self.mono_ns.load(Ordering::SeqCst)), wall_ms: self.wall_ms.load(Ordering::SeqCst) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_clock_does_not_go_back() {
        let first = SystemClock.now();
        let second = SystemClock.now();
        assert!(second.mono >= first.mono);
        assert!(first.wall_ms > 1_700_000_000_000);
    }

    #[test]
    fn an_anchor_converts_earlier_and_later_times() {
        let anchor = Anchor::now();
        let moment = SystemClock.now().mono;
        assert!(anchor.at(moment) >= anchor.wall() && anchor.later() >= anchor.at(moment));
        let second = Duration::from_secs(1);
        assert_eq!(anchor.at(anchor.mono + second), anchor.wall() + second);
        let before = Mono(anchor.mono.0 - 1_000_000_000);
        assert_eq!(anchor.at(before), anchor.wall() - second);
    }

    #[test]
    fn a_manual_clock_moves_only_on_request() {
        let clock = ManualClock::new(Now { mono: Mono(5), wall_ms: 7 });
        clock.advance(Duration::from_millis(2));
        assert_eq!(clock.now(), Now { mono: Mono(2_000_005), wall_ms: 9 });
    }
}

//! The only source of time. All other code gets [`Now`] as an argument or uses [`Clock`].

use fulcrum_types::{Mono, Now};
use rustix::time::{ClockId, clock_gettime};
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The monotonic clock that continues during suspend. With any other clock, a suspended primary could wake up and trust
/// its lease after the backups have elected another.
#[cfg(not(target_vendor = "apple"))]
const MONOTONIC: ClockId = ClockId::Boottime;
/// On macOS, `CLOCK_MONOTONIC` continues during suspend, unlike the clock of `std::time::Instant`.
#[cfg(target_vendor = "apple")]
const MONOTONIC: ClockId = ClockId::Monotonic;

thread_local! {
    static SOURCE: Cell<fn() -> Now> = const { Cell::new(read_system) };
}

/// Replaces the source of [`SystemClock`] on this thread. Only a simulator calls this.
pub fn replace(source: fn() -> Now) {
    SOURCE.set(source);
}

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
        SOURCE.get()()
    }
}

fn read_system() -> Now {
    let mono = clock_gettime(MONOTONIC);
    let wall = clock_gettime(ClockId::Realtime);
    Now { mono: Mono(nanos(mono.tv_sec, mono.tv_nsec)), wall_ms: nanos(wall.tv_sec, wall.tv_nsec) / 1_000_000 }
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
    fn a_manual_clock_moves_only_on_request() {
        let clock = ManualClock::new(Now { mono: Mono(5), wall_ms: 7 });
        clock.advance(Duration::from_millis(2));
        assert_eq!(clock.now(), Now { mono: Mono(2_000_005), wall_ms: 9 });
    }
}

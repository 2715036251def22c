//! Decides when watches report their progress.
//!
//! A watch without changes still sends its new positions, so that its client can resume from a recent token. Each
//! report costs work for every group of the watch. The interval therefore grows with the groups that the router
//! watches.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The interval between reports of progress grows by this time per watched group, so a router reports on 500 groups per
/// second.
const PROGRESS_PER_GROUP: Duration = Duration::from_millis(2);
/// The limits of that interval, which apply below 250 groups and above 5,000.
pub(super) const PROGRESS_MIN: Duration = Duration::from_millis(500);
const PROGRESS_MAX: Duration = Duration::from_secs(10);
/// Reports begin at multiples of this time, so that they share wake-ups of the thread and writes to a connection.
const PROGRESS_TICK: Duration = Duration::from_millis(128);

/// A watch of more groups uses shorter ticks.
const GROUPS_PER_TICK: usize = 8;

/// The number of groups that the watches of a router follow, summed over all watches.
#[derive(Default)]
pub(super) struct WatchedGroups(AtomicI64);

impl WatchedGroups {
    /// Adds groups, or removes them if `change` is negative.
    pub(super) fn add(&self, change: i64) {
        self.0.fetch_add(change, Ordering::Relaxed);
    }

    pub(super) fn count(&self) -> u32 {
        u32::try_from(self.0.load(Ordering::Relaxed)).unwrap_or(u32::MAX)
    }

    /// Returns the interval between two reports of a watch.
    pub(super) fn progress_interval(&self) -> Duration {
        (PROGRESS_PER_GROUP * self.count()).clamp(PROGRESS_MIN, PROGRESS_MAX)
    }
}

/// Returns a random tick in the last quarter of the interval. This spreads the watches that opened together.
pub(super) fn next_report(interval: Duration, groups: usize) -> Instant {
    thread_local!(static FIRST_TICK: Instant = Instant::now());
    let spread = (interval - PROGRESS_MIN) / 4;
    let random_permille = (fulcrum_os::entropy::random_u64() % 1_000) as u32;
    let due = Instant::now() + interval - spread / 1_000 * random_permille;
    if spread < PROGRESS_TICK {
        return due;
    }

    // The reports of one tick delay requests, and a report of many groups takes longer.
    let tick = PROGRESS_TICK / (groups / GROUPS_PER_TICK).next_power_of_two() as u32;
    let nanos_since_tick = due.duration_since(FIRST_TICK.with(|first| *first)).as_nanos() % tick.as_nanos();
    due - Duration::from_nanos(nanos_since_tick as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_watches_report_at_few_times_within_the_interval() {
        let began = Instant::now();
        let times: std::collections::BTreeSet<_> = (0..5_000).map(|_| next_report(PROGRESS_MAX, 1)).collect();
        let ticks = (PROGRESS_MAX / 4 + began.elapsed()).div_duration_f64(PROGRESS_TICK) as usize;
        assert!((10..=ticks + 2).contains(&times.len()), "{}", times.len());
        assert!(times.iter().all(|time| *time <= Instant::now() + PROGRESS_MAX));
    }

    #[test]
    fn the_interval_follows_the_watched_groups_within_its_limits() {
        let watched = WatchedGroups::default();
        for (change, interval) in [(1_000, Duration::from_secs(2)), (9_000, PROGRESS_MAX), (-10_000, PROGRESS_MIN)] {
            watched.add(change);
            assert_eq!(watched.progress_interval(), interval);
        }
    }
}

//! The time of a group. A replica uses its own wall clock, unless the clocks of a majority contradict it.
//!
//! Expiry times and the timestamps of `last_writer_wins` depend on this time, so one wrong clock changes neither.

use super::contract::{Effect, Store};
use super::core::{Core, Step};
use fulcrum_types::{Mono, Now};
use std::time::Duration;

/// A reading of a peer's wall clock. The peer took it between two times of this replica's monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub wall_ms: u64,
    pub asked: Mono,
    pub received: Mono,
}

impl Core {
    pub(super) fn begin_step<'a>(&self, own: Now, store: &'a mut dyn Store, effects: &'a mut Vec<Effect>) -> Step<'a> {
        let (wall_ms, passed_ms) = self.times_at(own);
        Step { now: Now { wall_ms, ..own }, own_wall_ms: own.wall_ms, passed_ms, store, effects }
    }

    /// The group's time in milliseconds since the Unix epoch, if this replica's clocks show `own`.
    #[must_use]
    pub fn group_time_ms(&self, own: Now) -> u64 {
        self.times_at(own).0
    }

    /// The group's time, and the latest time that the clocks of a majority have certainly passed.
    fn times_at(&self, own: Now) -> (u64, u64) {
        let range_of = |node| match self.peers.get(node).and_then(|peer| peer.reading) {
            Some(reading) => self.range_at(own.mono, reading),
            None => (0, u64::MAX),
        };
        let peers = self.others.iter().map(range_of);
        let mut ranges: Vec<(u64, u64)> = peers.chain([(own.wall_ms, own.wall_ms)]).collect();
        let minority = (ranges.len() - 1) / 2;
        ranges.sort_unstable_by_key(|(earliest, _)| *earliest);
        let passed_ms = ranges[minority].0;
        ranges.sort_unstable_by_key(|(_, latest)| std::cmp::Reverse(*latest));
        (own.wall_ms.min(ranges[minority].1).max(passed_ms), passed_ms)
    }

    /// The earliest and the latest time that a peer's wall clock can show.
    fn range_at(&self, now: Mono, reading: Reading) -> (u64, u64) {
        let after = |elapsed: Duration| reading.wall_ms.saturating_add(elapsed.as_millis() as u64);
        let least = now.since(reading.received);
        let drift = self.options.with_drift(least).saturating_sub(least);
        let most = self.options.with_drift(now.since(reading.asked));
        (after(least.saturating_sub(drift)), after(most).saturating_add(2))
    }
}

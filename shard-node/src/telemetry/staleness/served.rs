//! When a replica began to serve each position.
//!
//! A dropped position counts as served since the next one, so a shorter history never makes a replica look fresher.

use fulcrum_types::{Dot, Mono, VersionVector};
use std::collections::VecDeque;
use std::time::Duration;

/// Only the last position of each such interval is kept.
const RESOLUTION_NS: u64 = 250_000;
/// Routers ask twice per second.
const RETENTION: Duration = Duration::from_secs(3);

/// The recent positions of one replica, oldest first. Each covers the earlier ones.
#[derive(Default)]
pub(super) struct ServedPositions(VecDeque<(Mono, VersionVector)>);

impl ServedPositions {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn record(&mut self, now: Mono, position: VersionVector) {
        match self.0.back() {
            Some((_, last)) if *last == position => return,
            // The replica has discarded its data.
            Some((_, last)) if !position.covers_all(last) => self.0.clear(),
            Some((at, _)) if at.0 / RESOLUTION_NS == now.0 / RESOLUTION_NS => self.0.truncate(self.0.len() - 1),
            _ => {}
        }
        self.0.push_back((now, position));
    }

    /// Drops the positions that were replaced more than [`RETENTION`] ago.
    pub(super) fn expire(&mut self, now: Mono) {
        let old = self.0.partition_point(|(at, _)| now.since(*at) > RETENTION);
        self.0.drain(..old.saturating_sub(1));
        self.0.shrink_to(2 * self.0.len());
    }

    /// Drops every second position of the older half.
    pub(super) fn thin_out(&mut self) {
        let half = self.0.len() / 2;
        let mut number = 0;
        self.0.retain(|_| {
            number += 1;
            number > half || number % 2 == 0
        });
    }

    /// Returns since when the replica serves a write, if it does.
    pub(super) fn since(&self, write: Dot) -> Option<Mono> {
        let first = self.0.partition_point(|(_, position)| !position.covers(write));
        self.0.get(first).map(|(at, _)| *at)
    }

    /// Returns what the replica served at `time`, if the history reaches back that far.
    pub(super) fn at(&self, time: Mono) -> Option<&VersionVector> {
        let last = self.0.partition_point(|(at, _)| *at <= time).checked_sub(1)?;
        Some(&self.0[last].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::wire::staleness::log_through;
    use fulcrum_types::{DataId, LogPosition};

    fn second(number: u64) -> Mono {
        Mono(0) + Duration::from_secs(number)
    }

    /// A replica that applies ten entries in each of four seconds.
    fn history() -> ServedPositions {
        let mut served = ServedPositions::default();
        for number in 1..=4 {
            served.record(second(number), log_through(LogPosition::new(1, 10 * number)));
        }
        served
    }

    fn since(served: &ServedPositions, counter: u64) -> Option<Mono> {
        served.since(Dot { actor: DataId(1), counter })
    }

    #[test]
    fn a_write_is_served_since_the_first_position_that_covers_it() {
        let mut served = history();
        assert_eq!([20, 21, 41].map(|index| since(&served, index)), [Some(second(2)), Some(second(3)), None]);
        assert_eq!(served.at(second(2)), Some(&log_through(LogPosition::new(1, 20))));
        assert_eq!(served.at(second(0)), None);

        served.record(second(5), log_through(LogPosition::new(2, 42)));
        assert_eq!(since(&served, 41), Some(second(5)));
    }

    #[test]
    fn a_replica_never_looks_fresher_after_it_has_dropped_positions_or_data() {
        let mut served = history();
        served.thin_out();
        assert_eq!(since(&served, 5), Some(second(2)));
        served.expire(second(60));
        assert_eq!((served.len(), since(&served, 5)), (1, Some(second(4))));
        served.record(second(61), VersionVector::new());
        assert_eq!(since(&served, 5), None);
    }
}

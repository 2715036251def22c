//! The time of a group. A replica uses its own wall clock, unless the clocks of a majority contradict it.
//!
//! Expiry times and the timestamps of `last_writer_wins` depend on this time, so one wrong clock changes neither.

use super::contract::Options;
use super::peer::{Peer, Reading};
use super::peers::Peers;
use fulcrum_types::{Mono, Now};
use std::cmp::Reverse;

/// A reading and the time since then are each rounded down to milliseconds.
const ROUNDING_MS: u64 = 2;

/// The earliest and the latest time that a wall clock can show.
struct Bounds {
    earliest_ms: u64,
    latest_ms: u64,
}

impl Reading {
    fn bounds_at(self, now: Mono, options: &Options) -> Bounds {
        let since_response = now.since(self.received);
        let drift = options.with_drift(since_response).saturating_sub(since_response);
        let least_elapsed = since_response.saturating_sub(drift);
        let most_elapsed = options.with_drift(now.since(self.asked));

        Bounds {
            earliest_ms: self.wall_ms.saturating_add(least_elapsed.as_millis() as u64),
            latest_ms: self.wall_ms.saturating_add(most_elapsed.as_millis() as u64).saturating_add(ROUNDING_MS),
        }
    }
}

/// The time of a group, in milliseconds since the Unix epoch.
pub(super) struct GroupTime {
    /// The nearest time to the replica's own that no majority contradicts.
    pub wall_ms: u64,
    /// The latest time that the clocks of a majority have certainly passed.
    pub passed_ms: u64,
}

impl GroupTime {
    /// The group's time when this replica's clocks show `own`.
    pub fn at(own: Now, peers: &Peers, options: &Options) -> Self {
        let mut clocks = Vec::with_capacity(peers.configured().len() + 1);
        clocks.push(Bounds { earliest_ms: own.wall_ms, latest_ms: own.wall_ms });
        for node in peers.configured() {
            clocks.push(match peers.get(*node).and_then(Peer::wall_clock) {
                Some(reading) => reading.bounds_at(own.mono, options),
                None => Bounds { earliest_ms: 0, latest_ms: u64::MAX },
            });
        }

        // A minority of the clocks may be wrong in each direction.
        let minority = (clocks.len() - 1) / 2;
        clocks.sort_unstable_by_key(|clock| clock.earliest_ms);
        let passed_ms = clocks[minority].earliest_ms;
        clocks.sort_unstable_by_key(|clock| Reverse(clock.latest_ms));
        let latest_ms = clocks[minority].latest_ms;

        Self { wall_ms: own.wall_ms.min(latest_ms).max(passed_ms), passed_ms }
    }
}

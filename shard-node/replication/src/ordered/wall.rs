//! Wall clocks of the replicas. They only anchor replicated time (rule "replicated time"). Promises and leases never
//! depend on them.
//!
//! A peer's reading is stored with the time of receipt on this node's *monotonic* clock, because this node's wall clock
//! can jump.

use super::limits::majority_of;
use crate::contract::Options;
use crate::ordered::timers::READING_GRACES;
use fulcrum_types::{Mono, NodeId, Now};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// What a replica knows about the wall clocks of its group.
#[derive(Clone, Debug)]
pub(crate) struct WallClocks {
    /// The last wall clock of each peer, with this node's monotonic clock at its receipt.
    readings: BTreeMap<NodeId, Now>,
    /// Readings of this node's clocks when this incarnation started.
    started: Now,
    /// How long a reading counts.
    lifetime: Duration,
    /// See [`Options::wall_skew_max`].
    skew_max: Duration,
}

impl WallClocks {
    pub(super) fn new(started: Now, options: &Options) -> Self {
        Self {
            readings: BTreeMap::new(),
            started,
            lifetime: options.grace * READING_GRACES,
            skew_max: options.wall_skew_max,
        }
    }

    pub(super) fn note_reading(&mut self, peer: NodeId, wall_ms: u64, received: Mono) {
        self.readings.insert(peer, Now { wall_ms, mono: received });
    }

    /// Estimates the current wall clock time of each peer. Only recent readings count, because clocks get corrected and
    /// messages can be late.
    fn peer_times(&self, now: Mono) -> impl Iterator<Item = Duration> {
        self.readings
            .values()
            .filter(move |reading| now.since(reading.mono) < self.lifetime)
            .map(move |reading| extrapolate(*reading, now))
    }

    /// The latest time that the wall clocks of a majority of the replicas have reached. None if too few clocks are
    /// known.
    pub(super) fn agreed_time(&self, now: Now, peers: usize) -> Option<Duration> {
        let mut times: Vec<Duration> = self.peer_times(now.mono).collect();
        times.push(Duration::from_millis(now.wall_ms));
        times.sort_unstable_by_key(|time| Reverse(*time));

        let majority = majority_of(peers + 1);
        times.get(majority - 1).copied()
    }

    /// The lowest known wall clock. For this node, also considers its wall clock at startup plus the monotonic time
    /// since then.
    pub(super) fn lowest_time(&self, now: Now) -> Duration {
        let own = Duration::from_millis(now.wall_ms).min(extrapolate(self.started, now.mono));
        self.peer_times(now.mono).fold(own, Duration::min)
    }

    /// Whether this node's wall clock seems wrong: it differs by more than `wall_skew_max` from at least two peers, and
    /// from most peers with a recent reading.
    ///
    /// A replica with a suspect clock lets other replicas campaign first, but it takes over if no other replica can.
    /// The comparison includes the clocks of peers that have lost their data.
    pub(super) fn is_own_suspect(&self, now: Now) -> bool {
        let own = Duration::from_millis(now.wall_ms);
        let known = self.peer_times(now.mono).count();
        let differing = self.peer_times(now.mono).filter(|time| own.abs_diff(*time) > self.skew_max).count();
        differing >= 2 && differing >= majority_of(known)
    }
}

/// What a wall clock shows now, if it has not jumped since the reading.
fn extrapolate(reading: Now, now: Mono) -> Duration {
    Duration::from_millis(reading.wall_ms).saturating_add(now.since(reading.mono))
}

//! Wall clocks of the replicas. They only anchor replicated time (rule "replicated time"). Promises and leases never
//! depend on them.
//!
//! A peer's reading is stored with the time of receipt on this node's *monotonic* clock, because this node's wall clock
//! can jump.

use super::core::OrderedReplica;
use fulcrum_types::{Mono, NodeId, Now};
use std::time::Duration;

impl OrderedReplica {
    pub(super) fn note_wall(&mut self, now: Now, from: NodeId, wall_ms: u64) {
        if self.peers().any(|peer| peer == from) {
            self.wall_clocks.insert(from, (wall_ms, now.mono));
        }
    }

    /// Estimates the current wall clock time of each peer. Only recent readings count, because clocks get corrected and
    /// messages can be late.
    fn peer_walls(&self, now: Mono) -> impl Iterator<Item = Duration> {
        let lately = self.options.grace * 4;
        let recent = self.wall_clocks.values().filter(move |(_, heard)| now.since(*heard) < lately);
        recent.map(move |(wall_ms, heard)| Duration::from_millis(*wall_ms).saturating_add(now.since(*heard)))
    }

    /// The latest time that the wall clocks of a majority of the replicas have reached. None if too few clocks are
    /// known.
    pub(super) fn agreed_wall(&self, now: Now) -> Option<Duration> {
        let mut clocks: Vec<Duration> = self.peer_walls(now.mono).collect();
        clocks.push(Duration::from_millis(now.wall_ms));
        clocks.sort_unstable_by(|a, b| b.cmp(a));
        let replicas = self.peers().count() + 1;
        clocks.get(replicas / 2).copied()
    }

    /// The lowest known wall clock. For this node, also considers its wall clock at startup plus the monotonic time
    /// since then.
    pub(super) fn lowest_wall(&self, now: Now) -> Duration {
        let undisturbed = Duration::from_millis(self.started.wall_ms) + now.mono.since(self.started.mono);
        let own = Duration::from_millis(now.wall_ms).min(undisturbed);
        self.peer_walls(now.mono).fold(own, Duration::min)
    }

    /// Whether this node's wall clock seems wrong: it differs by more than `wall_skew_max` from at least two peers, and
    /// from most peers with a recent reading.
    ///
    /// A replica with a suspect clock lets other replicas campaign first, but it takes over if no other replica can.
    /// The comparison includes the clocks of peers that have lost their data.
    pub(super) fn wall_is_suspect(&self, now: Now) -> bool {
        let own = Duration::from_millis(now.wall_ms);
        let (mut far, mut all) = (0, 0);
        for theirs in self.peer_walls(now.mono) {
            all += 1;
            far += usize::from(own.abs_diff(theirs) > self.options.wall_skew_max);
        }
        far >= 2 && far * 2 > all
    }
}

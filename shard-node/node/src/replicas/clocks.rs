//! When a node attends to its quiescent replicas: on a schedule, and after a step of a wall clock.

use fulcrum_types::{Mono, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// A wall clock has stepped if it has moved by more than this relative to the monotonic clock of its node.
const WALL_STEP_MS: u64 = 250;
/// Longest interval between two checks for idle primaries.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// The periodic work of one tick.
pub(super) enum DueWork {
    Nothing,
    /// Look for silent peers.
    Check,
    /// Look for idle primaries and silent peers, and send the node's heartbeats.
    CheckAndHeartbeat,
    /// Resume all replicas.
    Resume,
}

/// The timers of the periodic work. A heartbeat is always part of a check.
#[derive(Default)]
pub(super) struct Schedule {
    next_check: Mono,
    next_heartbeat: Mono,
    next_resume: Mono,
}

impl Schedule {
    pub(super) fn due(&self, now: Mono) -> DueWork {
        if now >= self.next_resume {
            DueWork::Resume
        } else if now < self.next_check {
            DueWork::Nothing
        } else if now < self.next_heartbeat {
            DueWork::Check
        } else {
            DueWork::CheckAndHeartbeat
        }
    }

    pub(super) fn resume_at(&mut self, time: Mono) {
        self.next_resume = time;
    }

    /// Brings the next check forward to `deadline`, unless it is earlier already.
    pub(super) fn check_by(&mut self, deadline: Mono) {
        self.next_check = self.next_check.min(deadline);
    }

    /// Schedules the next check, given the heartbeat intervals of all quiescent replicas.
    pub(super) fn note_check(&mut self, now: Mono, intervals: impl Iterator<Item = Duration>) {
        self.next_check = self.next_heartbeat.min(now + intervals.fold(CHECK_EVERY, Duration::min));
    }

    /// Schedules the next heartbeat, given the heartbeat intervals of the quiescent primaries.
    pub(super) fn note_heartbeat(&mut self, now: Mono, intervals: impl Iterator<Item = Duration>) {
        self.next_heartbeat = now + intervals.fold(CHECK_EVERY, Duration::min);
    }
}

/// How a wall clock has moved relative to the monotonic clock of its node.
#[derive(PartialEq, Eq)]
pub(super) enum WallClock {
    Steady,
    Stepped,
}

/// Detects steps of the wall clocks of this node and its peers.
#[derive(Default)]
pub(super) struct StepDetector {
    /// Wall clock minus monotonic clock at the first reading or the last step, in milliseconds.
    offsets: BTreeMap<NodeId, i128>,
}

impl StepDetector {
    /// Records a node's clock readings. Reports each step once.
    pub(super) fn observe(&mut self, node: NodeId, clock: Mono, wall_ms: u64) -> WallClock {
        let offset = i128::from(wall_ms) - i128::from(clock.0 / 1_000_000);
        let known = self.offsets.entry(node).or_insert(offset);
        if known.abs_diff(offset) <= u128::from(WALL_STEP_MS) {
            return WallClock::Steady;
        }

        *known = offset;
        WallClock::Stepped
    }
}

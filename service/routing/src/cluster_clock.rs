//! The cluster's time. Routers and coordinators use it to issue client ids and to check transaction ids.
//!
//! Groups compute the age of a request from their replicated time. Replicated time never goes back, so it stays ahead
//! after a fast wall clock is corrected. Groups would then reject timestamps from the corrected clock as too old.
//! [`ClusterClock`] therefore takes the groups' time from the [prober](super::prober), and extrapolates with the
//! monotonic clock. Until it learns a group's time, it returns the machine's wall clock time.

use crate::timers::{READING_MAX_AGE, REFRESH_TIMEOUT};
use fulcrum_api::wire::types::millis;
use fulcrum_cluster::limits::MAX_GROUP_TIME_SPREAD;
use fulcrum_os::Clock;
use fulcrum_types::{Mono, NodeId, Now};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::time::timeout;

/// The lowest and the highest replicated time of one shard-node's groups, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
struct GroupTimes {
    oldest_ms: u64,
    newest_ms: u64,
    read_at: Mono,
}

/// Returns the newest replicated time of any group, so that no group rejects an id with this timestamp as too old.
/// Ignores times that are more than [`MAX_GROUP_TIME_SPREAD`] ahead of the oldest time, because no timestamp would be
/// valid in two groups that far apart.
fn newest_time(readings: impl Iterator<Item = GroupTimes>, now: Mono) -> Option<u64> {
    let mut times = Vec::new();
    for reading in readings {
        let elapsed_ms = millis(now.since(reading.read_at));
        times.push(reading.oldest_ms.saturating_add(elapsed_ms));
        times.push(reading.newest_ms.saturating_add(elapsed_ms));
    }

    let limit = times.iter().min()?.saturating_add(millis(MAX_GROUP_TIME_SPREAD));
    times.into_iter().filter(|time| *time <= limit).max()
}

/// The point from which the clock extrapolates.
#[derive(Clone, Copy)]
struct Anchor {
    /// A replicated time in milliseconds since the Unix epoch.
    time_ms: u64,
    /// When that time was current.
    taken_at: Mono,
}

/// A clock whose wall time is the groups' replicated time. Its monotonic time is the machine's.
pub struct ClusterClock {
    machine: Arc<dyn Clock>,
    /// `None` until a node has reported a time.
    anchor: RwLock<Option<Anchor>>,
    /// The last response of each shard-node.
    readings: Mutex<BTreeMap<NodeId, GroupTimes>>,
    /// Asks the prober to probe all shard-nodes at once.
    pub(crate) refresh_requested: Notify,
    /// The prober notifies this when it has done so.
    pub(crate) refresh_finished: Notify,
}

impl Clock for ClusterClock {
    fn now(&self) -> Now {
        let now = self.machine.now();
        let anchor = *self.anchor.read();
        let Some(Anchor { time_ms, taken_at }) = anchor else { return now };
        Now { wall_ms: time_ms.saturating_add(millis(now.mono.since(taken_at))), ..now }
    }
}

impl ClusterClock {
    /// Creates a clock that shows the machine's time until a node has reported a group's time.
    #[must_use]
    pub fn new(machine: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            machine,
            anchor: RwLock::default(),
            readings: Mutex::default(),
            refresh_requested: Notify::new(),
            refresh_finished: Notify::new(),
        })
    }

    /// Has all shard-nodes probed, and waits up to 500 ms for that. Call this before issuing timestamps that clients
    /// keep, because a wall clock jump may have advanced the groups' replicated time since the last probes.
    pub async fn refreshed(&self) {
        let finished = self.refresh_finished.notified();
        self.refresh_requested.notify_one();
        // After a timeout, the caller uses the time of the previous probes.
        let _ = timeout(REFRESH_TIMEOUT, finished).await;
    }

    /// Records the times of a node's groups, and sets the clock. A node that knows no time reports 0.
    pub(crate) fn record(&self, node: NodeId, oldest_ms: u64, newest_ms: u64) {
        let now = self.machine.now().mono;
        let mut readings = self.readings.lock();
        readings.retain(|_, reading| now.since(reading.read_at) < READING_MAX_AGE);
        if newest_ms > 0 {
            let reading = GroupTimes { oldest_ms, newest_ms, read_at: now };
            readings.insert(node, reading);
        }

        let Some(newest) = newest_time(readings.values().copied(), now) else {
            return;
        };
        drop(readings);
        *self.anchor.write() = Some(Anchor { time_ms: newest, taken_at: now });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_os::ManualClock;
    use std::time::Duration;

    const HOUR_MS: u64 = 3_600_000;
    const WALL_MS: u64 = 1_800_000_000_000;

    fn clock() -> (Arc<ManualClock>, Arc<ClusterClock>) {
        let machine = Arc::new(ManualClock::new(Now { mono: Mono(5), wall_ms: WALL_MS }));
        (machine.clone(), ClusterClock::new(machine))
    }

    #[test]
    fn the_clock_shows_the_newest_time_of_any_group_regardless_of_the_wall_clock() {
        let (machine, cluster) = clock();
        assert_eq!(cluster.now().wall_ms, WALL_MS, "no group's time is known");
        cluster.record(NodeId(1), WALL_MS, WALL_MS + HOUR_MS);
        cluster.record(NodeId(2), WALL_MS, WALL_MS + 7);
        cluster.record(NodeId(3), 0, 0);
        machine.set_wall(1);
        assert_eq!(cluster.now().wall_ms, WALL_MS + HOUR_MS);
        machine.advance(Duration::from_millis(20));
        assert_eq!(cluster.now().wall_ms, WALL_MS + HOUR_MS + 20);
    }

    #[test]
    fn a_group_far_ahead_of_all_others_is_ignored() {
        let (_, cluster) = clock();
        let century = 100 * 365 * 24 * HOUR_MS;
        cluster.record(NodeId(1), WALL_MS, WALL_MS + century);
        cluster.record(NodeId(2), WALL_MS, WALL_MS + 7);
        assert_eq!(cluster.now().wall_ms, WALL_MS + 7);
    }

    #[test]
    fn the_time_of_a_node_that_stops_answering_is_dropped() {
        let (machine, cluster) = clock();
        cluster.record(NodeId(1), WALL_MS, WALL_MS + HOUR_MS);
        machine.advance(READING_MAX_AGE);
        cluster.record(NodeId(2), WALL_MS, WALL_MS);
        assert_eq!(cluster.now().wall_ms, WALL_MS);
    }
}

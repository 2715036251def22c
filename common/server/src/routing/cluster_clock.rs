//! The cluster's time. Routers and coordinators use it to issue client ids and to check transaction ids.
//!
//! Groups compute the age of a request from their replicated time. Replicated time never goes back, so it stays ahead
//! after a fast wall clock is corrected. Groups would then reject timestamps from the corrected clock as too old.
//! [`ClusterClock`] therefore polls the shard-nodes for their groups' time and extrapolates with the monotonic clock.
//! Until it learns a group's time, it returns the machine's wall clock time.
//!
//! The same polls measure the round-trip time to each node.

use super::{Backends, RoutingTable};
use fulcrum_api::wire::internal::ProbeRequest;
use fulcrum_cluster::limits::MAX_GROUP_TIME_SPREAD;
use fulcrum_os::Clock;
use fulcrum_types::{Mono, NodeId, Now};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

/// Interval between two rounds of requests to all shard-nodes.
const ROUND_EVERY: Duration = Duration::from_secs(1);
/// The first rounds follow each other quickly, because a round-trip time is unknown until it has 4 measurements.
const FIRST_PAUSES: [Duration; 3] = [Duration::from_millis(20); 3];
/// Time limit for one shard-node to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a round waits for the remaining shard-nodes, once a majority has answered. Later answers still count.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(50);
/// Maximum time that [`ClusterClock::refreshed`] waits.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a shard-node's last reported times are still used after the node stops responding.
const READING_MAX_AGE: Duration = Duration::from_secs(30);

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

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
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
    /// Wakes the polling loop, which then queries the shard-nodes immediately.
    poll_requested: Notify,
    /// Number of completed rounds of polling the shard-nodes.
    rounds: watch::Sender<u64>,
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
    /// Creates a clock that shows the machine's time until [`Self::follow`] has learned a group's time.
    #[must_use]
    pub fn new(machine: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            machine,
            anchor: RwLock::default(),
            readings: Mutex::default(),
            poll_requested: Notify::new(),
            rounds: watch::Sender::new(0),
        })
    }

    /// Asks all shard-nodes for the time of their groups once per second, forever.
    pub async fn follow(self: Arc<Self>, table: Arc<RoutingTable>, backends: Backends) {
        for pause in FIRST_PAUSES.into_iter().chain(std::iter::repeat(ROUND_EVERY)) {
            self.poll_all(&table, &backends).await;
            // A requested poll ends the pause early.
            let _ = timeout(pause, self.poll_requested.notified()).await;
        }
    }

    /// Requests an immediate poll of the shard-nodes and waits up to 500 ms for a poll to finish. Call this before
    /// issuing timestamps that clients keep, because a wall clock jump may have advanced the groups' replicated time
    /// since the last poll.
    pub async fn refreshed(&self) {
        let mut rounds = self.rounds.subscribe();
        let completed = *rounds.borrow();
        self.poll_requested.notify_one();
        // After a timeout, the caller uses the time of the previous poll.
        let _ = timeout(REFRESH_TIMEOUT, rounds.wait_for(|rounds| *rounds > completed)).await;
    }

    /// Runs one round of polls.
    async fn poll_all(self: &Arc<Self>, table: &Arc<RoutingTable>, backends: &Backends) {
        let mut answers = FuturesUnordered::new();
        for node in table.view().map.nodes().keys() {
            answers.push(tokio::spawn(self.clone().poll_node(table.clone(), backends.clone(), *node)));
        }

        let majority = answers.len() / 2 + 1;
        let mut answered = 0;
        let mut time_limit = ANSWER_TIMEOUT;
        while let Ok(Some(answer)) = timeout(time_limit, answers.next()).await {
            if let Ok(Some(())) = answer {
                answered += 1;
            }
            if answered >= majority {
                time_limit = STRAGGLER_TIMEOUT;
            }
        }

        self.rounds.send_modify(|rounds| *rounds += 1);
    }

    /// Records the times of a shard-node's groups, and the round-trip time. Returns `None` if the node does not answer.
    async fn poll_node(self: Arc<Self>, table: Arc<RoutingTable>, backends: Backends, node: NodeId) -> Option<()> {
        let mut client = backends.client(node, table.view().map.address(node)?).ok()?;
        let sent_at = Instant::now();
        let answer = timeout(ANSWER_TIMEOUT, client.probe(ProbeRequest {})).await;
        let times = answer.ok()?.ok()?.into_inner();

        backends.set_round_trip(node, table.learn_round_trip(node, sent_at.elapsed()));
        self.record(node, times.oldest_ms, times.newest_ms);
        Some(())
    }

    /// Records the times of a node's groups, and sets the clock. A node that knows no time reports 0.
    fn record(&self, node: NodeId, oldest_ms: u64, newest_ms: u64) {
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

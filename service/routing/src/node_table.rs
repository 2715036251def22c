//! The health of each node, its distance from this process, and its relay.
//!
//! All threads share one row per node. The [prober](super::prober) and the streams write it. A node that changes its
//! address gets a new row, so a late result from the old address changes nothing.
//!
//! A node is **suspected** when a stream to it fails, or when it answers neither its requests nor a probe. Any response
//! ends the suspicion. A node is **deposed** in a group for 1 s after another node has become primary in its place.
//! It is **flapping** for 30 s after its third silence in a row.

use crate::node_clock::ClockReadings;
use crate::relay_choice::RelayChoice;
use crate::stopped_groups::WritableGroups;
use crate::timers::{DEPOSED_FOR, FLAPPING_FOR};
use fulcrum_cluster::map::ClusterMap;
use fulcrum_types::{GroupId, MapVersion, NodeId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// A round-trip time is the shortest of this many measurements. Longer ones include time in queues.
const SAMPLES_KEPT: usize = 8;
/// A round-trip time is unknown until it has this many measurements. The first one includes the time to connect.
pub(crate) const SAMPLES_NEEDED: usize = 4;
/// A node seems starved if [`LATE_SAMPLES`] measurements exceed the shortest one by this time.
const LATE_BY: Duration = Duration::from_millis(50);
const LATE_SAMPLES: usize = 3;
/// Number of silences in a row from which a node is flapping.
const FLAPPING_SILENCES: u32 = 3;

/// The relay of a node, and the relay's address.
pub(crate) type RelayAddress = (NodeId, String);

/// What this process knows about one node at one address.
#[derive(Debug, Default)]
pub(crate) struct NodeHealth {
    pub(crate) id: NodeId,
    pub(crate) address: String,
    /// The first version of the cluster map in which this process saw the address.
    pub(crate) since: MapVersion,

    is_suspected: AtomicBool,
    is_disk_full: AtomicBool,
    is_flapping: AtomicBool,
    seems_starved: AtomicBool,
    /// The number of silences in a row, and the start of the last one.
    silences: Mutex<Option<(u32, Instant)>>,
    /// Number of messages and probe responses received.
    responses: AtomicU64,
    /// Asks the prober to check the node, unless it responds soon.
    pub(crate) check: Notify,
    /// Tells the connections of all threads that the node has failed such a check.
    pub(crate) silence: Notify,
    /// When this process learned that a group has replaced the node as its primary.
    deposed_at: Mutex<BTreeMap<GroupId, Instant>>,
    pub(crate) writable: WritableGroups,

    /// The latest measurements of the round-trip time, newest first.
    samples: Mutex<VecDeque<Duration>>,
    /// The shortest of `samples` plus 1 ns, or 0 while there are too few. Requests read it without a lock.
    round_trip_ns: AtomicU64,
    /// The lowest value of `round_trip_ns` since `samples` is full, or 0 before that.
    best_round_trip_ns: AtomicU64,
    pub(crate) clock: Mutex<ClockReadings>,

    pub(crate) relay_choice: Mutex<RelayChoice>,
    /// The chosen relay, which the connections of all threads follow.
    pub(crate) relay: watch::Sender<Option<RelayAddress>>,
}

impl NodeHealth {
    /// Records a response, which ends any suspicion.
    pub(crate) fn responded(&self) {
        self.responses.fetch_add(1, Ordering::Relaxed);
        self.is_suspected.store(false, Ordering::Relaxed);
    }

    pub(crate) fn responses(&self) -> u64 {
        self.responses.load(Ordering::Relaxed)
    }

    pub(crate) fn suspect(&self) {
        self.is_suspected.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_suspected(&self) -> bool {
        self.is_suspected.load(Ordering::Relaxed)
    }

    /// Returns the groups in which the node is deposed.
    pub(crate) fn deposed_in(&self, now: Instant) -> BTreeSet<GroupId> {
        let mut deposed_at = self.deposed_at.lock();
        deposed_at.retain(|_, at| now < *at + DEPOSED_FOR);
        deposed_at.keys().copied().collect()
    }

    pub(crate) fn set_disk_full(&self, is_full: bool) {
        self.is_disk_full.store(is_full, Ordering::Relaxed);
    }

    /// Records that a responsive node has failed a check.
    pub(crate) fn count_silence(&self) {
        let mut silences = self.silences.lock();
        let earlier = silences.filter(|(_, last)| last.elapsed() < 2 * FLAPPING_FOR).map_or(0, |(count, _)| count);
        *silences = Some((earlier + 1, Instant::now()));
        self.is_flapping.store(earlier + 1 >= FLAPPING_SILENCES, Ordering::Relaxed);
    }

    pub(crate) fn end_flapping_if_due(&self) {
        if self.silences.lock().is_some_and(|(_, last)| last.elapsed() >= FLAPPING_FOR) {
            self.is_flapping.store(false, Ordering::Relaxed);
        }
    }

    /// Whether the node has a full disk or is flapping.
    pub(crate) fn is_avoided(&self) -> bool {
        self.is_disk_full.load(Ordering::Relaxed) || self.is_flapping.load(Ordering::Relaxed)
    }

    pub(crate) fn record_round_trip(&self, sample: Duration) {
        let mut samples = self.samples.lock();
        samples.push_front(sample);
        samples.truncate(SAMPLES_KEPT);
        let shortest = samples.iter().copied().fold(sample, Duration::min);
        let late = samples.iter().filter(|sample| **sample >= shortest + LATE_BY).count();
        self.seems_starved.store(late >= LATE_SAMPLES, Ordering::Relaxed);

        let stored = shortest.as_nanos() as u64 + 1;
        if samples.len() >= SAMPLES_NEEDED {
            self.round_trip_ns.store(stored, Ordering::Relaxed);
        }
        if samples.len() == SAMPLES_KEPT && self.best_round_trip().is_none_or(|best| shortest < best) {
            self.best_round_trip_ns.store(stored, Ordering::Relaxed);
        }
    }

    pub(crate) fn best_round_trip(&self) -> Option<Duration> {
        self.best_round_trip_ns.load(Ordering::Relaxed).checked_sub(1).map(Duration::from_nanos)
    }

    pub(crate) fn round_trip(&self) -> Option<Duration> {
        self.round_trip_ns.load(Ordering::Relaxed).checked_sub(1).map(Duration::from_nanos)
    }

    /// Whether several recent probes have waited for the node, as they do if it lacks CPU time.
    pub(crate) fn seems_starved(&self) -> bool {
        self.seems_starved.load(Ordering::Relaxed)
    }

    /// Returns the shortest recent measurement, even if there are too few for [`NodeTable::round_trip`].
    pub(crate) fn shortest_sample(&self) -> Duration {
        self.samples.lock().iter().copied().min().unwrap_or_default()
    }
}

/// The zone of this process, and a row for each node of the cluster map. Clones share the rows.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeTable {
    zone: Option<String>,
    rows: BTreeMap<NodeId, Arc<NodeHealth>>,
}

impl NodeTable {
    /// Sets the zone of this process. An empty name means no zone.
    pub(crate) fn set_zone(&mut self, zone: Option<String>) {
        self.zone = zone.filter(|zone| !zone.is_empty());
    }

    /// Keeps the rows whose node has the same address in `map`, and adds the missing ones.
    pub(crate) fn follow(&mut self, map: &ClusterMap) {
        self.rows.retain(|id, row| map.address(*id) == Some(row.address.as_str()));
        for (id, info) in map.nodes() {
            self.rows.entry(*id).or_insert_with(|| {
                let address = info.address.clone();
                Arc::new(NodeHealth { id: *id, address, since: map.version(), ..NodeHealth::default() })
            });
        }
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<&Arc<NodeHealth>> {
        self.rows.get(&node)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<NodeHealth>> {
        self.rows.values()
    }

    /// Records that a later epoch of `group` has the primary `new`.
    pub(crate) fn replace_primary(&self, group: GroupId, old: NodeId, new: NodeId) {
        if old == new {
            return;
        }
        if let Some(row) = self.get(old) {
            row.deposed_at.lock().insert(group, Instant::now());
        }
        if let Some(row) = self.get(new) {
            row.deposed_at.lock().remove(&group);
        }
    }

    /// Returns the suspected ones among `replicas`, and has them probed again.
    pub(crate) fn suspects(&self, replicas: &[NodeId]) -> Vec<NodeId> {
        let mut suspects = Vec::new();
        for row in replicas.iter().filter_map(|node| self.get(*node)).filter(|row| row.is_suspected()) {
            row.check.notify_one();
            suspects.push(row.id);
        }
        suspects
    }

    pub(crate) fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.get(node)?.round_trip()
    }

    /// Whether this process has a zone, and the node is not in it.
    pub(crate) fn is_outside_zone(&self, map: &ClusterMap, node: NodeId) -> bool {
        self.zone.is_some() && map.zone(node) != self.zone.as_deref()
    }
}

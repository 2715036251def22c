//! Simulated partitions, delays and pauses of the nodes of one process, for tests, the demo and the lab.

use crate::telemetry::tap::Tap;
use fulcrum_os::{Clock, SystemClock};
use fulcrum_types::NodeId;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Interval at which a paused node checks whether it may continue.
const PAUSE_CHECK_EVERY: Duration = Duration::from_millis(10);
/// A flapping link fails for this long, and then works for as long.
const FLAP_MS: u64 = 2_000;

/// Controls which nodes can send messages to each other. Clones share their state, so one `Network` controls all nodes
/// that hold a clone of it.
#[derive(Clone, Debug, Default)]
pub struct Network {
    inner: Arc<Inner>,
    tap: Option<Arc<dyn Tap>>,
}

#[derive(Debug, Default)]
struct Inner {
    /// Lets nodes skip the lock while there is no fault.
    any_fault: AtomicBool,
    faults: Mutex<NetworkFaults>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct NetworkFaults {
    /// The links that drop all messages, as sender and receiver.
    partitioned: BTreeSet<(NodeId, NodeId)>,
    flapping: BTreeSet<(NodeId, NodeId)>,
    delays: BTreeMap<(NodeId, NodeId), Duration>,
    paused: BTreeSet<NodeId>,
    late_votes: bool,
}

impl Network {
    /// Returns a clone for one node, which shows everything that the node does to `tap`.
    #[must_use]
    pub fn with_tap(&self, tap: Arc<dyn Tap>) -> Self {
        Self { inner: self.inner.clone(), tap: Some(tap) }
    }

    pub(crate) fn tap(&self) -> Option<Arc<dyn Tap>> {
        self.tap.clone()
    }

    fn change<T>(&self, change: impl FnOnce(&mut NetworkFaults) -> T) {
        let mut faults = self.inner.faults.lock();
        change(&mut faults);
        let any_fault = *faults != NetworkFaults::default();
        self.inner.any_fault.store(any_fault, Ordering::Release);
    }

    fn faults_if_any(&self) -> Option<MutexGuard<'_, NetworkFaults>> {
        if self.inner.any_fault.load(Ordering::Acquire) { Some(self.inner.faults.lock()) } else { None }
    }

    /// Drops all messages from `from` to `to`.
    pub fn partition_one_way(&self, from: NodeId, to: NodeId) {
        self.change(|faults| faults.partitioned.insert((from, to)));
    }

    /// Drops all messages between two nodes, in both directions.
    pub fn partition_between(&self, a: NodeId, b: NodeId) {
        self.change(|faults| faults.partitioned.extend([(a, b), (b, a)]));
    }

    /// Delivers all messages from `from` to `to` after `delay`, in order. Ends a partition of this link.
    pub fn delay_one_way(&self, from: NodeId, to: NodeId, delay: Duration) {
        self.change(|faults| {
            faults.partitioned.remove(&(from, to));
            faults.delays.insert((from, to), delay);
        });
    }

    /// Ends the partition and the delay of messages from `from` to `to`.
    pub fn heal_one_way(&self, from: NodeId, to: NodeId) {
        self.change(|faults| {
            faults.partitioned.remove(&(from, to));
            faults.delays.remove(&(from, to));
        });
    }

    /// Replaces the links that drop all messages for 2 s in every 4. They fail together.
    pub fn set_flapping(&self, links: BTreeSet<(NodeId, NodeId)>) {
        self.change(|faults| faults.flapping = links);
    }

    /// Stops or resumes the event loop of a node. The connections of a paused node stay open.
    pub fn set_paused(&self, node: NodeId, paused: bool) {
        self.change(|faults| if paused { faults.paused.insert(node) } else { faults.paused.remove(&node) });
    }

    /// Starts or stops delaying each request for a vote until its election is over. No `raft` or `paxos` group can
    /// elect a primary meanwhile.
    pub fn delay_votes(&self, delayed: bool) {
        self.change(|faults| faults.late_votes = delayed);
    }

    /// Ends all partitions, delays and pauses.
    pub fn heal(&self) {
        self.change(std::mem::take);
    }

    /// Whether messages from `from` reach `to`.
    #[must_use]
    pub fn connects(&self, from: NodeId, to: NodeId) -> bool {
        let Some(faults) = self.faults_if_any() else { return true };
        let is_down = faults.flapping.contains(&(from, to)) && (SystemClock.now().wall_ms / FLAP_MS).is_multiple_of(2);
        !is_down && !faults.partitioned.contains(&(from, to))
    }

    /// The delay of messages from `from` to `to`, if they have one.
    pub(crate) fn delay(&self, from: NodeId, to: NodeId) -> Option<Duration> {
        self.faults_if_any()?.delays.get(&(from, to)).copied()
    }

    /// Whether requests for votes are delayed.
    pub(crate) fn delays_votes(&self) -> bool {
        self.faults_if_any().is_some_and(|faults| faults.late_votes)
    }

    /// Waits while the node is paused.
    pub(crate) async fn resumed(&self, node: NodeId) {
        while self.faults_if_any().is_some_and(|faults| faults.paused.contains(&node)) {
            tokio::time::sleep(PAUSE_CHECK_EVERY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_have_a_direction() {
        let network = Network::default();
        let [a, b, c] = [1, 2, 3].map(NodeId);
        network.partition_one_way(a, b);
        network.partition_between(b, c);
        let heard = |from, to| network.clone().connects(from, to);
        assert!(!heard(a, b) && heard(b, a) && !heard(b, c) && !heard(c, b) && heard(a, c));
        network.heal();
        assert!(heard(a, b) && heard(c, b));
    }
}

//! Simulated network partitions between the nodes of one process, for tests and the demo.

use fulcrum_types::NodeId;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Controls which nodes can send messages to each other. Clones share their state, so one `Network` controls all nodes
/// that hold a clone of it.
#[derive(Clone, Debug, Default)]
pub struct Network {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    any_partitioned: AtomicBool,
    partitioned: Mutex<BTreeSet<(NodeId, NodeId)>>,
}

impl Network {
    /// Creates a network without partitions.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    fn change(&self, change: impl FnOnce(&mut BTreeSet<(NodeId, NodeId)>)) {
        let mut partitioned = self.partitioned();
        change(&mut partitioned);
        self.inner
            .any_partitioned
            .store(!partitioned.is_empty(), Ordering::Release);
    }

    fn partitioned(&self) -> MutexGuard<'_, BTreeSet<(NodeId, NodeId)>> {
        self.inner.partitioned.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Drops all messages from `from` to `to`.
    pub fn partition_one_way(&self, from: NodeId, to: NodeId) {
        self.change(|partitioned| {
            partitioned.insert((from, to));
        });
    }

    /// Drops all messages between two nodes, in both directions.
    pub fn partition_between(&self, a: NodeId, b: NodeId) {
        self.change(|partitioned| partitioned.extend([(a, b), (b, a)]));
    }

    /// Ends all partitions.
    pub fn heal(&self) {
        self.change(BTreeSet::clear);
    }

    /// Whether messages from `from` reach `to`.
    #[must_use]
    pub fn connects(&self, from: NodeId, to: NodeId) -> bool {
        !self.inner.any_partitioned.load(Ordering::Acquire) || !self.partitioned().contains(&(from, to))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_have_a_direction() {
        let network = Network::new();
        let [a, b, c] = [1, 2, 3].map(NodeId);
        network.partition_one_way(a, b);
        network.partition_between(b, c);
        let heard = |from, to| network.clone().connects(from, to);
        assert!(!heard(a, b) && heard(b, a) && !heard(b, c) && !heard(c, b) && heard(a, c));
        network.heal();
        assert!(heard(a, b) && heard(c, b));
    }
}

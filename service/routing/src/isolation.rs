//! Finds the **isolated** nodes: those that have a lease, but no working connections with their peers.
//!
//! A lease proves only that a node reaches the metadata store. A wrong address, secret or certificate, or a firewall,
//! can still keep it from replicating. A process that places replicas therefore checks the nodes first:
//!
//! 1. It probes each node. The first 5 that answer, on different machines, are the **observers**.
//! 2. It tests both directions between each observer and each node, by [relayed](super::Relay) probes.
//! 3. The observer that is connected with the most observers counts, together with those. A broken one does not.
//! 4. A node is isolated if it has no connection with more than half of the observers that count.
//!
//! The result is stored nowhere, so it adds nothing to the metadata store, and ends with its cause.

use crate::prober::probe;
use crate::{Backends, NodeClient, RoutingView};
use fulcrum_api::error::Unreachable;
use fulcrum_api::task;
use fulcrum_cluster::ClusterMap;
use fulcrum_types::NodeId;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Code;

const OBSERVERS_MAX: usize = 5;
/// A probe that fails is repeated after each of these pauses. A relay may not have received a new address yet.
const RETRY_PAUSES: [Duration; 3] = [Duration::from_millis(20), Duration::from_millis(80), Duration::from_millis(200)];

/// The isolated nodes, each with the reason.
pub type IsolatedNodes = BTreeMap<NodeId, String>;

/// Returns the isolated ones among the `live` nodes of `view`. Takes two round trips if all nodes are healthy.
///
/// Returns `None` if this process may be the broken one: it reaches no node, or only one of 3 or more seems to work.
pub async fn isolated_nodes(
    backends: &Backends,
    view: &RoutingView,
    live: &BTreeSet<NodeId>,
    time_limit: Duration,
) -> Option<IsolatedNodes> {
    let nodes: BTreeSet<NodeId> = live.iter().copied().filter(|node| view.map.nodes().contains_key(node)).collect();
    if nodes.len() < 2 {
        return Some(IsolatedNodes::new());
    }

    let check = IsolationCheck { backends, view, nodes: &nodes, time_limit, results: Mutex::default() };
    task::join_all(nodes.iter().map(|node| check.examine(*node))).await;
    check.results.into_inner().isolated(&nodes)
}

/// Sends the probes of one check.
struct IsolationCheck<'a> {
    backends: &'a Backends,
    view: &'a RoutingView,
    nodes: &'a BTreeSet<NodeId>,
    time_limit: Duration,
    results: Mutex<Connectivity>,
}

impl IsolationCheck<'_> {
    /// Probes a node. If it becomes an observer, also tests its connections with all other nodes.
    async fn examine(&self, node: NodeId) {
        let Ok(route) = self.backends.route(self.view, node) else { return };
        if self.probe(route.direct_client()).await.is_err() {
            return;
        }

        let is_observer = self.results.lock().record_answer(&self.view.map, node);
        if is_observer {
            let others = self.nodes.iter().copied().filter(|other| *other != node);
            let directions = others.flat_map(|other| [(node, other), (other, node)]);
            task::join_all(directions.map(|(from, to)| self.test_connection(from, to))).await;
        }
    }

    async fn test_connection(&self, from: NodeId, to: NodeId) {
        let Ok(route) = self.backends.route(self.view, from) else { return };
        if let Err(Unreachable(reason)) = self.probe(route.relaying_client(to)).await {
            self.results.lock().failures.insert((from, to), reason);
        }
    }

    /// Returns the reason if no attempt succeeds within the time limit.
    async fn probe(&self, client: NodeClient) -> Result<(), Unreachable> {
        let until = Instant::now() + self.time_limit;
        let mut pauses = RETRY_PAUSES.into_iter();
        loop {
            let reason = match probe(client.clone(), until.saturating_duration_since(Instant::now())).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(status)) if status.code() == Code::Unauthenticated => "their internal secrets differ".to_owned(),
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => format!("no response within {} ms", self.time_limit.as_millis()),
            };
            match pauses.next() {
                Some(pause) if Instant::now() + pause < until => sleep(pause).await,
                _ => return Err(Unreachable(reason)),
            }
        }
    }
}

/// The results of the probes.
#[derive(Default)]
struct Connectivity {
    /// The nodes that have answered this process.
    answering: BTreeSet<NodeId>,
    observers: Vec<NodeId>,
    /// Why a probe from the first node to the second has failed.
    failures: BTreeMap<(NodeId, NodeId), String>,
}

impl Connectivity {
    /// Records that a node answers. Returns whether it becomes an observer.
    fn record_answer(&mut self, map: &ClusterMap, node: NodeId) -> bool {
        self.answering.insert(node);

        // The nodes of one machine reach each other even behind a firewall, so they must not outvote the others.
        let machine = |node: &NodeId| map.nodes().get(node)?.machine.as_deref();
        let shares_machine =
            machine(&node).is_some() && self.observers.iter().any(|one| machine(one) == machine(&node));
        if shares_machine || self.observers.len() == OBSERVERS_MAX {
            return false;
        }
        self.observers.push(node);
        true
    }

    /// Describes the direction that fails between an observer and a node, if one does.
    fn failure_between(&self, observer: NodeId, node: NodeId) -> Option<String> {
        // A probe through a node that this process does not reach proves nothing.
        let directions = [(observer, node), (node, observer)].into_iter();
        directions.filter(|(from, _)| self.answering.contains(from)).find_map(|(from, to)| {
            let reason = self.failures.get(&(from, to))?;
            Some(format!("{from} cannot reach {to}: {reason}"))
        })
    }

    /// Returns the observers that are connected with this one, including itself.
    fn connected_observers(&self, observer: NodeId) -> BTreeSet<NodeId> {
        self.observers.iter().copied().filter(|other| self.failure_between(observer, *other).is_none()).collect()
    }

    /// See [`isolated_nodes`].
    fn isolated(&self, nodes: &BTreeSet<NodeId>) -> Option<IsolatedNodes> {
        let candidates = self.observers.iter().map(|observer| (*observer, self.connected_observers(*observer)));
        let (_, counting) = candidates.max_by_key(|(observer, connected)| (connected.len(), Reverse(*observer)))?;

        let mut isolated = IsolatedNodes::new();
        for node in nodes {
            let peers = counting.iter().filter(|observer| *observer != node);
            let mut failures: Vec<_> = peers.clone().filter_map(|peer| self.failure_between(*peer, *node)).collect();
            if 2 * failures.len() > peers.count() {
                isolated.insert(*node, failures.swap_remove(0));
            }
        }

        // One node must not exclude all others.
        let rests_on_one_node = isolated.len() > 1 && isolated.len() + 1 == nodes.len();
        (!rests_on_one_node).then_some(isolated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::{ClusterId, NodeInfo};

    /// The number of the process that checks the nodes.
    const CHECKER: u64 = 0;

    /// Checks nodes 1 to `count` in a network in which the directions of `fails` do not work.
    fn isolated(count: u64, fails: impl Fn(u64, u64) -> bool) -> Option<Vec<u64>> {
        let map = ClusterMap::new(ClusterId::of_number(1));
        let mut results = Connectivity::default();
        for node in (1..=count).filter(|node| !fails(CHECKER, *node)) {
            if !results.record_answer(&map, NodeId(node)) {
                continue;
            }
            let others = (1..=count).filter(|other| *other != node);
            for (from, to) in others.flat_map(|other| [(node, other), (other, node)]) {
                if fails(CHECKER, from) || fails(from, to) {
                    results.failures.insert((NodeId(from), NodeId(to)), String::new());
                }
            }
        }
        let isolated = results.isolated(&(1..=count).map(NodeId).collect())?;
        Some(isolated.keys().map(|node| node.0).collect())
    }

    #[test]
    fn only_the_broken_node_is_isolated_whichever_direction_fails() {
        for count in [3, 4, 9] {
            assert_eq!(isolated(count, |_, _| false), Some(vec![]));
            for broken in 1..=count {
                assert_eq!(isolated(count, |_, to| to == broken), Some(vec![broken]));
                assert_eq!(isolated(count, |from, _| from == broken), Some(vec![broken]));
                assert_eq!(isolated(count, |from, to| from != CHECKER && to == broken), Some(vec![broken]));
            }
        }
    }

    #[test]
    fn one_failed_connection_isolates_no_node() {
        assert_eq!(isolated(3, |from, to| (from, to) == (1, 2)), Some(vec![]));
        assert_eq!(isolated(3, |from, to| from == CHECKER && to != 1), Some(vec![]));
    }

    #[test]
    fn broken_nodes_do_not_outvote_healthy_ones() {
        assert_eq!(isolated(6, |from, _| (1..=3).contains(&from)), Some(vec![1, 2, 3]));
        assert_eq!(isolated(7, |from, to| (from > 3) != (to > 3)), Some(vec![4, 5, 6, 7]));
        assert_eq!(isolated(5, |from, to| from != CHECKER && (from < 3) != (to < 3)), Some(vec![1, 2]));
        assert_eq!(isolated(2, |_, to| to == 1), Some(vec![1]));
    }

    #[test]
    fn a_broken_checker_gets_no_result() {
        assert_eq!(isolated(4, |from, _| from == CHECKER), None);
        let has_old_secret = |process| process == CHECKER || process == 4;
        assert_eq!(isolated(4, |from, to| has_old_secret(from) != has_old_secret(to)), None);
    }

    #[test]
    fn a_machine_has_one_observer() {
        let mut map = ClusterMap::new(ClusterId::of_number(1));
        for (node, machine) in [(1, "a"), (2, "a"), (3, "b")] {
            map.set_node(NodeId(node), NodeInfo { machine: Some(machine.to_owned()), ..NodeInfo::new("") });
        }
        let mut results = Connectivity::default();
        assert_eq!([1, 2, 3].map(|node| results.record_answer(&map, NodeId(node))), [true, false, true]);
    }
}

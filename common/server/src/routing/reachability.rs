//! Finds out which shard-nodes a router or coordinator can reach, with one round of probes per second.
//!
//! A process is **cut off** if no node has answered in 3 rounds. It is then not ready, and does not retry requests that
//! it cannot send, so that its clients have time to use another router.
//!
//! A single node that does not answer is also probed through other nodes, and [`RelayChoice`] decides its route.
//!
//! The responses also name the light keyspaces of the nodes, for the [scheduler](crate::fair_queue) of a router.

use super::backends::RelayAddresses;
use super::relay_choice::{ProbeResults, RelayChoice};
use super::{Backends, NodeClient, RoutingTable};
use crate::fair_queue::KeyspaceLoads;
use fulcrum_api::wire::internal::{ProbeRequest, ProbeResponse};
use fulcrum_cluster::ClusterMap;
use fulcrum_types::window::WINDOW_MIN;
use fulcrum_types::{KeyspaceId, NodeId};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The length of a round, which is also the time limit of its probes.
const ROUND: Duration = Duration::from_secs(1);
/// A process is cut off after this many rounds without a response. Rounds do not pass while the process is paused.
const CUT_OFF_ROUNDS: u64 = 3;

/// What the probes have shown: whether this process reaches any shard-node, and which keyspaces are light there.
#[derive(Debug, Default)]
pub struct NodeContact {
    is_established: AtomicBool,
    /// Number of rounds that have begun since the last response.
    rounds_begun: AtomicU64,
    light_keyspaces: watch::Sender<KeyspaceLoads>,
}

impl NodeContact {
    /// Whether no node has answered in the last 3 rounds.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        self.rounds_begun.load(Ordering::Relaxed) > CUT_OFF_ROUNDS
    }

    /// Returns a receiver of the light keyspaces that the nodes have reported in the last round.
    #[must_use]
    pub fn light_keyspaces(&self) -> watch::Receiver<KeyspaceLoads> {
        self.light_keyspaces.subscribe()
    }

    /// Passes the light keyspaces in the responses of one round to the receivers.
    pub fn report_loads<'a>(&self, responses: impl Iterator<Item = &'a ProbeResponse>) {
        let mut loads = KeyspaceLoads::new();
        for response in responses.filter(|response| response.light_load > 0) {
            // The limit keeps the arithmetic of the scheduler safe from a wrong response.
            *loads.entry(KeyspaceId(response.light_keyspace)).or_default() += response.light_load.min(WINDOW_MIN);
        }
        self.light_keyspaces.send_replace(loads);
    }

    /// Whether a node has answered since the start, and the process is not cut off.
    pub(crate) fn is_ready(&self) -> bool {
        self.is_established.load(Ordering::Relaxed) && !self.is_cut_off()
    }

    fn begin_round(&self) {
        let silent_rounds = self.rounds_begun.fetch_add(1, Ordering::Relaxed);
        if silent_rounds == CUT_OFF_ROUNDS {
            tracing::warn!("no shard-node responds; this process is not ready; check the nodes and the network");
        }
    }

    fn confirm(&self) {
        if self.is_cut_off() {
            tracing::info!("a shard-node responds again");
        }
        self.rounds_begun.store(0, Ordering::Relaxed);
        self.is_established.store(true, Ordering::Relaxed);
    }
}

/// Probes all nodes of the cluster map, forever.
pub(crate) async fn probe_nodes(table: Arc<RoutingTable>, backends: Backends) {
    let mut choices: BTreeMap<NodeId, RelayChoice> = BTreeMap::new();
    let mut responses_before = 0;
    loop {
        // Under overload, probes can time out while requests still get responses.
        let responses = backends.responses();
        if responses > responses_before {
            backends.contact().confirm();
        }
        responses_before = responses;

        let map = table.view().map.clone();
        backends.contact().begin_round();

        // A new cluster has no node to reach, but its routers must serve the operator.
        if map.nodes().is_empty() {
            backends.contact().confirm();
        }

        choices.retain(|node, _| map.nodes().contains_key(node));
        let mut reachable = Vec::new();
        for node in map.nodes().keys() {
            let choice = choices.entry(*node).or_default();
            if choice.answers_directly() {
                reachable.push(*node);
            }
        }

        let round_end = sleep(ROUND);
        let mut updates = Vec::new();
        for (node, choice) in &mut choices {
            updates.push(update_choice(&backends, &map, *node, choice, &reachable));
        }
        let responses = join_all(updates).await;
        backends.contact().report_loads(responses.iter().flatten());
        backends.set_relays(relay_addresses(&map, &choices));
        round_end.await;
    }
}

/// Probes the paths to a node at the same time, so that a stall of the node fails all of them. Returns the direct
/// response.
async fn update_choice(
    backends: &Backends,
    map: &ClusterMap,
    node: NodeId,
    choice: &mut RelayChoice,
    reachable: &[NodeId],
) -> Option<ProbeResponse> {
    let candidates = choice.candidates(reachable);
    let (direct, relays) =
        tokio::join!(probe_directly(backends, map, node), probe_through(backends, map, node, candidates));

    let before = choice.relay();
    choice.record(&ProbeResults { direct: direct.is_some(), relays });
    match choice.relay() {
        relay if relay == before => {}
        Some(relay) => tracing::warn!(%node, %relay, "cannot reach a node directly; using a relay; check the network"),
        None => tracing::info!(%node, "a node is directly reachable again"),
    }
    direct
}

fn relay_addresses(map: &ClusterMap, choices: &BTreeMap<NodeId, RelayChoice>) -> RelayAddresses {
    let mut addresses = RelayAddresses::new();
    for (node, choice) in choices {
        if let Some(relay) = choice.relay()
            && let Some(address) = map.address(relay)
        {
            addresses.insert(*node, (relay, address.to_owned()));
        }
    }
    addresses
}

/// Returns those of `relays` through which a node answers, the fastest first.
async fn probe_through(backends: &Backends, map: &ClusterMap, node: NodeId, relays: Vec<NodeId>) -> Vec<NodeId> {
    let mut probes = FuturesUnordered::new();
    for relay in relays {
        if let Some(route) = backends.route(map, relay) {
            probes.push(async move { (relay, probe(route.relaying_client(node)).await.is_some()) });
        }
    }

    let mut working = Vec::new();
    while let Some((relay, has_answered)) = probes.next().await {
        if has_answered {
            working.push(relay);
        }
    }
    working
}

/// Returns the response of a node on its own connection.
async fn probe_directly(backends: &Backends, map: &ClusterMap, node: NodeId) -> Option<ProbeResponse> {
    let response = probe(backends.route(map, node)?.direct_client()).await?;
    backends.contact().confirm();
    Some(response)
}

async fn probe(mut client: NodeClient) -> Option<ProbeResponse> {
    let response = timeout(ROUND, client.probe(ProbeRequest {})).await.ok()?;
    response.ok().map(tonic::Response::into_inner)
}

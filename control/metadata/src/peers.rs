//! Metadata for a process that cannot reach the metadata store.
//!
//! A process with an old cluster map rejects requests or routes them wrongly. Two mechanisms keep its map current:
//!
//! - **Relay.** A process that has lost its connection sends its calls to the store through a shard-node (`relay`). It
//!   then keeps its lease, changes configurations and decides splits as usual. The relay is below the rollback
//!   guard, so the guard checks relayed responses like all others.
//! - **Exchange of copies.** Every 500 ms, each process compares its copy of the metadata with those of three
//!   shard-nodes, and takes a newer one. It passes its own copy to a node that is behind and has no route to the store.
//!   The processes therefore agree on one map even if none of them reaches the store.
//!
//! `confirmation` decides when a process may start from its copy, and `trust` when it may accept stored tokens.
//! `occupant` finds a second process of a node. `service` is the shard-node's side of both mechanisms. Only the
//! cluster's own processes may call it, through `network`.

mod confirmation;
mod network;
mod occupant;
mod relay;
mod saved_tokens;
mod service;
#[cfg(test)]
mod tests;
mod trust;

pub use network::Peers;
pub(super) use network::{Connection, Network};
pub use occupant::Occupant;
pub(super) use relay::Relay;
pub use saved_tokens::UnsavedTokens;
pub use service::MetadataPeerService;
pub use trust::UntrustedMetadata;

use super::GuardedMetadata;
use super::rollback::Stamp;
use super::timers::{DESCRIBE_TIMEOUT, ROUND_EVERY, WATCH_DELAY};
use fulcrum_api::task;
use fulcrum_api::wire::internal::{DescribeRequest, DescribeResponse, ReadCopyRequest};
use fulcrum_types::NodeId;
use relay::Route;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::Request;

/// Number of shard-nodes in a round, in addition to the current relay.
const NODES_PER_ROUND: usize = 3;
const COPY_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection to a shard-node.
#[derive(Clone)]
struct Peer {
    /// `None` for a seed, which can be any node of the cluster.
    node: Option<NodeId>,
    address: String,
    client: Connection,
}

impl Peer {
    /// Whether both connections lead to the same node at the same address.
    fn is_same(&self, other: &Self) -> bool {
        self.node == other.node && self.address == other.address
    }

    /// Asks the node for the state of its copy and of its route to the store. Returns `None` if it does not answer.
    async fn describe(&self) -> Option<DescribeResponse> {
        self.describe_with(DescribeRequest::default()).await
    }

    async fn describe_with(&self, request: DescribeRequest) -> Option<DescribeResponse> {
        let described = timeout(DESCRIBE_TIMEOUT, self.client.describe(Request::new(request))).await;
        Some(described.ok()?.ok()?.into_inner())
    }
}

impl GuardedMetadata {
    /// Returns a connection that opens on first use, or `None` if the address is invalid.
    fn connect(&self, network: &dyn Network, node: Option<NodeId>, address: &str) -> Option<Peer> {
        Some(Peer { node, address: address.to_owned(), client: network.connect(self, node, address)? })
    }

    /// Runs the relay and the exchange of copies forever. Calls `on_addresses` whenever the addresses of the other
    /// shard-nodes in the cluster map have changed.
    pub async fn follow_peers(self, peers: Peers, on_addresses: impl Fn(&[String]) + Send + Sync) {
        let seeds = peers.seeds.clone();
        self.follow_peers_over(Arc::new(peers), seeds, on_addresses).await;
    }

    /// Like [`Self::follow_peers`], for any network.
    pub(crate) async fn follow_peers_over(
        self,
        network: Arc<dyn Network>,
        seeds: Vec<String>,
        on_addresses: impl Fn(&[String]) + Send + Sync,
    ) {
        self.relay().network.get_or_init(|| network.clone());
        let exchange = self.exchange_copies(&*network, &seeds, on_addresses);
        tokio::join!(self.relay().probe(), exchange, self.establish_trust(&*network));
    }

    /// Describes the problem if this process has no connection of its own to the store.
    #[must_use]
    pub fn connection_problem(&self) -> Option<String> {
        match self.relay().route() {
            Route::Direct => None,
            Route::Through(peer) => Some(format!("no connection to etcd (relayed by {})", peer.address)),
            Route::Lost => Some("no connection to etcd".to_owned()),
        }
    }

    /// Runs one round of the exchange every 500 ms, each with the next few nodes. A process that needs a majority asks
    /// all nodes, because the answer of an earlier round may predate a revocation.
    async fn exchange_copies(&self, network: &dyn Network, seeds: &[String], on_addresses: impl Fn(&[String])) {
        let mut connections: BTreeMap<NodeId, Peer> = BTreeMap::new();
        let mut known = BTreeMap::new();
        // Start at a random node, so that the processes do not all ask the same ones.
        let mut rotation = usize::from(self.relay().process as u16);
        loop {
            // Report changes of the other nodes' addresses.
            let (_, in_map) = self.node_addresses();
            if in_map != known && !in_map.is_empty() {
                on_addresses(&Vec::from_iter(in_map.values().cloned()));
            }
            known = in_map;

            connections.retain(|node, peer| known.get(node) == Some(&peer.address));
            let candidates = self.nodes_to_ask(&known, seeds);

            // The current relay comes first, so it stays selected while it works. The other nodes take turns.
            let mut round = Vec::from_iter(self.relay().route().into_peer());
            let count = if self.needs_majority() { candidates.len() } else { candidates.len().min(NODES_PER_ROUND) };
            for _ in 0..count {
                rotation += 1;
                let (node, address) = candidates[rotation % candidates.len()];
                let open = node.and_then(|node| connections.get(&node).cloned());
                let Some(peer) = open.or_else(|| self.connect(network, node, address)) else { continue };
                if round.iter().any(|other| other.is_same(&peer)) {
                    continue;
                }

                // A seed can be a DNS name of several nodes. A new connection in each round eventually reaches another.
                if let Some(node) = node {
                    connections.insert(node, peer.clone());
                }
                round.push(peer);
            }

            tokio::join!(self.run_round(network, round), sleep(ROUND_EVERY));
        }
    }

    /// Returns the candidates for a round. The store decides which nodes belong to the cluster, so the seeds count only
    /// while it does not answer and the copy is unconfirmed.
    fn nodes_to_ask<'a>(
        &self,
        in_map: &'a BTreeMap<NodeId, String>,
        seeds: &'a [String],
    ) -> Vec<(Option<NodeId>, &'a String)> {
        let mut candidates = Vec::from_iter(in_map.iter().map(|(node, address)| (Some(*node), address)));
        if self.needs_majority() {
            candidates.extend(seeds.iter().map(|seed| (None, seed)));
        }
        candidates
    }

    /// Exchanges copies with the nodes. Then selects the first of them that reaches the store as the relay.
    async fn run_round(&self, network: &dyn Network, round: Vec<Peer>) {
        let results = task::join_all(round.iter().map(|peer| self.exchange(network, peer))).await;
        let mut relay = None;
        let mut vouchers = BTreeSet::new();
        for (peer, theirs) in round.into_iter().zip(results) {
            let Some(theirs) = theirs else { continue };
            if self.is_vouched_for_by(&theirs) {
                vouchers.extend(peer.node);
            }
            if relay.is_none() && theirs.reaches_store {
                relay = Some(peer);
            }
        }

        self.try_confirm(network, &vouchers).await;
        let has_lost_last_route = self.relay().fall_back(relay);
        if has_lost_last_route {
            self.announce_copy();
        }
    }

    /// Takes the node's copy or passes this process's copy, whichever is newer. Returns what the node said before
    /// that, or `None` if it does not answer.
    async fn exchange(&self, network: &dyn Network, peer: &Peer) -> Option<DescribeResponse> {
        let described = peer.describe().await?;
        let theirs = Stamp::of(&described);
        if theirs.is_ahead_of(self.stamp()) {
            self.pull_copy(peer, theirs).await?;
        } else if described.is_offline && described.instance == self.instance() && self.stamp().is_ahead_of(theirs) {
            self.offer_copy(network, peer, theirs).await;
        }
        Some(described)
    }

    /// Takes a node's newer copy, unless the store's watch delivers the changes first. Returns `None` if the node does
    /// not answer.
    async fn pull_copy(&self, peer: &Peer, theirs: Stamp) -> Option<()> {
        sleep(WATCH_DELAY).await;
        let known = self.stamp();
        if !theirs.is_ahead_of(known) {
            return Some(());
        }

        let request = Request::new(ReadCopyRequest { known: Some(known.into()) });
        let Ok(Ok(copy)) = timeout(COPY_TIMEOUT, peer.client.read_copy(request)).await else { return None };
        self.learn_copy(copy.into_inner()).await;
        Some(())
    }

    /// Passes this process's copy to a node that is behind. The node cannot ask a router for it, and a node that has lost
    /// its copy knows no address at all. The next round repeats an offer that fails.
    async fn offer_copy(&self, network: &dyn Network, peer: &Peer, theirs: Stamp) {
        let has_copy = theirs != Stamp::default();
        if has_copy || self.may_replace_lost_copy(network).await {
            let _ = timeout(COPY_TIMEOUT, peer.client.offer_copy(Request::new(self.copy_for(theirs)))).await;
        }
    }
}

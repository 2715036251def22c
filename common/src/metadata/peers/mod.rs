//! Metadata for a process that cannot reach the metadata store.
//!
//! A process with an old cluster map rejects requests or routes them wrongly. Two mechanisms keep its map current:
//!
//! - **Relay.** A process that has lost its connection sends its calls to the store through a shard-node (`relay`). It
//!   then keeps its lease, changes configurations and drives slot moves as usual. The relay is below the rollback
//!   guard, so the guard checks relayed responses like all others.
//! - **Exchange of copies.** Every 500 ms, each process compares its copy of the metadata with those of three
//!   shard-nodes, and takes a newer one. Routers and coordinators also pass their copy to a node that is behind. The
//!   processes therefore agree on one map even if none of them reaches the store.
//!
//! `service` is the shard-node's side of both. Only the cluster's own processes may call it.

mod relay;
mod service;
#[cfg(test)]
mod tests;

pub(super) use relay::Relay;
pub use service::MetadataPeerService;

use super::GuardedMetadata;
use super::rollback::Stamp;
use crate::auth::Internal;
use crate::entropy::random_u64;
use crate::tls::Dialer;
use crate::wire::internal::metadata_peer_client::MetadataPeerClient;
use crate::wire::internal::{DescribeRequest, ReadCopyRequest};
use futures::future::join_all;
use relay::Route;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};

/// Minimum time between the starts of two rounds of the exchange.
const ROUND_EVERY: Duration = Duration::from_millis(500);
/// Number of shard-nodes in a round, in addition to the current relay.
const NODES_PER_ROUND: usize = 3;
/// How long a difference must last before a copy is sent. The store's watch normally removes it sooner.
const WATCH_DELAY: Duration = Duration::from_millis(50);
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(1);
const COPY_TIMEOUT: Duration = Duration::from_secs(5);
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Maximum size of a response. A copy or a listing can contain the whole cluster map and every configuration.
const MAX_RESPONSE_BYTES: usize = 256 * 1024 * 1024;

/// How a process reaches the shard-nodes.
#[derive(Clone, Default)]
pub struct Peers {
    /// Opens the connections.
    pub dialer: Dialer,
    /// The secret that the process sends with its calls.
    pub secret: Internal,
    /// Addresses of shard-nodes, for a process that has no cluster map yet.
    pub seeds: Vec<String>,
}

/// A connection to a shard-node.
#[derive(Clone)]
struct Peer {
    address: String,
    client: MetadataPeerClient<InterceptedService<Channel, Internal>>,
}

impl Peers {
    /// Returns a connection that opens on first use, or `None` if the address is invalid.
    fn connect(&self, address: &str) -> Option<Peer> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .ok()?
            .connect_timeout(DESCRIBE_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE);
        let client = MetadataPeerClient::with_interceptor(self.dialer.lazy(&endpoint), self.secret.clone());
        Some(Peer {
            address: address.to_owned(),
            client: client.max_decoding_message_size(MAX_RESPONSE_BYTES),
        })
    }
}

impl GuardedMetadata {
    /// Runs the relay and the exchange of copies forever. Calls `found` whenever the addresses of the other shard-nodes
    /// in the cluster map have changed.
    pub async fn follow_peers(self, peers: Peers, found: impl Fn(&[String]) + Send + Sync) {
        tokio::join!(self.relay().probe(), self.exchange_copies(peers, found));
    }

    /// Whether this process reaches the store neither directly nor through a shard-node.
    #[must_use]
    pub fn is_offline(&self) -> bool {
        matches!(self.relay().route(), Route::Lost)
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

    async fn exchange_copies(&self, peers: Peers, found: impl Fn(&[String])) {
        let mut connections: BTreeMap<String, Peer> = BTreeMap::new();
        let mut known = Vec::new();
        let mut next = usize::from(random_u64() as u16);
        loop {
            let mapped = self.peer_addresses();
            if mapped != known && !mapped.is_empty() {
                found(&mapped);
            }
            known = mapped;
            // A seed can be the name of several nodes. A new connection in each round reaches another one eventually.
            connections.retain(|address, _| known.contains(address));
            // The store decides which nodes belong to the cluster, so the seeds count only if it does not answer.
            let needs_seeds = known.is_empty() && self.relay().reaches_store() == Some(false);
            let addresses = if needs_seeds { &peers.seeds } else { &known };
            let mut round: Vec<Peer> = self.relay().route().into_peer().into_iter().collect();
            for _ in 0..addresses.len().min(NODES_PER_ROUND) {
                next += 1;
                let address = &addresses[next % addresses.len()];
                let peer = connections.get(address).cloned().or_else(|| peers.connect(address));
                if let Some(peer) = peer.filter(|_| round.iter().all(|other| other.address != *address)) {
                    connections.insert(address.clone(), peer.clone());
                    round.push(peer);
                }
            }
            tokio::join!(self.run_round(round), sleep(ROUND_EVERY));
        }
    }

    /// Exchanges copies with the nodes. Then selects the first of them that reaches the store as the relay.
    async fn run_round(&self, round: Vec<Peer>) {
        let results = join_all(round.iter().map(|peer| self.exchange(peer.clone()))).await;
        let mut usable = round
            .into_iter()
            .zip(results)
            .filter(|(_, result)| *result == Some(true));
        if self.relay().fall_back(usable.next().map(|(peer, _)| peer)) {
            self.announce_copy();
        }
    }

    /// Returns whether the node reaches the store, or `None` if it does not answer.
    async fn exchange(&self, mut peer: Peer) -> Option<bool> {
        let ours = self.stamp();
        let (theirs, reaches_store) = self.describe(&mut peer).await?;
        if theirs.is_ahead_of(ours) {
            sleep(WATCH_DELAY).await;
            let known = self.stamp();
            if theirs.is_ahead_of(known) {
                let known = Some(known.into());
                let read = timeout(COPY_TIMEOUT, peer.client.read_copy(ReadCopyRequest { known })).await;
                self.learn_copy(read.ok()?.ok()?.into_inner()).await;
            }
        } else if !self.is_of_node() && ours.is_ahead_of(theirs) && theirs != Stamp::default() {
            // Nodes do not know the addresses of routers and coordinators, so they cannot ask for this copy.
            sleep(WATCH_DELAY).await;
            let (theirs, _) = self.describe(&mut peer).await?;
            if ours.is_ahead_of(theirs) {
                // The next round repeats an offer that fails.
                let _ = timeout(COPY_TIMEOUT, peer.client.offer_copy(self.copy_for(theirs))).await;
            }
        }
        Some(reaches_store)
    }

    async fn describe(&self, peer: &mut Peer) -> Option<(Stamp, bool)> {
        let root = self.relay().root.clone();
        let described = timeout(DESCRIBE_TIMEOUT, peer.client.describe(DescribeRequest { root })).await;
        let described = described.ok()?.ok()?.into_inner();
        Some((described.stamp?.into(), described.reaches_store))
    }
}

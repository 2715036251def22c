//! Streams between nodes for replication messages. Each pair of nodes has one connection per direction, which all
//! groups share. Snapshots have their own stream on it, because they fill the flow-control window of a stream.
//!
//! **Guarantees.** While a stream is open, its messages arrive in order. The messages of one event loop iteration
//! travel in as few batches as possible. Any message may be lost. That is safe, because the replication protocol
//! retransmits.
//!
//! **Protocol.** The sender opens `Peer.Link` and first sends its node id, its boot id and its release. Only the
//! intended [recipient](fulcrum_api::recipient) accepts the stream. Keep-alive pings detect a peer that disappears. The
//! sender then reconnects to the address in its current cluster map, with increasing delays. It reports each failed
//! attempt to the node, except for the extra attempts that a new primary requests.
//!
//! `fulcrum_server::tls` checks the sender's certificate before the sender's first message.

mod accept;
mod late_votes;
mod link;
mod network;
mod queue;

pub(crate) use accept::{PeerIncarnations, PeerService};
pub use network::Network;
pub(crate) use queue::Depth;

use crate::runtime::inbox::Inbox;
use fulcrum_api::recipient::ClusterCredentials;
use fulcrum_api::task;
use fulcrum_api::wire::internal::{PeerMessage, TracedEntry};
use fulcrum_cluster::{ClusterId, ClusterMap};
use fulcrum_node::event::Event;
use fulcrum_replication::Message;
use fulcrum_replication::ordered::Body;
use fulcrum_server::tls::Dialer;
use fulcrum_types::{BootId, GroupId, NodeId, codec};
use late_votes::LateVotes;
use queue::LinkQueues;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

/// Maximum size of a message to a peer. A leaderless object travels in one message, with the copies that retries have
/// made. Each of up to 8 replicas can add 15 MiB to it during a restore, before it sees the writes of the others.
pub(crate) const MAX_PEER_MESSAGE_BYTES: usize = 128 * 1024 * 1024;

/// How this node identifies itself to its peers.
#[derive(Clone)]
pub(crate) struct LocalPeer {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) boot: BootId,
    /// Credentials that the node sends to its peers.
    pub(crate) credentials: ClusterCredentials,
}

struct Link {
    queues: LinkQueues,
    /// The task ends when the transport is dropped.
    _task: AbortOnDropHandle<()>,
}

/// The sending side. It has a link to each peer that it has ever sent a message to.
pub(crate) struct Transport {
    local: LocalPeer,
    network: Network,
    map: watch::Receiver<Arc<ClusterMap>>,
    dialer: Dialer,
    inbox: Arc<Inbox>,
    /// Size limit of each queue.
    bound_bytes: usize,
    links: BTreeMap<NodeId, Link>,
    /// Requests an extra attempt from all links that pause after a failure.
    retry: Arc<Notify>,
    late_votes: LateVotes,
}

impl Transport {
    pub(crate) fn new(
        local: LocalPeer,
        network: Network,
        map: watch::Receiver<Arc<ClusterMap>>,
        dialer: Dialer,
        inbox: Arc<Inbox>,
        bound_bytes: usize,
    ) -> Self {
        Self {
            local,
            network,
            map,
            dialer,
            inbox,
            bound_bytes,
            links: BTreeMap::new(),
            retry: Arc::default(),
            late_votes: LateVotes::default(),
        }
    }

    /// Queues a message. Delivery is not guaranteed. Call this method within a tokio runtime.
    pub(crate) fn send(&mut self, to: NodeId, group: GroupId, message: &Message, traced: Vec<TracedEntry>) {
        // Tests and the lab inject partitions and delayed votes here. In production, the network has no faults.
        if !self.network.connects(self.local.node, to) {
            return;
        }

        let message = if self.network.delays_votes() {
            self.late_votes.delay(to, group, message)
        } else {
            Some(Cow::Borrowed(message))
        };
        let Some(message) = message else { return };

        // The first message to a peer opens its link.
        let link = match self.links.get(&to) {
            Some(link) => link,
            None => {
                let link = self.open_link(to);
                self.links.entry(to).or_insert(link)
            }
        };
        let queue = match message.body {
            Body::Snapshot { .. } | Body::Backfill(_) => &link.queues.snapshots,
            _ => &link.queues.ordinary,
        };
        queue.push(PeerMessage { group: group.0, body: codec::encode_versioned(&message), traced });
    }

    /// Lets each link that pauses after a failure try to connect at once.
    pub(crate) fn retry_links(&self) {
        self.retry.notify_waiters();
    }

    /// Starts the task that connects to a peer.
    fn open_link(&self, to: NodeId) -> Link {
        let from = self.local.node;
        let network = self.network.clone();
        let inbox = self.inbox.clone();
        let on_failure = move || {
            // A simulated partition also hides the closed connection.
            if network.connects(to, from) {
                inbox.event(Event::Disconnected { node: to });
            }
        };

        let queues = LinkQueues::new(self.bound_bytes);
        let local = self.local.clone();
        let map = self.map.clone();
        let dialer = self.dialer.clone();
        let task = link::run(local, to, map, dialer, queues.clone(), self.retry.clone(), on_failure);
        Link { queues, _task: AbortOnDropHandle::new(task::spawn(task)) }
    }

    /// Returns the state of the queue to each peer.
    pub(crate) fn depths(&self) -> impl Iterator<Item = (NodeId, Depth)> {
        self.links.iter().map(|(peer, link)| (*peer, link.queues.depth()))
    }
}

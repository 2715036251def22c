//! The receiving side of links.
//!
//! A link belongs to one incarnation of its sender. After the sender restarts and opens a new link, messages on its old
//! links are obsolete. Replicas would reject these messages because of their old boot id. The receiver therefore closes
//! an old link when the next batch arrives on that link.

use super::{LocalPeer, Network};
use crate::inbox::{FromPeer, Inbox};
use fulcrum_api::wire::internal::peer_batch::Hello;
use fulcrum_api::wire::internal::peer_server::Peer;
use fulcrum_api::wire::internal::{LinkClosed, PeerBatch};
use fulcrum_api::wire::trace;
use fulcrum_types::codec::{self, Malformed};
use fulcrum_types::{BootId, GroupId, Index, NodeId};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

/// Maximum number of batches that a delayed link holds. At the limit, the receiver stops reading from the link.
const DELAYED_BATCHES_MAX: usize = 4096;

/// Receives messages from peers.
pub(crate) struct PeerService {
    pub(crate) local: LocalPeer,
    pub(crate) network: Network,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) incarnations: PeerIncarnations,
}

/// The latest incarnation of each peer.
#[derive(Default)]
pub(crate) struct PeerIncarnations {
    last: Mutex<HashMap<NodeId, BootId>>,
}

impl PeerIncarnations {
    fn begins(&self, node: NodeId, boot: BootId) {
        self.last.lock().insert(node, boot);
    }

    fn check(&self, node: NodeId, boot: BootId) -> Result<(), Status> {
        match self.last.lock().get(&node) {
            Some(last) if *last != boot => {
                Err(Status::aborted(format!("{node} has restarted; this link belongs to its previous incarnation")))
            }
            _ => Ok(()),
        }
    }
}

impl PeerService {
    /// Validates a peer's `Hello`. Returns the peer's node id and boot id if the `Hello` is addressed to this node and
    /// cluster.
    fn introduced(&self, hello: Option<Hello>) -> Result<(NodeId, BootId), Status> {
        let hello = hello.ok_or_else(|| Status::invalid_argument("the first batch of a link must contain `hello`"))?;
        let me = &self.local;
        if hello.cluster_id != me.cluster.as_str() {
            return Err(Status::failed_precondition(format!(
                "this node belongs to cluster '{}', the sender to '{}'; correct the sender's cluster map",
                me.cluster, hello.cluster_id
            )));
        }
        if hello.to != me.node.0 {
            return Err(Status::failed_precondition(format!(
                "this node is {}, not {}; the sender's cluster map is out of date",
                me.node,
                NodeId(hello.to)
            )));
        }
        if hello.from == me.node.0 {
            return Err(Status::failed_precondition(format!("two processes run as {}; stop one of them", me.node)));
        }
        let (from, boot) = (NodeId(hello.from), BootId(hello.boot));
        self.incarnations.begins(from, boot);
        Ok((from, boot))
    }

    /// Returns the next batch of a link. If the [`Network`] delays the link, batches wait in `delayed` until they are
    /// due.
    async fn next_batch(
        &self,
        from: NodeId,
        batches: &mut Streaming<PeerBatch>,
        delayed: &mut VecDeque<(Instant, PeerBatch)>,
    ) -> Result<Option<PeerBatch>, Status> {
        loop {
            let received = match delayed.front().map(|(due, _)| *due) {
                None => batches.message().await?,
                Some(due) => tokio::select! {
                    biased;
                    () = tokio::time::sleep_until(due) => return Ok(delayed.pop_front().map(|(_, batch)| batch)),
                    received = batches.message(), if delayed.len() < DELAYED_BATCHES_MAX => received?,
                },
            };
            let Some(batch) = received else { return Ok(None) };
            match self.network.delay(from, self.local.node) {
                None if delayed.is_empty() => return Ok(Some(batch)),
                delay => delayed.push_back((Instant::now() + delay.unwrap_or_default(), batch)),
            }
        }
    }

    fn take_in(&self, from: NodeId, batch: PeerBatch) -> Result<(), Status> {
        let decoded = batch.messages.into_iter().map(|wire| {
            let traced = wire.traced.into_iter().filter_map(|entry| {
                let context = trace::from_wire(&entry.trace)?;
                Some((Index(entry.index), context))
            });
            let message = codec::sharing(&wire.body, codec::decode_versioned)?;
            Ok(FromPeer { from, group: GroupId(wire.group), message, traced: traced.collect() })
        });
        let messages = decoded
            .collect::<Result<Vec<_>, Malformed>>()
            .map_err(|error| Status::invalid_argument(format!("cannot decode a peer's message: {error}")))?;
        if self.network.connects(from, self.local.node) {
            self.inbox.receive(messages.into_iter());
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn link(&self, request: Request<Streaming<PeerBatch>>) -> Result<Response<LinkClosed>, Status> {
        let mut batches = request.into_inner();
        let Some(mut first) = batches.message().await? else {
            return Ok(Response::new(LinkClosed { reason: "the sender closed the link without a message".to_owned() }));
        };
        let (from, boot) = self.introduced(first.hello.take()).inspect_err(|status| {
            tracing::warn!(%status, "rejected a link from a peer");
        })?;
        self.take_in(from, first)?;
        let mut delayed = VecDeque::new();
        while let Some(batch) = self.next_batch(from, &mut batches, &mut delayed).await? {
            let taken = self.incarnations.check(from, boot).and_then(|()| self.take_in(from, batch));
            taken.inspect_err(|status| {
                tracing::warn!(%from, %status, "closing a link from a peer");
            })?;
        }
        Ok(Response::new(LinkClosed { reason: "the sender closed the link".to_owned() }))
    }
}

//! The receiving side of links.
//!
//! A link belongs to one incarnation of its sender. After the sender restarts and opens a new link, messages on its old
//! links are obsolete. Replicas would reject these messages because of their old boot id. The receiver therefore closes
//! an old link when the next batch arrives on that link.
//!
//! The receiver drops a message that it cannot decode. The link stays open, because all groups share it.

use super::{LocalPeer, Network};
use crate::runtime::inbox::{FromPeer, Inbox};
use crate::telemetry::metrics::NodeMetrics;
use fulcrum_api::wire::internal::peer_batch::Hello;
use fulcrum_api::wire::internal::peer_server::Peer;
use fulcrum_api::wire::internal::{LinkClosed, PeerBatch, PeerMessage};
use fulcrum_api::wire::trace;
use fulcrum_cluster::ClusterMap;
use fulcrum_server::log_rate_limiter::LogRateLimiters;
use fulcrum_types::codec::{self, Malformed};
use fulcrum_types::{BootId, GroupId, Index, NodeId, Release};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use tokio::sync::watch;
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
    pub(crate) map: watch::Receiver<Arc<ClusterMap>>,
    pub(crate) metrics: Arc<NodeMetrics>,
    /// A rejected peer keeps trying, so the log lines need a limit.
    pub(crate) log_limiters: LogRateLimiters,
}

/// The latest incarnation of each peer.
#[derive(Default)]
pub(crate) struct PeerIncarnations {
    last: Mutex<HashMap<NodeId, BootId>>,
}

impl PeerIncarnations {
    fn record(&self, node: NodeId, boot: BootId) {
        self.last.lock().insert(node, boot);
    }

    /// Fails if the peer has opened a link with another boot id since.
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
    /// Validates a peer's `Hello`. Returns the peer's node id and boot id.
    fn accept_hello(&self, hello: Option<Hello>) -> Result<(NodeId, BootId), Status> {
        let hello = hello.ok_or_else(|| Status::invalid_argument("the first batch of a link must contain `hello`"))?;

        let local = &self.local;
        if hello.from == local.node.0 {
            return Err(Status::failed_precondition(format!("two processes run as {}; stop one of them", local.node)));
        }

        let from = NodeId(hello.from);
        let boot = BootId(hello.boot);

        let release = Release::from(&hello.release.unwrap_or_default());
        if !release.is_recent() {
            let advice = "upgrade a serving cluster by one release at a time, or stop all its processes first";
            let reason = format!("{from} cannot take part: {release} cannot run beside {}", Release::current());
            return Err(Status::failed_precondition(format!("{reason}; {advice}")));
        }

        // Reject a peer whose release is too old for the cluster version. With an old map, it may not know that yet.
        // Accept a release that seems too new, because this node's own map may be the old one.
        let checked = release.check(self.map.borrow().cluster_version.max(release.oldest));
        checked.map_err(|error| Status::failed_precondition(format!("{from} cannot take part: {error}")))?;

        self.incarnations.record(from, boot);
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
            // Wait for the next batch from the network, or for the oldest delayed one to become due.
            let received = match delayed.front().map(|(due, _)| *due) {
                None => batches.message().await?,
                Some(due) => tokio::select! {
                    biased;
                    () = tokio::time::sleep_until(due) => return Ok(delayed.pop_front().map(|(_, batch)| batch)),
                    received = batches.message(), if delayed.len() < DELAYED_BATCHES_MAX => received?,
                },
            };
            let Some(batch) = received else { return Ok(None) };

            // A batch never overtakes a delayed one.
            match self.network.delay(from, self.local.node) {
                None if delayed.is_empty() => return Ok(Some(batch)),
                delay => delayed.push_back((Instant::now() + delay.unwrap_or_default(), batch)),
            }
        }
    }

    /// Decodes the messages of a batch, and passes them to the event loop.
    fn deliver(&self, from: NodeId, batch: PeerBatch) {
        let mut messages = Vec::with_capacity(batch.messages.len());
        for wire in batch.messages {
            match decode(from, &wire) {
                Ok(message) => messages.push(message),
                Err(error) => self.count_unknown(from, error),
            }
        }

        if self.network.connects(from, self.local.node) {
            self.inbox.receive(messages.into_iter());
        }
    }

    /// Counts a message that cannot be decoded. Logs only the first one of each peer.
    fn count_unknown(&self, from: NodeId, error: Malformed) {
        let counter = self.metrics.peer_messages_unknown_total.with_label_values(&[from.to_string()]);
        if counter.get() == 0 {
            tracing::warn!(%from, %error, "dropped an unknown message of a peer; compare the releases in `fulcrum status -v`");
        }
        counter.inc();
    }
}

/// Decodes a message, with the trace contexts of its entries. An invalid trace context is skipped.
fn decode(from: NodeId, wire: &PeerMessage) -> Result<FromPeer, Malformed> {
    let message = codec::sharing(&wire.body, codec::decode_versioned)?;
    let mut traced = Vec::new();
    for entry in &wire.traced {
        if let Some(context) = trace::from_wire(&entry.trace) {
            traced.push((Index(entry.index), context));
        }
    }
    Ok(FromPeer { from, group: GroupId(wire.group), message, traced })
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn link(&self, request: Request<Streaming<PeerBatch>>) -> Result<Response<LinkClosed>, Status> {
        // The first batch identifies the sender.
        let mut batches = request.into_inner();
        let Some(mut first) = batches.message().await? else {
            return Ok(Response::new(LinkClosed { reason: "the sender closed the link without a message".to_owned() }));
        };
        let (from, boot) = self.accept_hello(first.hello.take()).inspect_err(|status| {
            if let Some(suppressed) = self.log_limiters.admits("rejected") {
                tracing::warn!(%status, suppressed, "rejected a link from a peer");
            }
        })?;
        self.deliver(from, first);

        // Deliver the later batches until the sender closes the link or restarts.
        let mut delayed = VecDeque::new();
        while let Some(batch) = self.next_batch(from, &mut batches, &mut delayed).await? {
            self.incarnations.check(from, boot).inspect_err(|status| {
                if let Some(suppressed) = self.log_limiters.admits("closed") {
                    tracing::warn!(%from, %status, suppressed, "closing a link from a peer");
                }
            })?;
            self.deliver(from, batch);
        }
        Ok(Response::new(LinkClosed { reason: "the sender closed the link".to_owned() }))
    }
}

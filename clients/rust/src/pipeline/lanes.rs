//! Chooses the lane for each request. A lane is a stream to one server, with its own background task.

use super::runner::{LaneTarget, QueuedRequest, Runner};
use crate::client::ClientInner;
use fulcrum_api::trace::Span;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_types::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Maximum number of requests that wait in the queue of a lane.
const QUEUE: usize = 4096;

/// The lanes of a pipeline. Their tasks exit after the pipeline is dropped and all requests are answered.
pub(super) struct Lanes {
    inner: Arc<ClientInner>,
    routers: mpsc::Sender<Box<QueuedRequest>>,
    nodes: Mutex<BTreeMap<NodeId, mpsc::Sender<Box<QueuedRequest>>>>,
}

impl Lanes {
    pub(super) fn new(inner: Arc<ClientInner>) -> Self {
        Self { routers: begin(&inner, LaneTarget::Routers), nodes: Mutex::default(), inner }
    }

    /// Returns the lane for a request. A client from `Client::connect_smart` uses the lane of a shard-node that can
    /// serve the request, if it knows such a node. All other requests use the router lane.
    pub(super) fn of(&self, op: &Op) -> mpsc::Sender<Box<QueuedRequest>> {
        let Some(node) = self.node_for(op) else {
            return self.routers.clone();
        };
        let mut nodes = self.nodes.lock();
        let lane =
            nodes.entry(node).or_insert_with(|| begin(&self.inner, LaneTarget::Node(node, self.routers.clone())));
        lane.clone()
    }

    /// Starts the span of an operation, as a child of the caller's current span.
    pub(super) fn begin(&self) -> Span {
        self.inner.begin(Some("fulcrum.v1.Kv/Pipeline"))
    }

    fn node_for(&self, op: &Op) -> Option<NodeId> {
        let smart = self.inner.smart.as_ref()?;
        match op {
            Op::Get(request) => smart.first_choice(request),
            Op::Put(request) => smart.first_choice(request),
            Op::Delete(request) => smart.first_choice(request),
            Op::Increment(request) => smart.first_choice(request),
            Op::BatchGet(_) | Op::BatchWrite(_) | Op::Scan(_) => None,
        }
    }
}

fn begin(inner: &Arc<ClientInner>, target: LaneTarget) -> mpsc::Sender<Box<QueuedRequest>> {
    let (lane, queue) = mpsc::channel(QUEUE);
    tokio::spawn(Runner::new(inner.clone(), target, queue).run());
    lane
}

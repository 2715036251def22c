//! The gRPC services of a node. They decode requests, submit them to the event loop and encode the responses.
//!
//! [`kv`] serves clients that route their requests themselves, without a router. [`shard`] serves routers and
//! operators. Requests on a stream need no task or channel of their own: [`duplex`] submits them and sends the
//! responses in batches.

mod certificates;
mod convert;
mod duplex;
mod force;
mod kv;
pub(crate) mod listen;
mod shard;
mod submit;

pub(crate) use kv::KvService;
pub(crate) use shard::ShardService;
pub(crate) use submit::RequestBudgets;

use crate::metadata::slot_moves::ScaleReports;
use crate::runtime::inbox::Inbox;
use fulcrum_api::wire::status::error_to_status;
use fulcrum_api::wire::{timeout, trace};
use fulcrum_cluster::ClusterMap;
use fulcrum_metadata::GuardedMetadata;
use fulcrum_os::Clock;
use fulcrum_types::{RequestError, TraceContext};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

/// What all services need to handle a request.
#[derive(Clone)]
pub(crate) struct ServiceContext {
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) map: watch::Receiver<Arc<ClusterMap>>,
    pub(crate) metadata: Option<GuardedMetadata>,
    pub(crate) scales: Arc<ScaleReports>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) default_deadline: Duration,
    pub(crate) outstanding_per_stream: usize,
    pub(crate) budgets: RequestBudgets,
}

impl ServiceContext {
    fn map(&self) -> Arc<ClusterMap> {
        self.map.borrow().clone()
    }

    /// Returns the deadline of a unary call, from its `grpc-timeout` header.
    fn deadline<T>(&self, request: &Request<T>) -> Duration {
        let asked = timeout::asked(request);
        asked.map_or(self.default_deadline, |asked| bounded(timeout::in_time(asked)))
    }
}

fn bounded(deadline: Duration) -> Duration {
    deadline.min(timeout::LONGEST_DEADLINE)
}

/// Returns the caller's span, if its trace is recorded. A node never starts a trace itself, because routers and clients
/// decide what to sample.
fn asked_by<T>(request: &Request<T>) -> Option<TraceContext> {
    trace::from_metadata(request.metadata()).and_then(TraceContext::if_sampled)
}

fn respond<T>(result: Result<T, RequestError>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|error| error_to_status(&error))
}

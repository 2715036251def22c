//! The gRPC services of a node. They decode requests, submit them to the event loop and encode the responses.
//!
//! [`shard`] serves routers and operators. The requests of a router arrive on one stream ([`exchange`]), and need no
//! task or channel of their own. [`kv`] serves unary calls of tools and tests.

mod certificates;
mod convert;
mod duplex;
mod exchange;
mod force;
mod kv;
pub(crate) mod listen;
mod measurements;
mod router_reports;
mod shard;
mod status;
mod submit;

pub(crate) use kv::KvService;
pub(crate) use measurements::Measurements;
pub(crate) use shard::ShardService;
pub(crate) use submit::RequestBudgets;

use crate::runtime::inbox::Inbox;
use crate::telemetry::crashes::Crashes;
use fulcrum_api::wire::status::error_to_status;
use fulcrum_api::wire::{timeout, trace};
use fulcrum_cluster::ClusterMap;
use fulcrum_metadata::GuardedMetadata;
use fulcrum_os::Clock;
use fulcrum_server::tls::Tls;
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
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) default_deadline: Duration,
    pub(crate) budgets: RequestBudgets,
    pub(crate) measurements: Arc<Measurements>,
    pub(crate) routers: Arc<router_reports::RouterReports>,
    pub(crate) crashes: Arc<Crashes>,
    pub(crate) tls: Option<Arc<Tls>>,
}

impl ServiceContext {
    fn map(&self) -> Arc<ClusterMap> {
        self.map.borrow().clone()
    }

    /// Returns the deadline of a unary call, from its `grpc-timeout` header.
    fn deadline<T>(&self, request: &Request<T>) -> Duration {
        match timeout::asked(request) {
            Some(asked) => cap_deadline(timeout::in_time(asked)),
            None => self.default_deadline,
        }
    }
}

fn cap_deadline(deadline: Duration) -> Duration {
    deadline.min(timeout::LONGEST_DEADLINE)
}

/// Returns the caller's span, if its trace is recorded. A node never starts a trace itself, because routers and clients
/// decide what to sample.
fn caller_span<T>(request: &Request<T>) -> Option<TraceContext> {
    trace::from_metadata(request.metadata()).and_then(TraceContext::if_sampled)
}

fn respond<T>(result: Result<T, RequestError>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|error| error_to_status(&error))
}

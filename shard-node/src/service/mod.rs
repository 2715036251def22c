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
mod shard;

pub(crate) use kv::KvService;
pub(crate) use shard::ShardService;

use crate::event::RequestId;
use crate::inbox::Inbox;
use crate::slot_moves::ScaleReports;
use fulcrum_common::metadata::GuardedMetadata;
use fulcrum_common::wire::status::error_to_status;
use fulcrum_common::wire::{timeout, trace};
use fulcrum_common::{Clock, ClusterMap};
use fulcrum_types::{Answered, GroupRequest, Operation, RequestError, TraceContext};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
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
}

impl ServiceContext {
    fn map(&self) -> Arc<ClusterMap> {
        self.map.borrow().clone()
    }

    /// Sends a request to the node and waits for the response. Dropping the future cancels the request.
    async fn ask(&self, request: GroupRequest, trace: Option<TraceContext>) -> Result<Answered, RequestError> {
        let writes = matches!(request.operation, Operation::Write(_));
        let (reply, answer) = oneshot::channel();
        let deliver = move |result| {
            // The send fails if the caller is gone.
            let _ = reply.send(result);
        };
        let now = self.clock.now().mono;
        let id = self.inbox.submit(request, trace, now, Box::new(deliver))?;
        let mut asking = Asking {
            inbox: &self.inbox,
            id: Some(id),
        };
        let result = answer.await;
        asking.id = None;
        result.unwrap_or_else(|_| {
            let reason = "the node stopped before it answered".to_owned();
            Err(if writes {
                RequestError::Unknown { reason }
            } else {
                RequestError::Stopped { reason }
            })
        })
    }

    /// Returns the deadline of a unary call, from its `grpc-timeout` header.
    fn deadline<T>(&self, request: &Request<T>) -> Duration {
        let asked = timeout::asked(request);
        asked.map_or(self.default_deadline, |asked| bounded(timeout::in_time(asked)))
    }

    /// Returns the deadline of an operation on a stream. If `ms` is 0, the client set no deadline and the default
    /// applies.
    fn deadline_ms(&self, ms: u32) -> Duration {
        match ms {
            0 => self.default_deadline,
            ms => bounded(timeout::in_time(Duration::from_millis(ms.into()))),
        }
    }
}

fn bounded(deadline: Duration) -> Duration {
    deadline.min(timeout::LONGEST_DEADLINE)
}

/// A guard that cancels a request in flight when the guard is dropped.
struct Asking<'a> {
    inbox: &'a Inbox,
    id: Option<RequestId>,
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.inbox.cancel(id);
        }
    }
}

/// Returns the caller's span, if its trace is recorded. A node never starts a trace itself, because routers and clients
/// decide what to sample.
fn asked_by<T>(request: &Request<T>) -> Option<TraceContext> {
    trace::from_metadata(request.metadata()).and_then(TraceContext::if_sampled)
}

fn respond<T>(result: Result<T, RequestError>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|error| error_to_status(&error))
}

//! The stream of a router. It carries the requests of all the router's clients to all groups on this node.
//!
//! Responses return in any order, each with the id of its request. A router can use two options:
//!
//! - An *allowance* is the largest read result that the router has memory for. The node *throttles* a larger result: it
//!   returns only the size, and the router retries.
//! - A *coalesced* request combines the gets or writes of several operations. Each has its own result.

use super::duplex::{Duplex, Outbox, StreamResponse};
use super::{ServiceContext, cap_deadline};
use fulcrum_api::wire::batch::RequestBatch;
use fulcrum_api::wire::internal;
use fulcrum_api::wire::shard::{request_from_wire, response_to_wire};
use fulcrum_api::wire::trace;
use fulcrum_cluster::limits::LARGE_BYTES;
use fulcrum_server::listener::StreamMessages;
use fulcrum_types::{Answered, GroupRequest, Mono, RequestError};
use std::sync::Arc;
use std::time::Duration;
use tonic::Streaming;

/// Large read results are throttled while so many bytes wait to be sent to their router. Small ones queue behind them.
const THROTTLE_AT_UNSENT_BYTES: usize = 8 * 1024 * 1024;
/// Maximum number of requests of one stream that are accepted and not yet answered.
const OUTSTANDING_MAX: usize = 8_192;

/// Returns the stream of responses to a router's requests.
pub(super) fn open(
    context: ServiceContext,
    requests: Streaming<RequestBatch>,
) -> Duplex<internal::Request, internal::Response> {
    Duplex::new(
        StreamMessages::default().requests(requests),
        Box::new(move |batch, outbox| {
            let now = context.clock.now().mono;
            for request in batch.items() {
                submit(&context, now, request?, outbox);
            }
            Ok(())
        }),
    )
}

/// Submits one request of a router. Its response goes to the outbox.
///
/// If the stream has too many outstanding requests, the request fails at once with `Overloaded`. The node does not
/// pause the stream, because that would also delay the router's requests to other groups.
fn submit(context: &ServiceContext, now: Mono, wire: internal::Request, outbox: &Arc<Outbox<internal::Response>>) {
    let internal::Request { id, allowance, one_way_us, .. } = wire;
    let reject = |error| outbox.deliver(&response_to_wire(id, Err(error)));
    let outstanding = outbox.begin_request();
    if outstanding >= OUTSTANDING_MAX {
        return reject(RequestError::Overloaded);
    }

    // Decode the request, and limit its deadline.
    let trace = trace::from_wire(&wire.trace);
    let request = match request_from_wire(wire) {
        Ok(request) => GroupRequest { deadline: cap_deadline(request.deadline), ..request },
        Err(malformed) => return reject(malformed.into()),
    };

    // The event loop calls `reply` with the result. If it rejects the request, it drops `reply` without a call.
    let outbox = outbox.clone();
    let reply = move |result: Result<Answered, RequestError>| {
        let result = result.and_then(|answered| outbox.throttle_if_too_large(answered, allowance as usize));
        outbox.deliver(&response_to_wire(id, result));
    };
    if let Err(error) = context.submit(request, trace, now, Duration::from_micros(one_way_us.into()), reply) {
        reject(error);
    }
}

impl StreamResponse for internal::Response {
    fn id(&self) -> u64 {
        self.id
    }

    fn failure(id: u64, error: RequestError) -> Self {
        response_to_wire(id, Err(error))
    }
}

impl Outbox<internal::Response> {
    /// Drops a read result that the router or this stream has no memory for. An `allowance` of 0 is unlimited.
    fn throttle_if_too_large(&self, answered: Answered, allowance: usize) -> Result<Answered, RequestError> {
        let bytes = answered.answer.read_bytes();
        let exceeds_allowance = allowance > 0 && bytes > allowance;
        let is_stream_full = bytes >= LARGE_BYTES && self.unsent_bytes() >= THROTTLE_AT_UNSENT_BYTES;
        if exceeds_allowance || is_stream_full {
            return Err(RequestError::throttled(bytes));
        }
        Ok(answered)
    }
}

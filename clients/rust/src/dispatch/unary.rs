//! Methods with a single response.
//!
//! [`Unary`] describes such a method, so that one retry loop serves all of them. [`methods`] lists them.

mod methods;

use crate::connection::link::Link;
use crate::connection::rpc::{Telemetry, request_failure};
use crate::connection::transport::Transport;
use crate::dispatch::mirrors::Mirrors;
use crate::dispatch::repeats::WriteKinds;
use crate::dispatch::retry::Retries;
use fulcrum_types::{AttemptError, RequestError, TraceContext};
use futures::future::BoxFuture;
use prost::Message;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// Maximum size in bytes of a get, put or delete that is sent on the shared stream. A larger request gets its own gRPC
/// call, so that it does not delay other requests. A traced request also gets its own call, so that its spans carry the
/// name of its method.
const STREAMED_BYTES: usize = 64 * 1024;
/// The flag and the length before each gRPC message.
const GRPC_PREFIX_BYTES: usize = 5;

/// What a lost response means for a request.
#[derive(PartialEq, Eq)]
pub(crate) enum Effect {
    /// The request changes nothing, or its effect is harmless. A lost response is no unknown outcome.
    Read,
    /// The outcome of the request is unknown.
    Write,
}

/// The errors within the response to a batch.
#[derive(Default)]
pub(crate) struct ItemErrors {
    pub(crate) errors: Vec<RequestError>,
    /// Number of all items, including the successful ones.
    pub(crate) items: usize,
}

/// A gRPC call in flight. Without the box, each crate that calls a method would compile tonic's client for it again.
pub(crate) type Call<A> = BoxFuture<'static, Result<Response<A>, Status>>;

/// A request type and its method.
pub(crate) trait Unary: Message + Clone {
    type Answer: Send;
    const EFFECT: Effect;
    /// Name of the span in traces. `None` if the method is not traced.
    const SPAN: Option<&'static str> = None;

    /// Calls the gRPC method.
    fn call(transport: Transport, request: Request<Self>) -> Call<Self::Answer>;

    /// Sends the request to a router once and waits for the response.
    fn attempt(
        self,
        link: &Link,
        until: Instant,
        telemetry: Telemetry,
    ) -> impl Future<Output = Result<Self::Answer, AttemptError>> + Send {
        attempt_own_call(self, link, until, telemetry)
    }

    /// The errors of single items. Only batches have them.
    fn item_errors(_answer: &Self::Answer) -> ItemErrors {
        ItemErrors::default()
    }

    /// Corrects the errors of items that an earlier attempt may have applied. Only batches of writes have them.
    fn mark_in_doubt(_answer: &mut Self::Answer, _retries: &Retries) {}

    /// The retry rules that apply to this request.
    fn retries(&self) -> Retries {
        if self.is_write() { Retries::for_write() } else { Retries::for_read() }
    }

    /// Whether this request changes anything. Some methods are a read or a write, depending on the request.
    fn is_write(&self) -> bool {
        Self::EFFECT == Effect::Write
    }

    /// The writes of a request that some keyspaces cannot repeat after a lost response.
    fn writes(&self) -> Option<WriteKinds<'_>> {
        None
    }

    /// Tells the client's mirrors which keys the request writes.
    fn note_writes(&self, _mirrors: &Mirrors) {}
}

/// Sends a request once, as a gRPC call of its own.
async fn attempt_own_call<Q: Unary>(
    message: Q,
    link: &Link,
    until: Instant,
    telemetry: Telemetry,
) -> Result<Q::Answer, AttemptError> {
    let mut request = telemetry.request(message);
    if link.transport.is_proxied() {
        // With the length, a proxy rejects an oversized request before the router has received any of it.
        let body_bytes = GRPC_PREFIX_BYTES + request.get_ref().encoded_len();
        request.metadata_mut().insert("content-length", body_bytes.into());
    }
    request.set_timeout(in_whole_ms(until.saturating_duration_since(Instant::now())));

    match tokio::time::timeout_at(until, Q::call(link.transport.clone(), request)).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(request_failure(&status)),
        Err(_) => Err(AttemptError::Lost("no response before the timeout".into())),
    }
}

/// Rounds a timeout up to whole milliseconds. The first attempts of different requests then have identical timeout
/// headers, which HTTP/2 header compression encodes as one byte.
fn in_whole_ms(timeout: Duration) -> Duration {
    let ms = timeout.as_micros().div_ceil(1000);
    Duration::from_millis(u64::try_from(ms).unwrap_or(u64::MAX))
}

/// Whether a request needs a gRPC call of its own instead of the shared stream. The task of that stream must
/// not start on a foreign runtime, which may stop first.
pub(crate) fn needs_own_call(request: &impl Message, link: &Link, trace: Option<TraceContext>) -> bool {
    trace.is_some() || request.encoded_len() > STREAMED_BYTES || !link.is_on_current_runtime()
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::wire::v1;

    #[test]
    fn reading_the_placement_settings_is_not_a_write() {
        let read = v1::PlacementRequest::default();
        let change = v1::PlacementRequest { rebuilds: Some(2), ..read };
        assert_eq!((read.is_write(), change.is_write()), (false, true));
    }
}

//! Makes the `traceparent` header of a call its current trace, so that all its log lines carry the trace id.

use crate::telemetry::{WithTrace, in_trace, with_trace};
use fulcrum_api::wire::trace::from_headers;
use fulcrum_types::TraceContext;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::Service;

/// The outermost layer around the services of a port. It also covers calls that fail authentication.
#[derive(Clone, Debug)]
pub(super) struct TraceLayer<S>(pub(super) S);

impl<S: Service<http::Request<Body>>> Service<http::Request<Body>> for TraceLayer<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = WithTrace<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let trace = from_headers(request.headers()).and_then(TraceContext::if_sampled);
        with_trace(trace, in_trace(trace, || self.0.call(request)))
    }
}

//! The span and the response of a call to a public service.

use crate::telemetry;
use fulcrum_api::trace::Span;
use fulcrum_api::wire::status::error_to_status;
use fulcrum_api::wire::trace::{add_to_response, from_metadata};
use fulcrum_types::{RequestError, TraceContext};
use tonic::{Request, Response, Status};

/// Starts the span of a call to `name`, for example `fulcrum.v1.Kv/Get`. The span joins the client's trace. If the
/// client sent no trace context, the span may start a new trace.
#[must_use]
pub fn begin(name: &'static str, parent: Option<TraceContext>) -> Span {
    telemetry::sampler().begin(name, parent)
}

/// Like [`begin`], with the trace context in the headers of a request. The further log lines of the call carry
/// the span's trace id.
#[must_use]
pub fn begin_for<T>(name: &'static str, request: &Request<T>) -> Span {
    let span = begin(name, from_metadata(request.metadata()));
    if let Some(context) = span.context() {
        telemetry::replace_current_trace(context);
    }
    span
}

/// Ends the span and returns the response. If the trace is recorded, the response carries the span's trace context.
///
/// # Errors
/// The error in `result`, as a gRPC status.
pub fn end<T>(span: Span, result: Result<T, RequestError>) -> Result<Response<T>, Status> {
    let context = span.context();
    span.end(result.as_ref().err());
    add_to_response(context, respond(result))
}

/// Converts a result to a gRPC response.
///
/// # Errors
/// The error in `result`, as a gRPC status.
pub fn respond<T>(result: Result<impl Into<T>, RequestError>) -> Result<Response<T>, Status> {
    result.map(|answer| Response::new(answer.into())).map_err(|error| error_to_status(&error))
}

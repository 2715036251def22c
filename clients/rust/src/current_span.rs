//! Reads the current span of `tracing` through tracing-opentelemetry.

use fulcrum_types::TraceContext;
use opentelemetry::trace::TraceContextExt;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// Returns the current span of `tracing`, if it belongs to a trace. Pass this function to
/// [`Config::trace_parent`](crate::Config::trace_parent).
///
/// ```no_run
/// let config = fulcrum_client::Config::new("127.0.0.1:7400").trace_parent(fulcrum_client::current_span);
/// ```
#[must_use]
pub fn current_span() -> Option<TraceContext> {
    let context = tracing::Span::current().context();
    let span = context.span();
    let span = span.span_context();
    if !span.is_valid() {
        return None;
    }

    Some(TraceContext {
        trace: u128::from_be_bytes(span.trace_id().to_bytes()),
        span: u64::from_be_bytes(span.span_id().to_bytes()),
        sampled: span.is_sampled(),
    })
}

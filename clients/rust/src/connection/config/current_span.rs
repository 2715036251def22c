//! Reads the current span of the application.

use fulcrum_types::TraceContext;
use opentelemetry::Context;
use opentelemetry::trace::TraceContextExt;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// Returns the current span of `tracing` if it belongs to a trace, and otherwise that of OpenTelemetry.
pub(super) fn current_span() -> Option<TraceContext> {
    span_of(&tracing::Span::current().context()).or_else(|| Context::map_current(span_of))
}

fn span_of(context: &Context) -> Option<TraceContext> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use opentelemetry::trace::{SpanContext, TraceFlags, TraceState};

    #[test]
    fn a_client_follows_the_current_span_by_default() {
        let current = crate::connection::config::Config::new("").trace_parent.unwrap();
        assert_eq!(current(), None);
        let span = SpanContext::new(7.into(), 8.into(), TraceFlags::SAMPLED, true, TraceState::NONE);
        let _entered = Context::new().with_remote_span_context(span).attach();
        assert_eq!(current(), Some(TraceContext { trace: 7, span: 8, sampled: true }));
    }
}

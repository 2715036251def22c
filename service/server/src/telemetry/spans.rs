//! Turns the spans of `tracing` into those of OpenTelemetry, with `tracing-opentelemetry`.

use fulcrum_api::trace::{self, Bridge, Span};
use fulcrum_types::TraceContext;
use opentelemetry::trace::{SpanContext, TraceContextExt, TraceFlags, TraceState, TracerProvider};
use opentelemetry::{Context, Value};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider, SpanProcessor};
use tracing::Level;
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::{Layer, Registry};

/// Starts recording spans. The returned layer passes them to `processor` until the provider shuts down. It sees no log
/// lines, and the log filter does not apply to it.
pub fn span_layer(
    processor: impl SpanProcessor + 'static,
    resource: Resource,
) -> (Box<dyn Layer<Registry> + Send + Sync>, SdkTracerProvider) {
    // The ratio applies before a span exists. This sampler drops only the spans of `Span::discard`.
    let sampler = Sampler::ParentBased(Box::new(Sampler::AlwaysOn));
    let provider = SdkTracerProvider::builder()
        .with_sampler(sampler)
        .with_span_processor(processor)
        .with_resource(resource)
        .build();

    // All spans come from one place in the code, and no work runs inside them.
    let layer = tracing_opentelemetry::OpenTelemetryLayer::new(provider.tracer("fulcrum"))
        .with_location(false)
        .with_target(false)
        .with_threads(false)
        .with_tracked_inactivity(false)
        .with_context_activation(false);

    trace::install(&OpenTelemetryBridge);
    (layer.with_filter(Targets::new().with_target(trace::TARGET, Level::INFO)).boxed(), provider)
}

struct OpenTelemetryBridge;

impl Bridge for OpenTelemetryBridge {
    fn set_parent(&self, span: &tracing::Span, parent: TraceContext, is_remote: bool) {
        let flags = TraceFlags::default().with_sampled(parent.sampled);
        let parent = SpanContext::new(parent.trace.into(), parent.span.into(), flags, is_remote, TraceState::NONE);
        // This fails only for a span that is disabled or already has its context.
        let _ = span.set_parent(Context::new().with_remote_span_context(parent));
    }

    fn context(&self, span: &tracing::Span) -> Option<TraceContext> {
        let context = span.context();
        let span = context.span();
        let ids = span.span_context();
        ids.is_valid().then(|| TraceContext {
            trace: u128::from_be_bytes(ids.trace_id().to_bytes()),
            span: u64::from_be_bytes(ids.span_id().to_bytes()),
            sampled: ids.is_sampled(),
        })
    }
}

/// Sets the attributes of a span. Their names follow OpenTelemetry or begin with `fulcrum.`.
pub trait SpanAttributes {
    /// Sets an attribute. If the value is expensive to create, check [`Span::recorded`] first.
    fn set(&self, name: &'static str, value: impl Into<Value>);

    /// Sets a number. OpenTelemetry has only signed integers.
    fn set_number(&self, name: &'static str, number: u64) {
        self.set(name, i64::try_from(number).unwrap_or(i64::MAX));
    }
}

impl SpanAttributes for Span {
    fn set(&self, name: &'static str, value: impl Into<Value>) {
        if let Some(span) = self.recorded() {
            span.set_attribute(name, value);
        }
    }
}

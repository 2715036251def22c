//! Decides which calls are traced, before a span exists. A sampler of OpenTelemetry would decide only after `tracing`
//! has allocated one.

use fulcrum_api::trace::{self, Span, SpanSide};
use fulcrum_types::TraceContext;

/// The rule for tracing calls. Each variant has the share of the calls that it traces, from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Sampler {
    /// A call with a trace context keeps the decision of its sender.
    ParentBased(f64),
    /// The id of a trace decides, so processes with the same ratio record the same traces.
    ByTraceId(f64),
}

impl Sampler {
    /// Starts the span of a call, or returns an empty one.
    pub(crate) fn begin(self, name: &'static str, parent: Option<TraceContext>) -> Span {
        let (Self::ParentBased(ratio) | Self::ByTraceId(ratio)) = self;
        match (self, parent) {
            (_, None) if ratio > 0.0 && fastrand::f64() < ratio => trace::root(SpanSide::Server, name),
            (Self::ByTraceId(_), Some(parent)) => {
                // Like OpenTelemetry's SDK, compare 63 bits of the id's lower half.
                let sampled = (parent.trace as u64 >> 1) < (ratio * (1u64 << 63) as f64) as u64;
                trace::follow(SpanSide::Server, name, Some(TraceContext { sampled, ..parent }))
            }
            _ => trace::follow(SpanSide::Server, name, parent),
        }
    }
}

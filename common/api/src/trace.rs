//! Distributed tracing. Each sampled request produces spans that show where it spent its time.
//!
//! # Guarantees
//! A sampled request produces one trace, from the client to the backup replicas. An unsampled request costs one check
//! of an empty `Option`: no span, no allocation and no bytes on the wire. Exporting never delays a request. The
//! exporter's queue is bounded, and spans that do not fit are dropped.
//!
//! # Protocol
//! A [`TraceContext`] is sent in the `traceparent` header of a single call, or with each operation in a stream. It is
//! sent only if the trace is recorded. The receiver of a request opens a [`Span`] as a child of the sender's span, and
//! sends the new span's context with its own requests. If the start and end times of a step are known only afterwards,
//! the caller creates a [`FinishedSpan`] directly. Protocol cores know nothing about traces. Event loops and effect
//! runners store the contexts alongside the requests.
//!
//! # Sampling
//! A span inherits the sampling decision of its parent. If a client's request has no parent, a new trace starts with
//! the configured probability (`telemetry.trace_ratio`). Between services, a request without a context is not recorded.
//!
//! Each process has one recorder. Without a recorder, the process passes contexts on and records nothing.
//!
//! `tracestate` and baggage are not supported. Nothing needs them, and their length is not limited.

mod recorder;
mod span;

pub use recorder::{Recorder, Sink};
pub use span::{FinishedSpan, Span, SpanError, SpanSide, Value};

use fulcrum_types::TraceContext;
use std::sync::OnceLock;

static RECORDER: OnceLock<Recorder> = OnceLock::new();

/// Starts recording in this process. Call it at most once.
///
/// # Errors
/// If a recorder is already installed.
pub fn install(recorder: Recorder) -> Result<(), AlreadyInstalled> {
    RECORDER.set(recorder).map_err(|_| AlreadyInstalled)
}

/// Error for a second recorder in the same process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this process already has a trace recorder")]
pub struct AlreadyInstalled;

/// Opens a span for a client's request. Without a parent, it can start a new trace.
#[must_use]
pub fn begin(kind: SpanSide, name: &'static str, parent: Option<TraceContext>) -> Span {
    match (parent, RECORDER.get()) {
        (Some(parent), _) => follow(kind, name, Some(parent)),
        (None, Some(recorder)) => recorder.root(kind, name),
        (None, None) => Span::none(),
    }
}

/// Opens a child span of `parent` if `parent` is sampled. Otherwise returns an empty span.
#[must_use]
pub fn follow(kind: SpanSide, name: &'static str, parent: Option<TraceContext>) -> Span {
    match (parent.and_then(TraceContext::if_sampled), RECORDER.get()) {
        (None, _) => Span::none(),
        (Some(parent), Some(recorder)) => recorder.child(kind, name, parent),
        (Some(parent), None) => Span::forwarding(parent),
    }
}

/// Starts a new trace regardless of the sampling ratio. Returns an empty span if this process has no recorder.
#[must_use]
pub fn wanted(kind: SpanSide, name: &'static str) -> Span {
    match RECORDER.get() {
        Some(recorder) => recorder.always_root(kind, name),
        None => Span::none(),
    }
}

/// Reserves the context for a child span of `parent`. The caller creates its [`FinishedSpan`] once the start and end
/// times are known. Returns `None` if this process has no recorder.
#[must_use]
pub fn reserve(parent: TraceContext) -> Option<TraceContext> {
    RECORDER.get().map(|recorder| recorder.reserve(parent))
}

/// Records a span whose start and end times are already known.
pub fn record(record: FinishedSpan) {
    if let Some(recorder) = RECORDER.get() {
        recorder.record(record);
    }
}

#[cfg(test)]
mod tests;

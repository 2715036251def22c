//! The spans of traced requests. They are spans of `tracing`, and exist only for sampled requests.
//!
//! A [`TraceContext`] is sent in the `traceparent` header of a single call, or with each operation in a stream. The
//! receiver opens a [`Span`] as a child of the sender's span, and sends the new span's context with its own requests.
//! Parents are always explicit, because one task serves the requests of many traces.
//!
//! An unsampled request costs one check of an empty `Option`: no span, no allocation and no bytes on the wire. A
//! process without a [`Bridge`] records nothing, and passes the contexts on.
//!
//! `tracestate` and baggage are not supported. Nothing needs them, and their length is not limited.

use crate::wire::status;
use fulcrum_types::{RequestError, TraceContext};
use std::borrow::Cow;
use std::sync::OnceLock;
use tonic::Code;
use tracing::field::Empty;

/// The `tracing` target of all spans and their events. It separates them from log lines.
pub const TARGET: &str = "fulcrum::span";

/// The names of gRPC's status codes, by their numbers.
const STATUS_NAMES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

static BRIDGE: OnceLock<&'static dyn Bridge> = OnceLock::new();

/// Connects the spans of `tracing` with trace contexts. `fulcrum-server` implements it with `tracing-opentelemetry`,
/// so that the client package does not depend on OpenTelemetry.
pub trait Bridge: Sync {
    /// Sets the parent of a span. It has no effect after [`Self::context`] was called for that span.
    fn set_parent(&self, span: &tracing::Span, parent: TraceContext, is_remote: bool);

    /// Returns the context of a span, or `None` if the span is not exported.
    fn context(&self, span: &tracing::Span) -> Option<TraceContext>;
}

/// Starts recording spans in this process. Further calls have no effect.
pub fn install(bridge: &'static dyn Bridge) {
    BRIDGE.get_or_init(|| bridge);
}

/// Opens a child span of `parent` if `parent` is sampled. Otherwise returns an empty span.
#[inline]
#[must_use]
pub fn follow(side: SpanSide, name: &'static str, parent: Option<TraceContext>) -> Span {
    match parent {
        Some(parent) if parent.sampled => Span::open(side, name, Some(parent)),
        _ => Span::none(),
    }
}

/// Starts a new trace. The span has no context if this process records nothing.
#[must_use]
pub fn root(side: SpanSide, name: &'static str) -> Span {
    Span::open(side, name, None)
}

/// Side of a call that a span describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanSide {
    /// The caller.
    Client,
    /// The server.
    Server,
    /// Work within one process, not a call.
    Internal,
}

/// The error that a span ended with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpanError {
    /// Error code.
    pub code: &'static str,
    /// Error message.
    pub reason: String,
}

/// An open span, or an empty one for a request that is not traced. A span that is dropped before its end counts as
/// cancelled. A span with a name of the form `SERVICE/METHOD` describes a gRPC call.
#[derive(Debug, Default)]
pub struct Span(Option<Box<OpenSpan>>);

#[derive(Debug)]
struct OpenSpan {
    /// Disabled if this process records nothing.
    inner: tracing::Span,
    parent: Option<TraceContext>,
    /// Whether the span describes a gRPC call, and so ends with a status code.
    is_rpc: bool,
}

impl Span {
    /// An empty span.
    #[must_use]
    pub const fn none() -> Self {
        Self(None)
    }

    fn open(side: SpanSide, name: &'static str, parent: Option<TraceContext>) -> Self {
        let Some(bridge) = BRIDGE.get() else {
            return Self(Some(Box::new(OpenSpan { inner: tracing::Span::none(), parent, is_rpc: false })));
        };

        let kind = match side {
            SpanSide::Client => "client",
            SpanSide::Server => "server",
            SpanSide::Internal => "internal",
        };
        let inner = tracing::info_span!(
            target: TARGET,
            parent: None,
            "span",
            otel.name = name,
            otel.kind = kind,
            otel.status_description = Empty,
            fulcrum.outcome = Empty,
            "error.type" = Empty,
            rpc.system.name = Empty,
            rpc.method = Empty,
            rpc.status_code = Empty,
        );
        if let Some(parent) = parent {
            bridge.set_parent(&inner, parent, side == SpanSide::Server);
        }

        let mut span = Self(Some(Box::new(OpenSpan { inner, parent, is_rpc: false })));
        if name.contains('/') {
            span.set_rpc(name);
        }
        span
    }

    /// Marks the span as a call of `SERVICE/METHOD`. The attributes follow OpenTelemetry's conventions 1.45.
    pub fn set_rpc(&mut self, method: &'static str) {
        if let Some(open) = &mut self.0 {
            open.is_rpc = true;
            open.inner.record("rpc.system.name", "grpc").record("rpc.method", method);
        }
    }

    /// Context for requests that are sent on behalf of this span.
    #[inline]
    #[must_use]
    pub fn context(&self) -> Option<TraceContext> {
        let open = self.0.as_ref()?;
        BRIDGE.get().and_then(|bridge| bridge.context(&open.inner)).or(open.parent)
    }

    /// The span of `tracing`, if this span is recorded.
    #[inline]
    #[must_use]
    pub fn recorded(&self) -> Option<&tracing::Span> {
        self.0.as_ref().map(|open| &open.inner).filter(|inner| !inner.is_disabled())
    }

    /// Adds an event with the current time.
    pub fn event(&mut self, describe: impl FnOnce() -> Cow<'static, str>) {
        if let Some(open) = &self.0 {
            open.event(&describe());
        }
    }

    /// Ends the span, with an error if `error` is set.
    #[inline]
    pub fn end(mut self, error: Option<&RequestError>) {
        let Some(open) = self.0.take() else { return };
        match error {
            Some(error) => open.fail(error.code(), &error.to_string(), status::code(error)),
            None => open.end_now("ok", Code::Ok),
        }
    }

    /// Ends the span with an error that is not a [`RequestError`]. A call then has received no response.
    pub fn end_with_error(mut self, error: SpanError) {
        if let Some(open) = self.0.take() {
            open.fail(error.code, &error.reason, Code::Unavailable);
        }
    }

    /// Ends the span at the time of its last event, or now if it has none.
    pub fn end_at_last_event(mut self) {
        if let Some(open) = self.0.take() {
            open.inner.record("fulcrum.outcome", "ok");
        }
    }

    /// Drops a child span without exporting it. A span whose context was read is exported anyway, because it may have
    /// children.
    pub fn discard(mut self) {
        if let Some(open) = self.0.take()
            && let (Some(bridge), Some(parent)) = (BRIDGE.get(), open.parent)
        {
            bridge.set_parent(&open.inner, TraceContext { sampled: false, ..parent }, false);
        }
    }
}

impl Drop for Span {
    #[inline]
    fn drop(&mut self) {
        if let Some(open) = &self.0 {
            open.end_now("cancelled", Code::Cancelled);
        }
    }
}

// For `tracing-opentelemetry`, a span that was entered ends at its last exit.
impl OpenSpan {
    fn event(&self, text: &str) {
        if !self.inner.is_disabled() {
            self.inner.in_scope(|| tracing::info!(target: TARGET, "{text}"));
        }
    }

    fn end_now(&self, outcome: &'static str, status: Code) {
        let _entered = self.inner.enter();
        self.inner.record("fulcrum.outcome", outcome);
        if self.is_rpc {
            self.inner.record("rpc.status_code", STATUS_NAMES[status as usize]);
        }
    }

    fn fail(&self, code: &'static str, reason: &str, status: Code) {
        self.inner.record("error.type", code).record("otel.status_description", reason);
        self.end_now(code, status);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No test of this crate installs a bridge. `fulcrum-server` tests the recorded spans.
    #[test]
    fn without_a_bridge_only_sampled_contexts_are_forwarded() {
        let sampled = TraceContext { trace: 5, span: 6, sampled: true };
        let forwarding = follow(SpanSide::Server, "forwarding", Some(sampled));
        assert_eq!(forwarding.context(), Some(sampled));
        assert!(forwarding.recorded().is_none());
        assert_eq!(root(SpanSide::Client, "root").context(), None);

        let unsampled = TraceContext { sampled: false, ..sampled };
        for parent in [Some(unsampled), None] {
            assert!(follow(SpanSide::Server, "empty", parent).0.is_none(), "an unsampled span must not allocate");
        }
    }
}

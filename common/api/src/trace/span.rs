//! Open spans, which still collect data, and the records of completed spans.

use super::{Recorder, follow};
use fulcrum_os::clock::Anchor;
use fulcrum_types::{RequestError, TraceContext};
use std::borrow::Cow;
use std::time::SystemTime;

/// The attribute that says how a span has ended: `ok`, `cancelled` or an error code.
const OUTCOME: &str = "fulcrum.outcome";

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

/// Value of an attribute. Attribute names follow OpenTelemetry or begin with `fulcrum.`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// Text.
    Text(Cow<'static, str>),
    /// A number.
    Number(u64),
}

impl From<&'static str> for Value {
    fn from(text: &'static str) -> Self {
        Value::Text(text.into())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Value::Text(text.into())
    }
}

impl From<u64> for Value {
    fn from(number: u64) -> Self {
        Value::Number(number)
    }
}

/// The error that a span ended with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpanError {
    /// Error code.
    pub code: &'static str,
    /// Error message.
    pub reason: String,
}

impl From<&RequestError> for SpanError {
    fn from(error: &RequestError) -> Self {
        Self { code: error.code(), reason: error.to_string() }
    }
}

/// A completed span.
#[derive(Clone, Debug, PartialEq)]
pub struct FinishedSpan {
    /// Context of the span itself.
    pub context: TraceContext,
    /// Id of the parent span. `None` for the first span of a trace.
    pub parent: Option<u64>,
    /// Short constant name of the operation.
    pub name: &'static str,
    /// Side of the call.
    pub kind: SpanSide,
    /// Start time.
    pub start: SystemTime,
    /// End time.
    pub end: SystemTime,
    /// Attributes.
    pub attributes: Vec<(&'static str, Value)>,
    /// Events with their times.
    pub events: Vec<(SystemTime, Cow<'static, str>)>,
    /// The error, if the operation failed.
    pub failed: Option<SpanError>,
}

/// An open span, or an empty one for a request that is not traced. All methods of an empty span cost almost nothing.
/// The span completes with [`Span::end`] or [`Span::end_with_error`]. A span that is dropped without either counts as
/// cancelled.
#[derive(Debug, Default)]
pub struct Span(Option<Box<SpanState>>);

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "the enum is always boxed, and the small variant is rare")]
enum SpanState {
    Open(ActiveSpan),
    /// This process has no recorder. The context is only forwarded to other processes.
    Forwarding(TraceContext),
}

#[derive(Debug)]
struct ActiveSpan {
    recorder: Recorder,
    /// Keeps the times of the span consistent if the wall clock jumps.
    anchor: Anchor,
    record: FinishedSpan,
    has_ended: bool,
}

impl Span {
    /// An empty span.
    #[must_use]
    pub const fn none() -> Self {
        Self(None)
    }

    pub(super) fn forwarding(parent: TraceContext) -> Self {
        Self(Some(Box::new(SpanState::Forwarding(parent))))
    }

    pub(super) fn open(
        recorder: Recorder,
        context: TraceContext,
        parent: Option<u64>,
        kind: SpanSide,
        name: &'static str,
    ) -> Self {
        let anchor = Anchor::now();
        let start = anchor.wall();
        let record = FinishedSpan {
            context,
            parent,
            name,
            kind,
            start,
            end: start,
            attributes: Vec::new(),
            events: Vec::new(),
            failed: None,
        };
        Self(Some(Box::new(SpanState::Open(ActiveSpan { recorder, anchor, record, has_ended: false }))))
    }

    /// Context for requests that are sent on behalf of this span.
    #[must_use]
    pub fn context(&self) -> Option<TraceContext> {
        self.0.as_deref().map(|state| match state {
            SpanState::Open(open) => open.record.context,
            SpanState::Forwarding(parent) => *parent,
        })
    }

    /// Opens a child span.
    #[must_use]
    pub fn child(&self, kind: SpanSide, name: &'static str) -> Self {
        match self.0 {
            Some(_) => follow(kind, name, self.context()),
            None => Self::none(),
        }
    }

    /// Whether the span's data is recorded.
    #[must_use]
    pub fn is_recorded(&self) -> bool {
        matches!(self.0.as_deref(), Some(SpanState::Open(_)))
    }

    fn recorded(&mut self) -> Option<&mut ActiveSpan> {
        match self.0.as_deref_mut() {
            Some(SpanState::Open(open)) => Some(open),
            _ => None,
        }
    }

    /// Sets the attributes of a gRPC call.
    pub fn set_rpc(&mut self, service: &'static str, method: &'static str) {
        self.set("rpc.system", "grpc");
        self.set("rpc.service", service);
        self.set("rpc.method", method);
    }

    /// Sets an attribute. If the value is expensive to create, check [`Span::is_recorded`] first.
    pub fn set(&mut self, name: &'static str, value: impl Into<Value>) {
        if let Some(open) = self.recorded() {
            open.record.attributes.push((name, value.into()));
        }
    }

    /// Adds an event with the current time.
    pub fn event(&mut self, describe: impl FnOnce() -> Cow<'static, str>) {
        if let Some(open) = self.recorded() {
            let at = open.anchor.later();
            open.record.events.push((at, describe()));
        }
    }

    /// Completes the span, with an error if `error` is set.
    pub fn end(mut self, error: Option<&RequestError>) {
        if let Some(open) = self.recorded() {
            open.has_ended = true;
            open.record.failed = error.map(Into::into);
            let outcome = error.map_or("ok", RequestError::code);
            open.record.attributes.push((OUTCOME, outcome.into()));
        }
    }

    /// Completes the span with an error that is not a [`RequestError`].
    pub fn end_with_error(mut self, failed: SpanError) {
        if let Some(open) = self.recorded() {
            open.has_ended = true;
            open.record.attributes.push((OUTCOME, failed.code.into()));
            open.record.failed = Some(failed);
        }
    }
}

/// Passes the span to the recorder. [`Span::end`] only stores the outcome, and then drops the span.
impl Drop for Span {
    fn drop(&mut self) {
        let Some(SpanState::Open(mut open)) = self.0.take().map(|state| *state) else {
            return;
        };

        if !open.has_ended {
            open.record.attributes.push((OUTCOME, "cancelled".into()));
        }
        open.record.end = open.anchor.later();
        open.recorder.record(open.record);
    }
}

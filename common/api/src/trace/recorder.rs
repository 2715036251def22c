//! Assigns span ids, decides which requests start a trace, and passes completed spans to the exporter.

use super::{FinishedSpan, Span, SpanSide};
use fulcrum_os::entropy::random_u64;
use fulcrum_types::TraceContext;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Receives completed spans. Must not block, because event loops call it.
pub trait Sink: Send + Sync + 'static {
    /// Accepts a span or drops it.
    fn take(&self, record: FinishedSpan);
}

/// Records spans. Clones share the same state.
#[derive(Clone)]
pub struct Recorder(Arc<RecorderInner>);

struct RecorderInner {
    sink: Box<dyn Sink>,
    /// A request starts a new trace if its random number is below this value.
    threshold: u64,
    id_counter: AtomicU64,
}

impl Recorder {
    /// Creates a recorder. `ratio` is the sampling probability, from 0 to 1, for requests that have no parent span.
    #[must_use]
    pub fn new(sink: impl Sink, ratio: f64) -> Self {
        // Casts from floats saturate, so a ratio of 1 selects every request.
        let threshold = (ratio * u64::MAX as f64) as u64;
        Self(Arc::new(RecorderInner { sink: Box::new(sink), threshold, id_counter: AtomicU64::new(random_u64()) }))
    }

    /// Starts a trace for the configured fraction of calls. Otherwise returns an empty span.
    #[must_use]
    pub fn root(&self, kind: SpanSide, name: &'static str) -> Span {
        let is_sampled = match self.0.threshold {
            0 => false,
            u64::MAX => true,
            threshold => self.next_id() < threshold,
        };
        if is_sampled { self.always_root(kind, name) } else { Span::none() }
    }

    /// Always starts a trace.
    #[must_use]
    pub fn always_root(&self, kind: SpanSide, name: &'static str) -> Span {
        let trace = u128::from(self.next_id()) << 64 | u128::from(self.next_id());
        let context = TraceContext { trace, span: self.next_id(), sampled: true };
        Span::open(self.clone(), context, None, kind, name)
    }

    /// Opens a child span of `parent`.
    #[must_use]
    pub fn child(&self, kind: SpanSide, name: &'static str, parent: TraceContext) -> Span {
        Span::open(self.clone(), self.reserve(parent), Some(parent.span), kind, name)
    }

    /// Reserves the context for a child span of `parent`. The caller records that span later.
    #[must_use]
    pub fn reserve(&self, parent: TraceContext) -> TraceContext {
        TraceContext { span: self.next_id(), ..parent }
    }

    /// Passes a completed span to the exporter.
    pub fn record(&self, record: FinishedSpan) {
        self.0.sink.take(record);
    }

    /// Generates a unique, nonzero id. Ids need not be unpredictable, so this function hashes a counter that starts at
    /// a random value (SplitMix64).
    fn next_id(&self) -> u64 {
        loop {
            let id = self.0.id_counter.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
            let id = (id ^ (id >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let id = (id ^ (id >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            let id = id ^ (id >> 31);
            if id != 0 {
                return id;
            }
        }
    }
}

impl std::fmt::Debug for Recorder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recorder").finish_non_exhaustive()
    }
}

//! Traces of transactions: one span for each client request, with a child span for each call to a group.
//!
//! The core does not know about traces, so this module finds the parent span of each call. For reads and lookups, it
//! uses the request id in the call. For all other calls, it uses the transaction id. The transaction id also works for
//! calls that are sent after the client's response, such as `Resolve`.

use crate::event::ClientOperation;
use foldhash::fast::FixedState;
use fulcrum_api::trace::{self, Span, SpanSide};
use fulcrum_server::telemetry::SpanAttributes;
use fulcrum_two_phase::{Reply, RequestId};
use fulcrum_types::{Mono, Participant, RequestError, TraceContext, TransactionId, TransactionOperation};
use std::collections::HashMap;
use std::time::Duration;

/// Maximum number of traced transactions. Further transactions run without a trace.
const TRACED_MAX: usize = 1024;
/// How long the calls of a transaction are still traced after the response to the client.
const TRACE_AFTER_RESPONSE: Duration = Duration::from_secs(5);

struct TracedTransaction {
    context: Option<TraceContext>,
    /// The first tick after the end of `request`.
    ended: Option<Mono>,
    /// The latest request of the transaction.
    request: RequestId,
}

/// The open spans of one event loop.
#[derive(Default)]
pub(crate) struct Traces {
    spans: HashMap<RequestId, Span, FixedState>,
    transactions: HashMap<TransactionId, TracedTransaction, FixedState>,
}

impl Traces {
    /// Starts the span of a client's request.
    pub(crate) fn begin_request(&mut self, request: RequestId, operation: &ClientOperation, parent: TraceContext) {
        if self.transactions.len() >= TRACED_MAX {
            return;
        }

        let (name, id) = match operation {
            ClientOperation::Commit(plan) => ("commit", plan.id),
            ClientOperation::Read { id, .. } => ("read", *id),
            ClientOperation::LookUp { id, .. } => ("look_up", *id),
        };
        let span = trace::follow(SpanSide::Internal, name, Some(parent));
        if span.recorded().is_some() {
            span.set("fulcrum.transaction", id.to_string());
        }

        // The entry outlives the span, because calls can follow the response.
        let traced = TracedTransaction { context: span.context(), ended: None, request };
        self.transactions.insert(id, traced);
        self.spans.insert(request, span);
    }

    /// Ends the span of a request when the client receives its response.
    pub(crate) fn end_request(&mut self, request: RequestId, result: &Result<Reply, RequestError>) {
        if self.spans.is_empty() {
            return;
        }
        let Some(span) = self.spans.remove(&request) else {
            return;
        };

        if let Ok(Reply::Committed { parts, rounds, .. }) = result {
            span.set_number("fulcrum.participants", parts.len() as u64);
            span.set_number("fulcrum.rounds", u64::from(*rounds));
        }
        span.end(result.as_ref().err());
    }

    /// Drops the span of a request after its client stopped waiting.
    pub(crate) fn cancel_request(&mut self, request: RequestId) {
        self.spans.remove(&request);
    }

    /// Returns the span of the latest request of a transaction, if that is traced.
    pub(crate) fn context_of(&self, id: TransactionId) -> Option<TraceContext> {
        self.transactions.get(&id)?.context
    }

    /// Starts the span of a call to a group. `request` is set if the call belongs to one request only.
    pub(crate) fn begin_call(
        &self,
        to: Participant,
        operation: &TransactionOperation,
        request: Option<RequestId>,
    ) -> Span {
        if self.transactions.is_empty() {
            return Span::none();
        }
        let parent = match request {
            Some(request) => self.spans.get(&request).and_then(Span::context),
            None => self.transaction_of(operation).and_then(|id| self.context_of(id)),
        };

        let mut span = trace::follow(SpanSide::Client, operation.name(), parent);
        span.set_rpc("fulcrum.internal.v1.Shard/Exchange");
        span.set_number("fulcrum.group", to.group.number());
        span
    }

    /// Returns the transaction that a call is about. For a batch, this is the first traced transaction in it.
    fn transaction_of(&self, operation: &TransactionOperation) -> Option<TransactionId> {
        use TransactionOperation as Op;
        let traced = |id: &TransactionId| self.transactions.contains_key(id);
        match operation {
            Op::Transact(request) => Some(request.id),
            Op::Prepare(request) => Some(request.id),
            Op::Close(close) => Some(close.id),
            Op::Resolve(resolutions) => resolutions.iter().map(|resolution| resolution.id).find(traced),
            Op::Forget(ids) => ids.iter().copied().find(traced),
            Op::Read { .. }
            | Op::Validate { .. }
            | Op::LookUp(_)
            | Op::LookUpBySlot { .. }
            | Op::Heartbeat(_)
            | Op::List { .. } => None,
        }
    }

    /// Drops the trace state of a transaction 5 s after the end of its latest request.
    pub(crate) fn expire(&mut self, now: Mono) {
        self.transactions.retain(|_, traced| {
            self.spans.contains_key(&traced.request)
                || now.since(*traced.ended.get_or_insert(now)) < TRACE_AFTER_RESPONSE
        });
    }
}

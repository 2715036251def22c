//! Starts the operations of one pipeline message, and passes their results to the pipeline's outbox.
//!
//! Most gets and writes go through the [`Coalescer`]. An operation is sent alone if it is invalid, if its trace is
//! recorded, or if it must wait for a newer cluster map. A batch or a scan runs in a task of its own.
//!
//! Each operation has an `id`, and gets one response with that id unless the stream ends. *Coalescing* joins the gets,
//! or the writes, for one group into one request. If such a request fails for a reason that may concern only some of
//! its operations, these are resent alone.

use super::Pipeline;
use super::coalesce::{CoalescedRequest, Coalescer, PipelinedCall, Recipient, split};
use super::outbox::may_resend;
use crate::calls::{read_map_version, session_map_version};
use crate::cuts::names_snapshot;
use crate::dispatch::key_issuer::IdempotencyKeyGuard;
use crate::dispatch::{RoutedRequest, find_keyspace};
use crate::kv::counting::{CallCounter, CallKind, Counted};
use crate::kv::scan::ScanCall;
use crate::kv::{batch, locks};
use fulcrum_api::trace::Span;
use fulcrum_api::wire::kv::SingleKeyWrite;
use fulcrum_api::wire::shard::Reply;
use fulcrum_api::wire::v1::pipeline_answer::Answer;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_api::wire::{self, timeout, v1};
use fulcrum_cluster::key::validate_key;
use fulcrum_routing::{ReadConsistency, RoutingView};
use fulcrum_server::call;
use fulcrum_server::metrics::CallProgress;
use fulcrum_server::pools::Account;
use fulcrum_server::telemetry::SpanAttributes;
use fulcrum_types::{Answer as GroupAnswer, MapVersion, RequestError, TraceContext};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The operations of one message. They share one view of the cluster and one reading of the clock.
pub(super) struct Submission<'a> {
    pipeline: &'a Arc<Pipeline>,
    view: &'a RoutingView,
    now: Instant,
    coalescer: Coalescer<'a>,
}

impl<'a> Submission<'a> {
    pub(super) fn new(pipeline: &'a Arc<Pipeline>, view: &'a RoutingView) -> Self {
        let coalescer = Coalescer::new(&pipeline.dispatch.key_issuer);
        Self { pipeline, view, now: Instant::now(), coalescer }
    }

    /// Starts an operation, or buffers it until [`Self::finish`]. After an error, the caller must respond.
    pub(super) fn add(&mut self, operation: v1::PipelineOp) -> Result<(), RequestError> {
        let Some(op) = operation.op else {
            let reason =
                "an operation in the pipeline lacks its op field, or its lists are too long; it was not applied";
            return Err(RequestError::Invalid { reason: reason.into() });
        };
        let call =
            PipelinedCall { id: operation.id, progress: CallProgress::of(operation.history.as_deref(), self.now) };
        let until = self.deadline(operation.deadline_ms);
        let span = begin_span(&op, wire::trace::from_wire(&operation.trace));

        if self.view.map.version() < required_map_version(&op) {
            self.send_with_newer_map(call, op, until, span);
            return Ok(());
        }

        match op {
            // A coalesced request would have a single span for all its operations.
            _ if span.context().is_some() => self.send_alone(call, op, until, span),
            // An invalid key would fail the whole coalesced request.
            Op::Get(get) if validate_key(&get.key).is_ok() && !names_snapshot(get.options.as_ref()) => {
                self.add_get(call, get, until)?
            }
            Op::Put(put) => self.add_write(call, put.try_into()?, until)?,
            Op::Delete(delete) => self.add_write(call, delete.try_into()?, until)?,
            Op::Increment(increment) => self.add_write(call, increment.try_into()?, until)?,
            Op::Append(append) => self.add_write(call, append.try_into()?, until)?,
            Op::WriteLock(write) => {
                self.add_write(call, locks::decode_write(&self.pipeline.dispatch, self.view, write)?, until)?
            }
            Op::Get(_) | Op::BatchGet(_) | Op::BatchWrite(_) | Op::Scan(_) => self.send_alone(call, op, until, span),
        }
        Ok(())
    }

    /// Sends the operations that are still buffered.
    pub(super) fn finish(mut self) {
        let remainder = self.coalescer.flush();
        for coalesced in remainder.concurrent {
            self.send_coalesced(coalesced);
        }
        for writes in remainder.sequences {
            self.send_sequentially(writes);
        }
    }

    /// Returns the deadline of an operation. A `deadline_ms` of 0 selects the default.
    fn deadline(&self, deadline_ms: u32) -> Instant {
        if deadline_ms == 0 {
            return self.now + self.pipeline.default_deadline;
        }
        let asked = Duration::from_millis(round_deadline(deadline_ms).into());
        self.now + timeout::in_time(asked).min(timeout::LONGEST_DEADLINE)
    }

    fn add_get(&mut self, call: PipelinedCall, get: v1::GetRequest, until: Instant) -> Result<(), RequestError> {
        let keyspace = find_keyspace(self.view, &get.keyspace)?;
        let consistency = ReadConsistency::decode(keyspace, get.options)?;
        if let Some(full) = self.coalescer.add_get(call, keyspace, get.key, consistency, until) {
            self.send_coalesced(full);
        }
        Ok(())
    }

    fn add_write(&mut self, call: PipelinedCall, write: SingleKeyWrite, until: Instant) -> Result<(), RequestError> {
        let keyspace = find_keyspace(self.view, &write.keyspace)?;
        write.op.mutation.check_version(self.view.map.cluster_version)?;
        if write.check(keyspace).is_err() {
            // `Dispatch` rejects and counts the write, without an effect on other operations.
            self.send_request(call, RoutedRequest::decoded_write(keyspace, write, until), Span::none(), ());
        } else if self.view.is_splitting(keyspace, self.now) {
            self.coalescer.defer_write(call, keyspace, write, until);
        } else if let Some(earlier) = self.coalescer.add_write(call, keyspace, write, until) {
            self.send_coalesced(earlier);
        }
        Ok(())
    }

    /// Sends buffered operations as one request. A buffer with a single operation becomes an ordinary request.
    fn send_coalesced(&self, coalesced: CoalescedRequest) {
        let CoalescedRequest { mut request, mut recipients, key_guards, .. } = coalesced;
        if let [only] = &mut recipients[..] {
            request.session = only.session.take().map(Arc::new);
            return self.send_request(only.call, request, Span::none(), key_guards);
        }

        let pipeline = self.pipeline.clone();
        self.pipeline.dispatch.submit(self.view, self.now, request, None, move |request, result| {
            let to_resend = if request.must_split(&result) {
                (0..recipients.len()).collect()
            } else {
                count_coalesced(&pipeline, &request, &recipients, &result);
                pipeline.outbox.deliver_coalesced(&recipients, result)
            };

            if !to_resend.is_empty() {
                let view = pipeline.dispatch.table.view();
                Submission::new(&pipeline, &view).resend(split(request, recipients), &to_resend, key_guards);
            }
        });
    }

    /// Resends the `parts` of a coalesced request at `positions`, each to the current owner of its slot.
    fn resend(
        &self,
        parts: Vec<(PipelinedCall, RoutedRequest)>,
        positions: &[usize],
        key_guards: Vec<IdempotencyKeyGuard>,
    ) {
        // Keep all router-issued idempotency keys in flight until the last operation completes. Otherwise the low-water
        // mark could advance, and a group could drop an outcome that a retry needs.
        let key_guards = Arc::new(key_guards);
        for (position, (call, mut request)) in parts.into_iter().enumerate() {
            if positions.contains(&position) {
                request.follow_slot(self.view);
                self.send_request(call, request, Span::none(), key_guards.clone());
            }
        }
    }

    /// Sends writes of one key, each after the previous one has completed. Retries of concurrent writes could overtake
    /// each other during a split.
    fn send_sequentially(&self, writes: Vec<CoalescedRequest>) {
        let pipeline = self.pipeline.clone();
        Account::current().spawn(async move {
            for mut write in writes {
                let recipient = write.recipients.remove(0);
                write.request.session = recipient.session.map(Arc::new);
                let view = pipeline.dispatch.table.view();
                write.request.follow_slot(&view);

                let (in_flight, completed) = oneshot::channel::<()>();
                Submission::new(&pipeline, &view).send_request(recipient.call, write.request, Span::none(), in_flight);
                // The request drops the sender when it completes.
                let _ = completed.await;
            }
        });
    }

    /// Waits for the cluster map version that the operation's session has seen, then submits the operation. Drops the
    /// operation if the stream ends first.
    fn send_with_newer_map(&self, call: PipelinedCall, op: Op, until: Instant, span: Span) {
        let pipeline = self.pipeline.clone();
        Account::current().spawn(async move {
            let catch_up = pipeline.dispatch.catch_up(required_map_version(&op), until);
            match pipeline.ended.run_until_cancelled(catch_up).await {
                None => {}
                Some(Ok(())) => {
                    let view = pipeline.dispatch.table.view();
                    Submission::new(&pipeline, &view).send_alone(call, op, until, span);
                }
                Some(Err(error)) => Responder::new(&pipeline, call, &op, span).respond(Err(error)),
            }
        });
    }

    /// Starts an operation without coalescing it.
    fn send_alone(&self, call: PipelinedCall, op: Op, until: Instant, span: Span) {
        let request = match op {
            Op::Get(get) if names_snapshot(get.options.as_ref()) => {
                return self.spawn_snapshot_get(call, get, until, span);
            }
            Op::Get(get) => RoutedRequest::get(self.view, get, until),
            Op::Put(put) => RoutedRequest::single_write(self.view, put, until),
            Op::Delete(delete) => RoutedRequest::single_write(self.view, delete, until),
            Op::Increment(increment) => RoutedRequest::single_write(self.view, increment, until),
            Op::Append(append) => RoutedRequest::single_write(self.view, append, until),
            Op::WriteLock(write) => locks::route_write(&self.pipeline.dispatch, self.view, write, until),
            Op::BatchGet(request) => return self.spawn_batch_get(call, request, until, span),
            Op::BatchWrite(request) => return self.spawn_batch_write(call, request, until, span),
            Op::Scan(request) => return self.spawn_first_page(call, request, until, span),
        };

        match request {
            Ok(request) => self.send_request(call, request, span, ()),
            Err(error) => {
                span.end(Some(&error));
                self.pipeline.outbox.reject(call.id, &error);
            }
        }
    }

    /// Sends the request of one get or write. It drops `guards` when it has completed, such as those of the
    /// idempotency keys that the router has issued.
    fn send_request(&self, call: PipelinedCall, request: RoutedRequest, span: Span, guards: impl Send + 'static) {
        let pipeline = self.pipeline.clone();
        self.pipeline.dispatch.submit(self.view, self.now, request, span.context(), move |request, result| {
            drop(guards);
            let metrics = pipeline.dispatch.metrics.calls();
            CallKind::of(&request).record(metrics, call.progress, 1, result.as_ref().err());
            span.end(result.as_ref().err());
            pipeline.outbox.deliver(call, result);
        });
    }

    fn spawn_snapshot_get(&self, call: PipelinedCall, request: v1::GetRequest, until: Instant, span: Span) {
        let dispatch = self.pipeline.dispatch.clone();
        let trace = span.context();
        let responder = Responder::new(self.pipeline, call, &request, span);
        responder.spawn(async move { batch::get_at_snapshot(&dispatch, request, until, trace).await.map(Answer::Get) });
    }

    /// The batch has its own account, because it keeps the values of some groups while it waits for others.
    fn spawn_batch_get(&self, call: PipelinedCall, request: v1::BatchGetRequest, until: Instant, span: Span) {
        let reads = self.pipeline.reads();
        let trace = span.context();
        let responder = Responder::new(self.pipeline, call, &request, span);
        let work = async move { batch::get(&reads, request, until, trace).await.map(Answer::BatchGet) };
        Account::current().for_nested_call().enter(|| responder.spawn(work));
    }

    fn spawn_batch_write(&self, call: PipelinedCall, request: v1::BatchWriteRequest, until: Instant, span: Span) {
        let dispatch = self.pipeline.dispatch.clone();
        let trace = span.context();
        let responder = Responder::new(self.pipeline, call, &request, span);
        responder.spawn(async move { batch::write(&dispatch, request, until, trace).await.map(Answer::BatchWrite) });
    }

    /// Responds with the first page of a scan. The scan has its own account, because it keeps the rows of some groups
    /// while it waits for others.
    fn spawn_first_page(&self, call: PipelinedCall, request: v1::ScanRequest, until: Instant, span: Span) {
        let trace = span.context();
        let responder = Responder::new(self.pipeline, call, &request, span);
        Account::current().for_nested_call().enter(|| match ScanCall::new(self.pipeline.reads(), request) {
            Ok(mut scan) => responder.spawn(async move { scan.next_page(until, trace).await.map(Answer::Scan) }),
            Err(error) => responder.respond(Err(error)),
        });
    }
}

/// Completes an operation whose response the router assembles itself.
struct Responder {
    pipeline: Arc<Pipeline>,
    id: u64,
    span: Span,
    counter: CallCounter,
}

impl Responder {
    fn new(pipeline: &Arc<Pipeline>, call: PipelinedCall, request: &impl Counted, span: Span) -> Self {
        let counter = CallCounter::begin(&pipeline.dispatch, request, call.progress);
        Self { pipeline: pipeline.clone(), id: call.id, span, counter }
    }

    /// Runs `work` in a new task, and responds with its result. Drops the work if the stream ends first.
    fn spawn(self, work: impl Future<Output = Result<Answer, RequestError>> + Send + 'static) {
        Account::current().spawn(async move {
            if let Some(result) = self.pipeline.ended.run_until_cancelled(work).await {
                self.respond(result);
            }
        });
    }

    fn respond(self, result: Result<Answer, RequestError>) {
        self.counter.end(&result);
        self.span.end(result.as_ref().err());
        match result {
            Ok(answer) => self.pipeline.outbox.answer(self.id, answer),
            Err(error) => self.pipeline.outbox.reject(self.id, &error),
        }
    }
}

/// Counts the calls that the result of a coalesced request completes.
fn count_coalesced(
    pipeline: &Pipeline,
    request: &RoutedRequest,
    recipients: &[Recipient],
    result: &Result<Reply, RequestError>,
) {
    let metrics = pipeline.dispatch.metrics.calls();
    let kind = CallKind::of(request);

    // Writes can fail one by one. Those that the router resends count later.
    if let Ok(GroupAnswer::Written(results)) = result.as_ref().map(|reply| &reply.answer)
        && results.iter().any(Result::is_err)
    {
        for (recipient, result) in recipients.iter().zip(results) {
            if !result.as_ref().is_err_and(may_resend) {
                kind.record(metrics, recipient.call.progress, 1, result.as_ref().err());
            }
        }
        return;
    }

    // All first attempts of a message have the same progress.
    for equal in recipients.chunk_by(|left, right| left.call.progress == right.call.progress) {
        kind.record(metrics, equal[0].call.progress, equal.len() as u64, result.as_ref().err());
    }
}

/// Rounds a deadline down by less than 1/32 of its value, so that more operations can be coalesced. Only operations
/// with equal deadlines are coalesced, and the deadlines in one message often differ by a few milliseconds.
pub(super) fn round_deadline(ms: u32) -> u32 {
    let step = 1 << (ms / 32).checked_ilog2().unwrap_or(0);
    ms - ms % step
}

/// Starts the span of an operation, under the name of the equivalent unary call. The span joins the client's trace. If
/// the client sent no trace context, the span may start a new trace.
fn begin_span(op: &Op, trace: Option<TraceContext>) -> Span {
    let span = call::begin(op.span_name(), trace);
    span.set("db.operation.name", op.name());
    span
}

/// Returns the newest map version that the operation's session has seen.
fn required_map_version(op: &Op) -> MapVersion {
    match op {
        Op::Get(get) => read_map_version(get.options.as_ref()),
        Op::Put(put) => session_map_version(put.session.as_ref()),
        Op::Delete(delete) => session_map_version(delete.session.as_ref()),
        Op::Increment(increment) => session_map_version(increment.session.as_ref()),
        Op::Append(append) => session_map_version(append.session.as_ref()),
        Op::WriteLock(write) => session_map_version(write.session.as_ref()),
        Op::BatchGet(batch) => read_map_version(batch.options.as_ref()),
        Op::BatchWrite(batch) => session_map_version(batch.session.as_ref()),
        Op::Scan(scan) => read_map_version(scan.options.as_ref()),
    }
}

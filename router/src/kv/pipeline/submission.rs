//! Starts the operations of one pipeline message, and passes their results to the pipeline's outbox.
//!
//! Most gets and writes go through the [`Coalescer`]. An operation is sent alone if it is invalid, if its trace is
//! recorded, or if it must wait for a newer cluster map. A batch or a scan runs in a task of its own.
//!
//! Each operation has an `id`, and gets one response with that id unless the stream ends. *Coalescing* joins the gets,
//! or the writes, for one group into one request. If such a request fails for a reason that may concern only some of
//! its operations, these are resent alone.

use super::Pipeline;
use super::coalesce::{CoalescedRequest, Coalescer, split};
use crate::calls::{read_map_version, session_map_version};
use crate::cuts::names_snapshot;
use crate::dispatch::key_issuer::IdempotencyKeyGuard;
use crate::dispatch::{RoutedRequest, find_keyspace};
use crate::kv::scan::Scan;
use crate::kv::{batch, snapshot_gets};
use fulcrum_api::trace::Span;
use fulcrum_api::wire::kv::SingleKeyWrite;
use fulcrum_api::wire::v1::pipeline_answer::Answer;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_api::wire::{self, timeout, v1};
use fulcrum_cluster::key::validate_key;
use fulcrum_routing::{ReadConsistency, RoutingView};
use fulcrum_server::call;
use fulcrum_server::pools::Account;
use fulcrum_server::telemetry::SpanAttributes;
use fulcrum_types::{MapVersion, RequestError, TraceContext};
use std::sync::Arc;
use std::time::Duration;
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
        let id = operation.id;
        let until = self.deadline(operation.deadline_ms);
        let span = begin_span(&op, wire::trace::from_wire(&operation.trace));

        if self.view.map.version() < required_map_version(&op) {
            self.send_with_newer_map(id, op, until, span);
            return Ok(());
        }

        match op {
            // A coalesced request would have a single span for all its operations.
            _ if span.context().is_some() => self.send_alone(id, op, until, span),
            // An invalid key would fail the whole coalesced request.
            Op::Get(get) if validate_key(&get.key).is_ok() && !names_snapshot(get.options.as_ref()) => {
                self.add_get(id, get, until)?
            }
            Op::Put(put) => self.add_write(id, put.try_into()?, until)?,
            Op::Delete(delete) => self.add_write(id, delete.try_into()?, until)?,
            Op::Increment(increment) => self.add_write(id, increment.try_into()?, until)?,
            Op::Get(_) | Op::BatchGet(_) | Op::BatchWrite(_) | Op::Scan(_) => self.send_alone(id, op, until, span),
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

    fn add_get(&mut self, id: u64, get: v1::GetRequest, until: Instant) -> Result<(), RequestError> {
        let keyspace = find_keyspace(self.view, &get.keyspace)?;
        let consistency = ReadConsistency::decode(keyspace, get.options)?;
        if let Some(full) = self.coalescer.add_get(id, keyspace, get.key, consistency, until) {
            self.send_coalesced(full);
        }
        Ok(())
    }

    fn add_write(&mut self, id: u64, write: SingleKeyWrite, until: Instant) -> Result<(), RequestError> {
        let keyspace = find_keyspace(self.view, &write.keyspace)?;
        if write.check(keyspace).is_err() {
            // `Dispatch` rejects and counts the write, without an effect on other operations.
            self.send_request(id, RoutedRequest::decoded_write(keyspace, write, until), Span::none(), ());
        } else if self.view.is_splitting(keyspace, self.now) {
            self.coalescer.defer_write(id, keyspace, write, until);
        } else if let Some(earlier) = self.coalescer.add_write(id, keyspace, write, until) {
            self.send_coalesced(earlier);
        }
        Ok(())
    }

    /// Sends buffered operations as one request. A buffer with a single operation becomes an ordinary request.
    fn send_coalesced(&self, coalesced: CoalescedRequest) {
        let CoalescedRequest { mut request, mut recipients, key_guards, .. } = coalesced;
        if let [only] = &mut recipients[..] {
            request.session = only.session.take().map(Arc::new);
            return self.send_request(only.id, request, Span::none(), key_guards);
        }

        let pipeline = self.pipeline.clone();
        self.pipeline.dispatch.submit(self.view, self.now, request, None, move |request, result| {
            let to_resend = if request.must_split(&result) {
                (0..recipients.len()).collect()
            } else {
                pipeline.outbox.deliver_coalesced(&recipients, result)
            };

            if !to_resend.is_empty() {
                let view = pipeline.dispatch.table.view();
                Submission::new(&pipeline, &view).resend(split(request, recipients), &to_resend, key_guards);
            }
        });
    }

    /// Resends the `parts` of a coalesced request at `positions`, each to the current owner of its slot.
    fn resend(&self, parts: Vec<(u64, RoutedRequest)>, positions: &[usize], key_guards: Vec<IdempotencyKeyGuard>) {
        // Keep all router-issued idempotency keys in flight until the last operation completes. Otherwise the low-water
        // mark could advance, and a group could drop an outcome that a retry needs.
        let key_guards = Arc::new(key_guards);
        for (position, (id, mut request)) in parts.into_iter().enumerate() {
            if positions.contains(&position) {
                request.follow_slot(self.view);
                self.send_request(id, request, Span::none(), key_guards.clone());
            }
        }
    }

    /// Sends writes of one key, each after the previous one has completed. Retries of concurrent writes could overtake
    /// each other during a split.
    fn send_sequentially(&self, writes: Vec<CoalescedRequest>) {
        let pipeline = self.pipeline.clone();
        Account::current().spawn(async move {
            let dispatch = &pipeline.dispatch;
            for mut write in writes {
                let recipient = write.recipients.remove(0);
                write.request.session = recipient.session.map(Arc::new);
                write.request.follow_slot(&dispatch.table.view());
                let result = dispatch.run(write.request, None).await;
                pipeline.outbox.deliver(recipient.id, result);
            }
        });
    }

    /// Waits for the cluster map version that the operation's session has seen, then submits the operation. Drops the
    /// operation if the stream ends first.
    fn send_with_newer_map(&self, id: u64, op: Op, until: Instant, span: Span) {
        let pipeline = self.pipeline.clone();
        Account::current().spawn(async move {
            let catch_up = pipeline.dispatch.catch_up(required_map_version(&op), until);
            match pipeline.ended.run_until_cancelled(catch_up).await {
                None => {}
                Some(Ok(())) => {
                    let view = pipeline.dispatch.table.view();
                    Submission::new(&pipeline, &view).send_alone(id, op, until, span);
                }
                Some(Err(error)) => respond(&pipeline, id, span, Err(error)),
            }
        });
    }

    /// Starts an operation without coalescing it.
    fn send_alone(&self, id: u64, op: Op, until: Instant, span: Span) {
        let request = match op {
            Op::Get(get) if names_snapshot(get.options.as_ref()) => {
                return self.spawn_snapshot_get(id, get, until, span);
            }
            Op::Get(get) => RoutedRequest::get(self.view, get, until),
            Op::Put(put) => RoutedRequest::single_write(self.view, put, until),
            Op::Delete(delete) => RoutedRequest::single_write(self.view, delete, until),
            Op::Increment(increment) => RoutedRequest::single_write(self.view, increment, until),
            Op::BatchGet(request) => return self.spawn_batch_get(id, request, until, span),
            Op::BatchWrite(request) => return self.spawn_batch_write(id, request, until, span),
            Op::Scan(request) => return self.spawn_first_page(id, request, until, span),
        };

        match request {
            Ok(request) => self.send_request(id, request, span, ()),
            Err(error) => respond(self.pipeline, id, span, Err(error)),
        }
    }

    /// Sends the request of one get or write. `key_guards` keeps the idempotency keys that the router has issued in
    /// flight until the request has completed. It is `()` if there are none yet.
    fn send_request(&self, id: u64, request: RoutedRequest, span: Span, key_guards: impl Send + 'static) {
        let pipeline = self.pipeline.clone();
        self.pipeline.dispatch.submit(self.view, self.now, request, span.context(), move |_, result| {
            drop(key_guards);
            span.end(result.as_ref().err());
            pipeline.outbox.deliver(id, result);
        });
    }

    fn spawn_snapshot_get(&self, id: u64, request: v1::GetRequest, until: Instant, span: Span) {
        let pipeline = self.pipeline.clone();
        let trace = span.context();
        let work = async move { snapshot_gets::get(&pipeline.dispatch, request, until, trace).await.map(Answer::Get) };
        self.spawn(id, span, work);
    }

    /// The batch has its own account, because it keeps the values of some groups while it waits for others.
    fn spawn_batch_get(&self, id: u64, request: v1::BatchGetRequest, until: Instant, span: Span) {
        let pipeline = self.pipeline.clone();
        let trace = span.context();
        let work = async move { batch::get(&pipeline.dispatch, request, until, trace).await.map(Answer::BatchGet) };
        Account::current().for_nested_call().enter(|| self.spawn(id, span, work));
    }

    fn spawn_batch_write(&self, id: u64, request: v1::BatchWriteRequest, until: Instant, span: Span) {
        let pipeline = self.pipeline.clone();
        let trace = span.context();
        let work = async move { batch::write(&pipeline.dispatch, request, until, trace).await.map(Answer::BatchWrite) };
        self.spawn(id, span, work);
    }

    /// Responds with the first page of a scan. The scan has its own account, because it keeps the rows of some groups
    /// while it waits for others.
    fn spawn_first_page(&self, id: u64, request: v1::ScanRequest, until: Instant, span: Span) {
        let trace = span.context();
        Account::current().for_nested_call().enter(|| match Scan::new(self.pipeline.dispatch.clone(), request) {
            Ok(mut scan) => self.spawn(id, span, async move { scan.next_page(until, trace).await.map(Answer::Scan) }),
            Err(error) => respond(self.pipeline, id, span, Err(error)),
        });
    }

    /// Runs `work` in a new task, and responds with its result. Drops the work if the stream ends first.
    fn spawn(&self, id: u64, span: Span, work: impl Future<Output = Result<Answer, RequestError>> + Send + 'static) {
        let pipeline = self.pipeline.clone();
        Account::current().spawn(async move {
            if let Some(result) = pipeline.ended.run_until_cancelled(work).await {
                respond(&pipeline, id, span, result);
            }
        });
    }
}

/// Ends the span of an operation, and responds with its result.
fn respond(pipeline: &Pipeline, id: u64, span: Span, result: Result<Answer, RequestError>) {
    span.end(result.as_ref().err());
    match result {
        Ok(answer) => pipeline.outbox.answer(id, answer),
        Err(error) => pipeline.outbox.reject(id, &error),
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
        Op::BatchGet(batch) => read_map_version(batch.options.as_ref()),
        Op::BatchWrite(batch) => session_map_version(batch.session.as_ref()),
        Op::Scan(scan) => read_map_version(scan.options.as_ref()),
    }
}

//! Serves pipelines: streams that carry many small operations. One task serves each stream.
//!
//! The task submits each operation as it arrives. It sends all available responses as one message. The gets and writes
//! in one request message are coalesced (see [`crate::coalesce`]). An operation whose trace is recorded is not
//! coalesced. A batch or a [scan](crate::scan) runs in a task of its own.
//!
//! The task stops reading the stream while too many operations are in flight, while their memory is spent, or while the
//! client does not read its responses.
//!
//! When the router shuts down, the task rejects new operations, answers those in flight and ends the
//! stream. The client then continues on another router.

use crate::batch;
use crate::coalesce::{CoalescedRequest, Coalescer, SingleGet, SingleWrite, split};
use crate::dispatch::Dispatch;
use crate::key_issuer::IdempotencyKeyGuard;
use crate::requests::{self, RoutedRequest};
use crate::scan::Scan;
use crate::service::{KvService, map_read, map_seen, misplaced};
use fulcrum_api::trace::Span;
use fulcrum_api::wire::batch::{BatchBuilder, PassthroughKind, PipelineRequest, PipelineResponse};
use fulcrum_api::wire::kv::SingleKeyWrite;
use fulcrum_api::wire::shard::Reply;
use fulcrum_api::wire::v1::pipeline_answer::Answer;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_api::wire::{self, status, timeout, v1};
use fulcrum_cluster::key::validate_key;
use fulcrum_cluster::limits;
use fulcrum_server::auth::Caller;
use fulcrum_server::auth::needs::Needs;
use fulcrum_server::call;
use fulcrum_server::listener::Batches;
use fulcrum_server::pools::Account;
use fulcrum_server::routing::{ReadConsistency, RoutingView};
use fulcrum_types::{ErrorAction, MapVersion, RequestError, SessionToken, TraceContext};
use futures::StreamExt;
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Maximum number of operations in flight per pipeline. Above this limit, the router stops reading the stream.
const IN_FLIGHT_MAX: usize = 4096;
/// The same limit while the router is crowded. A client that is rejected instead can send again at once, without end.
const IN_FLIGHT_MAX_IF_CROWDED: usize = 64;

/// Responses that wait to be sent to the client.
struct Outbox {
    answers: Mutex<Answers>,
    filled: Notify,
    /// Cancelled when the stream has ended. Responses are no longer needed then.
    gone: CancellationToken,
}

struct Answers {
    batch: BatchBuilder<v1::PipelineAnswer>,
    count: usize,
}

impl Outbox {
    fn new() -> Self {
        Self {
            answers: Mutex::new(Answers { batch: fulcrum_server::pools::response_batches(), count: 0 }),
            filled: Notify::new(),
            gone: CancellationToken::new(),
        }
    }

    fn deliver(&self, id: u64, kind: PassthroughKind, result: Result<Reply, RequestError>) {
        self.fill(1, |batch| match result {
            Ok(Reply::Passthrough { message, .. }) => batch.push_encoded(id, kind, &message),
            Ok(other) => batch.push(&refused(id, &misplaced(&other))),
            Err(error) => batch.push(&refused(id, &error)),
        });
    }

    /// Delivers the result of a coalesced request. Returns the positions of the operations that failed individually, in
    /// order. The caller must resend those operations.
    fn deliver_to_all(&self, ids: &[u64], kind: PassthroughKind, result: Result<Reply, RequestError>) -> Vec<usize> {
        let refuse = |error: &RequestError| {
            self.fill(ids.len(), |batch| {
                ids.iter().for_each(|id| batch.push(&refused(*id, error)));
            });
            Vec::new()
        };
        match result {
            Ok(Reply::PassthroughMany { messages, errors, .. }) if messages.len() == ids.len() => {
                // An operation that may have been applied is not resent, because it could be a leaderless increment.
                let not_applied = errors.iter().filter(|(_, error)| error.action() != ErrorAction::CheckOutcome);
                let left: Vec<usize> = not_applied.map(|(place, _)| *place).collect();
                let mut errors = errors.iter().peekable();
                self.fill(ids.len() - left.len(), |batch| {
                    for (place, (id, message)) in ids.iter().zip(&messages).enumerate() {
                        match errors.next_if(|(failed, _)| *failed == place) {
                            None => batch.push_encoded(*id, kind, message),
                            Some((_, error)) if left.binary_search(&place).is_err() => batch.push(&refused(*id, error)),
                            Some(_) => {}
                        }
                    }
                });
                left
            }
            Ok(other) => refuse(&misplaced(&other)),
            Err(error) => refuse(&error),
        }
    }

    /// Calls `put`, which adds `count` responses to the batch. Wakes the pipeline's task if the batch was empty.
    fn fill(&self, count: usize, put: impl FnOnce(&mut BatchBuilder<v1::PipelineAnswer>)) {
        let mut answers = self.answers.lock();
        put(&mut answers.batch);
        let first = answers.count == 0;
        answers.count += count;
        drop(answers);
        if first {
            self.filled.notify_one();
        }
    }

    /// Takes all queued responses. Returns them split into messages, together with the number of responses.
    fn take(&self) -> (Vec<PipelineResponse>, usize) {
        let mut answers = self.answers.lock();
        let mut messages = Vec::with_capacity(1);
        while !answers.batch.is_empty() {
            messages.push(answers.batch.take());
        }
        (messages, std::mem::take(&mut answers.count))
    }
}

/// An operation that waits for its result.
struct PipelineWaiter {
    id: u64,
    kind: PassthroughKind,
    outbox: Arc<Outbox>,
    span: Span,
}

impl PipelineWaiter {
    fn new(id: u64, kind: PassthroughKind, outbox: &Arc<Outbox>) -> Self {
        Self { id, kind, outbox: outbox.clone(), span: Span::none() }
    }

    /// Attaches the operation's span, which ends when the operation gets its response.
    fn traced(self, span: Span) -> Self {
        Self { span, ..self }
    }

    fn respond(self, result: Result<Reply, RequestError>) {
        self.span.end(result.as_ref().err());
        self.outbox.deliver(self.id, self.kind, result);
    }

    /// Runs a batch or a scan in a new task, and responds with its result. Drops the work if the stream ends first.
    fn respond_after(self, work: impl Future<Output = Result<Answer, RequestError>> + Send + 'static) {
        let Self { id, outbox, span, .. } = self;
        Account::current().spawn(async move {
            let Some(result) = outbox.gone.run_until_cancelled(work).await else { return };
            span.end(result.as_ref().err());
            let answer = match result {
                Ok(answer) => v1::PipelineAnswer { id, answer: Some(answer) },
                Err(error) => refused(id, &error),
            };
            outbox.fill(1, |answers| answers.push(&answer));
        });
    }
}

fn refused(id: u64, error: &RequestError) -> v1::PipelineAnswer {
    v1::PipelineAnswer { id, answer: Some(Answer::Error(Box::new(status::error_to_wire(error)))) }
}

/// Serves one pipeline until it ends.
pub(crate) async fn serve(
    service: KvService,
    caller: Caller,
    mut requests: Batches<v1::PipelineOp>,
    answers: mpsc::Sender<Result<PipelineResponse, Status>>,
) {
    let outbox = Arc::new(Outbox::new());
    let _gone = outbox.gone.clone().drop_guard();
    let mut in_flight = 0;
    let (mut open, mut stopping) = (true, false);
    let lifecycle = service.lifecycle.clone();
    let mut stopped = pin!(lifecycle.stopped());
    while (open && !stopping) || in_flight > 0 {
        tokio::select! {
            () = outbox.filled.notified() => {
                let (ready, count) = outbox.take();
                in_flight -= count;
                for message in ready {
                    if answers.send(Ok(message)).await.is_err() {
                        return;
                    }
                }
            }
            message = requests.next(), if open && in_flight < service.pipeline_limit() => match message {
                Some(Ok((batch, account))) => match account.enter(|| service.take_in(&caller, batch, &outbox, stopping)) {
                    Ok(count) => in_flight += count,
                    Err(error) => {
                        let _ = answers.send(Err(status::error_to_status(&error))).await;
                        return;
                    }
                },
                None => open = false,
                Some(Err(_)) => return,
            },
            () = &mut stopped, if !stopping => stopping = true,
        }
    }
}

/// Rounds a deadline down by less than 1/32 of its value, so that more operations can be coalesced. Only operations
/// with equal deadlines are coalesced, and the deadlines in one message often differ by a few milliseconds.
fn coarse(ms: u32) -> u32 {
    let step = 1 << (ms / 32).checked_ilog2().unwrap_or(0);
    ms - ms % step
}

fn too_many(ops: usize) -> RequestError {
    let most = limits::MAX_BATCH_OPS;
    let reason = format!("the message has {ops} operations, the limit is {most}; none was applied; split the message");
    RequestError::Invalid { reason }
}

impl KvService {
    fn pipeline_limit(&self) -> usize {
        if self.dispatch.is_crowded() { IN_FLIGHT_MAX_IF_CROWDED } else { IN_FLIGHT_MAX }
    }

    /// Submits all operations of a message, or rejects them if the router is `stopping`. Returns their number.
    fn take_in(
        &self,
        caller: &Caller,
        batch: PipelineRequest,
        outbox: &Arc<Outbox>,
        stopping: bool,
    ) -> Result<usize, RequestError> {
        let count = batch.count();
        if count > limits::MAX_BATCH_OPS {
            return Err(too_many(count));
        }
        let (view, now) = (self.dispatch.table.view(), Instant::now());
        let mut coalescer = Coalescer::default();
        for op in batch.items() {
            let op = op?;
            match op.op.as_ref().map(|asked| (kind_of(asked), asked.check(caller))) {
                Some((kind, Err(error))) => outbox.deliver(op.id, kind, Err(error)),
                Some((kind, Ok(()))) if stopping => {
                    let reason = "the router is shutting down".into();
                    outbox.deliver(op.id, kind, Err(RequestError::Stopped { reason }));
                }
                _ => self.pipelined(&view, now, op, &mut coalescer, outbox),
            }
        }
        let (rest, sequences) = coalescer.rest(&self.dispatch.key_issuer);
        for coalesced in rest {
            self.submit_coalesced(&view, now, coalesced, outbox);
        }
        for writes in sequences {
            self.submit_in_turn(writes, outbox);
        }
        Ok(count)
    }

    fn pipelined<'a>(
        &self,
        view: &'a RoutingView,
        now: Instant,
        op: v1::PipelineOp,
        coalescer: &mut Coalescer<'a>,
        outbox: &Arc<Outbox>,
    ) {
        let (id, trace) = (op.id, wire::trace::from_wire(&op.trace));
        let until = now
            + match op.deadline_ms {
                0 => self.default_deadline,
                ms => timeout::in_time(Duration::from_millis(coarse(ms).into())).min(timeout::LONGEST_DEADLINE),
            };
        let Some(op) = op.op else {
            let reason =
                "an operation in the pipeline lacks its op field, or its lists are too long; it was not applied".into();
            return outbox.deliver(id, PassthroughKind::Get, Err(RequestError::Invalid { reason }));
        };
        let seen = map_of(&op);
        let span = begin(&op, trace);
        match op {
            _ if view.map.version() < seen => {
                let waiter = PipelineWaiter::new(id, kind_of(&op), outbox);
                self.submit_later(seen, op, until, waiter.traced(span));
            }
            // An operation with a recorded trace is sent alone, because a coalesced request has a single span for all
            // operations.
            _ if span.context().is_some() => {
                let waiter = PipelineWaiter::new(id, kind_of(&op), outbox);
                self.submit(view, now, op, until, waiter.traced(span));
            }
            // A get with an invalid key is sent alone, so that the error affects no other operation.
            Op::Get(get) if validate_key(&get.key).is_ok() => match single_get(view, id, get, until) {
                Ok(single) => {
                    if let Some(coalesced) = coalescer.take_get(single) {
                        self.submit_coalesced(view, now, coalesced, outbox);
                    }
                }
                Err(error) => outbox.deliver(id, PassthroughKind::Get, Err(error)),
            },
            Op::Get(_) | Op::BatchGet(_) | Op::BatchWrite(_) | Op::Scan(_) => {
                let waiter = PipelineWaiter::new(id, kind_of(&op), outbox);
                self.submit(view, now, op, until, waiter);
            }
            Op::Put(put) => self.coalesce_write(view, now, id, put.try_into(), until, coalescer, outbox),
            Op::Delete(delete) => self.coalesce_write(view, now, id, delete.try_into(), until, coalescer, outbox),
            Op::Increment(add) => self.coalesce_write(view, now, id, add.try_into(), until, coalescer, outbox),
        }
    }

    /// Adds a write to a coalesced request. An invalid write is sent alone, so that its error affects no other
    /// operation.
    #[expect(clippy::too_many_arguments, reason = "the context of an operation")]
    fn coalesce_write<'a>(
        &self,
        view: &'a RoutingView,
        now: Instant,
        id: u64,
        write: Result<SingleKeyWrite, RequestError>,
        until: Instant,
        coalescer: &mut Coalescer<'a>,
        outbox: &Arc<Outbox>,
    ) {
        let decoded = write.and_then(|write| Ok((requests::keyspace(view, &write.keyspace)?, write)));
        let (keyspace, write) = match decoded {
            Ok((keyspace, write)) if write.check(keyspace).is_ok() => (keyspace, write),
            Ok((keyspace, write)) => {
                let waiter = PipelineWaiter::new(id, PassthroughKind::Write, outbox);
                return self.submit_request(view, now, Ok(requests::write_alone(keyspace, write, until)), waiter);
            }
            Err(error) => return outbox.deliver(id, PassthroughKind::Write, Err(error)),
        };
        let single = SingleWrite {
            id,
            keyspace,
            op: write.op,
            idempotency: write.idempotency,
            session: write.session,
            quorum: write.quorum,
            until,
        };
        if let Some(coalesced) = coalescer.take_write(single, &self.dispatch.key_issuer) {
            self.submit_coalesced(view, now, coalesced, outbox);
        }
    }

    /// Waits for the cluster map version that the operation's session has seen, then submits the operation. Drops the
    /// operation if the stream ends first.
    fn submit_later(&self, seen: MapVersion, op: Op, until: Instant, waiter: PipelineWaiter) {
        let (service, gone) = (self.clone(), waiter.outbox.gone.clone());
        Account::current().spawn(async move {
            match gone.run_until_cancelled(service.catch_up(seen, until)).await {
                None => {}
                Some(Ok(())) => {
                    let view = service.dispatch.table.view();
                    service.submit(&view, Instant::now(), op, until, waiter);
                }
                Some(Err(error)) => waiter.respond(Err(error)),
            }
        });
    }

    fn submit(&self, view: &RoutingView, now: Instant, op: Op, until: Instant, waiter: PipelineWaiter) {
        let request = match op {
            Op::Get(get) => requests::get(view, get, until),
            Op::Put(put) => requests::write_one(view, put, until),
            Op::Delete(delete) => requests::write_one(view, delete, until),
            Op::Increment(increment) => requests::write_one(view, increment, until),
            Op::BatchGet(request) => {
                let (service, asked_by) = (self.clone(), waiter.span.context());
                let work = async move { batch::get(&service, request, until, asked_by).await.map(Answer::BatchGet) };
                return waiter.respond_after(work);
            }
            Op::BatchWrite(request) => {
                let (service, asked_by) = (self.clone(), waiter.span.context());
                let work =
                    async move { batch::write(&service, request, until, asked_by).await.map(Answer::BatchWrite) };
                return waiter.respond_after(work);
            }
            Op::Scan(request) => return self.submit_scan(request, until, waiter),
        };
        self.submit_request(view, now, request, waiter);
    }

    /// Responds with the first page of a scan. The scan has its own account, because it keeps the rows of some groups
    /// while it waits for others.
    fn submit_scan(&self, request: v1::ScanRequest, until: Instant, waiter: PipelineWaiter) {
        let asked_by = waiter.span.context();
        Account::current().for_nested_call().enter(|| match Scan::new(self.clone(), request) {
            Ok(mut scan) => {
                waiter.respond_after(async move { scan.next_page(until, asked_by).await.map(Answer::Scan) })
            }
            Err(error) => waiter.respond(Err(error)),
        });
    }

    fn submit_request(
        &self,
        view: &RoutingView,
        now: Instant,
        request: Result<RoutedRequest, RequestError>,
        waiter: PipelineWaiter,
    ) {
        match request {
            Ok(request) => {
                let asked_by = waiter.span.context();
                self.dispatch.submit(view, now, request, asked_by, |_, result| waiter.respond(result));
            }
            Err(error) => waiter.respond(Err(error)),
        }
    }

    /// Sends writes of one key, each after the previous one has completed. Retries of concurrent writes could overtake
    /// each other when the key's slot moves.
    fn submit_in_turn(&self, writes: Vec<CoalescedRequest>, outbox: &Arc<Outbox>) {
        let (dispatch, outbox) = (self.dispatch.clone(), outbox.clone());
        Account::current().spawn(async move {
            for mut write in writes {
                write.request.session = write.sessions.pop().flatten().map(Arc::new);
                write.request.follow_slot(&dispatch.table.view());
                let result = dispatch.run(write.request, None).await;
                outbox.deliver(write.ids[0], write.kind, result);
            }
        });
    }

    fn submit_coalesced(&self, view: &RoutingView, now: Instant, coalesced: CoalescedRequest, outbox: &Arc<Outbox>) {
        let CoalescedRequest { mut request, kind, ids, mut sessions, key_guards } = coalesced;
        if let [id] = ids[..] {
            let waiter = PipelineWaiter::new(id, kind, outbox);
            request.session = sessions.pop().flatten().map(Arc::new);
            return self.dispatch.submit(view, now, request, None, |_, result| {
                drop(key_guards);
                waiter.respond(result);
            });
        }
        let (dispatch, outbox) = (self.dispatch.clone(), outbox.clone());
        self.dispatch.submit(view, now, request, None, move |request, result| {
            let left = if request.must_split(&result) {
                (0..ids.len()).collect()
            } else {
                outbox.deliver_to_all(&ids, kind, result)
            };
            if !left.is_empty() {
                let operations = ids.into_iter().zip(sessions);
                send_alone(&dispatch, request, kind, operations, &left, key_guards, &outbox);
            }
        });
    }
}

/// Resends some operations of a coalesced request, each as its own request to the current owner of its slot.
/// `operations` has the id and the session of every operation. `left` holds the positions of those to resend.
fn send_alone(
    dispatch: &Arc<Dispatch>,
    request: RoutedRequest,
    kind: PassthroughKind,
    operations: impl Iterator<Item = (u64, Option<SessionToken>)>,
    left: &[usize],
    key_guards: Vec<IdempotencyKeyGuard>,
    outbox: &Arc<Outbox>,
) {
    let (view, now) = (dispatch.table.view(), Instant::now());
    // Keep all router-issued idempotency keys in flight until the last operation completes. Otherwise the low-water
    // mark could advance, and a group could drop an outcome that a retry needs.
    let key_guards = Arc::new(key_guards);
    for (place, (mut request, (id, session))) in split(request).into_iter().zip(operations).enumerate() {
        if left.binary_search(&place).is_err() {
            continue;
        }
        request.session = session.map(Arc::new);
        request.follow_slot(&view);
        let (waiter, key_guards) = (PipelineWaiter::new(id, kind, outbox), key_guards.clone());
        dispatch.submit(&view, now, request, None, |_, result| {
            drop(key_guards);
            waiter.respond(result);
        });
    }
}

/// Decodes a get that can be coalesced with others.
fn single_get(view: &RoutingView, id: u64, get: v1::GetRequest, until: Instant) -> Result<SingleGet<'_>, RequestError> {
    let keyspace = requests::keyspace(view, &get.keyspace)?;
    Ok(SingleGet { id, keyspace, key: get.key, consistency: ReadConsistency::decode(keyspace, get.options)?, until })
}

/// Starts the span of an operation. The span joins the client's trace. If the client sent no trace context, the span
/// may start a new trace.
fn begin(op: &Op, asked_by: Option<TraceContext>) -> Span {
    let mut span = call::begin("fulcrum.v1.Kv/Pipeline", asked_by);
    let operation = match op {
        Op::Get(_) => "get",
        Op::Put(_) => "put",
        Op::Delete(_) => "delete",
        Op::Increment(_) => "increment",
        Op::BatchGet(_) => "batch_get",
        Op::BatchWrite(_) => "batch_write",
        Op::Scan(_) => "scan",
    };
    span.set("db.operation.name", operation);
    span
}

fn kind_of(op: &Op) -> PassthroughKind {
    match op {
        Op::Get(_) | Op::BatchGet(_) | Op::Scan(_) => PassthroughKind::Get,
        Op::Put(_) | Op::Delete(_) | Op::Increment(_) | Op::BatchWrite(_) => PassthroughKind::Write,
    }
}

/// Returns the newest map version that the operation's session has seen.
fn map_of(op: &Op) -> MapVersion {
    match op {
        Op::Get(get) => map_read(get.options.as_ref()),
        Op::Put(put) => map_seen(put.session.as_ref()),
        Op::Delete(delete) => map_seen(delete.session.as_ref()),
        Op::Increment(increment) => map_seen(increment.session.as_ref()),
        Op::BatchGet(batch) => map_read(batch.options.as_ref()),
        Op::BatchWrite(batch) => map_seen(batch.session.as_ref()),
        Op::Scan(scan) => map_read(scan.options.as_ref()),
    }
}

#[cfg(test)]
pub(crate) mod tests;

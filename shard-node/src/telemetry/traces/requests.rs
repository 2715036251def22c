//! Traces of client requests. Each gets a span from arrival to response, with a child span for each phase.
//!
//! ```text
//! write:  | queue | propose | fsync    |     | apply |
//!                           | replicate      |
//! read:   | queue | wait |
//! ```
//!
//! A read has a `wait` span only if a later iteration of the event loop answers it. Only the core knows which
//! acknowledgement commits an entry, so each one restarts `apply`. If the response has waited for no backup,
//! `replicate` ends later: when all backups that were sent the entry have acknowledged it.

use super::{ACK_TIMEOUT, TRACES_MAX};
use fulcrum_api::trace::{self, Span, SpanSide};
use fulcrum_api::wire::internal::TracedEntry;
use fulcrum_api::wire::trace::to_wire;
use fulcrum_node::event::RequestId;
use fulcrum_server::telemetry::SpanAttributes;
use fulcrum_storage::{BatchDone, BatchId};
use fulcrum_types::{
    Answered, GroupId, GroupRequest, Index, LogPosition, Mono, NodeId, Operation, Query, Receipt, RequestError,
    TraceContext,
};
use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Starts the traces of requests, up to `TRACES_MAX` at the same time.
pub(crate) struct RequestTracer(Arc<Semaphore>);

impl RequestTracer {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(TRACES_MAX)))
    }

    /// Opens the spans of a request that enters the inbox, unless too many requests are traced.
    pub(crate) fn begin(&self, request: &GroupRequest, parent: TraceContext) -> Option<Box<RequestTrace>> {
        let permit = self.0.clone().try_acquire_owned().ok()?;
        let name = span_name(&request.operation);
        let span = trace::follow(SpanSide::Server, name, Some(parent));
        span.set("db.system.name", "fulcrum");
        span.set("db.operation.name", name);
        span.set_number("fulcrum.group", request.group.number());

        Some(Box::new(RequestTrace {
            phase: trace::follow(SpanSide::Internal, "queue", span.context()),
            span,
            group: request.group,
            is_write: is_client_write(&request.operation),
            iteration: 0,
            entry: None,
            lock_waits: 0,
            _permit: permit,
        }))
    }
}

/// A traced request that is not answered yet.
pub(crate) struct RequestTrace {
    span: Span,
    /// The child span of the current phase.
    phase: Span,
    group: GroupId,
    /// Whether the request can cause a log entry.
    is_write: bool,
    /// Number of the event loop iteration that dequeued the request.
    iteration: u64,
    entry: Option<ProposedEntry>,
    /// How many times the request was proposed again after it had waited for a lock.
    lock_waits: u64,
    _permit: OwnedSemaphorePermit,
}

/// The log entry of a request.
struct ProposedEntry {
    position: LogPosition,
    /// The storage batch that has the entry.
    batch: BatchId,
    is_durable: bool,
}

impl RequestTrace {
    /// Begins a phase, and returns the span of the previous one.
    fn begin_phase(&mut self, name: &'static str) -> Span {
        let next = trace::follow(SpanSide::Internal, name, self.span.context());
        std::mem::replace(&mut self.phase, next)
    }

    fn is_durable(&self) -> bool {
        self.entry.as_ref().is_some_and(|entry| entry.is_durable)
    }
}

/// The replication of a traced entry.
struct Replication {
    request: RequestId,
    /// The span of that request.
    parent: Option<TraceContext>,
    proposed: Mono,
    /// The parent of the backups' spans. It is empty until the entry is sent.
    span: Span,
    sent_to: Vec<NodeId>,
    acknowledged_by: Vec<NodeId>,
}

impl Replication {
    fn is_complete(&self) -> bool {
        self.acknowledged_by.len() == self.sent_to.len()
    }

    /// Whether the response with this receipt has waited for a backup.
    fn was_awaited(&self, receipt: &Receipt) -> bool {
        self.acknowledged_by.iter().any(|node| receipt.acknowledged_by.contains(node))
    }
}

#[derive(Default)]
pub(super) struct RequestSpans {
    /// The requests that the event loop has dequeued and not answered yet.
    requests: HashMap<RequestId, RequestTrace>,
    /// A replication stays after its response if that has waited for no backup.
    replications: BTreeMap<(GroupId, Index), Replication>,
    /// Number of event loop iterations so far.
    iteration: u64,
}

impl RequestSpans {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.replications.is_empty()
    }

    pub(super) fn context_of(&self, id: RequestId) -> Option<TraceContext> {
        self.requests.get(&id)?.span.context()
    }

    pub(super) fn iteration_begins(&mut self) {
        self.iteration += 1;
    }

    pub(super) fn request_dequeued(&mut self, id: RequestId, mut traced: RequestTrace) {
        traced.iteration = self.iteration;
        traced.begin_phase(if traced.is_write { "propose" } else { "wait" }).end(None);
        self.requests.insert(id, traced);
    }

    /// Finds the log entries of the traced writes that the iteration has proposed.
    pub(super) fn iteration_ended(
        &mut self,
        ordered_at: impl Fn(GroupId, RequestId) -> Option<LogPosition>,
        batch: BatchId,
        now: Mono,
    ) {
        for (id, traced) in self.requests.iter_mut().filter(|(_, traced)| traced.is_write) {
            let Some(position) = ordered_at(traced.group, *id) else { continue };
            if traced.entry.as_ref().is_some_and(|entry| entry.position == position) {
                continue;
            }

            // A request that has waited for a lock gets a new entry.
            if let Some(before) = traced.entry.replace(ProposedEntry { position, batch, is_durable: false }) {
                traced.lock_waits += 1;
                if let Some(replication) = self.replications.remove(&(traced.group, before.position.index)) {
                    replication.span.end_at_last_event();
                }
            }
            traced.begin_phase("fsync").end(None);

            let replication = Replication {
                request: *id,
                parent: traced.span.context(),
                proposed: now,
                span: Span::none(),
                sent_to: Vec::new(),
                acknowledged_by: Vec::new(),
            };
            self.replications.insert((traced.group, position.index), replication);
        }
    }

    /// Ends the `fsync` spans of the entries in this batch and in earlier ones.
    pub(super) fn batch_done(&mut self, done: &BatchDone) {
        let sync_us = u64::try_from(done.sync.unwrap_or_default().as_micros()).unwrap_or(u64::MAX);
        for traced in self.requests.values_mut() {
            if let Some(entry) = &mut traced.entry
                && !entry.is_durable
                && done.id >= entry.batch
            {
                entry.is_durable = true;
                traced.phase.set_number("fulcrum.fsync_us", sync_us);
                traced.begin_phase("apply").end(None);
            }
        }
    }

    /// Notes that entries go to a backup. Returns the trace contexts that the message must carry.
    pub(super) fn message_sent(
        &mut self,
        to: NodeId,
        group: GroupId,
        indexes: RangeInclusive<Index>,
    ) -> Vec<TracedEntry> {
        let mut traced = Vec::new();
        let range = (group, *indexes.start())..=(group, *indexes.end());
        for ((_, index), replication) in self.replications.range_mut(range) {
            // A resent entry is not traced again.
            if replication.sent_to.contains(&to) {
                continue;
            }

            if replication.sent_to.is_empty() {
                replication.span = trace::follow(SpanSide::Client, "replicate", replication.parent);
                replication.span.set_number("fulcrum.index", index.0);
            }
            replication.sent_to.push(to);
            traced.push(TracedEntry { index: index.0, trace: to_wire(replication.span.context()) });
        }
        traced
    }

    /// Notes a backup's acknowledgement, and ends the `replicate` spans that have waited only for it.
    pub(super) fn acknowledged(&mut self, from: NodeId, group: GroupId, through: Index) {
        // An acknowledgement covers all entries up to its index.
        let covered = (group, Index::ZERO)..=(group, through);
        for (_, replication) in self.replications.range_mut(covered.clone()) {
            if !replication.sent_to.contains(&from) || replication.acknowledged_by.contains(&from) {
                continue;
            }

            replication.acknowledged_by.push(from);
            replication.span.event(|| format!("acknowledged by {from}").into());
            if let Some(traced) = self.requests.get_mut(&replication.request)
                && traced.is_durable()
            {
                traced.begin_phase("apply").discard();
            }
        }

        let ended = self.replications.extract_if(covered, |_, replication| {
            replication.is_complete() && !self.requests.contains_key(&replication.request)
        });
        ended.for_each(|(_, replication)| replication.span.end_at_last_event());
    }

    /// Ends the spans of a request.
    pub(super) fn request_answered<'a>(
        &mut self,
        id: RequestId,
        keyspace_of: impl FnOnce(GroupId) -> &'a str,
        result: &Result<Answered, RequestError>,
    ) {
        let Some(traced) = self.requests.remove(&id) else { return };
        if let Some(entry) = &traced.entry {
            self.end_replication((traced.group, entry.position.index), result);
        }

        // The last phase counts only if it is the `apply` of a successful write, or a real `wait`.
        let has_applied = traced.is_durable() && result.is_ok();
        let has_waited = !traced.is_write && traced.iteration != self.iteration;
        let RequestTrace { span, phase, group, lock_waits, .. } = traced;
        if has_applied || has_waited {
            phase.end(None);
        } else {
            phase.discard();
        }

        span.set("fulcrum.keyspace", keyspace_of(group).to_owned());
        if lock_waits > 0 {
            span.set_number("fulcrum.lock_waits", lock_waits);
        }
        if let Ok(answered) = result {
            set_receipt(&span, &answered.receipt);
        }
        span.end(result.as_ref().err());
    }

    /// Ends the `replicate` span of an answered request, unless it must wait for the backups.
    fn end_replication(&mut self, key: (GroupId, Index), result: &Result<Answered, RequestError>) {
        let Some(replication) = self.replications.remove(&key) else { return };
        match result {
            Err(error) => replication.span.end(Some(error)),
            Ok(answered) if replication.is_complete() || replication.was_awaited(&answered.receipt) => {
                replication.span.end_at_last_event();
            }
            Ok(_) if self.replications.len() < TRACES_MAX => {
                self.replications.insert(key, replication);
            }
            // Above the limit, the span ends as cancelled.
            Ok(_) => {}
        }
    }

    pub(super) fn request_cancelled(&mut self, id: RequestId) {
        if let Some(RequestTrace { group, entry: Some(entry), .. }) = self.requests.remove(&id) {
            self.replications.remove(&(group, entry.position.index));
        }
    }

    /// Cancels the `replicate` spans of answered requests whose backups have not acknowledged in time.
    pub(super) fn expire(&mut self, now: Mono) {
        self.replications.retain(|_, replication| {
            self.requests.contains_key(&replication.request) || now.since(replication.proposed) < ACK_TIMEOUT
        });
    }
}

fn set_receipt(span: &Span, receipt: &Receipt) {
    span.set("fulcrum.role", receipt.role.name());
    span.set_number("fulcrum.epoch", receipt.epoch.0);
    span.set_number("fulcrum.index", receipt.index.0);
    span.set("fulcrum.level", receipt.achieved.name());
    span.set_number("fulcrum.rounds", receipt.rounds.into());
}

/// Whether an operation of a client can cause a log entry. Backup cuts belong to no client.
fn is_client_write(operation: &Operation) -> bool {
    match operation {
        Operation::Write(_) => true,
        Operation::Transaction(step) => !step.is_read(),
        Operation::Read(_) | Operation::Scan(_) | Operation::Outcome { .. } | Operation::Cut(_) => false,
    }
}

fn span_name(operation: &Operation) -> &'static str {
    match operation {
        Operation::Read(read) => match read.query {
            Query::Get { .. } => "read",
            Query::Scan(_) | Query::Current(_) | Query::Count(_) => "scan",
            Query::Changes(_) => "watch",
        },
        Operation::Scan(_) => "scan",
        Operation::Write(_) => "write",
        Operation::Outcome { .. } => "outcome",
        Operation::Cut(_) => "cut",
        Operation::Transaction(step) => step.name(),
    }
}

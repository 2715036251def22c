//! Traces of client requests. Each gets a span from arrival to response, with child spans that show where the time
//! went.
//!
//! ```text
//! write:  | queue | propose | fsync    |     | apply |
//!                           | replicate      |
//! read:   | queue | wait |
//! ```
//!
//! A read has a `wait` span only if a later iteration of the event loop answers it. This module collects the times, and
//! records the spans with the response. If the response has waited for no backup, `replicate` ends later: when all
//! backups that were sent the entry have acknowledged it.

use super::{ACK_TIMEOUT, ChildSpan, TRACES_MAX};
use fulcrum_api::trace::{self, FinishedSpan, SpanError, SpanSide, Value};
use fulcrum_api::wire::internal::TracedEntry;
use fulcrum_api::wire::trace::to_wire;
use fulcrum_node::Node;
use fulcrum_node::event::RequestId;
use fulcrum_os::clock::Anchor;
use fulcrum_storage::{BatchDone, BatchId};
use fulcrum_types::{
    Answered, GroupId, GroupRequest, Index, LogPosition, Mono, NodeId, Operation, Query, Receipt, RequestError,
    TraceContext,
};
use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

/// A traced request that the event loop has taken from the inbox.
struct RequestTrace {
    /// The caller's span.
    parent: TraceContext,
    /// The span of the request on this node.
    context: TraceContext,
    name: &'static str,
    group: GroupId,
    arrived: Mono,
    dequeued: Mono,
    /// Number of the event loop iteration that dequeued the request.
    iteration: u64,
    entry: Option<EntryTrace>,
    /// Whether the request can cause a log entry.
    is_write: bool,
    /// How many times the request was proposed again after it had waited for a lock.
    lock_waits: u64,
}

/// The log entry of a request, and its progress.
struct EntryTrace {
    position: LogPosition,
    proposed: Mono,
    /// The storage batch that has the entry.
    batch: BatchId,
    durable: Option<Fsync>,
    /// Parent span of the backups' spans.
    replicate: TraceContext,
    sent: Option<Mono>,
    sent_to: Vec<NodeId>,
    acknowledged: Vec<(NodeId, Mono)>,
}

/// The write that has made an entry durable on this node.
#[derive(Clone, Copy)]
struct Fsync {
    ended: Mono,
    sync_us: u64,
}

#[derive(Default)]
pub(super) struct RequestSpans {
    /// The requests that are not answered yet.
    requests: HashMap<RequestId, RequestTrace>,
    /// Traced log entries by group and index. An entry stays after its response if its `replicate` span is still open.
    by_index: BTreeMap<(GroupId, Index), TracedWrite>,
    /// Number of event loop iterations so far.
    iteration: u64,
}

/// The owner of the trace of a log entry.
enum TracedWrite {
    /// The trace is part of this unanswered request.
    Pending(RequestId),
    /// The request is answered, and the trace waits for the remaining backups.
    Answered { parent: TraceContext, entry: Box<EntryTrace> },
}

impl TracedWrite {
    fn entry_mut<'a>(&'a mut self, requests: &'a mut HashMap<RequestId, RequestTrace>) -> Option<&'a mut EntryTrace> {
        match self {
            Self::Pending(id) => requests.get_mut(id)?.entry.as_mut(),
            Self::Answered { entry, .. } => Some(entry),
        }
    }
}

impl RequestSpans {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.by_index.is_empty()
    }

    pub(super) fn iteration_begins(&mut self) {
        self.iteration += 1;
    }

    /// Starts the trace of a request, unless too many are traced.
    pub(super) fn request_dequeued(
        &mut self,
        id: RequestId,
        request: &GroupRequest,
        parent: TraceContext,
        arrived: Mono,
        now: Mono,
    ) {
        if self.requests.len() >= TRACES_MAX {
            return;
        }

        // Reserve the span's id now, because child spans refer to it before it is recorded.
        let traced = RequestTrace {
            parent,
            context: trace::reserve(parent).unwrap_or(parent),
            name: span_name(&request.operation),
            group: request.group,
            arrived,
            dequeued: now,
            iteration: self.iteration,
            entry: None,
            is_write: is_client_write(&request.operation),
            lock_waits: 0,
        };
        self.requests.insert(id, traced);
    }

    /// Finds the log entries of the traced writes that the iteration has proposed.
    pub(super) fn iteration_ended(&mut self, node: &Node, batch: BatchId, now: Mono) {
        // Look for writes that have a position in the log which their trace does not know yet.
        for (id, traced) in &mut self.requests {
            if !traced.is_write {
                continue;
            }
            let Some(position) = node.ordered_at(traced.group, *id) else {
                continue;
            };
            if traced.entry.as_ref().is_some_and(|entry| entry.position == position) {
                continue;
            }

            // A request that has waited for a lock gets a new entry.
            if let Some(before) = traced.entry.take() {
                traced.lock_waits += 1;
                self.by_index.remove(&(traced.group, before.position.index));
            }
            traced.entry = Some(EntryTrace {
                position,
                proposed: now,
                batch,
                durable: None,
                replicate: trace::reserve(traced.context).unwrap_or(traced.context),
                sent: None,
                sent_to: Vec::new(),
                acknowledged: Vec::new(),
            });
            self.by_index.insert((traced.group, position.index), TracedWrite::Pending(*id));
        }
    }

    /// Marks the entries of this batch and of earlier ones as durable.
    pub(super) fn batch_done(&mut self, done: &BatchDone, now: Mono) {
        let sync = done.sync.unwrap_or_default();
        let sync_us = u64::try_from(sync.as_micros()).unwrap_or(u64::MAX);
        for entry in self.requests.values_mut().filter_map(|traced| traced.entry.as_mut()) {
            if done.id >= entry.batch {
                entry.durable.get_or_insert(Fsync { ended: now, sync_us });
            }
        }
    }

    /// Notes that entries go to a backup. Returns the trace contexts that the message must carry.
    pub(super) fn message_sent(
        &mut self,
        to: NodeId,
        group: GroupId,
        indexes: RangeInclusive<Index>,
        now: Mono,
    ) -> Vec<TracedEntry> {
        // Each traced entry in the message gets the `replicate` span as the parent of the backup's spans.
        let mut traced = Vec::new();
        let range = (group, *indexes.start())..=(group, *indexes.end());
        for ((_, index), write) in self.by_index.range_mut(range) {
            let Some(entry) = write.entry_mut(&mut self.requests) else {
                continue;
            };
            // A resent entry is not traced again.
            if entry.sent_to.contains(&to) {
                continue;
            }

            entry.sent_to.push(to);
            entry.sent.get_or_insert(now);
            traced.push(TracedEntry { index: index.0, trace: to_wire(Some(entry.replicate)) });
        }
        traced
    }

    /// Notes a backup's acknowledgement, and ends the `replicate` spans that have waited only for it.
    pub(super) fn acknowledged(&mut self, from: NodeId, group: GroupId, through: Index, now: Mono) {
        // An acknowledgement covers all entries up to its index.
        let mut fully_acknowledged = Vec::new();
        for (key, write) in self.by_index.range_mut((group, Index::ZERO)..=(group, through)) {
            let answered = matches!(write, TracedWrite::Answered { .. });
            let Some(entry) = write.entry_mut(&mut self.requests) else {
                continue;
            };

            let is_repeated = entry.acknowledged.iter().any(|(node, _)| *node == from);
            if !is_repeated && entry.sent_to.contains(&from) {
                entry.acknowledged.push((from, now));
            }
            if answered && entry.acknowledged.len() == entry.sent_to.len() {
                fully_acknowledged.push(*key);
            }
        }

        for key in fully_acknowledged {
            if let Some(TracedWrite::Answered { parent, entry }) = self.by_index.remove(&key) {
                record_replication(&Anchor::now(), parent, &entry, now);
            }
        }
    }

    /// Records the spans of a request.
    pub(super) fn request_answered<'a>(
        &mut self,
        id: RequestId,
        keyspace_of: impl FnOnce(GroupId) -> &'a str,
        result: &Result<Answered, RequestError>,
        now: Mono,
    ) {
        let Some(traced) = self.requests.remove(&id) else {
            return;
        };

        // Record the request's span with its phases.
        let anchor = Anchor::now();
        traced.record(&anchor, keyspace_of(traced.group), result, now);
        if traced.has_waited(self.iteration) {
            let wait = ChildSpan::new(traced.context, "wait", traced.dequeued, now);
            trace::record(wait.into_record(&anchor));
        }

        // If the response has waited for no backup, the span of the replication ends after it.
        let RequestTrace { context, group, entry, .. } = traced;
        let Some(entry) = entry else { return };
        let key = (group, entry.position.index);
        self.by_index.remove(&key);
        let Ok(Answered { receipt, .. }) = result else { return };
        if let Some(done) = entry.replicated_at(receipt) {
            record_replication(&anchor, context, &entry, done);
        } else if !entry.sent_to.is_empty() {
            self.by_index.insert(key, TracedWrite::Answered { parent: context, entry: Box::new(entry) });
        }
    }

    pub(super) fn request_cancelled(&mut self, id: RequestId) {
        if let Some(RequestTrace { group, entry: Some(entry), .. }) = self.requests.remove(&id) {
            self.by_index.remove(&(group, entry.position.index));
        }
    }

    /// Drops the open `replicate` spans whose backups have not acknowledged in time.
    pub(super) fn expire(&mut self, now: Mono) {
        self.by_index.retain(|_, write| match write {
            TracedWrite::Pending(_) => true,
            TracedWrite::Answered { entry, .. } => now.since(entry.proposed) < ACK_TIMEOUT,
        });
    }
}

impl RequestTrace {
    /// Whether this is a read that was not answered in the event loop iteration that dequeued it.
    fn has_waited(&self, iteration: u64) -> bool {
        !self.is_write && self.iteration != iteration
    }

    /// Records the span of the request, and a child span for each phase that it has reached.
    fn record(&self, anchor: &Anchor, keyspace: &str, result: &Result<Answered, RequestError>, now: Mono) {
        // The attributes describe the request, and its receipt or its error.
        let mut attributes: Vec<(&'static str, Value)> = vec![
            ("db.system.name", "fulcrum".into()),
            ("db.operation.name", self.name.into()),
            ("fulcrum.keyspace", keyspace.to_owned().into()),
            ("fulcrum.group", self.group.number().into()),
        ];
        if self.lock_waits > 0 {
            attributes.push(("fulcrum.lock_waits", self.lock_waits.into()));
        }
        match result {
            Ok(answered) => attributes.extend(receipt_attributes(&answered.receipt)),
            Err(error) => attributes.push(("fulcrum.outcome", error.code().into())),
        }

        // The span covers the time from the arrival to the response.
        trace::record(FinishedSpan {
            context: self.context,
            parent: Some(self.parent.span),
            name: self.name,
            kind: SpanSide::Server,
            start: anchor.at(self.arrived),
            end: anchor.at(now),
            attributes,
            events: Vec::new(),
            failed: result.as_ref().err().map(SpanError::from),
        });
        self.record_phases(anchor, result, now);
    }

    /// Records a child span for each phase: queue, propose, fsync and apply. A read has only the first.
    fn record_phases(&self, anchor: &Anchor, result: &Result<Answered, RequestError>, now: Mono) {
        let phase = |name, start, end| ChildSpan::new(self.context, name, start, end);
        trace::record(phase("queue", self.arrived, self.dequeued).into_record(anchor));

        let Some(entry) = &self.entry else { return };
        trace::record(phase("propose", self.dequeued, entry.proposed).into_record(anchor));

        let Some(Fsync { ended: durable, sync_us }) = entry.durable else {
            return;
        };
        let mut fsync = phase("fsync", entry.proposed, durable);
        fsync.attributes.push(("fulcrum.fsync_us", sync_us.into()));
        trace::record(fsync.into_record(anchor));

        // Applying begins when the entry is durable here and on the backups that the receipt names.
        if let Ok(answered) = result {
            let committed = entry.replicated_at(&answered.receipt).unwrap_or(durable).max(durable);
            trace::record(phase("apply", committed, now).into_record(anchor));
        }
    }
}

impl EntryTrace {
    /// Returns when the last backup named in the receipt acknowledged the entry. `None` if the response waited for no
    /// backup.
    fn replicated_at(&self, receipt: &Receipt) -> Option<Mono> {
        let named = |node: &NodeId| receipt.acknowledged_by.contains(node);
        let times = self.acknowledged.iter().filter(|(node, _)| named(node));
        times.map(|(_, time)| *time).max()
    }
}

/// Records the `replicate` span, with an event for each acknowledgement up to `done`.
fn record_replication(anchor: &Anchor, parent: TraceContext, entry: &EntryTrace, done: Mono) {
    let mut span = ChildSpan::new(parent, "replicate", entry.sent.unwrap_or(entry.proposed), done);
    span.context = entry.replicate;
    span.kind = SpanSide::Client;
    span.attributes = vec![("fulcrum.index", entry.position.index.0.into())];

    let mut record = span.into_record(anchor);
    let acknowledgements = entry.acknowledged.iter().filter(|(_, time)| *time <= done);
    record.events =
        acknowledgements.map(|(node, time)| (anchor.at(*time), format!("acknowledged by {node}").into())).collect();
    trace::record(record);
}

fn receipt_attributes(receipt: &Receipt) -> [(&'static str, Value); 6] {
    [
        ("fulcrum.role", receipt.role.name().into()),
        ("fulcrum.epoch", receipt.epoch.0.into()),
        ("fulcrum.index", receipt.index.0.into()),
        ("fulcrum.level", receipt.achieved.name().into()),
        ("fulcrum.rounds", u64::from(receipt.rounds).into()),
        ("fulcrum.outcome", "ok".into()),
    ]
}

/// Whether an operation of a client can cause a log entry. Backup cuts and slot moves belong to no client.
fn is_client_write(operation: &Operation) -> bool {
    match operation {
        Operation::Write(_) => true,
        Operation::Transaction(step) => !step.is_read(),
        Operation::Read(_) | Operation::Outcome { .. } | Operation::Cut(_) | Operation::Move(_) => false,
    }
}

fn span_name(operation: &Operation) -> &'static str {
    match operation {
        Operation::Read(read) => match read.query {
            Query::Get { .. } => "read",
            Query::Scan(_) | Query::Current(_) => "scan",
            Query::Changes(_) => "watch",
        },
        Operation::Write(_) => "write",
        Operation::Outcome { .. } => "outcome",
        Operation::Move(_) => "move",
        Operation::Cut(_) => "cut",
        Operation::Transaction(step) => step.name(),
    }
}

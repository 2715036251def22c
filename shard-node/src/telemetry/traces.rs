//! Traces of requests and log entries on this node.
//!
//! The node and the replication cores contain no tracing code. The event loop and the effect runner report when a
//! request is proposed, made durable, sent, acknowledged and answered, and this module opens and ends the spans.
//! [`requests`] traces requests from clients, and [`entries`] traces log entries from a primary. Without traced
//! requests, each step only checks that the tables are empty.
//!
//! Not traced: elections, snapshots, and the node's own requests about transactions in doubt.

mod entries;
mod requests;

pub(crate) use requests::{RequestTrace, RequestTracer};

use entries::EntrySpans;
use fulcrum_api::wire::internal::TracedEntry;
use fulcrum_node::Node;
use fulcrum_node::event::RequestId;
use fulcrum_replication::Message;
use fulcrum_replication::ordered::Body;
use fulcrum_storage::{BatchDone, BatchId};
use fulcrum_types::{Answered, GroupId, Index, Mono, NodeId, RequestError, TraceContext};
use requests::RequestSpans;
use std::time::Duration;

/// Maximum number of requests traced at the same time. The same limit applies to entries from primaries. Requests and
/// entries above the limit are processed without a trace.
const TRACES_MAX: usize = 1024;
/// How long a trace waits for an acknowledgement.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// Index of a log entry from a primary, and the span that sent it.
pub(crate) type EntryContext = (Index, TraceContext);

/// All traced requests and entries.
#[derive(Default)]
pub(crate) struct Traces {
    requests: RequestSpans,
    entries: EntrySpans,
}

impl Traces {
    fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.entries.is_empty()
    }

    /// Called when an event loop iteration begins.
    pub(crate) fn iteration_begins(&mut self) {
        self.requests.iteration_begins();
    }

    /// Called when the event loop takes a traced request from the inbox.
    pub(crate) fn request_dequeued(&mut self, id: RequestId, trace: RequestTrace) {
        self.requests.request_dequeued(id, trace);
    }

    /// Returns the span of an unanswered request, if that is traced.
    pub(crate) fn context_of(&self, id: RequestId) -> Option<TraceContext> {
        self.requests.context_of(id)
    }

    /// Called when an event loop iteration ends. `batch` holds everything that the iteration wrote.
    pub(crate) fn iteration_ended(&mut self, node: &Node, batch: BatchId, now: Mono) {
        if !self.requests.is_empty() {
            self.requests.iteration_ended(|group, id| node.ordered_at(group, id), batch, now);
        }
    }

    /// Called when the storage has completed a batch.
    pub(crate) fn batch_done(&mut self, done: &BatchDone) {
        if !self.requests.is_empty() && done.result.is_ok() {
            self.requests.batch_done(done);
        }
    }

    /// Called when the event loop takes a message of a peer from the inbox.
    pub(crate) fn message_received(
        &mut self,
        from: NodeId,
        group: GroupId,
        message: &Message,
        traced: &[EntryContext],
        now: Mono,
    ) {
        if !traced.is_empty() {
            self.entries.received(group, message.header.epoch, traced, now);
        }
        if !self.requests.is_empty()
            && let Body::Acknowledge { persisted, .. } = &message.body
        {
            self.requests.acknowledged(from, group, *persisted);
        }
    }

    /// Called when a message is sent. Returns the trace contexts of the entries in it, for the receiver.
    pub(crate) fn message_sent(&mut self, to: NodeId, group: GroupId, message: &Message) -> Vec<TracedEntry> {
        if self.is_empty() {
            return Vec::new();
        }

        // An append passes the traces of its entries on. This node's acknowledgement ends the spans of received
        // entries.
        match &message.body {
            Body::Append { entries, .. } => match (entries.first(), entries.last()) {
                (Some(first), Some(last)) => {
                    let range = first.position.index..=last.position.index;
                    self.requests.message_sent(to, group, range)
                }
                _ => Vec::new(),
            },
            Body::Acknowledge { persisted, .. } => {
                self.entries.persisted(group, *persisted);
                Vec::new()
            }
            _ => Vec::new(),
        }
    }

    /// Called when a request is answered. `keyspace_of` is called only for traced requests.
    pub(crate) fn request_answered<'a>(
        &mut self,
        id: RequestId,
        keyspace_of: impl FnOnce(GroupId) -> &'a str,
        result: &Result<Answered, RequestError>,
    ) {
        if !self.requests.is_empty() {
            self.requests.request_answered(id, keyspace_of, result);
        }
    }

    /// Called when a request was cancelled.
    pub(crate) fn request_cancelled(&mut self, id: RequestId) {
        if !self.requests.is_empty() {
            self.requests.request_cancelled(id);
        }
    }

    /// Called on each tick. Cancels the spans whose acknowledgement has timed out.
    pub(crate) fn tick(&mut self, now: Mono) {
        if !self.is_empty() {
            self.requests.expire(now);
            self.entries.expire(now);
        }
    }
}

#[cfg(test)]
mod tests;

//! Traces of client requests. Each gets a span from arrival to response, with child spans that show where the time
//! went.

use super::{ACK_TIMEOUT, FOLLOWED, Piece};
use fulcrum_api::trace::{self, Failed, FinishedSpan, SpanSide, Value};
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
struct Followed {
    asked_by: TraceContext,
    context: TraceContext,
    name: &'static str,
    group: GroupId,
    arrived: Mono,
    taken: Mono,
    /// Number of the event loop iteration that dequeued the request.
    iteration: u64,
    entry: Option<Entry>,
    /// Whether the request can cause a log entry.
    writes: bool,
    /// How many times the request was proposed again after it had waited for a lock.
    again: u64,
}

/// The log entry of a request, and its progress.
struct Entry {
    position: LogPosition,
    ordered: Mono,
    batch: BatchId,
    durable: Option<(Mono, u64)>,
    /// Parent span of the backups' spans.
    replicate: TraceContext,
    sent: Option<Mono>,
    sent_to: Vec<NodeId>,
    acknowledged: Vec<(NodeId, Mono)>,
}

#[derive(Default)]
pub(super) struct RequestSpans {
    followed: HashMap<RequestId, Followed>,
    /// Traced log entries by group and index. An entry stays in this map until all backups have acknowledged it, even
    /// if the response was sent earlier.
    places: BTreeMap<(GroupId, Index), TracedWrite>,
    /// Number of event loop iterations so far.
    iteration: u64,
}

enum TracedWrite {
    Asked(RequestId),
    Answered(Box<(TraceContext, Entry)>),
}

impl RequestSpans {
    pub(super) fn is_empty(&self) -> bool {
        self.followed.is_empty() && self.places.is_empty()
    }

    pub(super) fn iteration_begins(&mut self) {
        self.iteration += 1;
    }

    pub(super) fn taken(
        &mut self,
        id: RequestId,
        request: &GroupRequest,
        asked_by: TraceContext,
        arrived: Mono,
        now: Mono,
    ) {
        if self.followed.len() >= FOLLOWED {
            return;
        }
        let followed = Followed {
            asked_by,
            context: trace::reserve(asked_by).unwrap_or(asked_by),
            name: name(&request.operation),
            group: request.group,
            arrived,
            taken: now,
            iteration: self.iteration,
            entry: None,
            writes: match &request.operation {
                Operation::Write(_) => true,
                Operation::Transaction(step) => !step.is_read(),
                // Cuts and slot moves are not traced as writes, because they belong to no client request.
                Operation::Read(_) | Operation::Outcome { .. } | Operation::Cut(_) | Operation::Move(_) => false,
            },
            again: 0,
        };
        self.followed.insert(id, followed);
    }

    pub(super) fn iteration_ended(&mut self, node: &Node, batch: BatchId, now: Mono) {
        for (id, followed) in &mut self.followed {
            if !followed.writes {
                continue;
            }
            let Some(position) = node.ordered_at(followed.group, *id) else {
                continue;
            };
            if followed.entry.as_ref().is_some_and(|entry| entry.position == position) {
                continue;
            }
            if let Some(before) = followed.entry.take() {
                followed.again += 1;
                self.places.remove(&(followed.group, before.position.index));
            }
            followed.entry = Some(Entry {
                position,
                ordered: now,
                batch,
                durable: None,
                replicate: trace::reserve(followed.context).unwrap_or(followed.context),
                sent: None,
                sent_to: Vec::new(),
                acknowledged: Vec::new(),
            });
            self.places.insert((followed.group, position.index), TracedWrite::Asked(*id));
        }
    }

    pub(super) fn durable(&mut self, done: &BatchDone, now: Mono) {
        let sync = done.sync.unwrap_or_default();
        let sync_us = u64::try_from(sync.as_micros()).unwrap_or(u64::MAX);
        for entry in self.followed.values_mut().filter_map(|followed| followed.entry.as_mut()) {
            if done.id >= entry.batch {
                entry.durable.get_or_insert((now, sync_us));
            }
        }
    }

    fn entry_mut<'a>(
        followed: &'a mut HashMap<RequestId, Followed>,
        place: &'a mut TracedWrite,
    ) -> Option<&'a mut Entry> {
        match place {
            TracedWrite::Asked(id) => followed.get_mut(id)?.entry.as_mut(),
            TracedWrite::Answered(rest) => Some(&mut rest.1),
        }
    }

    pub(super) fn sends(
        &mut self,
        to: NodeId,
        group: GroupId,
        indexes: RangeInclusive<Index>,
        now: Mono,
    ) -> Vec<TracedEntry> {
        let mut traced = Vec::new();
        let range = (group, *indexes.start())..=(group, *indexes.end());
        for ((_, index), place) in self.places.range_mut(range) {
            let Some(entry) = Self::entry_mut(&mut self.followed, place) else {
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

    pub(super) fn acknowledged(&mut self, from: NodeId, group: GroupId, through: Index, now: Mono) {
        let mut complete = Vec::new();
        for (at, place) in self.places.range_mut((group, Index::ZERO)..=(group, through)) {
            let answered = matches!(place, TracedWrite::Answered(_));
            let Some(entry) = Self::entry_mut(&mut self.followed, place) else {
                continue;
            };
            let known = entry.acknowledged.iter().any(|(node, _)| *node == from);
            if !known && entry.sent_to.contains(&from) {
                entry.acknowledged.push((from, now));
            }
            if answered && entry.acknowledged.len() == entry.sent_to.len() {
                complete.push(*at);
            }
        }
        for at in complete {
            if let Some(TracedWrite::Answered(rest)) = self.places.remove(&at) {
                let (parent, entry) = *rest;
                record_replication(&Anchor::now(), parent, &entry, now);
            }
        }
    }

    pub(super) fn answered<'a>(
        &mut self,
        id: RequestId,
        keyspace_of: impl FnOnce(GroupId) -> &'a str,
        result: &Result<Answered, RequestError>,
        now: Mono,
    ) {
        let Some(followed) = self.followed.remove(&id) else {
            return;
        };
        let anchor = Anchor::now();
        followed.record(&anchor, keyspace_of(followed.group), result, now);
        if followed.has_waited(self.iteration) {
            let wait = Piece::part_of(followed.context, "wait", followed.taken, now);
            trace::record(wait.into_record(&anchor));
        }
        let Followed { context, group, entry, .. } = followed;
        let Some(entry) = entry else { return };
        let place = (group, entry.position.index);
        self.places.remove(&place);
        let Ok(Answered { receipt, .. }) = result else { return };
        if let Some(done) = entry.replicated(receipt) {
            record_replication(&anchor, context, &entry, done);
        } else if !entry.sent_to.is_empty() {
            self.places.insert(place, TracedWrite::Answered(Box::new((context, entry))));
        }
    }

    pub(super) fn forget(&mut self, id: RequestId) {
        let entry = self.followed.remove(&id).and_then(|followed| Some((followed.group, followed.entry?)));
        if let Some((group, entry)) = entry {
            self.places.remove(&(group, entry.position.index));
        }
    }

    pub(super) fn expire(&mut self, now: Mono) {
        self.places.retain(|_, place| match place {
            TracedWrite::Asked(_) => true,
            TracedWrite::Answered(rest) => now.since(rest.1.ordered) < ACK_TIMEOUT,
        });
    }
}

impl Followed {
    /// Whether this is a read that was not answered in the event loop iteration that dequeued it.
    fn has_waited(&self, iteration: u64) -> bool {
        !self.writes && self.iteration != iteration
    }

    fn record(&self, anchor: &Anchor, keyspace: &str, result: &Result<Answered, RequestError>, now: Mono) {
        let mut attributes: Vec<(&'static str, Value)> = vec![
            ("db.system.name", "fulcrum".into()),
            ("db.operation.name", self.name.into()),
            ("fulcrum.keyspace", keyspace.to_owned().into()),
            ("fulcrum.group", self.group.number().into()),
        ];
        if self.again > 0 {
            attributes.push(("fulcrum.lock_waits", self.again.into()));
        }
        match result {
            Ok(answered) => attributes.extend(of_receipt(&answered.receipt)),
            Err(error) => attributes.push(("fulcrum.outcome", error.code().into())),
        }
        trace::record(FinishedSpan {
            context: self.context,
            parent: Some(self.asked_by.span),
            name: self.name,
            kind: SpanSide::Server,
            start: anchor.at(self.arrived),
            end: anchor.at(now),
            attributes,
            events: Vec::new(),
            failed: result.as_ref().err().map(Failed::from),
        });
        let part = |name, start, end| Piece::part_of(self.context, name, start, end);
        trace::record(part("queue", self.arrived, self.taken).into_record(anchor));
        let Some(entry) = &self.entry else { return };
        trace::record(part("propose", self.taken, entry.ordered).into_record(anchor));
        let Some((durable, sync_us)) = entry.durable else {
            return;
        };
        let mut fsync = part("fsync", entry.ordered, durable);
        fsync.attributes.push(("fulcrum.fsync_us", sync_us.into()));
        trace::record(fsync.into_record(anchor));
        if let Ok(answered) = result {
            let committed = entry.replicated(&answered.receipt).unwrap_or(durable).max(durable);
            trace::record(part("apply", committed, now).into_record(anchor));
        }
    }
}

impl Entry {
    /// Returns when the last backup named in the receipt acknowledged the entry. `None` if the response waited for no
    /// backup.
    fn replicated(&self, receipt: &Receipt) -> Option<Mono> {
        let named = |node: &NodeId| receipt.acknowledged_by.contains(node);
        let times = self.acknowledged.iter().filter(|(node, _)| named(node));
        times.map(|(_, at)| *at).max()
    }
}

fn record_replication(anchor: &Anchor, parent: TraceContext, entry: &Entry, done: Mono) {
    let mut piece = Piece::part_of(parent, "replicate", entry.sent.unwrap_or(entry.ordered), done);
    piece.context = entry.replicate;
    piece.kind = SpanSide::Client;
    piece.attributes = vec![("fulcrum.index", entry.position.index.0.into())];
    let mut record = piece.into_record(anchor);
    let seen = entry.acknowledged.iter().filter(|(_, at)| *at <= done);
    record.events = seen.map(|(node, at)| (anchor.at(*at), format!("acknowledged by {node}").into())).collect();
    trace::record(record);
}

fn of_receipt(receipt: &Receipt) -> [(&'static str, Value); 6] {
    [
        ("fulcrum.role", receipt.role.name().into()),
        ("fulcrum.epoch", receipt.epoch.0.into()),
        ("fulcrum.index", receipt.index.0.into()),
        ("fulcrum.level", receipt.achieved.name().into()),
        ("fulcrum.rounds", u64::from(receipt.rounds).into()),
        ("fulcrum.outcome", "ok".into()),
    ]
}

fn name(operation: &Operation) -> &'static str {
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

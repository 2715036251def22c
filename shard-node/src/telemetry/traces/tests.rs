//! Traces of reads and of entries from a primary.

use super::*;
use fulcrum_api::trace::{Recorder, Sink};
use fulcrum_replication::ordered::HeartbeatClocks;
use fulcrum_replication::{Header, Message};
use fulcrum_types::{
    Entry, Epoch, KeyRange, KeyspaceId, Level, LogPosition, MapVersion, Operation, Payload, Query, ReadRequest,
    ReplicatedTime, ScanQuery,
};
use parking_lot::Mutex;

const GROUP: GroupId = GroupId(7);

fn context(span: u64) -> TraceContext {
    TraceContext { trace: 1, span, sampled: true }
}

fn message(epoch: u64, body: Body) -> Message {
    let header = Header { epoch: Epoch(epoch), ..Header::default() };
    Message { header, body }
}

fn append(epoch: u64, indexes: std::ops::RangeInclusive<u64>) -> Message {
    let position = |index: u64| LogPosition::new(epoch, index);
    let entries = indexes.map(|index| Entry {
        position: position(index),
        time: ReplicatedTime::default(),
        payload: Payload::Noop,
    });
    let body = Body::Append {
        previous: LogPosition::default(),
        entries: entries.collect(),
        commit: Index::ZERO,
        held: Index::ZERO,
        needed_after: Index::ZERO,
        heartbeat: HeartbeatClocks::default(),
    };
    message(epoch, body)
}

fn acknowledge(persisted: u64) -> Message {
    let body = Body::Acknowledge {
        persisted: Index(persisted),
        awaited_snapshot: None,
        matched: Index(persisted),
        applied: Index::ZERO,
        heartbeat_ack: Mono(0),
        promise: std::time::Duration::ZERO,
        disk_time: std::time::Duration::ZERO,
        round: 0,
        own_clock: Mono(0),
        leaving: false,
        is_log_confirmed: true,
    };
    message(1, body)
}

#[test]
fn an_entry_from_a_primary_is_traced_until_its_acknowledgement_is_sent() {
    let mut traces = Traces::default();
    let traced = [(Index(4), context(2)), (Index(6), context(3))];
    traces.message_received(NodeId(1), GROUP, &append(1, 4..=6), &traced, Mono(1));
    // A resent entry is not traced again.
    traces.message_received(NodeId(1), GROUP, &append(1, 4..=6), &traced, Mono(2));
    assert!(!traces.entries.is_empty());
    for (persisted, left) in [(3, 2), (5, 1), (5, 1), (6, 0)] {
        let sent = traces.message_sent(NodeId(1), GROUP, &acknowledge(persisted), Mono(9));
        assert!(sent.is_empty());
        assert_eq!(
            traces.entries.len(),
            left,
            "wrong number of traced entries after the acknowledgement of index {persisted}"
        );
    }
}

#[test]
fn unacknowledged_entries_expire_and_their_number_is_limited() {
    let mut traces = Traces::default();
    let many: Vec<EntryContext> = (1..=2 * TRACES_MAX as u64).map(|index| (Index(index), context(index))).collect();
    traces.message_received(NodeId(1), GROUP, &append(1, 1..=1), &many, Mono(0));
    assert_eq!(traces.entries.len(), TRACES_MAX);
    traces.tick(Mono(0) + ACK_TIMEOUT);
    assert!(traces.is_empty());
}

/// All spans recorded in this process.
static SPANS: Mutex<Vec<FinishedSpan>> = Mutex::new(Vec::new());

struct Kept;

impl Sink for Kept {
    fn take(&self, record: FinishedSpan) {
        SPANS.lock().push(record);
    }
}

fn read(query: Query) -> GroupRequest {
    GroupRequest {
        keyspace: KeyspaceId(1),
        group: GROUP,
        map_version: MapVersion(1),
        deadline: Duration::from_secs(1),
        operation: Operation::Read(ReadRequest::new(Level::Eventual, query)),
    }
}

#[test]
fn a_read_that_waits_beyond_its_iteration_records_the_wait() {
    // A process can install only one recorder. This is the only test that needs one.
    trace::install(Recorder::new(Kept, 0.0)).unwrap();
    let mut traces = Traces::default();
    let scan = Query::Scan(ScanQuery::new(KeyRange::default(), 1, 1));
    let [at_once, later] = [(RequestId(1), context(71)), (RequestId(2), context(72))];
    traces.iteration_begins();
    traces.request_dequeued(at_once.0, &read(Query::get(Vec::new())), at_once.1, Mono(1), Mono(2));
    traces.request_dequeued(later.0, &read(scan), later.1, Mono(1), Mono(2));
    let refused = Err(RequestError::DeadlineExceeded);
    traces.request_answered(at_once.0, |_| "orders", &refused, Mono(3));
    traces.iteration_begins();
    traces.request_answered(later.0, |_| "orders", &refused, Mono(8));
    let spans = SPANS.lock();
    let parts_of = |asked_by: TraceContext| {
        let whole = spans.iter().find(|span| span.parent == Some(asked_by.span)).unwrap();
        let parts = spans.iter().filter(|span| span.parent == Some(whole.context.span));
        let parts = parts.map(|part| (part.name, part.end.duration_since(part.start).unwrap()));
        (whole.name, parts.collect::<Vec<_>>())
    };
    let queue = ("queue", Duration::from_nanos(1));
    assert_eq!(parts_of(at_once.1), ("read", vec![queue]));
    let wait = ("wait", Duration::from_nanos(6));
    assert_eq!(parts_of(later.1), ("scan", vec![queue, wait]));
}

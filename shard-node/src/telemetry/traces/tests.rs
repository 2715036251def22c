//! Traces of reads, of writes and of entries from a primary.

use super::*;
use fulcrum_replication::ordered::HeartbeatClocks;
use fulcrum_replication::{Header, Message};
use fulcrum_server::telemetry::span_layer;
use fulcrum_types::{
    Answer, Entry, Epoch, GroupRequest, KeyRange, KeyspaceId, Level, LogPosition, MapVersion, Mode, Operation, Payload,
    Query, ReadRequest, Receipt, ReplicatedTime, Role, ScanQuery, StalenessBasis,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SpanData, SpanProcessor};
use std::sync::mpsc::{Receiver, Sender, channel};
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::layer::SubscriberExt;

const GROUP: GroupId = GroupId(7);

#[derive(Debug)]
struct SpanSender(Sender<SpanData>);

impl SpanProcessor for SpanSender {
    fn on_start(&self, _: &mut opentelemetry_sdk::trace::Span, _: &opentelemetry::Context) {}

    fn on_end(&self, span: SpanData) {
        self.0.send(span).unwrap();
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}

/// The spans of this thread. Every test that opens spans needs it: `tracing` remembers for all threads that a span was
/// disabled.
struct Recording {
    _subscriber: DefaultGuard,
    spans: Receiver<SpanData>,
}

impl Recording {
    fn start() -> Self {
        let (sender, spans) = channel();
        let (layer, _) = span_layer(SpanSender(sender), Resource::builder_empty().build());
        Self { _subscriber: tracing::subscriber::set_default(tracing_subscriber::registry().with(layer)), spans }
    }

    /// The names of the spans that have ended since the last call.
    fn ended(&self) -> Vec<String> {
        self.spans.try_iter().map(|span| span.name.into_owned()).collect()
    }
}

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
        wants_read_lease: false,
        leaving: false,
        is_log_confirmed: true,
    };
    message(1, body)
}

#[test]
fn an_entry_from_a_primary_is_traced_until_its_acknowledgement_is_sent() {
    let recording = Recording::start();
    let mut traces = Traces::default();
    let traced = [(Index(4), context(2)), (Index(6), context(3))];
    traces.message_received(NodeId(1), GROUP, &append(1, 4..=6), &traced, Mono(1));
    // A resent entry is not traced again.
    traces.message_received(NodeId(1), GROUP, &append(1, 4..=6), &traced, Mono(2));
    assert!(!traces.entries.is_empty());
    for (persisted, left) in [(3, 2), (5, 1), (5, 1), (6, 0)] {
        let sent = traces.message_sent(NodeId(1), GROUP, &acknowledge(persisted));
        assert!(sent.is_empty());
        assert_eq!(
            traces.entries.len(),
            left,
            "wrong number of traced entries after the acknowledgement of index {persisted}"
        );
    }
    assert_eq!(recording.ended(), ["append", "append"]);
}

#[test]
fn unacknowledged_entries_expire_and_their_number_is_limited() {
    let _recording = Recording::start();
    let mut traces = Traces::default();
    let many: Vec<EntryContext> = (1..=2 * TRACES_MAX as u64).map(|index| (Index(index), context(index))).collect();
    traces.message_received(NodeId(1), GROUP, &append(1, 1..=1), &many, Mono(0));
    assert_eq!(traces.entries.len(), TRACES_MAX);
    traces.tick(Mono(0) + ACK_TIMEOUT);
    assert!(traces.is_empty());
}

fn request(operation: Operation) -> GroupRequest {
    GroupRequest {
        keyspace: KeyspaceId(1),
        group: GROUP,
        map_version: MapVersion(1),
        deadline: Duration::from_secs(1),
        operation,
    }
}

fn read(query: Query) -> GroupRequest {
    request(Operation::Read(ReadRequest::new(Level::Eventual, query)))
}

fn dequeue(traces: &mut Traces, id: RequestId, request: &GroupRequest) {
    traces.request_dequeued(id, *RequestTracer::new().begin(request, context(1)).unwrap());
}

#[test]
fn a_read_that_waits_beyond_its_iteration_records_the_wait() {
    let recording = Recording::start();
    let mut traces = Traces::default();
    traces.iteration_begins();
    dequeue(&mut traces, RequestId(1), &read(Query::get(Vec::new())));
    dequeue(&mut traces, RequestId(2), &read(Query::Scan(ScanQuery::new(KeyRange::default(), 1, 1))));
    assert_eq!(recording.ended(), ["queue", "queue"]);

    let refused = Err(RequestError::DeadlineExceeded);
    traces.request_answered(RequestId(1), |_| "orders", &refused);
    assert_eq!(recording.ended(), ["read"]);
    traces.iteration_begins();
    traces.request_answered(RequestId(2), |_| "orders", &refused);
    assert_eq!(recording.ended(), ["wait", "scan"]);
}

#[test]
fn the_number_of_traced_requests_is_limited() {
    let _recording = Recording::start();
    let tracer = RequestTracer::new();
    let begin = || tracer.begin(&read(Query::get(Vec::new())), context(1));
    let mut traced: Vec<_> = (0..2 * TRACES_MAX).filter_map(|_| begin()).collect();
    assert_eq!(traced.len(), TRACES_MAX);
    traced.pop();
    assert!(begin().is_some());
}

/// Returns the traces of a write that is durable on node 1, and was sent to the nodes 2 and 3.
fn durable_write(recording: &Recording) -> Traces {
    let mut traces = Traces::default();
    dequeue(&mut traces, RequestId(1), &request(Operation::Write(Vec::new())));
    traces.requests.iteration_ended(|_, _| Some(LogPosition::new(1, 4)), BatchId(1), Mono(0));
    for backup in [2, 3] {
        assert_eq!(traces.message_sent(NodeId(backup), GROUP, &append(1, 4..=4)).len(), 1);
    }
    traces.batch_done(&BatchDone { id: BatchId(1), result: Ok(()), write: Duration::ZERO, sync: None });
    assert_eq!(recording.ended(), ["queue", "propose", "fsync"]);
    traces
}

fn answer_write(traces: &mut Traces, acknowledged_by: &[u64]) {
    let receipt = Receipt {
        mode: Mode::Raft,
        asked: Level::Linearizable,
        achieved: Level::Linearizable,
        lowered: None,
        group: GROUP,
        replica: NodeId(1),
        zone: None,
        role: Role::Primary,
        epoch: Epoch(1),
        index: Index(4),
        acknowledged_by: acknowledged_by.iter().copied().map(NodeId).collect(),
        durable: true,
        staleness: None,
        basis: StalenessBasis::Lease,
        map_version: MapVersion(1),
        rounds: 1,
        elapsed: Duration::ZERO,
        quorum: None,
        is_whole: false,
        last_transaction: None,
    };
    traces.request_answered(RequestId(1), |_| "orders", &Ok(Answered { answer: Answer::Values(Vec::new()), receipt }));
}

#[test]
fn a_write_that_waits_for_a_majority_is_applied_after_that_acknowledgement() {
    let recording = Recording::start();
    let mut traces = durable_write(&recording);
    traces.message_received(NodeId(2), GROUP, &acknowledge(4), &[], Mono(1));
    answer_write(&mut traces, &[1, 2]);

    let spans: Vec<SpanData> = recording.spans.try_iter().collect();
    assert_eq!(spans.iter().map(|span| &*span.name).collect::<Vec<_>>(), ["replicate", "apply", "write"]);
    assert!(spans[0].end_time <= spans[1].start_time);
    assert!(traces.is_empty());
}

#[test]
fn the_replication_of_a_write_that_waits_for_no_backup_ends_after_the_response() {
    let recording = Recording::start();
    let mut traces = durable_write(&recording);
    answer_write(&mut traces, &[1]);
    traces.message_received(NodeId(2), GROUP, &acknowledge(4), &[], Mono(1));
    assert_eq!(recording.ended(), ["apply", "write"]);

    traces.message_received(NodeId(3), GROUP, &acknowledge(4), &[], Mono(2));
    assert_eq!(recording.ended(), ["replicate"]);
    assert!(traces.is_empty());
}

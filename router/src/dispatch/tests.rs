//! Tests of requests that end, or change their group, without a shard-node.

use super::*;
use fulcrum_api::wire::internal::ProbeResponse;
use fulcrum_cluster::limits::{MAX_BATCH_BYTES, MAX_BATCH_OPS, MAX_KEY_BYTES, MAX_VALUE_BYTES};
use fulcrum_cluster::map::{ClusterId, ClusterMap};
use fulcrum_cluster::{Keyspace, KeyspaceOptions, NodeInfo};
use fulcrum_os::SystemClock;
use fulcrum_placement::AddKeyspace;
use fulcrum_routing::{AttemptError, RequestOwner};
use fulcrum_types::{
    Condition, GroupId, KeyRange, KeyspaceId, Level, LogPosition, MapVersion, Mode, Mutation, NodeId, Operation, Query,
    ReadRequest, ScanQuery, SessionToken, WriteOp, WriteRequest,
};
use std::time::Duration;

pub(crate) fn dispatch(in_flight_max: u32) -> (Arc<Dispatch>, Arc<Keyspace>) {
    let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
    let address = "127.0.0.1:1";
    map.set_node(NodeId(1), NodeInfo::new(address));
    map.add_keyspace("k", KeyspaceOptions::of(Mode::Sync, 1)).unwrap();
    let keyspace = map.keyspace_by_name("k").unwrap().clone();
    let metrics = Metrics::for_test(&fulcrum_server::metrics::Metrics::default());
    let table = Arc::new(RoutingTable::new(Arc::new(map.with_version(MapVersion(1)))));
    let key_issuer = KeyIssuer::new(Arc::new(SystemClock));
    (Arc::new(Dispatch::new(table, Backends::default(), key_issuer, metrics, in_flight_max)), keyspace)
}

fn admitted<D: RequestCallback>(dispatch: &Arc<Dispatch>, request: &mut RoutedRequest, done: D) -> Requester<D> {
    Requester::new(Permit::acquire(dispatch, Instant::now(), request).unwrap(), Instant::now(), request, None, done)
}

fn write(ops: Vec<WriteOp>) -> Operation {
    Operation::Write(vec![WriteRequest::new(None, ops)])
}

fn put(key: usize, value: usize) -> WriteOp {
    WriteOp::new(vec![b'k'; key], Mutation::put(vec![0; value]))
}

/// Submits a write after its deadline, and returns the error.
fn ended(dispatch: &Arc<Dispatch>, keyspace: &Arc<Keyspace>, in_doubt: bool) -> RequestError {
    let request =
        RoutedRequest::write(keyspace.clone(), keyspace.group_of(b"k"), write(vec![put(1, 1)]), Instant::now());
    ended_at_once(dispatch, RoutedRequest { in_doubt, ..request })
}

/// Returns the error of a request that fails before it is sent.
fn ended_at_once(dispatch: &Arc<Dispatch>, request: RoutedRequest) -> RequestError {
    let now = Instant::now();
    let reported = Arc::new(Mutex::new(None));
    let sink = reported.clone();
    dispatch.submit(&dispatch.table.view(), now, request, None, move |_, result| {
        *sink.lock() = Some(result);
    });
    let result = reported.lock().take();
    result.unwrap().err().unwrap()
}

#[test]
fn a_request_above_a_size_limit_is_rejected_before_it_is_sent() {
    let (dispatch, keyspace) = dispatch(9);
    let later = Instant::now() + Duration::from_secs(60);
    let condition = Condition::ValueIs(vec![0; MAX_VALUE_BYTES + 1].into());
    let expecting = WriteOp { condition, ..put(1, 1) };
    let write_request = |op| WriteRequest::new(None, vec![op]);
    let reading = |keys| Operation::Read(ReadRequest::new(Level::Linearizable, Query::get(keys)));
    let scanning = |start, end| {
        let query = Query::Scan(ScanQuery::new(KeyRange::new(vec![b'k'; start], vec![b'l'; end]), 1, 1));
        Operation::Read(ReadRequest::new(Level::Linearizable, query))
    };
    let too_many_bytes = MAX_BATCH_BYTES / MAX_VALUE_BYTES + 1;
    for (operation, limit) in [
        (write(vec![put(1, MAX_VALUE_BYTES + 1)]), MAX_VALUE_BYTES),
        (write(vec![expecting]), MAX_VALUE_BYTES),
        (write(vec![put(MAX_KEY_BYTES + 1, 1)]), MAX_KEY_BYTES),
        (write(vec![put(0, 1)]), MAX_KEY_BYTES),
        (write(vec![put(1, 1); MAX_BATCH_OPS + 1]), MAX_BATCH_OPS),
        (write(vec![put(1, MAX_VALUE_BYTES); too_many_bytes]), MAX_BATCH_BYTES),
        (Operation::Write(vec![write_request(put(1, 1)), write_request(put(1, MAX_VALUE_BYTES + 1))]), MAX_VALUE_BYTES),
        (reading(vec![vec![b'k'; MAX_KEY_BYTES + 1].into()]), MAX_KEY_BYTES),
        (scanning(MAX_KEY_BYTES + 2, 1), MAX_KEY_BYTES),
        (scanning(1, MAX_KEY_BYTES + 2), MAX_KEY_BYTES),
    ] {
        let request = RoutedRequest::write(keyspace.clone(), keyspace.group_of(b"k"), operation, later);
        let error = ended_at_once(&dispatch, request);
        let named = matches!(&error, RequestError::Invalid { reason } if reason.contains(&limit.to_string()));
        assert!(named, "{error:?}");
        assert_eq!(dispatch.metrics.requests_in_flight.get(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_flood_waits_in_the_router_only_while_another_keyspace_is_in_use() {
    for is_shared in [false, true] {
        let (dispatch, flooding) = dispatch(9);
        let quiet = Arc::new(Keyspace { id: KeyspaceId(flooding.id.0 + 1), ..(*flooding).clone() });
        // Each request is past its deadline, so it ends as soon as it starts.
        let submit = |keyspace: &Arc<Keyspace>, puts| {
            let (now, (sender, ended)) = (Instant::now(), oneshot::channel());
            let operation = write(vec![put(1, 1); puts]);
            let request = RoutedRequest::write(keyspace.clone(), keyspace.group_of(b"k"), operation, now);
            let done = move |_, result: Result<Reply, RequestError>| drop(sender.send(result.err()));
            dispatch.submit(&dispatch.table.view(), now, request, None, done);
            ended
        };
        let other = if is_shared { &quiet } else { &flooding };
        drop([submit(other, 1), submit(other, 1)]);
        tokio::time::advance(Duration::from_millis(100)).await;
        let operation = write(vec![put(1, 1); 1_000]);
        let large = RoutedRequest::write(flooding.clone(), flooding.group_of(b"k"), operation, Instant::now());
        let mut fills_window = Permit::acquire(&dispatch, Instant::now(), &large).unwrap();
        assert!(dispatch.admission.start(&mut fills_window));
        let flood = [(); 3].map(|()| submit(&flooding, 1_000));
        assert_eq!(flood[2].is_empty(), is_shared);
        assert!(!submit(other, 1).is_empty());
        drop(fills_window);
        for ended in flood {
            let ended = tokio::time::timeout(Duration::from_millis(1), ended).await;
            assert_eq!(ended, Ok(Ok(Some(RequestError::DeadlineExceeded))));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_flood_waits_in_the_router_only_while_a_node_reports_another_light_keyspace() {
    let (dispatch, flooding) = dispatch(9);
    let other = flooding.id.0 + 1;
    for (light_keyspace, light_load, must_wait) in [(other, 21, true), (0, 0, false), (flooding.id.0, 21, false)] {
        let response = ProbeResponse { light_keyspace, light_load, ..ProbeResponse::default() };
        dispatch.backends.contact().report_loads([&response].into_iter());
        tokio::time::advance(Duration::from_millis(100)).await;

        let operation = write(vec![put(1, 1); 1_000]);
        let large = RoutedRequest::write(flooding.clone(), flooding.group_of(b"k"), operation, Instant::now());
        let mut permits = [(); 2].map(|()| Permit::acquire(&dispatch, Instant::now(), &large).unwrap());
        let started = permits.each_mut().map(|permit| dispatch.admission.start(permit));
        assert_eq!(started, [true, !must_wait], "{response:?}");
    }
}

#[test]
fn a_write_that_a_coalesced_request_may_have_applied_ends_as_unknown() {
    for (in_flight_max, alone) in [(0, RequestError::Overloaded), (9, RequestError::DeadlineExceeded)] {
        let (dispatch, keyspace) = dispatch(in_flight_max);
        assert_eq!(ended(&dispatch, &keyspace, false), alone);
        let doubtful = ended(&dispatch, &keyspace, true);
        assert!(matches!(doubtful, RequestError::Unknown { .. }), "{doubtful:?}");
        assert_eq!(dispatch.metrics.requests_in_flight.get(), 0);
    }
}

#[test]
fn a_level_that_a_change_of_the_mode_made_illegal_can_be_retried() {
    let (_, keyspace) = dispatch(9);
    let group = keyspace.group_of(b"k");
    let request = RoutedRequest::write(keyspace, group, Operation::Write(Vec::new()), Instant::now());
    let level = Level::Linearizable;
    let explained = |mode| request.retryable_after_mode_change(RequestError::IllegalLevel { level, mode }).code();
    assert_eq!(explained(Mode::Async), "CANNOT_SERVE");
    assert_eq!(explained(Mode::Sync), "ILLEGAL_LEVEL");
}

#[test]
fn a_write_is_in_doubt_after_its_response_was_lost() {
    let (dispatch, keyspace) = dispatch(9);
    for lost in [false, true] {
        let group = keyspace.group_of(b"k");
        let mut request = RoutedRequest::write(keyspace.clone(), group, Operation::Write(Vec::new()), Instant::now());
        let reason = "reset".into();
        let failure = if lost { AttemptError::Lost(reason) } else { AttemptError::NotSent(reason) };
        let mut attempts = Attempts::new(group, request.kind, 0);
        attempts.after(&*dispatch.table.view(), NodeId(1), failure, Duration::ZERO);
        let submitted = admitted(&dispatch, &mut request, move |request, _| assert_eq!(request.in_doubt, lost));
        let error = attempts.out_of_time();
        submitted.complete(request, Err(error), &attempts, Duration::ZERO);
    }
}

/// Returns a group of the keyspace that does not own `key`.
pub(crate) fn earlier_owner(keyspace: &Keyspace, key: &[u8]) -> GroupId {
    let mut groups = keyspace.slots.ranges().into_iter().map(|(_, _, group)| group);
    groups.find(|group| *group != keyspace.group_of(key)).unwrap()
}

#[tokio::test]
async fn a_write_continues_at_the_new_owner_with_its_key_its_doubt_and_the_sessions_position() {
    let (dispatch, keyspace) = dispatch(9);
    let (old, new) = (earlier_owner(&keyspace, b"k"), keyspace.group_of(b"k"));
    let mut session = SessionToken::default();
    session.observe(old, LogPosition::new(1, 5));
    session.observe(new, LogPosition::new(2, 7));
    let key = dispatch.key_issuer.next().key;
    let operation = |group| {
        Operation::Write(vec![WriteRequest {
            seen: Some(session.groups[&group]),
            ..WriteRequest::new(Some(key), vec![put(1, 1)])
        }])
    };
    let mut request = RoutedRequest {
        session: Some(Arc::new(session.clone())),
        ..RoutedRequest::write(keyspace, old, operation(old), Instant::now())
    };
    let view = dispatch.table.view();
    let mut attempts = dispatch.new_attempts(&request);
    attempts.after(&*view, NodeId(1), AttemptError::Lost("reset".into()), Duration::ZERO);
    let (sender, ended) = oneshot::channel();
    let submitted = admitted(&dispatch, &mut request, move |request, result| drop(sender.send((request, result))));
    let map_version = view.map.version();
    submitted.complete(request, Err(RequestError::WrongGroup { map_version }), &attempts, Duration::ZERO);
    let (request, result) = ended.await.unwrap();
    assert_eq!((request.group, request.operation), (new, operation(new)));
    assert!(matches!(result, Err(RequestError::Unknown { .. })), "{result:?}");
    assert_eq!(dispatch.metrics.requests_in_flight.get(), 0);
}

#[test]
fn a_session_read_needs_the_primary_of_a_new_owner_that_the_session_has_not_seen() {
    let (dispatch, keyspace) = dispatch(9);
    let old = earlier_owner(&keyspace, b"k");
    let mut session = SessionToken::default();
    session.observe(old, LogPosition::new(1, 5));
    let read = ReadRequest::new(Level::Session, Query::get(vec!["k".into()]));
    let seen = session.groups.get(&old).copied();
    let operation = Operation::Read(ReadRequest { seen, ..read.clone() });
    let mut request = RoutedRequest {
        kind: RequestKind::Read(Level::Session),
        session: Some(Arc::new(session)),
        ..RoutedRequest::write(keyspace, old, operation, Instant::now())
    };
    assert!(request.follow_slot(&dispatch.table.view()));
    assert_eq!(request.kind, RequestKind::ReadAtPrimary(Level::Session));
    assert_eq!(request.operation, Operation::Read(read));
    assert!(!request.follow_slot(&dispatch.table.view()));
}

#[test]
fn an_increment_in_a_leaderless_group_is_never_sent_after_an_attempt_that_may_have_been_applied() {
    let (dispatch, ordered) = dispatch(9);
    let options =
        KeyspaceOptions { conflicts: fulcrum_types::Conflicts::Counter, ..KeyspaceOptions::of(Mode::Leaderless, 1) };
    let leaderless = Arc::new(Keyspace { options, ..(*ordered).clone() });
    let increment = |keyspace: &Arc<Keyspace>, in_doubt| {
        let operation = write(vec![WriteOp::new("k", Mutation::increment(1))]);
        let later = Instant::now() + Duration::from_secs(60);
        let request = RoutedRequest::write(keyspace.clone(), keyspace.group_of(b"k"), operation, later);
        RoutedRequest { in_doubt, ..request }
    };
    for (mut request, idempotent) in [(increment(&ordered, true), true), (increment(&leaderless, false), false)] {
        assert_eq!(request.adapt_to_mode(), Ok(()));
        assert_eq!(request.kind, RequestKind::Write { idempotent });
    }
    assert_eq!(ended_at_once(&dispatch, increment(&leaderless, true)).code(), "UNKNOWN");
}

#[test]
fn a_put_without_siblings_is_repeated_only_if_write_quorums_overlap() {
    use fulcrum_types::Conflicts::{LastWriterWins, Siblings};
    let (_, ordered) = dispatch(9);
    let later = Instant::now() + Duration::from_secs(60);
    for (conflicts, write_quorum, idempotent) in
        [(Siblings, 1, true), (LastWriterWins, 2, true), (LastWriterWins, 1, false)]
    {
        let options = KeyspaceOptions {
            conflicts,
            write_quorum,
            replication_factor: 3,
            ..KeyspaceOptions::of(Mode::Leaderless, 1)
        };
        let keyspace = Arc::new(Keyspace { options, ..(*ordered).clone() });
        let (group, operation) = (keyspace.group_of(b"k"), write(vec![WriteOp::new("k", Mutation::Delete)]));
        let mut request = RoutedRequest::write(keyspace, group, operation, later);
        assert_eq!(request.adapt_to_mode(), Ok(()));
        assert_eq!(request.kind, RequestKind::Write { idempotent }, "{conflicts}, W = {write_quorum}");
    }
}

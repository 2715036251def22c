//! Table-driven tests of each rule, and tests of the router against a fake shard-node that sends invalid receipts.

use super::*;
use crate::dispatch::Dispatch;
use crate::dispatch::key_issuer::KeyIssuer;
use crate::metrics::Metrics;
use fulcrum_api::task;
use fulcrum_api::wire::batch::{BatchBuilder, RequestBatch, ResponseBatch};
use fulcrum_api::wire::internal;
use fulcrum_api::wire::internal::shard_server::{Shard, ShardServer};
use fulcrum_api::wire::shard::{Reply, request_from_wire, response_to_wire};
use fulcrum_cluster::map::{ClusterId, ClusterMap};
use fulcrum_cluster::{Keyspace, KeyspaceOptions, NodeInfo};
use fulcrum_os::SystemClock;
use fulcrum_placement::AddKeyspace;
use fulcrum_routing::{Backends, RequestKind, RoutingTable};
use fulcrum_types::{
    Answer, Answered, CutId, CutRead, Epoch, GroupCut, KeyRange, MapVersion, Mode, Mutation, Query, Receipt,
    RecordedOutcome, RequestError, ScanQuery, ScannedGroup, WriteOp, WriteRequest,
};
use futures::StreamExt;
use futures::stream::BoxStream;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::Instant;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, Streaming};

const NODE: NodeId = NodeId(1);

fn map(mode: Mode, address: &str) -> (ClusterMap, Arc<Keyspace>) {
    let mut map = ClusterMap::new(ClusterId::new("test").unwrap()).with_version(MapVersion(1));
    for node in 1..=3 {
        let address = address.to_owned();
        map.set_node(NodeId(node), NodeInfo::new(address));
    }
    let options = KeyspaceOptions { groups: 1, ..KeyspaceOptions::of(mode, 3) };
    map.add_keyspace("k", options).unwrap();
    let keyspace = map.keyspace_by_name("k").unwrap().clone();
    (map, keyspace)
}

fn keyspace(mode: Mode) -> Arc<Keyspace> {
    map(mode, "127.0.0.1:1").1
}

fn table(mode: Mode) -> RoutingTable {
    RoutingTable::new(Arc::new(map(mode, "127.0.0.1:1").0))
}

fn at(epoch: u64, index: u64) -> LogPosition {
    LogPosition::new(epoch, index)
}

fn bounded(ms: u64) -> Level {
    Level::Bounded(Duration::from_millis(ms))
}

/// A receipt of a primary in epoch 5 at index 50.
fn receipt(group: GroupId, achieved: Level) -> Receipt {
    Receipt {
        mode: Mode::Sync,
        asked: achieved,
        achieved,
        lowered: None,
        group,
        replica: NODE,
        zone: None,
        role: Role::Primary,
        epoch: Epoch(5),
        index: Index(50),
        acknowledged_by: Vec::new(),
        durable: false,
        staleness: Some(Duration::ZERO),
        basis: StalenessBasis::Lease,
        map_version: MapVersion(1),
        rounds: 0,
        elapsed: Duration::ZERO,
        quorum: None,
        is_whole: false,
        last_transaction: None,
    }
}

fn request(keyspace: &Arc<Keyspace>, operation: Operation) -> RoutedRequest {
    let group = keyspace.group_of(b"k");
    let request = RoutedRequest::write(keyspace.clone(), group, operation, Instant::now());
    let kind = match &request.operation {
        Operation::Read(read) => RequestKind::of_read(read.level, read.seen),
        Operation::Outcome { .. } => RequestKind::ReadAtPrimary(Level::Linearizable),
        _ => request.kind,
    };
    RoutedRequest { kind, ..request }
}

fn read(level: Level, seen: Option<LogPosition>) -> Operation {
    Operation::Read(ReadRequest {
        level,
        seen,
        slots: None,
        query: Query::get(vec!["k".into()]),
        quorum: 0,
        seen_clock: Default::default(),
        is_local: false,
    })
}

fn write(seen: Option<LogPosition>) -> Operation {
    Operation::Write(vec![WriteRequest { seen, ..WriteRequest::new(None, vec![op("k")]) }])
}

fn op(key: &'static str) -> WriteOp {
    WriteOp::new(key, Mutation::Delete)
}

/// Returns how the receipt violates the request, or `None` if it is valid.
fn found(request: &RoutedRequest, receipt: &Receipt) -> Option<ViolationReason> {
    let reply = Answered { answer: Answer::Values(Vec::new()), receipt: receipt.clone() };
    check(&table(request.keyspace.options.mode), request, &reply).err().map(|violation| violation.reason)
}

#[test]
fn each_group_of_a_node_scan_has_its_own_checked_receipt() {
    let group = |id| ScannedGroup {
        id: GroupId(id),
        slots: Box::default(),
        source: ScanSource::Log(Some(at(5, id))),
        from: Default::default(),
    };
    let query = ScanQuery::new(KeyRange::default(), 1, 1);
    let scan =
        NodeScan { level: Level::Linearizable, quorum: 0, query, total_limit: 1, groups: vec![group(1), group(9)] };
    let request = request(&keyspace(Mode::Sync), Operation::Scan(Box::new(scan)));
    let first = receipt(GroupId(1), Level::Linearizable);
    let page = |receipt: &Receipt| {
        let answer = Answer::Rows { rows: Vec::new(), next: None };
        let page = GroupPage::new(Answered { answer, receipt: receipt.clone() }, &first).unwrap();
        assert_eq!(page.receipt(&first), *receipt);
        page
    };

    let second = receipt(GroupId(9), Level::Linearizable);
    for (second, expected) in [
        (Receipt { epoch: Epoch(6), index: Index(9), staleness: None, ..second.clone() }, None),
        (Receipt { index: Index(8), ..second.clone() }, Some(ViolationReason::Session)),
        (Receipt { role: Role::Backup, ..second.clone() }, Some(ViolationReason::Proof)),
        (Receipt { achieved: Level::Eventual, ..second }, Some(ViolationReason::Level)),
        (first.clone(), Some(ViolationReason::Group)),
    ] {
        let reply = Answered { answer: Answer::Pages(vec![page(&first), page(&second)]), receipt: first.clone() };
        assert_eq!(check(&table(Mode::Sync), &request, &reply).err().map(|violation| violation.reason), expected);
    }
}

#[test]
fn a_weaker_write_passes_only_if_the_keyspace_can_have_changed() {
    let request = request(&keyspace(Mode::Sync), write(None));
    let reason = |mode_now, map_version| {
        let mut receipt = receipt(request.group, Level::Eventual);
        (receipt.acknowledged_by, receipt.map_version) = (vec![NODE], MapVersion(map_version));
        check_receipt(&table(mode_now), &request, 0, &receipt).err().map(|violation| violation.reason)
    };
    assert_eq!(reason(Mode::Sync, 1), Some(ViolationReason::Level));
    assert_eq!(reason(Mode::Async, 1), None);
    assert_eq!(reason(Mode::Sync, 2), None);
}

#[test]
fn a_response_at_a_weaker_level_is_a_violation() {
    let keyspace = keyspace(Mode::Sync);
    let (linearizable, session, eventual) = (Level::Linearizable, Level::Session, Level::Eventual);
    let weaker = Some(ViolationReason::Level);
    for (asked, achieved, expected) in [
        (linearizable, linearizable, None),
        (linearizable, bounded(1), weaker),
        (linearizable, session, weaker),
        (linearizable, eventual, weaker),
        (bounded(500), bounded(500), None),
        (bounded(500), bounded(400), None),
        (bounded(500), bounded(501), weaker),
        (bounded(500), session, weaker),
        (bounded(500), linearizable, None),
        (session, session, None),
        (session, bounded(1), weaker),
        (session, eventual, weaker),
        (eventual, eventual, None),
        (eventual, bounded(9), None),
    ] {
        let request = request(&keyspace, read(asked, None));
        let found = found(&request, &receipt(request.group, achieved));
        assert_eq!(found, expected, "{asked} {achieved}");
    }
}

#[test]
fn a_read_lease_proves_only_a_local_read_at_a_backup_in_sync_mode() {
    let unproved = Some(ViolationReason::Proof);
    for (mode, backup, role, seen, expected) in [
        (Mode::Sync, Some(NODE), Role::Backup, None, None),
        (Mode::Sync, Some(NODE), Role::Backup, Some(at(5, 50)), None),
        (Mode::Sync, Some(NODE), Role::Backup, Some(at(5, 51)), Some(ViolationReason::Session)),
        (Mode::Sync, None, Role::Backup, None, unproved),
        (Mode::Sync, Some(NODE), Role::Learner, None, unproved),
        (Mode::Sync, Some(NODE), Role::Primary, None, unproved),
        (Mode::Raft, Some(NODE), Role::Backup, None, unproved),
    ] {
        let mut request = request(&keyspace(mode), read(Level::Linearizable, seen));
        request.set_backup(backup);
        let receipt = Receipt { role, basis: StalenessBasis::ReadLease, ..receipt(request.group, Level::Linearizable) };
        assert_eq!(found(&request, &receipt), expected, "{mode} {backup:?} {role:?} {seen:?}");
    }
}

#[test]
fn the_read_of_a_snapshot_needs_its_level_and_its_position() {
    for (achieved, position, expected) in [
        (Level::Snapshot, at(5, 50), None),
        (Level::Snapshot, at(5, 49), Some(ViolationReason::Proof)),
        (Level::Eventual, at(5, 50), Some(ViolationReason::Level)),
    ] {
        let cut = GroupCut { position, committed: Vec::new() };
        let read = CutRead { reader: CutId(1), cut, slots: None, query: Query::get(Vec::new()), is_background: false };
        let request = request(&keyspace(Mode::Sync), Operation::Cut(CutOperation::Read(Box::new(read))));
        assert_eq!(found(&request, &receipt(request.group, achieved)), expected);
    }
}

#[test]
fn each_level_needs_its_proof() {
    use StalenessBasis as Basis;
    let keyspace = keyspace(Mode::Sync);
    let unproved = Some(ViolationReason::Proof);
    for (level, role, basis, staleness_ms, expected) in [
        (Level::Linearizable, Role::Primary, Basis::Lease, Some(0), None),
        (Level::Linearizable, Role::Primary, Basis::ConfirmingRound, Some(3), None),
        (Level::Linearizable, Role::Primary, Basis::HeartbeatAck, Some(0), unproved),
        (Level::Linearizable, Role::Primary, Basis::None, None, unproved),
        (Level::Linearizable, Role::Backup, Basis::Lease, Some(0), unproved),
        (bounded(500), Role::Backup, Basis::HeartbeatAck, Some(500), None),
        (bounded(500), Role::Backup, Basis::HeartbeatAck, Some(501), unproved),
        (bounded(500), Role::Backup, Basis::HeartbeatAck, None, unproved),
        (bounded(500), Role::Backup, Basis::None, Some(1), unproved),
        (Level::Session, Role::Learner, Basis::None, None, unproved),
        (Level::Session, Role::Backup, Basis::HeartbeatAck, Some(0), unproved),
        (Level::Session, Role::Primary, Basis::Lease, Some(0), None),
        (Level::Eventual, Role::Learner, Basis::None, None, None),
    ] {
        let request = request(&keyspace, read(level, None));
        let receipt = Receipt {
            role,
            basis,
            staleness: staleness_ms.map(Duration::from_millis),
            ..receipt(request.group, level)
        };
        assert_eq!(found(&request, &receipt), expected, "{receipt:?}");
    }
}

#[test]
fn any_replica_may_serve_a_session_that_has_seen_the_group() {
    let keyspace = keyspace(Mode::Async);
    let request = request(&keyspace, read(Level::Session, Some(at(5, 50))));
    let receipt = Receipt {
        role: Role::Backup,
        basis: StalenessBasis::None,
        staleness: None,
        ..receipt(request.group, Level::Session)
    };
    assert_eq!(found(&request, &receipt), None);
}

#[test]
fn a_response_behind_the_position_of_the_session_is_a_violation() {
    let keyspace = keyspace(Mode::Sync);
    let behind = Some(ViolationReason::Session);
    let by =
        Receipt { acknowledged_by: vec![NODE, NodeId(2)], ..receipt(keyspace.group_of(b"k"), Level::Linearizable) };
    for (seen, expected) in [
        (None, None),
        (Some(at(5, 50)), None),
        (Some(at(4, 9)), None),
        (Some(at(5, 51)), behind),
        (Some(at(6, 50)), behind),
        (Some(at(6, 9)), behind),
        (Some(at(4, 51)), behind),
        (Some(at(9, 0)), None),
    ] {
        for level in [Level::Linearizable, Level::Session] {
            let request = request(&keyspace, read(level, seen));
            assert_eq!(found(&request, &receipt(request.group, level)), expected, "{level} {seen:?}");
        }
        for level in [bounded(500), Level::Eventual] {
            let request = request(&keyspace, read(level, seen));
            assert_eq!(found(&request, &receipt(request.group, level)), None, "{level} may be behind");
        }
        assert_eq!(found(&request(&keyspace, write(seen)), &by), expected, "write {seen:?}");
    }
}

#[test]
fn a_write_needs_the_acknowledgements_that_its_keyspace_requires() {
    let few = Some(ViolationReason::Acknowledgements);
    for (mode, by, expected) in [
        (Mode::Sync, &[1, 2][..], None),
        (Mode::Sync, &[1, 2, 3], None),
        (Mode::Sync, &[1], few),
        (Mode::Sync, &[], few),
        (Mode::Sync, &[1, 1], few),
        (Mode::Sync, &[2, 3], few),
        (Mode::Raft, &[1, 2], None),
        (Mode::Paxos, &[1], few),
        (Mode::Async, &[1], None),
        (Mode::Async, &[], few),
        (Mode::Async, &[2], few),
    ] {
        let keyspace = keyspace(mode);
        let request = request(&keyspace, write(None));
        let receipt = Receipt {
            acknowledged_by: by.iter().copied().map(NodeId).collect(),
            ..receipt(request.group, request.keyspace.options.mode.level_of_writes())
        };
        assert_eq!(found(&request, &receipt), expected, "{mode} {by:?}");
    }
}

#[test]
fn writes_and_their_outcomes_must_achieve_the_level_of_the_mode() {
    let key = KeyIssuer::new(Arc::new(SystemClock)).next().key;
    let keyspace = keyspace(Mode::Sync);
    for operation in [write(None), Operation::Outcome { key, slot: fulcrum_types::Slot(0) }] {
        let request = request(&keyspace, operation);
        let eventual = Receipt { acknowledged_by: vec![NODE, NodeId(2)], ..receipt(request.group, Level::Eventual) };
        assert_eq!(found(&request, &eventual), Some(ViolationReason::Level));
        let linearizable = Receipt { achieved: Level::Linearizable, ..eventual };
        assert_eq!(found(&request, &linearizable), None);
    }
    // The router also checks that the receipt of a write-outcome lookup comes from the right group.
    let request = request(&keyspace, Operation::Outcome { key, slot: fulcrum_types::Slot(0) });
    let reply = Answered {
        answer: Answer::Outcome(RecordedOutcome::NotSeen),
        receipt: receipt(GroupId(request.group.0 + 1), Level::Linearizable),
    };
    let violation = check(&table(Mode::Sync), &request, &reply).unwrap_err();
    assert_eq!((violation.reason, violation.responder), (ViolationReason::Group, (NODE, at(5, 50))));
}

#[test]
fn the_receipt_of_coalesced_writes_must_satisfy_each_write_that_was_applied() {
    let keyspace = keyspace(Mode::Sync);
    let write_request = |seen| WriteRequest { seen, ..WriteRequest::new(None, vec![op("k")]) };
    for (seen, applied, replicas, expected) in [
        (at(5, 50), [true; 3], 2, None),
        (at(5, 50), [false; 3], 0, None),
        (at(5, 50), [false, false, true], 1, Some(ViolationReason::Acknowledgements)),
        (at(5, 51), [true; 3], 2, Some(ViolationReason::Session)),
        (at(5, 51), [true, false, true], 2, None),
    ] {
        let request = request(&keyspace, Operation::Write([None, Some(seen), None].map(write_request).into()));
        let results = applied.map(|is_applied| is_applied.then(Vec::new).ok_or(RequestError::Overloaded));
        let acknowledged_by = (1..=replicas).map(NodeId).collect();
        let receipt = Receipt { acknowledged_by, ..receipt(request.group, Level::Linearizable) };
        let checked =
            check(&table(Mode::Sync), &request, &Answered { answer: Answer::Written(results.into()), receipt });
        assert_eq!(checked.err().map(|violation| violation.reason), expected, "{seen} {applied:?}");
    }
}

#[test]
fn a_leaderless_receipt_must_name_the_quorum_and_prove_its_level() {
    use ViolationReason::{Acknowledgements, Proof};
    let keyspace = keyspace(Mode::Leaderless);
    let (session, eventual) = (Level::Session, Level::Eventual);
    for (level, quorum, achieved, replicas, expected) in [
        (None, 0, eventual, 2, None),
        (None, 0, eventual, 1, Some(Acknowledgements)),
        (None, 3, eventual, 2, Some(Acknowledgements)),
        (Some(session), 0, session, 2, None),
        (Some(session), 0, session, 1, Some(Acknowledgements)),
        (Some(session), 0, eventual, 2, Some(ViolationReason::Level)),
        (Some(session), 0, Level::Linearizable, 3, Some(Proof)),
        (Some(eventual), 0, eventual, 1, None),
        (Some(eventual), 2, eventual, 1, Some(Acknowledgements)),
        (Some(bounded(9)), 0, bounded(9), 1, None),
        (Some(bounded(8)), 0, bounded(8), 1, Some(Proof)),
    ] {
        let operation = match level {
            Some(level) => {
                Operation::Read(ReadRequest { quorum, ..ReadRequest::new(level, Query::get(vec!["k".into()])) })
            }
            None => Operation::Write(vec![WriteRequest { quorum, ..WriteRequest::new(None, vec![op("k")]) }]),
        };
        let request = request(&keyspace, operation);
        let receipt = Receipt {
            role: Role::Peer,
            acknowledged_by: (1..=replicas).map(NodeId).collect(),
            staleness: Some(Duration::from_millis(9)),
            basis: StalenessBasis::Repair,
            ..receipt(request.group, achieved)
        };
        assert_eq!(found(&request, &receipt), expected, "{level:?}, {quorum}: {receipt:?}");
    }
}

/// A fake shard-node that answers every request immediately with this receipt.
struct FixedReceiptShard(Receipt);

impl FixedReceiptShard {
    fn answer(receipt: &Receipt, request: &internal::Request, answers: &mut BatchBuilder<internal::Response>) {
        let answer = match request_from_wire(request.clone()).unwrap().operation {
            Operation::Write(requests) => Answer::Written(vec![Ok(Vec::new()); requests.len()]),
            _ => Answer::Values(vec![None]),
        };
        answers.push(&response_to_wire(request.id, Ok(Answered { answer, receipt: receipt.clone() })));
    }
}

#[tonic::async_trait]
impl Shard for FixedReceiptShard {
    type ExchangeStream = BoxStream<'static, Result<ResponseBatch, Status>>;

    async fn exchange(
        &self,
        requests: Request<Streaming<RequestBatch>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let receipt = self.0.clone();
        let answers = requests.into_inner().map(move |batch| {
            let mut answers = BatchBuilder::default();
            for request in batch?.items() {
                Self::answer(&receipt, &request.unwrap(), &mut answers);
            }
            Ok(answers.take())
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn node_status(
        &self,
        _: Request<internal::NodeStatusRequest>,
    ) -> Result<Response<internal::NodeStatusResponse>, Status> {
        Err(Status::unimplemented("not used in this test"))
    }

    async fn probe(&self, _: Request<internal::ProbeRequest>) -> Result<Response<internal::ProbeResponse>, Status> {
        Err(Status::unimplemented("not used in this test"))
    }

    async fn staleness(
        &self,
        _: Request<internal::StalenessRequest>,
    ) -> Result<Response<internal::StalenessResponse>, Status> {
        Err(Status::unimplemented("not used in this test"))
    }

    async fn certificates(
        &self,
        _: Request<internal::CertificatesRequest>,
    ) -> Result<Response<internal::CertificatesResponse>, Status> {
        Err(Status::unimplemented("not used in this test"))
    }

    async fn certificates_version(
        &self,
        _: Request<internal::CertificatesVersionRequest>,
    ) -> Result<Response<internal::CertificatesVersionResponse>, Status> {
        Err(Status::unimplemented("not used in this test"))
    }

    async fn report_usage(
        &self,
        _: Request<internal::ReportUsageRequest>,
    ) -> Result<Response<internal::ReportUsageResponse>, Status> {
        Err(Status::unimplemented("not used in this test"))
    }

    async fn report_router(
        &self,
        _: Request<internal::RouterReport>,
    ) -> Result<Response<internal::ReportRouterResponse>, Status> {
        Err(Status::unimplemented("not used in this test"))
    }

    async fn measure(
        &self,
        _: Request<internal::MeasureRequest>,
    ) -> Result<Response<internal::MeasureResponse>, Status> {
        Err(Status::unimplemented("not used in this test"))
    }

    async fn hand_over(
        &self,
        _: Request<internal::HandOverRequest>,
    ) -> Result<Response<internal::HandOverResponse>, Status> {
        Err(Status::unimplemented("not used in this test"))
    }

    async fn force_start(
        &self,
        _: Request<internal::ForceStartRequest>,
    ) -> Result<Response<internal::ForceStartResponse>, Status> {
        Err(Status::unimplemented("not used in this test"))
    }
}

/// Sends an operation through a router whose fake shard-nodes all answer with the receipt from `make`. Returns the
/// result and the router's metrics.
async fn reported(make: impl Fn(GroupId) -> Receipt, operation: Operation) -> (Result<Reply, RequestError>, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (map, keyspace) = map(Mode::Sync, &listener.local_addr().unwrap().to_string());
    let mut request = request(&keyspace, operation);
    request.until += Duration::from_secs(30);
    let node = ShardServer::new(FixedReceiptShard(make(request.group)));
    let server = tonic::transport::Server::builder().add_service(node);
    task::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

    let registry = fulcrum_server::metrics::Metrics::default();
    let dispatch = Arc::new(Dispatch::new(
        Arc::new(RoutingTable::new(Arc::new(map.with_version(MapVersion(1))))),
        Backends::default(),
        KeyIssuer::new(Arc::new(SystemClock)),
        Metrics::for_test(&registry),
        9,
    ));
    let result = dispatch.run_part(request, None).await.result;
    let counted = prometheus::TextEncoder::new().encode_to_string(&registry.registry().gather());
    (result, counted.unwrap())
}

fn counts(text: &str, reason: ViolationReason, count: u64) -> bool {
    let name = reason.name();
    text.contains(&format!("fulcrum_router_receipts_violated_total{{reason=\"{name}\"}} {count}\n"))
}

#[tokio::test]
async fn a_response_with_an_invalid_receipt_is_withheld() {
    let honest = |group| receipt(group, Level::Linearizable);
    let (answer, counted) = reported(honest, read(Level::Linearizable, Some(at(5, 50)))).await;
    assert!(answer.is_ok(), "{answer:?}");
    assert!(ViolationReason::ALL.into_iter().all(|reason| counts(&counted, reason, 0)));

    let (answer, counted) = reported(honest, read(Level::Session, Some(at(5, 51)))).await;
    let Err(RequestError::ReceiptViolated { reason }) = &answer else {
        panic!("{answer:?}");
    };
    assert!(reason.contains("n1 responded") && reason.contains("behind"), "{reason}");
    assert!(counts(&counted, ViolationReason::Session, 1), "{counted}");
    assert!(counted.contains("outcome=\"retry\"") && counted.contains("cause=\"receipt_violated\""));

    // The router must reject a receipt that lists only one acknowledging replica. Otherwise a single disk failure could
    // lose an acknowledged write.
    let alone = |group| Receipt { acknowledged_by: vec![NODE], ..honest(group) };
    let coalesced = Operation::Write(vec![WriteRequest::new(None, vec![op("k")]); 3]);
    for operation in [write(None), coalesced] {
        let (answer, counted) = reported(alone, operation).await;
        assert!(matches!(answer, Err(RequestError::Unknown { .. })), "{answer:?}");
        assert!(counts(&counted, ViolationReason::Acknowledgements, 1), "{counted}");
    }
}

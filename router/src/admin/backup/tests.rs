//! Tests of cuts with fake groups that answer, return errors or do not respond.

use super::*;
use fulcrum_cluster::map::ClusterId;
use fulcrum_cluster::{KeyspaceOptions, NodeInfo};
use fulcrum_metadata::EmbeddedMetadata;
use fulcrum_os::SystemClock;
use fulcrum_server::audit::AuditConfig;
use fulcrum_types::{
    Answered, CutId, CutIntent, CutPage, Epoch, Fingerprint, Index, Level, MapVersion, Mode, NodeId, Receipt, Role,
    SlotSet, StalenessBasis, TransactionId,
};
use futures::StreamExt;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// Fake groups that confirm every step of a cut. If `makes` is set, the first call also creates a keyspace with that
/// name.
struct FakeGroupClient {
    store: ClusterStore,
    makes: Mutex<Option<&'static str>>,
    asked: Mutex<Vec<(GroupId, CutOperation)>>,
    slow: AtomicBool,
    refuses: Mutex<Option<RequestError>>,
    /// Groups that the fake treats as having no primary.
    silent: Mutex<Vec<GroupId>>,
    /// The slots that a group's snapshot reports: one set for each cut, starting with the last element.
    slots: Mutex<BTreeMap<GroupId, Vec<SlotSet>>>,
}

#[async_trait::async_trait]
impl GroupClient for FakeGroupClient {
    async fn ask(&self, to: Participant, operation: Operation, _: Duration) -> Result<Answered, RequestError> {
        let Operation::Cut(cut) = operation else {
            panic!("not a step of a backup: {operation:?}");
        };
        self.asked.lock().unwrap().push((to.group, cut.clone()));
        let name = self.makes.lock().unwrap().take();
        if let Some(name) = name {
            create(&self.store, name).await;
        }
        if self.slow.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        if self.silent.lock().unwrap().contains(&to.group) {
            return Err(RequestError::DeadlineExceeded);
        }
        let is_step = !matches!(cut, CutOperation::Step(CutStep::Keep { .. }));
        if let Some(error) = self.refuses.lock().unwrap().clone().filter(|_| is_step) {
            return Err(error);
        }
        let answer = match cut {
            CutOperation::Step(CutStep::End { .. } | CutStep::Keep { .. }) => CutAnswer::Done,
            CutOperation::Read { .. } => CutAnswer::Page(CutPage {
                intents: vec![intent_of(GroupId(3))],
                slots: self.slots.lock().unwrap().get_mut(&to.group).and_then(Vec::pop).map(Box::new),
                ..CutPage::default()
            }),
            _ => CutAnswer::Paused(CutPoint::default()),
        };
        Ok(Answered { answer: Answer::Cut(answer), receipt: receipt(to.group) })
    }
}

fn is_pause((_, cut): &(GroupId, CutOperation)) -> bool {
    matches!(cut, CutOperation::Step(CutStep::Pause { .. }))
}

/// Returns an intent of an unresolved transaction whose home group `home` is in keyspace 2, not in the keyspace being
/// backed up.
fn intent_of(home: GroupId) -> CutIntent {
    CutIntent {
        key: "k".into(),
        id: TransactionId::default(),
        fingerprint: Fingerprint(1),
        home: Participant::new(2, home),
        becomes: None,
    }
}

pub(crate) fn receipt(group: GroupId) -> Receipt {
    Receipt {
        mode: Mode::Sync,
        asked: Level::Linearizable,
        achieved: Level::Linearizable,
        lowered: None,
        group,
        replica: NodeId(1),
        zone: None,
        role: Role::Primary,
        epoch: Epoch(1),
        index: Index(1),
        acknowledged_by: Vec::new(),
        durable: true,
        staleness: None,
        basis: StalenessBasis::None,
        map_version: MapVersion(1),
        rounds: 0,
        elapsed: Duration::ZERO,
        quorum: None,
    }
}

async fn create(store: &ClusterStore, name: &str) {
    let options = KeyspaceOptions { groups: 2, ..KeyspaceOptions::of(Mode::Sync, 1) };
    store.create_keyspace(name, options).await.unwrap();
}

/// Creates a test cluster with one keyspace. Returns a router's backup service for that cluster, and the fake group
/// client that the service calls.
async fn service(makes: Option<&'static str>) -> (BackupService, Arc<FakeGroupClient>) {
    let id = ClusterId::new("test").unwrap();
    let metadata = EmbeddedMetadata::in_memory(id.clone(), Arc::new(SystemClock));
    let store = ClusterStore::open(Arc::new(metadata), id).await.unwrap();
    let address = "127.0.0.1:1";
    let node = NodeInfo::new(address);
    store.register_node(NodeId(1), node, Duration::from_secs(60)).await.unwrap();
    create(&store, "orders").await;
    let groups = Arc::new(FakeGroupClient {
        store: store.clone(),
        makes: Mutex::new(makes),
        asked: Mutex::default(),
        slow: AtomicBool::new(false),
        refuses: Mutex::default(),
        silent: Mutex::default(),
        slots: Mutex::default(),
    });
    let service = BackupService {
        groups: groups.clone(),
        table: Arc::new(RoutingTable::new(store.load_map().await.unwrap())),
        store,
        audit: Audit::open(&AuditConfig::default(), Arc::new(SystemClock)).unwrap(),
        clock: Arc::new(SystemClock),
        last_restricted_cut: Default::default(),
    };
    (service, groups)
}

#[tokio::test]
async fn a_keyspace_that_the_router_does_not_know_yet_is_backed_up() {
    let (service, _) = service(None).await;
    create(&service.store, "stock").await;
    let newest = service.store.load_map().await.unwrap();
    let table = service.table.clone();
    // The router learns of the new keyspace 20 ms later.
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(20)).await;
        table.set_map(newest);
    });
    let cut = service.begin_cut(v1::BeginCutRequest::default()).await.unwrap().into_inner();
    assert_eq!((cut.keyspaces.len(), cut.groups.len()), (2, 4), "{cut:?}");
}

#[tokio::test]
async fn a_backup_fails_if_a_keyspace_is_created_while_it_begins() {
    let (service, groups) = service(Some("stock")).await;
    let refused = service.begin_cut(v1::BeginCutRequest::default()).await.unwrap_err();
    assert!(refused.message().contains("were created"), "{refused:?}");
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert_eq!(ended(&groups).len(), 2, "the cut must end in all groups");
}

#[test]
fn a_cut_has_no_more_groups_than_a_cluster() {
    let group = v1::cut::Group { at: Some(v1::LogPosition::default()), ..Default::default() };
    let cut = |groups| v1::Cut { id: 1, groups: vec![group; groups], ..Default::default() };
    assert!(decode_cut(Some(&cut(MAX_CLUSTER_GROUPS))).is_ok());
    assert!(decode_cut(Some(&cut(MAX_CLUSTER_GROUPS + 1))).is_err());
}

fn of(names: &[&str]) -> v1::BeginCutRequest {
    v1::BeginCutRequest { keyspaces: names.iter().map(ToString::to_string).collect(), ..v1::BeginCutRequest::default() }
}

#[tokio::test]
async fn a_group_without_a_primary_prevents_only_backups_of_its_own_keyspace() {
    let (service, groups) = service(None).await;
    create(&service.store, "stock").await;
    service.table.set_map(service.store.load_map().await.unwrap());
    let cut = service.begin_cut(of(&["orders"])).await.unwrap().into_inner();
    assert_eq!(cut.groups.len(), 4, "the possible home groups take part");
    groups.silent.lock().unwrap().push(GroupId(3));
    let cut = service.begin_cut(of(&["orders"])).await.unwrap().into_inner();
    assert_eq!((cut.keyspaces.len(), cut.groups.len()), (1, 3));

    groups.asked.lock().unwrap().clear();
    for names in [&["orders", "stock"][..], &["stock"], &[]] {
        let refused = service.begin_cut(of(names)).await.unwrap_err();
        let message = refused.message();
        assert!(message.contains("group g3 of keyspace 'stock' has no primary"), "{message}");
    }
    let asked = groups.asked.lock().unwrap();
    assert!(!asked.iter().any(is_pause), "no group may be paused for a backup that cannot succeed");
}

#[tokio::test]
async fn a_keyspace_that_is_being_dropped_does_not_prevent_backups() {
    let (service, groups) = service(None).await;
    create(&service.store, "stock").await;
    let (_, map) = service.store.begin_drop("stock").await.unwrap();
    service.table.set_map(map);
    let cut = service.begin_cut(v1::BeginCutRequest::default()).await.unwrap().into_inner();
    assert_eq!((cut.keyspaces.len(), cut.groups.len()), (1, 2), "{cut:?}");
    let asked = groups.asked.lock().unwrap();
    assert!(asked.iter().all(|(group, _)| *group < GroupId(3)), "the groups of the dropped keyspace take no part");
}

/// The backup must fail if an unresolved transaction's home group has no primary. Otherwise it could contain the
/// transaction's writes in one group but not in another.
#[tokio::test]
async fn an_unresolved_transaction_of_a_group_without_a_primary_prevents_the_backup() {
    let (service, groups) = service(None).await;
    create(&service.store, "stock").await;
    service.table.set_map(service.store.load_map().await.unwrap());
    groups.silent.lock().unwrap().push(GroupId(3));
    let cut = service.begin_cut(of(&["orders"])).await.unwrap().into_inner();
    let read = v1::ReadCutRequest { cut: Some(cut), group: 1, ..v1::ReadCutRequest::default() };
    let mut pages = service.stream_pages(read).unwrap().into_inner();
    let refused = pages.next().await.unwrap().unwrap_err();
    assert!(refused.message().contains("its home group, g3, had no primary"), "{refused:?}");
}

/// Returns the ids of the cuts that the groups were asked to end.
fn ended(groups: &FakeGroupClient) -> Vec<CutId> {
    let asked = groups.asked.lock().unwrap();
    let ended = asked.iter().filter_map(|(_, cut)| match cut {
        CutOperation::Step(CutStep::End { id }) => Some(*id),
        _ => None,
    });
    ended.collect()
}

#[tokio::test]
async fn a_cut_ends_if_its_client_disconnects() {
    let (service, groups) = service(None).await;
    groups.slow.store(true, Ordering::Relaxed);
    let wanted = v1::BeginCutRequest { id: 77, ..v1::BeginCutRequest::default() };
    let held = async {
        while !groups.asked.lock().unwrap().iter().any(is_pause) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        _ = service.begin_cut(wanted) => panic!("the cut was complete before its client disconnected"),
        () = held => {}
    }
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(ended(&groups), [CutId(77), CutId(77)]);
}

#[tokio::test]
async fn a_cut_can_be_ended_by_its_id_alone() {
    use v1::backup_server::Backup;
    let (service, groups) = service(None).await;
    let lossy = KeyspaceOptions::of(Mode::Async, 1);
    service.store.create_keyspace("stock", lossy).await.unwrap();
    let mut request = Request::new(v1::EndCutRequest { cut: Some(v1::Cut { id: 78, ..v1::Cut::default() }) });
    request.extensions_mut().insert(fulcrum_server::auth::Caller::anyone());
    let pools = fulcrum_server::pools::Pools::new(1 << 20);
    let account = Account::open(&pools.connection(([127, 0, 0, 1], 1).into()));
    account.clone().scope(service.end(request)).await.unwrap();
    tokio::time::sleep(Duration::from_millis(20)).await;
    let map = service.store.load_map().await.unwrap();
    let all = map.keyspaces().keys().map(|keyspace| map.participants_of(*keyspace).count()).sum::<usize>();
    assert_eq!(ended(&groups), vec![CutId(78); all], "the cut must end in every group");
    assert_eq!(pools.used(), all * GROUP_BYTES, "the call pays for each group");
}

#[tokio::test]
async fn a_group_with_too_many_cuts_returns_its_own_error() {
    let (service, groups) = service(None).await;
    *groups.refuses.lock().unwrap() = Some(RequestError::TooManyBackups { group: GroupId(1), most: 4 });
    let refused = service.begin_cut(v1::BeginCutRequest::default()).await.unwrap_err();
    let error = status::error_from_status(&refused);
    assert!(matches!(error, RequestError::TooManyBackups { most: 4, .. }), "{error:?}");
}

/// Starts a scale from 2 to 3 groups. Returns the source's slots, the source and the destination of its first move.
async fn begin_scale(service: &BackupService) -> (SlotSet, GroupId, GroupId) {
    service.store.begin_scale("orders", 3, Default::default(), 0, &Default::default()).await.unwrap();
    let map = service.store.load_map().await.unwrap();
    service.table.set_map(map.clone());
    let assignment = map.keyspace_by_name("orders").unwrap().assignment().unwrap();
    (assignment.source_slots, assignment.record.from, assignment.record.to)
}

#[tokio::test]
async fn a_cut_is_repeated_until_it_holds_every_slot_once() {
    let (service, groups) = service(None).await;
    let (all, source, destination) = begin_scale(&service).await;
    let batch: SlotSet = all.iter().take(16).collect();
    // In the first cut, both groups own the batch. In the second, neither does.
    *groups.slots.lock().unwrap() = BTreeMap::from([
        (source, vec![all - batch, all - batch, all]),
        (destination, vec![batch, SlotSet::EMPTY, batch]),
    ]);
    let cut = service.begin_cut(of(&[])).await.unwrap().into_inner();
    assert_eq!(cut.keyspaces[0].groups.len(), 3);
    let ended: BTreeSet<CutId> = ended(&groups).into_iter().collect();
    assert_eq!(ended.len(), 2);
    assert!(!ended.contains(&CutId(cut.id)));
}

#[tokio::test]
async fn a_group_without_slots_is_not_saved_and_needs_no_primary() {
    let (service, groups) = service(None).await;
    let (_, _, destination) = begin_scale(&service).await;
    for taking_part in [3, 2] {
        let cut = service.begin_cut(of(&[])).await.unwrap().into_inner();
        assert_eq!((cut.groups.len(), &cut.keyspaces[0].groups[..]), (taking_part, &[1, 2][..]));
        groups.silent.lock().unwrap().push(destination);
    }
}

#[tokio::test]
async fn a_cut_is_useless_if_a_group_outside_it_gets_slots_meanwhile() {
    let (service, _) = service(None).await;
    let before = service.store.load_map().await.unwrap();
    let (cut, _) = service.cut_once(CutId(1), &[]).await.unwrap().unwrap();
    begin_scale(&service).await;
    let is_usable = async || service.saved_keyspaces(&cut, &before, &[]).await.unwrap().is_some();
    assert!(is_usable().await, "the new group has no slots yet");

    let map = service.store.load_map().await.unwrap();
    let keyspace = map.keyspace_by_name("orders").unwrap();
    let record = keyspace.assignment().unwrap().record;
    let seal = fulcrum_types::Seal { round: record.round, slots: record.remaining, ..Default::default() };
    let decide = fulcrum_types::MoveChange::Decide(Box::new(seal));
    service.store.change_move(&map, keyspace.id, record.id, record.round, &decide).await.unwrap();
    assert!(!is_usable().await);
}

//! Tests of cuts with fake groups that answer, return errors or do not respond.

use super::*;
use fulcrum_api::task;
use fulcrum_cluster::map::ClusterId;
use fulcrum_cluster::{KeyspaceOptions, NodeInfo};
use fulcrum_metadata::{EmbeddedMetadata, SplitEnd};
use fulcrum_os::SystemClock;
use fulcrum_placement::ring::split_slots;
use fulcrum_placement::{SplitProposal, SplitReason};
use fulcrum_server::audit::AuditConfig;
use fulcrum_types::{
    Answer, Answered, CutAnswer, CutOperation, CutStep, CutTransaction, CutVerdict, Epoch, Fingerprint, Index, Level,
    Mode, NodeId, Operation, PausedGroup, Receipt, Role, StalenessBasis, TransactionId, Version, VersionedValue,
};
use futures::StreamExt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

const KEYS: usize = 200;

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
    /// Groups that answer only probes.
    unpausable: Mutex<Vec<GroupId>>,
    /// The groups that split just before a pause, starting with the last one.
    splits: Mutex<Vec<GroupId>>,
    table: Arc<RoutingTable>,
    /// Whether group 1 has the intent of a committed transaction, whose home is group 3.
    has_intent: AtomicBool,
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
        let is_step = !matches!(cut, CutOperation::Step(CutStep::Probe));
        if let Some(error) = self.refuses.lock().unwrap().clone().filter(|_| is_step) {
            return Err(error);
        }
        let is_pause = matches!(cut, CutOperation::Step(CutStep::Pause { .. }));
        if is_pause && self.unpausable.lock().unwrap().contains(&to.group) {
            return Err(RequestError::NotReady);
        }
        if is_pause && self.splits.lock().unwrap().pop_if(|parent| *parent == to.group).is_some() {
            self.split(to.group).await;
        }
        Ok(Answered { answer: self.answer(to, cut), receipt: receipt(to.group) })
    }
}

impl FakeGroupClient {
    /// Every pin has all [`KEYS`] rows.
    fn answer(&self, to: Participant, operation: CutOperation) -> Answer {
        let keyspace = self.table.view().map.keyspace(to.keyspace).cloned();
        Answer::Cut(match operation {
            CutOperation::Read(read) => {
                let value = VersionedValue { value: "v".into(), version: Version(1), expires_at_ms: 0 };
                let is_asked =
                    |key: &String| read.slots.unwrap().contains(keyspace.as_ref().unwrap().slot_of(key.as_bytes()));
                let keys = (0..KEYS).map(|key| key.to_string()).filter(is_asked);
                return Answer::Rows { rows: keys.map(|key| (key.into(), value.clone())).collect(), next: None };
            }
            CutOperation::Step(CutStep::Pause(_)) => {
                let has_intent = to.group == GroupId(1) && self.has_intent.load(Ordering::Relaxed);
                let slots = keyspace.map(|keyspace| keyspace.slots.set_of(to.group).len() as u32);
                let prepared = Vec::from_iter(has_intent.then(|| intent_of(GroupId(3))));
                CutAnswer::Paused(Box::new(PausedGroup { slots, prepared, ..PausedGroup::default() }))
            }
            CutOperation::Step(CutStep::Resume { transactions, .. }) => {
                let verdicts = vec![CutVerdict::Committed(Fingerprint(1)); transactions.len()];
                CutAnswer::Resumed { since: Default::default(), verdicts }
            }
            CutOperation::Step(_) => CutAnswer::Done,
        })
    }

    async fn split(&self, parent: GroupId) {
        let slots = split_slots(&self.table.view().map.keyspace_of(parent).unwrap().slots.set_of(parent));
        let leader = self.store.placement_leader().await.unwrap().unwrap();
        self.store.plan_splits(leader, &[SplitProposal { parent, slots, reason: SplitReason::Size }]).await.unwrap();

        let map = self.store.load_map().await.unwrap();
        let child = map.split_plans().next().unwrap().1.child;
        let end = SplitEnd { parent, child, configuration: Some(map.first_configuration(parent)) };
        self.table.set_map(self.store.end_splits(&map, &[end]).await.unwrap());
    }
}

fn is_pause((_, cut): &(GroupId, CutOperation)) -> bool {
    matches!(cut, CutOperation::Step(CutStep::Pause { .. }))
}

/// Returns an intent of an unresolved transaction whose home group `home` is in keyspace 2, not in the keyspace being
/// backed up.
fn intent_of(home: GroupId) -> CutTransaction {
    CutTransaction {
        id: TransactionId::default(),
        fingerprint: Fingerprint(1),
        home: Participant::new(2, home),
        version: Version(9),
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
        is_whole: false,
        last_transaction: None,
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
    let lease = store.register_node(NodeId(1), node, Duration::from_secs(60)).await.unwrap();
    store.lead_placement(NodeId(1), lease).await.unwrap();
    create(&store, "orders").await;
    let table = Arc::new(RoutingTable::new(store.load_map().await.unwrap()));
    let groups = Arc::new(FakeGroupClient {
        store: store.clone(),
        makes: Mutex::new(makes),
        asked: Mutex::default(),
        slow: AtomicBool::new(false),
        refuses: Mutex::default(),
        silent: Mutex::default(),
        unpausable: Mutex::default(),
        splits: Mutex::default(),
        table: table.clone(),
        has_intent: AtomicBool::new(false),
    });
    let service = BackupService {
        groups: groups.clone(),
        table,
        store,
        audit: Audit::open(&AuditConfig::default(), Arc::new(SystemClock)).unwrap(),
        clock: Arc::new(SystemClock),
        metrics: Arc::new(Metrics::for_test(&fulcrum_server::metrics::Metrics::default())),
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
    task::spawn(async move {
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
    let cut = |groups| v1::Cut { id: 1, groups: vec![group.clone(); groups], ..Default::default() };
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
    groups.silent.lock().unwrap().push(GroupId(3));
    let cut = service.begin_cut(of(&["orders"])).await.unwrap().into_inner();
    assert_eq!((cut.keyspaces.len(), cut.groups.len()), (1, 2));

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
    groups.has_intent.store(true, Ordering::Relaxed);
    let cut = service.begin_cut(of(&["orders"])).await.unwrap().into_inner();
    assert_eq!((cut.groups.len(), &cut.groups[0].committed[..]), (2, &[9][..]));

    groups.silent.lock().unwrap().push(GroupId(3));
    let refused = service.begin_cut(of(&["orders"])).await.unwrap_err();
    assert!(refused.message().contains("group g3 was not paused"), "{refused:?}");
}

#[tokio::test]
async fn an_unavailable_async_keyspace_is_omitted_on_request_unless_it_has_an_unresolved_transaction() {
    let (service, groups) = service(None).await;
    service.store.create_keyspace("cache", KeyspaceOptions::of(Mode::Async, 1)).await.unwrap();
    service.table.set_map(service.store.load_map().await.unwrap());
    let continuous_cut = || service.begin_cut(v1::BeginCutRequest { omit_unavailable: true, ..of(&[]) });

    for failed in [&groups.silent, &groups.unpausable] {
        *failed.lock().unwrap() = vec![GroupId(3)];
        let cut = continuous_cut().await.unwrap().into_inner();
        assert_eq!((cut.keyspaces.len(), Vec::from_iter(cut.groups.iter().map(|group| group.id))), (2, vec![1, 2]));
        assert!(cut.router_time_ms > 0);
        service.begin_cut(of(&[])).await.unwrap_err();

        groups.has_intent.store(true, Ordering::Relaxed);
        assert!(continuous_cut().await.unwrap_err().message().contains("group g3 was not paused"));
        groups.has_intent.store(false, Ordering::Relaxed);

        *failed.lock().unwrap() = vec![GroupId(1)];
        assert!(continuous_cut().await.unwrap_err().message().contains("group g1"), "a sync keyspace is never omitted");
        failed.lock().unwrap().clear();
    }
}

#[tokio::test]
async fn the_metric_has_the_time_of_each_keyspace() {
    use v1::record_verified_request::OlderKeyspace;
    let (service, _) = service(None).await;
    for name in ["older", "absent"] {
        create(&service.store, name).await;
    }
    service.table.set_map(service.store.load_map().await.unwrap());
    let older = vec![OlderKeyspace { id: 2, age_ms: Some(61_000) }, OlderKeyspace { id: 3, age_ms: None }];
    let request = v1::RecordVerifiedRequest { age_ms: 1_000, is_restorable_moment: true, older };
    service.record_backup(&request).await.unwrap();

    let newest = service.metrics.restorable_timestamp_seconds.get();
    let time_of = |name| service.metrics.keyspace_restorable_timestamp_seconds.with_label_values(&[name, "sync"]).get();
    assert_eq!(["orders", "older", "absent"].map(time_of), [newest, newest - 60, 0]);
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
    *groups.refuses.lock().unwrap() = Some(RequestError::TooManySnapshots { group: GroupId(1), most: 4 });
    let refused = service.begin_cut(v1::BeginCutRequest::default()).await.unwrap_err();
    let error = status::error_from_status(&refused);
    assert!(matches!(error, RequestError::TooManySnapshots { most: 4, .. }), "{error:?}");
}

#[tokio::test]
async fn a_cut_pauses_the_children_and_their_children() {
    let (service, groups) = service(None).await;
    *groups.splits.lock().unwrap() = [5, 4, 3, 1].map(GroupId).into();
    let cut = service.begin_cut(v1::BeginCutRequest { id: 7, ..of(&[]) }).await.unwrap().into_inner();
    assert_eq!((cut.groups.len(), &cut.keyspaces[0].groups[..]), (6, &[1, 2, 3, 4, 5, 6][..]));

    let resume = CutOperation::Step(CutStep::Resume { id: CutId(7), transactions: Vec::new() });
    let asked = groups.asked.lock().unwrap();
    assert!(asked.iter().rposition(is_pause) < asked.iter().position(|(_, step)| *step == resume));
}

#[tokio::test(start_paused = true)]
async fn waiting_readers_share_a_cut_and_a_later_one_gets_the_next() {
    let (service, groups) = service(None).await;
    groups.slow.store(true, Ordering::Relaxed);
    let snapshots = crate::cuts::Snapshots::new(service.cutter());
    let begin = async |after_ms| {
        tokio::time::sleep(Duration::from_millis(after_ms)).await;
        let keyspaces = snapshots.find_keyspaces(&["orders".into()]).unwrap();
        let (scope, retention) = (fulcrum_types::CutScope::ALL, fulcrum_types::CutRetention::State);
        let wanted =
            crate::cuts::Wanted { keyspaces, slots: fulcrum_types::SlotSet::ALL, scope, retention, token_id: 0 };
        snapshots.enqueue(&wanted).unwrap().await.unwrap().unwrap().token.id
    };

    // The probe takes the first 50 ms, and the pause the next 50.
    let (first, second, late) = tokio::join!(begin(0), begin(25), begin(75));
    let asked = groups.asked.lock().unwrap();
    let readers = asked.iter().filter_map(|asked| match asked {
        (GroupId(1), CutOperation::Step(CutStep::Pause(pause))) => Some(pause.readers.clone()),
        _ => None,
    });
    assert_eq!(Vec::from_iter(readers), [vec![first, second], vec![late]]);
}

#[tokio::test]
async fn each_key_comes_from_its_owner_at_the_cut() {
    let (service, groups) = service(None).await;
    groups.split(GroupId(1)).await;
    let cut = service.begin_cut(of(&[])).await.unwrap().into_inner();
    let at_cut = service.table.view().map.keyspace_by_name("orders").unwrap().clone();
    for parent in [1, 3, 5] {
        groups.split(GroupId(parent)).await;
    }

    let mut rows = 0;
    for group in 1..=3 {
        let read = v1::ReadCutRequest { cut: Some(cut.clone()), group, ..v1::ReadCutRequest::default() };
        let page = service.stream_pages(read).unwrap().into_inner().next().await.unwrap().unwrap();
        assert!(page.rows.iter().all(|row| at_cut.group_of(&row.key) == GroupId(group)));
        rows += page.rows.len();
    }
    assert_eq!(rows, KEYS);
}

//! Tests of the coordinator with stubbed groups.

mod key_queues;
mod local_reads;
mod lost_home;
mod ranges;
mod read_locks;
mod rejections;
mod splits;

use crate::{Coordinator, Metrics};
use async_trait::async_trait;
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_cluster::{ClusterId, ClusterMap, KeyspaceOptions, NodeInfo};
use fulcrum_os::{Clock, SystemClock};
use fulcrum_placement::AddKeyspace;
use fulcrum_routing::{GroupClient, RoutingTable};
use fulcrum_server::auth::Caller;
use fulcrum_server::metrics::Metrics as Registry;
use fulcrum_types::*;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

const SOON: Duration = Duration::from_secs(5);
/// The fake groups abort a one-group transaction that has read this version.
const STALE: Version = Version(13);
static ANYONE: &Caller = &Caller::anyone();

/// Fake groups that accept every operation. They withhold their responses until `open` is true.
#[derive(Default)]
pub(crate) struct FakeGroups {
    asked: Mutex<Vec<(Participant, &'static str)>>,
    /// Each request for read locks: whether it is limited, and its age in milliseconds.
    locks: Mutex<Vec<(bool, u64)>>,
    /// The groups of the other prepares that are limited.
    limited_prepares: Mutex<Vec<Participant>>,
    /// Whether the last read or validation could have gone to a backup.
    was_local: Mutex<bool>,
    /// Whether validations fail until a read has taken locks.
    starves_reads: bool,
    open: watch::Sender<bool>,
    silent: Option<GroupId>,
}

impl FakeGroups {
    pub(crate) fn new(open: bool) -> Arc<Self> {
        Arc::new(Self { open: watch::Sender::new(open), ..Self::default() })
    }

    fn count(&self, step: &str) -> usize {
        let asked = self.asked.lock();
        asked.iter().filter(|(_, name)| *name == step).count()
    }

    async fn until_asked(&self, step: &str, times: usize) {
        let asked = async {
            while self.count(step) < times {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let waited = tokio::time::timeout(SOON, asked).await;
        assert!(waited.is_ok(), "`{step}` was called {} times, expected {times}", self.count(step));
    }
}

fn receipt(group: GroupId, index: u64) -> Receipt {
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
        index: Index(index),
        acknowledged_by: vec![],
        durable: true,
        staleness: None,
        basis: StalenessBasis::None,
        map_version: MapVersion(1),
        rounds: 1,
        elapsed: Duration::ZERO,
        quorum: None,
        is_whole: false,
        last_transaction: None,
    }
}

/// The version that a fake group assigns to every write that it prepares.
fn version(group: GroupId) -> Version {
    Version(100 + group.0)
}

fn answer(to: Participant, step: &TransactionOperation) -> TransactionAnswer {
    match step {
        TransactionOperation::Prepare(prepare) if prepare.decides() => {
            let mut parts = prepare.votes.clone();
            parts.push(CommittedPart::new(to, version(to.group)));
            TransactionAnswer::Vote(Vote::Decided(Decision::Committed { fingerprint: prepare.fingerprint, parts }))
        }
        TransactionOperation::Prepare(_) => TransactionAnswer::Vote(Vote::Prepared { version: version(to.group) }),
        TransactionOperation::Transact(transact) if transact.part.reads.iter().any(|read| read.version == STALE) => {
            let cause = AbortCause::ReadInvalidated { group: to.group, read: 0 };
            TransactionAnswer::Vote(Vote::Decided(Decision::Aborted(cause)))
        }
        TransactionOperation::Transact(transact) => match transact.part.conditions.len() {
            0 => TransactionAnswer::Vote(Vote::Decided(Decision::Committed {
                fingerprint: transact.fingerprint,
                parts: vec![CommittedPart::new(to, version(to.group))],
            })),
            // The fake group reports that the transaction's last condition failed.
            count => TransactionAnswer::Vote(Vote::Decided(Decision::Aborted(AbortCause::ConditionFailed {
                group: to.group,
                condition: u32::try_from(count - 1).unwrap(),
                current: Some(Version(7)),
            }))),
        },
        TransactionOperation::Close(close) => {
            TransactionAnswer::State(TransactionState::Decided(Decision::Aborted(close.cause)))
        }
        TransactionOperation::Resolve(all) => TransactionAnswer::Resolved(vec![Resolved::Now; all.len()]),
        TransactionOperation::Read { keys, ranges, .. } => TransactionAnswer::Observations(Observations {
            observed: keys.iter().map(|key| Observed { version: Version(key.len() as u64), value: None }).collect(),
            ranges: ranges
                .iter()
                .map(|query| ObservedRange { covered: query.range.clone(), ..Default::default() })
                .collect(),
            ..Observations::default()
        }),
        TransactionOperation::List { .. } => {
            TransactionAnswer::List(vec![info(to, Pending::InDoubt, to.group.0), info(to, Pending::Unresolved, 50)])
        }
        TransactionOperation::LookUp(_) | TransactionOperation::LookUpBySlot { .. } => {
            TransactionAnswer::State(TransactionState::NotSeen)
        }
        TransactionOperation::Validate { .. } => TransactionAnswer::Validation(Validation::Valid),
        TransactionOperation::Forget(_) | TransactionOperation::Heartbeat(_) => TransactionAnswer::Done,
    }
}

fn info(at: Participant, pending: Pending, age: u64) -> TransactionInfo {
    TransactionInfo {
        id: attempt(age),
        pending,
        fingerprint: Fingerprint(7),
        home: at,
        participants: vec![at],
        age: Duration::from_secs(age),
        silent: None,
        keys: 1,
    }
}

#[async_trait]
impl GroupClient for FakeGroups {
    async fn ask(&self, to: Participant, operation: Operation, _: Duration) -> Result<Answered, RequestError> {
        let Operation::Transaction(step) = operation else { panic!("not a transaction operation: {operation:?}") };
        let name = step.name();
        self.asked.lock().push((to, name));
        if step.is_read() {
            *self.was_local.lock() = step.is_local();
        }
        match &step {
            TransactionOperation::Prepare(request) if request.purpose.is_read_locks() => {
                self.locks.lock().push((request.is_limited, request.id.begun_at_ms - request.priority.0.begun_at_ms));
            }
            TransactionOperation::Prepare(request) if request.is_limited => self.limited_prepares.lock().push(to),
            TransactionOperation::Validate { .. } if self.starves_reads && self.locks.lock().is_empty() => {
                let answer = Answer::Transaction(TransactionAnswer::Validation(Validation::Invalidated { read: 0 }));
                return Ok(Answered { answer, receipt: receipt(to.group, 1) });
            }
            _ => {}
        }
        let _ = self.open.subscribe().wait_for(|open| *open).await;
        if self.silent == Some(to.group) {
            std::future::pending::<()>().await;
        }
        Ok(Answered { answer: Answer::Transaction(answer(to, &step)), receipt: receipt(to.group, 1) })
    }
}

fn map() -> ClusterMap {
    let mut map = ClusterMap::new(ClusterId::of_number(1));
    let node = NodeInfo::new("127.0.0.1:1");
    map.set_node(NodeId(1), node);
    for (name, mode) in [("orders", Mode::Sync), ("cache", Mode::Async)] {
        let options = KeyspaceOptions { groups: 4, ..KeyspaceOptions::of(mode, 1) };
        map.add_keyspace(name, options).unwrap();
    }
    map.with_version(MapVersion(3))
}

fn coordinator(groups: Arc<FakeGroups>, transactions_max: usize) -> (Coordinator, Registry) {
    let registry = Registry::new();
    let metrics = Metrics::new(&registry);
    let table = Arc::new(RoutingTable::new(Arc::new(map())));
    let coordinator = Coordinator::start(groups, table, Arc::new(SystemClock), transactions_max, metrics);
    (coordinator, registry)
}

fn coordinator_with(groups: Arc<dyn GroupClient>, map: ClusterMap) -> Coordinator {
    let table = Arc::new(RoutingTable::new(Arc::new(map)));
    Coordinator::start(groups, table, Arc::new(SystemClock), TRANSACTIONS_MAX, Metrics::new(&Registry::new()))
}

fn attempt(sequence: u64) -> TransactionId {
    TransactionId::new(SystemClock.now().wall_ms, 1, sequence)
}

fn named<T>(what: T) -> InKeyspace<T> {
    InKeyspace { keyspace: "orders".into(), what }
}

fn key(name: &str) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}

fn write_of(names: &[&str]) -> CommitRequest {
    let write = |name: &&str| named(KeyWrite::new(key(name), Mutation::Delete));
    let id = attempt(1);
    CommitRequest { id, priority: Priority(id), writes: names.iter().map(write).collect(), ..CommitRequest::default() }
}

const TRANSACTIONS_MAX: usize = 4_000;
/// Keys that hash to several different groups.
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

fn until() -> Instant {
    Instant::now() + SOON
}

#[tokio::test]
async fn versions_are_returned_in_the_order_of_the_writes() {
    let (coordinator, _) = coordinator(FakeGroups::new(true), TRANSACTIONS_MAX);
    let committed = coordinator.commit(write_of(&NAMES), ANYONE, until(), None).await.unwrap();
    let map = map();
    let orders = map.keyspace_by_name("orders").unwrap();
    let expected = NAMES.map(|name| version(orders.group_of(name.as_bytes())));
    let outcome = CommitOutcome::Committed { versions: expected.to_vec(), rounds: 1, appended_keys: Vec::new() };
    assert_eq!(committed.outcome, outcome);
}

#[tokio::test]
async fn a_failed_condition_is_reported_with_its_key() {
    let (coordinator, _) = coordinator(FakeGroups::new(true), TRANSACTIONS_MAX);
    let condition = |name: &str| named(KeyCondition { key: key(name), condition: Condition::Exists });
    let request = CommitRequest { conditions: vec![condition("{a}1"), condition("{a}2")], ..write_of(&["{a}3"]) };
    let failed = coordinator.commit(request, ANYONE, until(), None).await.unwrap();
    let outcome =
        CommitOutcome::ConditionFailed { key: named(key("{a}2")), current: Some(Version(7)), is_fence: false };
    assert_eq!(failed.outcome, outcome);
}

#[tokio::test]
async fn values_are_returned_in_the_order_of_the_keys() {
    let (coordinator, _) = coordinator(FakeGroups::new(true), TRANSACTIONS_MAX);
    let names = ["a", "bb", "ccc", "dddd", "eeeee", "ff", "a"];
    let read = TransactionRead {
        id: attempt(1),
        keys: names.map(|name| named(key(name))).to_vec(),
        ..TransactionRead::default()
    };
    let values = coordinator.read(read, ANYONE, until(), None).await.unwrap();
    let lengths: Vec<_> = values.observed.iter().map(|one| one.version.0).collect();
    assert_eq!(lengths, [1, 2, 3, 4, 5, 2, 1]);
}

#[tokio::test]
async fn a_commit_continues_after_its_call_is_dropped() {
    let groups = FakeGroups::new(false);
    let (coordinator, _) = coordinator(groups.clone(), TRANSACTIONS_MAX);
    let call = task::spawn({
        let coordinator = coordinator.clone();
        async move { coordinator.commit(write_of(&NAMES), ANYONE, until(), None).await }
    });
    groups.until_asked("prepare", 2).await;
    call.abort();
    let _ = call.await;
    groups.open.send_replace(true);
    groups.until_asked("resolve", 1).await;
}

#[tokio::test]
async fn a_read_is_cancelled_when_its_call_is_dropped() {
    let groups = FakeGroups::new(false);
    let (coordinator, _) = coordinator(groups.clone(), 1);
    let read = || TransactionRead { id: attempt(1), keys: vec![named(key("a"))], ..TransactionRead::default() };
    let call = task::spawn({
        let coordinator = coordinator.clone();
        async move { coordinator.read(read(), ANYONE, until(), None).await }
    });
    groups.until_asked("transaction_read", 1).await;
    assert_eq!(coordinator.read(read(), ANYONE, until(), None).await, Err(RequestError::Overloaded));
    call.abort();
    let _ = call.await;
    groups.open.send_replace(true);
    assert!(
        coordinator.read(read(), ANYONE, until(), None).await.is_ok(),
        "the cancelled read did not release its slot"
    );
}

/// The coordinator tracks a transaction until all participants have resolved it, which can be after the response to the
/// client. The response releases the transaction's share of the memory budget. The written values must therefore be
/// freed at the response, not at the end of tracking.
#[tokio::test]
async fn values_are_freed_once_no_call_needs_them() {
    let mut groups = FakeGroups::new(true);
    let map = map();
    let home = map.keyspace_by_name("orders").unwrap().group_of(NAMES[0].as_bytes());
    Arc::get_mut(&mut groups).unwrap().silent = Some(home);
    let (coordinator, _) = coordinator(groups.clone(), TRANSACTIONS_MAX);
    let value = Bytes::from(vec![7; 1000]);
    let mut request = write_of(&NAMES);
    request.writes[0].what.mutation = Mutation::put(value.clone());
    let soon = Instant::now() + Duration::from_millis(200);
    let refused = coordinator.commit(request, ANYONE, soon, None).await.unwrap_err();
    assert_eq!((refused.code(), groups.count("close")), ("UNKNOWN", 1));
    assert!(value.is_unique(), "the values of prepared writes are still in memory");
}

#[tokio::test]
async fn a_commit_waits_for_the_cluster_map_that_its_session_has_seen() {
    let (coordinator, _) = coordinator(FakeGroups::new(true), TRANSACTIONS_MAX);
    let seen = |version| SessionToken { map_version: MapVersion(version), ..SessionToken::default() };
    let request = |version| CommitRequest { session: seen(version), ..write_of(&NAMES) };
    let soon = Instant::now() + Duration::from_millis(50);
    let refused = coordinator.commit(request(4), ANYONE, soon, None).await.unwrap_err();
    assert_eq!(refused.code(), "UNREACHABLE");
    assert!(coordinator.commit(request(3), ANYONE, until(), None).await.is_ok());
}

#[tokio::test]
async fn an_unknown_outcome_names_the_transaction() {
    let groups = FakeGroups::new(false);
    let (coordinator, _) = coordinator(groups, TRANSACTIONS_MAX);
    let request = write_of(&NAMES);
    let id = request.id;
    let soon = Instant::now() + Duration::from_millis(100);
    let refused = coordinator.commit(request, ANYONE, soon, None).await.unwrap_err();
    assert_eq!(refused.code(), "UNKNOWN");
    let what_to_do = format!("`fulcrum txn show {id}`");
    assert!(refused.to_string().contains(&what_to_do), "{refused}");
}

#[tokio::test]
async fn only_writes_have_an_unknown_outcome_when_the_coordinator_stops() {
    let groups = FakeGroups::new(false);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let coordinator = {
        let _entered = runtime.enter();
        coordinator(groups.clone(), TRANSACTIONS_MAX).0
    };
    let read = TransactionRead { id: attempt(1), keys: vec![named(key("a"))], ..TransactionRead::default() };
    let stop = async {
        groups.until_asked("transaction_read", 1).await;
        groups.until_asked("prepare", 1).await;
        runtime.shutdown_background();
    };
    let (read, commit, ()) = tokio::join!(
        coordinator.read(read, ANYONE, until(), None),
        coordinator.commit(write_of(&NAMES), ANYONE, until(), None),
        stop
    );
    let (read, commit) = (read.unwrap_err(), commit.unwrap_err());
    assert_eq!((read.code(), read.action()), ("UNREACHABLE", ErrorAction::Retry));
    assert_eq!((commit.code(), commit.action()), ("UNKNOWN", ErrorAction::CheckOutcome));
}

#[tokio::test]
async fn lists_are_merged_and_name_the_groups_that_do_not_respond() {
    let map = map();
    let orders = map.keyspace_by_name("orders").unwrap();
    let groups: Vec<_> = map.groups_of(orders.id).collect();
    let silent = FakeGroups { silent: Some(groups[1]), open: watch::Sender::new(true), ..FakeGroups::default() };
    let (coordinator, _) = coordinator(Arc::new(silent), TRANSACTIONS_MAX);
    let soon = || Instant::now() + Duration::from_millis(400);
    let list = coordinator.list(ListInDoubt::default(), &Caller::anyone(), soon()).await.unwrap();
    let reported: Vec<_> = list.transactions.iter().map(|(group, _)| *group).collect();
    assert_eq!(reported, [groups[3], groups[2], groups[0]], "the list must start with the oldest transaction");
    assert_eq!(list.silent, [groups[1]]);
    let all = ListInDoubt { keyspace: Some("orders".into()), limit: 4, unresolved: true };
    let list = coordinator.list(all, &Caller::anyone(), soon()).await.unwrap();
    let unresolved = |(_, info): &&(GroupId, TransactionInfo)| info.pending == Pending::Unresolved;
    assert_eq!(list.transactions.len(), 4);
    assert_eq!(list.transactions.iter().filter(unresolved).count(), 3);
    for (keyspace, code) in [("cache", "NO_TRANSACTIONS"), ("none", "UNKNOWN_KEYSPACE")] {
        let of = ListInDoubt { keyspace: Some(keyspace.into()), ..ListInDoubt::default() };
        assert_eq!(coordinator.list(of, &Caller::anyone(), soon()).await.unwrap_err().code(), code);
    }
}

#[tokio::test]
async fn groups_that_were_only_read_are_counted() {
    let (coordinator, registry) = coordinator(FakeGroups::new(true), TRANSACTIONS_MAX);
    let read = |name: &&str| named(ReadCheck { key: key(name), version: Version(1), exists: true });
    let request = CommitRequest { id: attempt(1), reads: NAMES.iter().map(read).collect(), ..CommitRequest::default() };
    let committed = coordinator.commit(request, ANYONE, until(), None).await.unwrap();
    let families = registry.registry().gather();
    let groups = families.iter().find(|family| family.name() == "fulcrum_coordinator_transaction_groups").unwrap();
    let counted = groups.get_metric()[0].get_histogram().get_sample_sum();
    assert!((counted - committed.receipts.len() as f64).abs() < f64::EPSILON, "{counted}");
    assert!(committed.receipts.len() > 1);
}

/// The coordinator must refuse to abort a transaction whose start time is far in the future. Groups delete an abort
/// record 30 s after the start time, so they would keep this record indefinitely.
#[tokio::test]
async fn a_transaction_id_from_the_future_is_not_resolved() {
    let groups = FakeGroups::new(true);
    let (coordinator, _) = coordinator(groups.clone(), TRANSACTIONS_MAX);
    let map = map();
    let home = map.groups_of(map.keyspace_by_name("orders").unwrap().id).next().unwrap();
    let resolve = |begun_at_ms| {
        let id = TransactionId { begun_at_ms, ..attempt(1) };
        let commit = false;
        coordinator.resolve(ResolveRequest { id, home, commit }, until())
    };
    let refused = resolve(u64::MAX).await.unwrap_err();
    assert_eq!((refused.code(), groups.count("close")), ("INVALID", 0));
    let reported = resolve(attempt(1).begun_at_ms).await.unwrap();
    assert_eq!(reported.outcome, TransactionOutcome::Aborted(AbortCause::Operator));
}

#[tokio::test]
async fn an_id_in_microseconds_is_rejected_before_any_group_is_asked() {
    let groups = FakeGroups::new(true);
    let (coordinator, _) = coordinator(groups.clone(), TRANSACTIONS_MAX);
    let id = TransactionId { begun_at_ms: attempt(1).begun_at_ms * 1_000, ..attempt(1) };
    let read = TransactionRead { id, keys: vec![named(key("a"))], ..TransactionRead::default() };
    let commit = CommitRequest { id, ..write_of(&NAMES) };
    let outcome = OutcomeRequest { id, first_written: Some(named(key("a"))), settle: true };
    let refused = [
        coordinator.read(read, ANYONE, until(), None).await.unwrap_err(),
        coordinator.commit(commit, ANYONE, until(), None).await.unwrap_err(),
        coordinator.outcome(outcome, true, until()).await.unwrap_err(),
    ];
    for error in refused {
        assert_eq!(error.code(), "INVALID");
        assert!(error.to_string().contains("30 s ahead of the cluster"), "{error}");
    }
    assert!(groups.asked.lock().is_empty());
}

#[tokio::test]
async fn an_abort_is_recorded_only_at_a_verified_home_group() {
    let groups = FakeGroups::new(true);
    let (coordinator, _) = coordinator(groups.clone(), TRANSACTIONS_MAX);
    let settle = |verified| {
        let request = OutcomeRequest { id: attempt(1), first_written: Some(named(key("a"))), settle: true };
        coordinator.outcome(request, verified, until())
    };
    // The client's `first_written` key is unverified, so the coordinator must record no abort. The key may name the
    // wrong home group, and the real one could still commit.
    assert_eq!(settle(false).await.unwrap().outcome, TransactionOutcome::NotSeen);
    assert_eq!((groups.count("look_up"), groups.count("close")), (4, 0));
    let aborted = TransactionOutcome::Aborted(AbortCause::Client);
    assert_eq!(settle(true).await.unwrap().outcome, aborted);
    assert_eq!((groups.count("look_up"), groups.count("close")), (4, 1));
}

/// List requests need their own concurrency limit. Each one queries all groups, and the limit on transactions in flight
/// does not apply to them.
#[tokio::test]
async fn concurrent_lists_are_limited() {
    let groups = FakeGroups::new(false);
    let (coordinator, _) = coordinator(groups.clone(), TRANSACTIONS_MAX);
    let list = || {
        let coordinator = coordinator.clone();
        async move { coordinator.list(ListInDoubt::default(), &Caller::anyone(), until()).await }
    };
    let calls: Vec<_> = (0..4).map(|_| task::spawn(list())).collect();
    groups.until_asked("list_pending", 4 * 4).await;
    assert_eq!(list().await, Err(RequestError::Overloaded));
    groups.open.send_replace(true);
    for call in calls {
        assert_eq!(call.await.unwrap().unwrap().transactions.len(), 4);
    }
    assert!(list().await.is_ok());
}

#[tokio::test]
async fn a_commit_is_counted_in_the_metrics() {
    let (coordinator, registry) = coordinator(FakeGroups::new(true), TRANSACTIONS_MAX);
    coordinator.commit(write_of(&NAMES), ANYONE, until(), None).await.unwrap();
    let families = registry.registry().gather();
    let ended = families.iter().find(|family| family.name() == "fulcrum_coordinator_transactions_total").unwrap();
    let metric = &ended.get_metric()[0];
    assert_eq!(metric.get_label()[0].value(), "committed");
    assert!((metric.get_counter().get_value() - 1.0).abs() < f64::EPSILON);
    assert!(families.iter().all(|family| !family.help().is_empty()));
}

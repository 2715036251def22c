//! Crashes of coordinators and primaries at every step of a commit.
//! Nothing may stay in doubt or be applied in part, and all clients must receive the same outcome.

mod dropped_keyspace;
mod increments;
mod mirrors;
mod range_delete;
mod starving_read;
mod watches;

use crate::in_process::support::*;
use async_trait::async_trait;
use fulcrum_api::task;
use fulcrum_coordinator::{Coordinator, Metrics};
use fulcrum_os::SystemClock;
use fulcrum_routing::{Backends, GroupClient, RoutingTable, StreamedGroupClient, follow};
use fulcrum_server::auth::Caller;
use fulcrum_server::metrics::Metrics as Registry;
use fulcrum_types::*;
use futures::FutureExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Maximum time that a transaction stays in doubt (see `internals/transactions.md`). It includes a margin for a
/// busy machine.
const DOUBT: Duration = Duration::from_secs(5);

type CommitResult = Result<Committed, RequestError>;

/// What happens to the last call before the coordinator crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastCall {
    /// The call is never sent.
    Unsent,
    /// The group executes the call, but the response is lost.
    Unheard,
}

/// A test double for `GroupClient` that forwards the first `after` calls. The coordinator crashes at the next call.
struct CrashAfterCalls {
    groups: Arc<dyn GroupClient>,
    asked: AtomicUsize,
    after: usize,
    last: LastCall,
    reached: Notify,
}

#[async_trait]
impl GroupClient for CrashAfterCalls {
    async fn ask(&self, to: Participant, operation: Operation, deadline: Duration) -> Result<Answered, RequestError> {
        if matches!(operation, Operation::Transaction(TransactionOperation::Heartbeat(_))) {
            return self.groups.ask(to, operation, deadline).await;
        }
        if self.asked.fetch_add(1, Ordering::SeqCst) < self.after {
            return self.groups.ask(to, operation, deadline).await;
        }
        if self.last == LastCall::Unheard {
            let _ = self.groups.ask(to, operation, deadline).await;
        }
        self.reached.notify_one();
        std::future::pending().await
    }
}

/// Returns whether this is the call to the home group, which commits the transaction.
fn is_the_commit(step: &TransactionOperation) -> bool {
    matches!(step, TransactionOperation::Prepare(prepare) if prepare.decides())
}

/// A test double for `GroupClient` that blocks the calls matching `holds` until `open` is true.
struct CallGate {
    groups: Arc<dyn GroupClient>,
    holds: fn(&TransactionOperation) -> bool,
    reached: Notify,
    open: tokio::sync::watch::Sender<bool>,
}

#[async_trait]
impl GroupClient for CallGate {
    async fn ask(&self, to: Participant, operation: Operation, deadline: Duration) -> Result<Answered, RequestError> {
        if matches!(&operation, Operation::Transaction(step) if (self.holds)(step)) {
            self.reached.notify_one();
            let _ = self.open.subscribe().wait_for(|open| *open).await;
        }
        self.groups.ask(to, operation, deadline).await
    }
}

/// The routing table for coordinators that a test creates itself. It follows the cluster map.
struct ClusterView {
    table: Arc<RoutingTable>,
    _following: AbortOnDropHandle<()>,
}

impl ClusterView {
    async fn of(world: &World) -> Self {
        let store = world.cluster.store().clone();
        let table = Arc::new(RoutingTable::new(store.load_map().await.unwrap()));
        let following = task::spawn(follow(store, table.clone(), None, |_| {}).map(Result::unwrap));
        let cluster_view = Self { table, _following: AbortOnDropHandle::new(following) };
        // Tests need to know the primaries to choose which node to crash.
        while !cluster_view.knows_all_primaries() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        cluster_view
    }

    /// Stops following the cluster map. Routing keeps using the last map received, even when that map is outdated.
    fn stop_following(&mut self) {
        self._following = AbortOnDropHandle::new(task::spawn(async {}));
    }

    fn knows_all_primaries(&self) -> bool {
        let view = self.table.view();
        view.map.groups().keys().all(|group| view.primary(*group).is_some())
    }

    fn groups(&self) -> Arc<dyn GroupClient> {
        Arc::new(StreamedGroupClient::new(self.table.clone(), Backends::default()))
    }

    fn coordinator(&self, groups: Arc<dyn GroupClient>) -> Coordinator {
        let metrics = Metrics::new(&Registry::new());
        let clock = Arc::new(SystemClock);
        Coordinator::start(groups, self.table.clone(), clock, 4_000, metrics)
    }
}

/// Returns keys of three different groups. All of them start with `name`.
fn of_three_groups(world: &World, map: &fulcrum_cluster::ClusterMap, name: &str) -> Vec<NamedKey> {
    let mut keys: Vec<NamedKey> = Vec::new();
    let mut groups = Vec::new();
    for (keyspace, number) in (0..).flat_map(|number| [("accounts", number), ("stock", number)]) {
        let key = key(keyspace, &format!("{name}/{number}"));
        let group = world.group_of(map, &key);
        if !groups.contains(&group) {
            groups.push(group);
            keys.push(key);
        }
        if keys.len() == 3 {
            break;
        }
    }
    keys
}

/// Returns a commit whose home group votes last.
fn write_all(keys: &[NamedKey]) -> CommitRequest {
    as_retry(write_all_at_once(keys))
}

/// Returns a commit for which a new coordinator asks all groups at once.
fn write_all_at_once(keys: &[NamedKey]) -> CommitRequest {
    let write = |key: &NamedKey| put(&key.keyspace, std::str::from_utf8(&key.what).unwrap(), "1");
    writes(keys.iter().map(write).collect())
}

/// Checks that all keys are written or none, and that the cluster reports the matching outcome. Returns whether they
/// are written.
async fn is_atomic(world: &World, keys: &[NamedKey], request: &CommitRequest, what: &str) -> bool {
    let seen = world.transactions.consistent(keys).await;
    let there = seen.iter().filter(|one| one.value.is_some()).count();
    assert!(there == 0 || there == keys.len(), "{what}: only {there} of {} keys were written", keys.len());
    let reported = world.transactions.settle(request).await.unwrap();
    match reported.outcome {
        TransactionOutcome::Committed(_) => assert_eq!(there, keys.len(), "{what}: reported as committed"),
        TransactionOutcome::Aborted(_) => assert_eq!(there, 0, "{what}: reported as aborted"),
        other => panic!("{what}: {other:?}"),
    }
    // The client retries the commit through another coordinator and must receive the same outcome.
    let again = world.transactions.commit(request.clone()).await;
    match again {
        Ok(Committed { outcome: CommitOutcome::Committed { .. }, .. }) => {
            assert_eq!(there, keys.len(), "{what}: reported as committed")
        }
        Err(RequestError::Aborted { .. }) => assert_eq!(there, 0, "{what}: reported as aborted"),
        other => panic!("{what}: {other:?}"),
    }
    there > 0
}

/// Runs a commit through a coordinator that crashes at a given step. Returns whether the commit reached that step.
async fn die(cluster_view: &ClusterView, request: &CommitRequest, after: usize, last: LastCall) -> bool {
    let crash_point = Arc::new(CrashAfterCalls {
        groups: cluster_view.groups(),
        asked: AtomicUsize::new(0),
        after,
        last,
        reached: Notify::new(),
    });
    let coordinator = cluster_view.coordinator(crash_point.clone());
    let until = Instant::now() + TIMEOUT;
    let commit = async {
        let _ = coordinator.commit(request.clone(), &Caller::anyone(), until, None).await;
        // The coordinator responds before it has notified all participants, so wait for its remaining calls.
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    tokio::select! {
        () = commit => false,
        () = crash_point.reached.notified() => true,
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn transactions_stay_atomic_if_a_coordinator_crashes_at_any_step() {
    crash_at_each_step(write_all).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn parallel_commits_stay_atomic_if_a_coordinator_crashes_at_any_step() {
    crash_at_each_step(write_all_at_once).await;
}

async fn crash_at_each_step(write_all: fn(&[NamedKey]) -> CommitRequest) {
    let world = World::new().await;
    let map = world.map().await;
    let cluster_view = ClusterView::of(&world).await;
    let steps = (0..12).flat_map(|after| [(after, LastCall::Unsent), (after, LastCall::Unheard)]);
    let deaths = steps.map(|(after, last)| {
        let (cluster_view, world, map) = (&cluster_view, &world, &map);
        async move {
            let what = format!("crash after {after} calls, last call {last:?}");
            let keys = of_three_groups(world, map, &what);
            let request = write_all(&keys);
            let died = die(cluster_view, &request, after, last).await;
            (what, keys, request, died)
        }
    });
    let deaths = task::join_all(deaths).await;
    let began = Instant::now();
    loop {
        let list = world.transactions.list(ListInDoubt::default()).await.unwrap();
        if list.transactions.is_empty() && list.silent.is_empty() {
            break;
        }
        assert!(began.elapsed() < DOUBT, "transactions are still in doubt: {list:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    world.settled().await;
    let (mut committed, mut aborted) = (0, 0);
    for (what, keys, request, died) in &deaths {
        let there = is_atomic(&world, keys, request, what).await;
        assert!(*died || there, "{what}: the coordinator did not crash, but the transaction is not committed");
        committed += usize::from(*died && there);
        aborted += usize::from(!there);
    }
    // A commit takes three prepares, two or three resolves, and their forgets. The crash points must cover
    // steps both before and after the decision.
    assert!(committed >= 5 && aborted >= 3, "committed {committed}, aborted {aborted}");
    assert!(deaths.iter().any(|(_, _, _, died)| !died), "some coordinators must finish their commit");
    world.settled().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn transactions_stay_atomic_if_a_primary_crashes() {
    let mut world = World::new().await;
    let map = world.map().await;
    let cluster_view = ClusterView::of(&world).await;
    let before_decision: fn(&TransactionOperation) -> bool = is_the_commit;
    let before_resolve: fn(&TransactionOperation) -> bool = |step| matches!(step, TransactionOperation::Resolve(_));
    for (name, holds, victim) in [
        ("participant before the decision", before_decision, 1),
        ("home before the decision", before_decision, 0),
        ("participant before the resolve", before_resolve, 1),
        ("home before the resolve", before_resolve, 0),
    ] {
        let keys = of_three_groups(&world, &map, name);
        let request = write_all(&keys);
        let (gate, commit) = held_before(&cluster_view, &request, holds).await;
        let group = world.group_of(&map, &keys[victim]);
        let primary = cluster_view.table.view().primary(group).unwrap().node;
        assert!(world.cluster.crash_node(primary).await);
        gate.open.send_replace(true);
        let result = commit.await.unwrap();
        assert!(
            matches!(result, Ok(_) | Err(RequestError::Aborted { .. } | RequestError::Unknown { .. })),
            "{name}: {result:?}"
        );
        world.settled().await;
        let there = is_atomic(&world, &keys, &request, name).await;
        match result {
            Ok(_) => assert!(there, "{name}: the client was told that it committed"),
            Err(RequestError::Aborted { .. }) => assert!(!there, "{name}: the client was told that it aborted"),
            Err(_) => {}
        }
        world.cluster.restart_node(primary).await.unwrap();
        world.in_sync().await;
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn transactions_stay_atomic_if_a_coordinator_and_a_primary_crash() {
    let mut world = World::new().await;
    let map = world.map().await;
    let cluster_view = ClusterView::of(&world).await;
    // All participants except the home group are prepared. In the first case, the commit is never sent to the home
    // group. In the second, the home group records it, but the response is lost.
    for (name, after, last, victim) in
        [("home, undecided", 2, LastCall::Unsent, 0), ("participant, decided", 2, LastCall::Unheard, 1)]
    {
        let keys = of_three_groups(&world, &map, name);
        let request = write_all(&keys);
        assert!(die(&cluster_view, &request, after, last).await, "{name}");
        let group = world.group_of(&map, &keys[victim]);
        let primary = cluster_view.table.view().primary(group).unwrap().node;
        assert!(world.cluster.crash_node(primary).await);
        // No coordinator takes part until everything is resolved, so the groups must finish the transaction themselves.
        world.settled().await;
        let there = is_atomic(&world, &keys, &request, name).await;
        assert_eq!(there, last == LastCall::Unheard, "{name}");
        world.cluster.restart_node(primary).await.unwrap();
        world.in_sync().await;
    }
}

/// Runs a commit up to the call that would decide it, and delays that call.
async fn held_before_the_decision(
    cluster_view: &ClusterView,
    request: &CommitRequest,
) -> (Arc<CallGate>, JoinHandle<CommitResult>) {
    held_before(cluster_view, request, is_the_commit).await
}

/// Runs a commit up to the first call that matches `holds`, and delays all such calls.
async fn held_before(
    cluster_view: &ClusterView,
    request: &CommitRequest,
    holds: fn(&TransactionOperation) -> bool,
) -> (Arc<CallGate>, JoinHandle<CommitResult>) {
    let gate = Arc::new(CallGate {
        groups: cluster_view.groups(),
        holds,
        reached: Notify::new(),
        open: tokio::sync::watch::Sender::new(false),
    });
    let coordinator = cluster_view.coordinator(gate.clone());
    let request = request.clone();
    let commit =
        task::spawn(
            async move { coordinator.commit(request, &Caller::anyone(), Instant::now() + TIMEOUT, None).await },
        );
    gate.reached.notified().await;
    (gate, commit)
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_client_can_settle_an_undecided_transaction_without_its_first_key() {
    let world = World::new().await;
    let cluster_view = ClusterView::of(&world).await;
    let map = world.map().await;
    for (name, knows) in [("known", true), ("unknown", false)] {
        let keys = of_three_groups(&world, &map, name);
        let request = write_all(&keys);
        let asked = |settle| OutcomeRequest { id: request.id, first_written: knows.then(|| keys[0].clone()), settle };
        let (gate, commit) = held_before_the_decision(&cluster_view, &request).await;
        let reported = world.transactions.outcome(asked(false)).await.unwrap();
        // So far, only the participants other than the home group know the transaction. A query with `first_written`
        // asks only the home group. A query without `first_written` asks all groups.
        let expected = if knows { TransactionOutcome::NotSeen } else { TransactionOutcome::Undecided };
        assert_eq!(reported.outcome, expected, "{name}");
        let reported = world.transactions.outcome(asked(true)).await.unwrap();
        assert_eq!(reported.outcome, TransactionOutcome::Aborted(AbortCause::Client), "{name}");
        gate.open.send_replace(true);
        let refused = commit.await.unwrap().unwrap_err();
        assert_eq!(refused.action(), ErrorAction::FixRequest, "{refused}");
        world.settled().await;
        assert!(!is_atomic(&world, &keys, &request, name).await);
    }
    let unheard = OutcomeRequest { id: attempt(), first_written: None, settle: true };
    assert_eq!(world.transactions.outcome(unheard).await.unwrap_err().code(), "INVALID");
}

/// A node times out a lock wait after 600 ms. The router must retry until the lock is released.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_plain_write_waits_for_a_lock_until_its_deadline() {
    let world = World::new().await;
    let cluster_view = ClusterView::of(&world).await;
    let map = world.map().await;
    let keys = of_three_groups(&world, &map, "locked");
    let request = write_all(&keys);
    let (gate, commit) = held_before_the_decision(&cluster_view, &request).await;
    let keyspace = world.client.keyspace(&keys[1].keyspace);
    let mut write = task::spawn({
        let key = keys[1].what.clone();
        async move { keyspace.put(key, "2").await }
    });
    let early = tokio::time::timeout(Duration::from_millis(1500), &mut write).await;
    assert!(early.is_err(), "the write did not wait for the lock: {early:?}");
    gate.open.send_replace(true);
    assert!(commit.await.unwrap().is_ok());
    write.await.unwrap().unwrap();
    let seen = world.transactions.consistent(&keys).await;
    let texts: Vec<_> = seen.iter().map(|one| text(one).unwrap()).collect();
    assert_eq!(texts, ["1", "2", "1"]);
}

/// Writes in one pipeline message are coalesced. Only the write to the locked key may wait.
#[fulcrum_sim_hosts::test]
async fn a_lock_does_not_delay_other_writes_of_the_same_message() {
    let world = World::new().await;
    let cluster_view = ClusterView::of(&world).await;
    let map = world.map().await;
    let keys = of_three_groups(&world, &map, "locked");
    let (gate, commit) = held_before_the_decision(&cluster_view, &write_all(&keys)).await;
    let keyspace = world.client.keyspace(&keys[1].keyspace);
    let group = world.group_of(&map, &keys[1]);
    let others = (0..).map(|number| key(&keys[1].keyspace, &format!("free/{number}")));
    let others: Vec<NamedKey> = others.filter(|other| world.group_of(&map, other) == group).take(20).collect();

    let pipeline = world.client.pipeline();
    let mut free = Vec::new();
    let mut locked = None;
    for (at, other) in others.iter().enumerate() {
        if at == others.len() / 2 {
            let put = keyspace.put(keys[1].what.clone(), "2");
            locked = Some(put.submit(&pipeline).await.unwrap());
        }
        let put = keyspace.put(other.what.clone(), "2");
        free.push(put.submit(&pipeline).await.unwrap());
    }
    let mut locked = locked.unwrap();
    for write in free {
        write.await.unwrap();
    }
    let early = tokio::time::timeout(Duration::from_millis(300), &mut locked).await;
    assert!(early.is_err(), "the write did not wait for the lock: {early:?}");
    gate.open.send_replace(true);
    assert!(commit.await.unwrap().is_ok());
    locked.await.unwrap();
    let seen = world.transactions.consistent(&keys).await;
    let texts: Vec<_> = seen.iter().map(|one| text(one).unwrap()).collect();
    assert_eq!(texts, ["1", "2", "1"]);
}

#[fulcrum_sim_hosts::test]
async fn an_operator_can_abort_a_transaction_in_doubt() {
    let world = World::new().await;
    let cluster_view = ClusterView::of(&world).await;
    let map = world.map().await;
    let keys = of_three_groups(&world, &map, "held");
    let request = write_all(&keys);
    let (gate, commit) = held_before_the_decision(&cluster_view, &request).await;
    let list = world.transactions.list(ListInDoubt::default()).await.unwrap();
    assert_eq!(list.transactions.len(), 2, "only the participants list the transaction: {list:?}");
    let of_stock = ListInDoubt { keyspace: Some("stock".into()), limit: 1, ..ListInDoubt::default() };
    let one = world.transactions.list(of_stock).await.unwrap();
    assert_eq!(one.transactions.len(), 1, "{one:?}");
    let (_, info) = &list.transactions[0];
    assert_eq!((info.id, info.pending, info.participants.len()), (request.id, Pending::InDoubt, 3));
    // Reads must return the old values without waiting.
    let seen = world.transactions.observe(attempt(), &keys).await;
    assert!(seen.iter().all(|one| one.value.is_none()), "{seen:?}");
    let reported = world.transactions.resolve(request.id, info.home.group).await.unwrap();
    assert_eq!(reported.outcome, TransactionOutcome::Aborted(AbortCause::Operator));
    gate.open.send_replace(true);
    let refused = commit.await.unwrap().unwrap_err();
    let expected = RequestError::Aborted { id: request.id, cause: AbortCause::Operator };
    assert_eq!(refused, expected, "a late commit fails");
    world.settled().await;
    assert!(!is_atomic(&world, &keys, &request, "aborted by an operator").await);
}

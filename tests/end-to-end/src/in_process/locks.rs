//! Leases, locks and elections, with two routers. `processes/locks.rs` has the faults.

use crate::in_process::support::{TIMEOUT, channel, connect, create, scrape, start, wide_channel};
use fulcrum_api::task;
use fulcrum_api::wire::status::error_from_status;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_api::wire::v1::write_lock_request::{Acquire, Action};
use fulcrum_api::wire::v1::{self, AwaitLockRequest};
use fulcrum_client::{Client, Config, Keyspace, KeyspaceSpec, Lease, Lock, Range, WatchEvent};
use fulcrum_cluster::{Partitioning, locks};
use fulcrum_lab::local_cluster::LocalCluster;
use fulcrum_test_support::eventually;
use fulcrum_types::{Mutation, RequestError, WriteOp};
use futures::{FutureExt, StreamExt, TryStreamExt};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tonic::{Request, Streaming};

/// Returns the sum of the router's series that contain all `parts`.
async fn metric(router: SocketAddr, parts: &[&str]) -> u64 {
    let metrics = scrape(router).await;
    let series = metrics.lines().filter(|line| !line.starts_with('#') && parts.iter().all(|part| line.contains(part)));
    series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

async fn queue_writes(router: SocketAddr) -> u64 {
    metric(router, &["fulcrum_router_requests_total", "\"await_lock\"", "\"write\""]).await
}

#[fulcrum_sim_hosts::test]
async fn locks_have_one_holder_and_a_queue_that_never_stalls() {
    let mut cluster = start(1).await;
    let client = connect(&cluster).await;
    let spec = |mode: &str| KeyspaceSpec {
        mode: Some(mode.into()),
        groups: Some(1),
        replication_factor: Some(1),
        ..Default::default()
    };
    for mode in ["sync", "async", "leaderless"] {
        client.admin().create_keyspace(mode, spec(mode)).await.unwrap();
    }
    let second = cluster.add_router().await.unwrap();
    let far = Client::connect(Config::new(second.to_string()).deadline(TIMEOUT)).await.unwrap().keyspace("sync");
    let (near, metrics) = (client.keyspace("sync"), cluster.router_metrics_address().unwrap());

    let queue = async {
        a_free_lock_needs_no_queue(&near, metrics).await;
        a_silent_client_loses_its_turn(&client, &far, cluster.router_address(), metrics).await;
        an_observer_sees_each_leader(&near, &far).await;
        other_modes_have_no_locks(&client).await;
        a_lease_renews_its_keys_until_one_changes(&near).await;
    };
    tokio::time::timeout(3 * TIMEOUT, queue).await.expect("no client waits for ever");
    cluster.stop().await;
}

async fn a_free_lock_needs_no_queue(keyspace: &Keyspace, metrics: SocketAddr) {
    let first = keyspace.lock("free").await.unwrap();
    assert!(keyspace.lock("free").try_lock().await.unwrap().is_none());
    let token = first.token();
    assert!(first.release().await.unwrap());
    let second = keyspace.lock("free").try_lock().await.unwrap().unwrap();
    assert!(second.token() > token);
    assert_eq!(queue_writes(metrics).await, 0);

    let timeout = keyspace.lock("free").wait_at_most(Duration::from_millis(100)).await.err().unwrap();
    assert_eq!(timeout.code(), "LOCK_TIMEOUT");
    eventually!("the cancelled client has left", metric(metrics, &["fulcrum_router_lock_waiters"]).await == 0);
    drop(second);
    eventually!("a dropped lock is released", keyspace.held_lock("free").await.unwrap().is_none());
}

/// The silent client waits at the first router, and the client behind it at the second.
async fn a_silent_client_loses_its_turn(client: &Client, far: &Keyspace, router: SocketAddr, metrics: SocketAddr) {
    let (near, key) = (client.keyspace("sync"), "}{".repeat(2048));
    let mut events = near.watch().events();
    events.try_next().await.unwrap();
    let holder = near.lock(&key).await.unwrap();
    eventually!("the holder has left the queue", metric(metrics, &["fulcrum_router_lock_waiters"]).await == 0);
    let writes = queue_writes(metrics).await;
    let request = AwaitLockRequest { keyspace: "sync".into(), name: key.clone().into() };
    let mut raw = KvClient::new(channel(router));
    let mut silent = raw.await_lock(request).await.unwrap().into_inner();
    eventually!("the silent client has an entry", queue_writes(metrics).await > writes);

    let rows: Vec<_> = near.scan(Range::all()).rows().try_collect().await.unwrap();
    assert_eq!(rows.len(), 0, "a scan skips the lock and its queue");
    assert_eq!(near.locks().await.unwrap().len(), 1, "a list skips the queue");
    let cut = client.cut(&["sync".into()]).await.unwrap();
    let page = cut.pages(cut.groups[0].group, Default::default()).next().await.unwrap();
    assert_eq!(page.unwrap().len(), 0, "a backup skips the lock and its queue");
    cut.end().await.unwrap();
    let expired = metric(metrics, &["fulcrum_router_lock_turns_expired_total"]).await;
    let (next, released) = tokio::join!(far.lock(&key).send(), holder.release());
    assert!(released.unwrap() && silent.message().await.unwrap().is_some());
    assert!(silent.message().await.unwrap().is_none(), "the stream ends after the turn");
    assert_eq!(metric(metrics, &["fulcrum_router_lock_turns_expired_total"]).await, expired + 1);
    assert!(next.unwrap().release().await.unwrap());

    near.put("record", "1").await.unwrap();
    loop {
        if let Some(WatchEvent::Change { change, .. }) = events.try_next().await.unwrap() {
            return assert_eq!(change.key, "record", "a watch skips the lock and its queue");
        }
    }
}

async fn an_observer_sees_each_leader(near: &Keyspace, far: &Keyspace) {
    let mut leaders = far.observe_lock("leader").map(|leader| leader.unwrap().map(|leader| leader.value));
    assert_eq!(leaders.next().await, Some(None));
    for name in ["alice", "bob"] {
        let leadership = near.campaign("leader", name).await.unwrap();
        assert_eq!(leaders.next().await, Some(Some(name.into())));
        assert_eq!(far.held_lock("leader").await.unwrap().unwrap().token, leadership.token());
        leadership.release().await.unwrap();
        assert_eq!(leaders.next().await, Some(None));
    }
}

async fn other_modes_have_no_locks(client: &Client) {
    for keyspace in ["async", "leaderless"].map(|name| client.keyspace(name)) {
        let errors = [
            keyspace.lock("k").await.err(),
            keyspace.lock("k").try_lock().await.err(),
            keyspace.held_lock("k").await.err(),
            keyspace.lease(Lease::MIN_TTL).await.err(),
        ];
        assert_eq!(errors.map(|error| error.unwrap().code()), ["NOT_IN_MODE"; 4]);
    }
}

async fn a_lease_renews_its_keys_until_one_changes(keyspace: &Keyspace) {
    let expiry = async |key: &str| keyspace.get(key).await.unwrap().value.map(|value| value.expires_at_ms);
    let lease = keyspace.lease(Lease::MIN_TTL).await.unwrap();
    let late = keyspace.lease(Lease::MIN_TTL).await.unwrap();
    // This put is applied, but its caller continues only after a third of the time to live.
    let mut slow_put = Box::pin(late.put("slow", "1"));
    assert!((&mut slow_put).now_or_never().is_none());
    eventually!("the slow put is applied", expiry("slow").await);
    keyspace.delete("slow").await.unwrap();

    for (key, value) in [("a", "1"), ("a", "2"), ("b", "1")] {
        lease.put(key, value).await.unwrap();
    }
    assert!(!lease.put_if_absent("a", "3").await.unwrap().applied());
    let first = [expiry("a").await, expiry("b").await];
    eventually!("both keys are renewed", expiry("a").await > first[0] && expiry("b").await > first[1]);
    assert!(slow_put.await.unwrap().applied() && late.is_lost(), "a late response is checked with a renewal");

    assert!(!lease.is_lost());
    keyspace.put("a", "another client's").await.unwrap();
    lease.lost().await;
    assert!(!lease.release().await.unwrap());
    assert_eq!([expiry("a").await, expiry("b").await], [Some(0), None]);
}

#[fulcrum_sim_hosts::test]
async fn no_call_for_keys_reaches_the_key_of_a_lock() {
    let (cluster, keyspace) = one_replica().await;
    let client = connect(&cluster).await;
    let lock = keyspace.lock("a").await.unwrap();
    let key = &locks::key_of(b"a", Partitioning::HashTag);
    let range = || Range::prefix(&key[..20]);

    let errors = [
        keyspace.get(key).await.err(),
        keyspace.batch_get([key]).await.err(),
        keyspace.put(key, "x").await.err(),
        keyspace.delete(key).await.err(),
        keyspace.increment(key, 1).await.err(),
        keyspace.batch_write([WriteOp::new(key.clone(), Mutation::Delete)]).await.err(),
        keyspace.scan(range()).count().await.err(),
        keyspace.delete_range(range()).await.err(),
        keyspace.watch().key(key).events().try_next().await.err(),
        keyspace.watch().prefix(&key[..20]).with_current().events().try_next().await.err(),
        client.commit().delete("k", key).await.err(),
        client.commit().if_absent("k", key).await.err(),
        client.transaction(async |txn| txn.get("k", key).await).await.err(),
        client.transaction(async |txn| txn.scan("k", range()).await).await.err(),
    ];
    assert_eq!(errors.map(|error| error.map(|error| error.code())), [Some("INVALID"); 14]);
    assert_eq!(keyspace.delete_range(Range::prefix(&key[..10])).await.unwrap().deleted, 0);

    // A fence and a condition on the record with its name are different things.
    let done = client.commit().fence(&lock).put("k", "a", "1").await.unwrap();
    assert!(done.committed() && done.rounds == 1);
    let failed = client.commit().fence(&lock).if_absent("k", "a").await.unwrap().outcome.unwrap_err();
    assert!(!failed.is_fence);
    let fenced = client.commit().if_value_is("k", "a", "1").fence(&lock);
    assert!(lock.release().await.unwrap());
    let failed = fenced.await.unwrap().outcome.unwrap_err();
    assert!(failed.is_fence && failed.key == "a");
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
async fn a_repeated_acquisition_has_one_outcome_and_a_list_has_pages() {
    let cluster = start(3).await;
    let client = connect(&cluster).await;
    create(&client, "k", "sync", 2).await;
    let mut raw = KvClient::new(channel(cluster.router_address()));
    let id = raw.open_session(v1::OpenSessionRequest {}).await.unwrap().into_inner();
    let acquire = |number: u64| v1::WriteLockRequest {
        keyspace: "k".into(),
        name: number.to_string().into(),
        action: Some(Action::Acquire(Acquire { ttl_ms: 60_000, holder: "h".into(), value: vec![0; 900_000].into() })),
        idempotency: Some(v1::IdempotencyKey {
            client: id.client,
            sequence: number,
            issued_at_ms: id.issued_at_ms,
            ..Default::default()
        }),
        session: None,
    };

    let first = raw.write_lock(acquire(1)).await.unwrap().into_inner().outcome;
    eventually!("the lock has an age", !client.keyspace("k").held_lock("1").await.unwrap().unwrap().age.is_zero());
    assert_eq!(raw.write_lock(acquire(1)).await.unwrap().into_inner().outcome, first);

    for number in 2..=6 {
        raw.write_lock(acquire(number)).await.unwrap();
    }
    let page = raw.list_locks(v1::ListLocksRequest { keyspace: "k".into(), ..Default::default() }).await.unwrap();
    assert!(page.get_ref().locks.len() < 6);
    let names = client.keyspace("k").locks().await.unwrap().into_iter().map(|lock| lock.name);
    assert_eq!(Vec::from_iter(names), ["1", "2", "3", "4", "5", "6"]);
    cluster.stop().await;
}

/// Lets one client wait for each of the locks `0..count`, and returns when all are queued.
async fn queue_up(keyspace: &Keyspace, count: u64) -> Vec<JoinHandle<Lock>> {
    let wait = |number: u64| {
        let keyspace = keyspace.clone();
        task::spawn(async move { keyspace.lock(number.to_string()).await.unwrap() })
    };
    let waiters = (0..count).map(wait).collect();
    sleep(Duration::from_secs(1)).await;
    waiters
}

async fn acquired(waiters: Vec<JoinHandle<Lock>>) -> Vec<Lock> {
    let locks = tokio::time::timeout(TIMEOUT, task::try_join_all(waiters)).await;
    locks.expect("each waiter gets its lock in its turn").unwrap()
}

/// Releases the locks, and returns how long their next holders take to acquire them.
async fn hand_over(held: Vec<Lock>, next: Vec<JoinHandle<Lock>>) -> (Vec<Lock>, Duration) {
    assert!(!next.iter().any(JoinHandle::is_finished));
    let began = Instant::now();
    task::try_join_all(held.into_iter().map(Lock::release)).await.unwrap();
    (acquired(next).await, began.elapsed())
}

/// Starts a node with the keyspace `k`, which has one group.
async fn one_replica() -> (LocalCluster, Keyspace) {
    let cluster = start(1).await;
    let client = connect(&cluster).await;
    let spec = KeyspaceSpec { groups: Some(1), replication_factor: Some(1), ..Default::default() };
    client.admin().create_keyspace("k", spec).await.unwrap();
    (cluster, client.keyspace("k"))
}

async fn polls(cluster: &LocalCluster) -> u64 {
    let node = cluster.node_metrics_address(cluster.nodes().next().unwrap()).unwrap();
    metric(node, &["fulcrum_shard_node_request_seconds_count", "\"changes\""]).await
}

#[fulcrum_sim_hosts::test]
async fn idle_waiters_of_a_group_share_their_polls_and_renewals() {
    const LOCKS: u64 = 40;
    let (cluster, keyspace) = one_replica().await;
    let router = cluster.router_metrics_address().unwrap();
    let held = acquired(queue_up(&keyspace, LOCKS).await).await;
    let waiters = queue_up(&keyspace, LOCKS).await;

    let before = [polls(&cluster).await, queue_writes(router).await];
    sleep(Duration::from_secs(4)).await;
    let requests = [polls(&cluster).await - before[0], queue_writes(router).await - before[1]];
    assert!(requests.iter().all(|count| (3..=9).contains(count)), "polls and renewals in 4 s: {requests:?}");

    let (_held, took) = hand_over(held, waiters).await;
    assert!(took < Duration::from_millis(200), "a release waits for no timer: {took:?}");
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn thousands_of_waiters_of_one_client_stay_queued_beside_its_other_calls() {
    // They need more memory than the pool of calls has.
    const WAITERS: u64 = 6_000;
    let (cluster, keyspace) = one_replica().await;
    let router = cluster.router_metrics_address().unwrap();
    let held = keyspace.lock("crowded").await.unwrap();
    let wait = |keyspace: Keyspace| task::spawn(async move { keyspace.lock("crowded").await.map(drop) });
    let waiters = Vec::from_iter((0..WAITERS).map(|_| wait(keyspace.clone())));

    sleep(Duration::from_secs(2)).await;
    assert_eq!(metric(router, &["fulcrum_router_lock_waiters"]).await, WAITERS);
    assert_eq!(keyspace.locks().await.unwrap().len(), 1);

    waiters.iter().for_each(JoinHandle::abort);
    held.release().await.unwrap();
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_connection_with_a_full_pool_of_watches_gets_free_locks_but_cannot_wait() {
    let (cluster, keyspace) = one_replica().await;
    let mut raw = KvClient::new(wide_channel(cluster.router_address()));
    let mut watches = Vec::new();
    // Headers count too, so fewer watches fill the pool. Small watches then take the rest.
    for padding in [12_000, 0] {
        let full = loop {
            let mut request = Request::new(v1::WatchRequest { keyspace: "k".into(), ..Default::default() });
            request.metadata_mut().insert("padding", "x".repeat(padding).parse().unwrap());
            match raw.watch(request).await {
                Ok(watch) => watches.push(watch),
                Err(status) => break error_from_status(&status),
            }
        };
        assert_eq!(full, RequestError::Overloaded);
    }

    let _held = [keyspace.lock("a").await.unwrap(), keyspace.lock("b").await.unwrap()];
    let mut open = async |name: &'static str| {
        raw.await_lock(AwaitLockRequest { keyspace: "k".into(), name: name.into() }).await.unwrap().into_inner()
    };
    let rejection = async |mut turn: Streaming<v1::AwaitLockResponse>| {
        error_from_status(&tokio::time::timeout(TIMEOUT, turn.message()).await.unwrap().unwrap_err())
    };
    assert!(open("free").await.message().await.unwrap().is_some());
    assert_eq!(rejection(open("a").await).await, RequestError::Overloaded);

    // The first call takes the last room. The second has the memory of ordinary calls, so it must never wait.
    let node = cluster.nodes().next().unwrap();
    cluster.network().set_paused(node, true);
    let _first = open("a").await;
    let second = open("b").await;
    watches.truncate(watches.len() - 10);
    sleep(Duration::from_millis(50)).await;
    cluster.network().set_paused(node, false);
    assert_eq!(rejection(second).await, RequestError::Overloaded);
    cluster.stop().await;
}

/// An entry that expired would put its router behind the other one, whose clients would then get their locks first.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn idle_waiters_keep_their_places_and_wake_after_a_split_and_a_failover() {
    const LOCKS: u64 = 30;
    let mut cluster = start(3).await;
    let client = connect(&cluster).await;
    create(&client, "k", "sync", 1).await;
    let near = client.keyspace("k");
    let second = cluster.add_router().await.unwrap();
    let far = Client::connect(Config::new(second.to_string()).deadline(TIMEOUT)).await.unwrap().keyspace("k");
    let held = acquired(queue_up(&near, LOCKS).await).await;
    let first = queue_up(&near, LOCKS).await;
    sleep(2 * locks::ENTRY_TTL).await;
    let second = queue_up(&far, LOCKS).await;
    let (held, _) = hand_over(held, first).await;

    client.admin().scale_keyspace("k", 2).await.unwrap();
    eventually!("the group has split", near.batch_get(["a", "b", "c", "d"]).await.unwrap().receipts.len() == 2);
    let (held, took) = hand_over(held, second).await;
    assert!(took < Duration::from_millis(400), "after a split: {took:?}");

    let third = queue_up(&far, LOCKS).await;
    cluster.crash_node(near.put("a", "1").await.unwrap().receipt.replica).await;
    sleep(2 * locks::ENTRY_TTL).await;
    let (_held, took) = hand_over(held, third).await;
    assert!(took < Duration::from_millis(400), "after a failover: {took:?}");
    cluster.stop().await;
}

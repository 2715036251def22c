//! Leases, locks and elections, with two routers. `processes/locks.rs` has the faults.

use crate::in_process::support::{TIMEOUT, channel, connect, scrape, start};
use fulcrum_api::wire::v1::AwaitLockRequest;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_client::{Client, Config, Keyspace, KeyspaceSpec, Lease, Range, WatchEvent};
use fulcrum_test_support::eventually;
use futures::{FutureExt, StreamExt, TryStreamExt};
use std::net::SocketAddr;
use std::time::Duration;

/// Returns the sum of the router's series that contain all `parts`.
async fn metric(router: SocketAddr, parts: &[&str]) -> u64 {
    let metrics = scrape(router).await;
    let series = metrics.lines().filter(|line| !line.starts_with('#') && parts.iter().all(|part| line.contains(part)));
    series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

async fn queue_writes(router: SocketAddr) -> u64 {
    metric(router, &["fulcrum_router_requests_total", "\"await_lock\"", "\"write\""]).await
}

#[fulcrum_simulator::test]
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

    assert!(keyspace.lock("free").wait_at_most(Duration::from_millis(100)).await.unwrap().is_none());
    eventually!("the cancelled client has left", metric(metrics, &["fulcrum_router_lock_waiters"]).await == 0);
    drop(second);
    eventually!("a dropped lock is released", keyspace.get("free").await.unwrap().value.is_none());
}

/// The silent client waits at the first router, and the client behind it at the second.
async fn a_silent_client_loses_its_turn(client: &Client, far: &Keyspace, router: SocketAddr, metrics: SocketAddr) {
    let (near, key) = (client.keyspace("sync"), "}{".repeat(2048));
    let mut events = near.watch().events();
    events.try_next().await.unwrap();
    let holder = near.lock(&key).await.unwrap();
    eventually!("the holder has left the queue", metric(metrics, &["fulcrum_router_lock_waiters"]).await == 0);
    let writes = queue_writes(metrics).await;
    let request = AwaitLockRequest { keyspace: "sync".into(), key: key.clone().into() };
    let mut raw = KvClient::new(channel(router));
    let mut silent = raw.await_lock(request).await.unwrap().into_inner();
    eventually!("the silent client has an entry", queue_writes(metrics).await > writes);

    let rows: Vec<_> = near.scan(Range::all()).rows().try_collect().await.unwrap();
    assert_eq!(rows.len(), 1, "a scan skips the queue");
    let cut = client.cut(&["sync".into()]).await.unwrap();
    let page = cut.pages(cut.groups[0].group, Default::default()).next().await.unwrap();
    assert_eq!(page.unwrap().len(), 1, "a backup skips the queue");
    cut.end().await.unwrap();
    let expired = metric(metrics, &["fulcrum_router_lock_turns_expired_total"]).await;
    let (next, released) = tokio::join!(far.lock(&key).send(), holder.release());
    assert!(released.unwrap() && silent.message().await.unwrap().is_some());
    assert!(silent.message().await.unwrap().is_none(), "the stream ends after the turn");
    assert_eq!(metric(metrics, &["fulcrum_router_lock_turns_expired_total"]).await, expired + 1);
    assert!(next.unwrap().release().await.unwrap());

    let mut changes = 0;
    while changes < 4 {
        if let Some(WatchEvent::Change { change, .. }) = events.try_next().await.unwrap() {
            assert_eq!(change.key, key, "a watch skips the queue");
            changes += 1;
        }
    }
}

async fn an_observer_sees_each_leader(near: &Keyspace, far: &Keyspace) {
    let mut leaders = far.observe_leader("leader").map(|leader| leader.unwrap().map(|leader| leader.value));
    assert_eq!(leaders.next().await, Some(None));
    for name in ["alice", "bob"] {
        let leadership = near.campaign("leader", name).await.unwrap();
        assert_eq!(leaders.next().await, Some(Some(name.into())));
        assert_eq!(far.leader("leader").await.unwrap().unwrap().version, leadership.token());
        leadership.release().await.unwrap();
        assert_eq!(leaders.next().await, Some(None));
    }
}

async fn other_modes_have_no_locks(client: &Client) {
    for keyspace in ["async", "leaderless"].map(|name| client.keyspace(name)) {
        let errors = [
            keyspace.lock("k").await.err(),
            keyspace.lock("k").try_lock().await.err(),
            keyspace.lease(Lease::MIN_TTL).await.err(),
        ];
        assert_eq!(errors.map(|error| error.unwrap().code()), ["NOT_IN_MODE"; 3]);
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

//! Behaviour and error messages while etcd is unreachable, slow or restarting.

use super::link::Link;
use super::{compact, next, put, store_in};
use crate::etcd::{EtcdConfig, EtcdMetadata};
use crate::{LeaseId, Metadata, MetadataError, Op, Revision, WatchError};
use fulcrum_api::sockets::ReservedPort;
use fulcrum_api::task;
use fulcrum_test_support::etcd::Etcd;
use futures::StreamExt;
use std::time::Duration;
use tokio::io::AsyncReadExt;

fn at(endpoints: &[String]) -> EtcdMetadata {
    EtcdMetadata::new(EtcdConfig {
        endpoints: endpoints.to_vec(),
        connect_timeout: Duration::from_millis(500),
        request_timeout: Duration::from_millis(1500),
        ..EtcdConfig::default()
    })
    .unwrap()
}

/// An endpoint without a listener. The port stays reserved until the value is dropped.
fn unreachable_endpoint() -> (ReservedPort, String) {
    let port = ReservedPort::any().unwrap();
    let endpoint = format!("http://{}", port.address().unwrap());
    (port, endpoint)
}

fn unavailable<T: std::fmt::Debug>(result: Result<T, MetadataError>) -> String {
    match result {
        Err(MetadataError::Unavailable(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

fn unknown<T: std::fmt::Debug>(result: Result<T, MetadataError>) {
    assert!(matches!(result, Err(MetadataError::Unknown(_))), "{result:?}");
}

#[tokio::test]
async fn calls_to_a_closed_port_are_not_applied_and_name_the_reason() {
    let (_port, endpoint) = unreachable_endpoint();
    let store = at(&[endpoint]);
    let reason = unavailable(store.txn(vec![], vec![Op::put("/a", "1")]).await);
    assert!(reason.to_lowercase().contains("refused"), "{reason}");
    unavailable(store.get("/a").await);
    unavailable(store.list("/").await);
    unavailable(store.watch("/", Revision(1)).await.map(|_| ()));
    unavailable(store.grant_lease(Duration::from_secs(1)).await);
    // etcd never answered, so the error must not be "no such lease".
    unavailable(store.keep_alive(LeaseId(7)).await);
    unavailable(store.revoke_lease(LeaseId(7)).await);
}

/// Starts a fake etcd that accepts connections and reads requests, but never responds. Returns its endpoint.
async fn silent() -> String {
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    task::spawn(async move {
        let mut open = Vec::new();
        while let Ok((stream, _)) = listener.accept().await {
            open.push(task::spawn(swallow(stream)));
        }
    });
    format!("http://{address}")
}

async fn swallow(mut stream: tokio::net::TcpStream) {
    let mut bytes = [0; 4096];
    while stream.read(&mut bytes).await.is_ok_and(|read| read > 0) {}
}

/// Starts a fake etcd that closes each connection after it has received data. The client cannot know whether its
/// request arrived.
async fn breaking() -> String {
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    task::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            task::spawn(async move {
                let mut bytes = [0; 4096];
                let mut came = 0;
                // Read 200 bytes before closing, because the first bytes are only the HTTP/2 preface and not yet the
                // request.
                while came < 200 {
                    match stream.read(&mut bytes).await {
                        Ok(read) if read > 0 => came += read,
                        _ => return,
                    }
                }
            });
        }
    });
    format!("http://{address}")
}

#[tokio::test]
#[ignore = "slow"]
async fn writes_that_may_have_arrived_have_an_unknown_outcome() {
    for endpoint in [silent().await, breaking().await] {
        let store = at(&[endpoint]);
        unknown(store.txn(vec![], vec![Op::put("/a", "1")]).await);
        unknown(store.grant_lease(Duration::from_secs(1)).await);
        unknown(store.keep_alive(LeaseId(7)).await);
        unknown(store.revoke_lease(LeaseId(7)).await);
        unavailable(store.get("/a").await);
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn calls_succeed_if_one_endpoint_works() {
    let etcd = Etcd::start();
    let (_port, endpoint) = unreachable_endpoint();
    let store = at(&[endpoint.clone(), etcd.endpoint(), endpoint]);
    for _ in 0..20 {
        put(&store, "/a", "1").await;
        store.get("/a").await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_silent_endpoint_is_tried_only_once() {
    let etcd = Etcd::start();
    let store = at(&[silent().await, etcd.endpoint()]);
    unknown(store.txn(vec![], vec![Op::put("/a", "1")]).await);
    for _ in 0..5 {
        put(&store, "/a", "2").await;
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn calls_avoid_silent_endpoints_before_the_first_call_has_failed() {
    let etcd = Etcd::start();
    let store = at(&[silent().await, silent().await, etcd.endpoint()]);

    let first_call = async {
        unavailable(store.get("/a").await);
        // This late failure must not select the second endpoint.
        put(&store, "/a", "2").await;
    };
    let meanwhile = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        put(&store, "/a", "1").await;
    };
    tokio::join!(first_call, meanwhile);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_failed_call_does_not_select_an_endpoint_that_has_ignored_its_check() {
    let etcd = Etcd::start();
    let link = Link::to(&etcd).await;
    let store = at(&[link.endpoint.clone(), silent().await]);
    put(&store, "/a", "1").await;

    // A healthy member loses a call in this way if it has forwarded it to a frozen leader.
    link.set_delay_ms(1_700);
    unavailable(store.get("/a").await);
    link.set_delay_ms(0);
    put(&store, "/a", "2").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_late_response_does_not_select_its_slow_endpoint_again() {
    let etcd = Etcd::start();
    let link = Link::to(&etcd).await;
    let store = at(&[link.endpoint.clone(), etcd.endpoint()]);
    put(&store, "/a", "1").await;

    link.set_delay_ms(900);
    store.get("/a").await.unwrap();
    link.set_delay_ms(60_000);
    put(&store, "/a", "2").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_watch_ends_when_a_call_to_its_member_times_out() {
    let etcd = Etcd::start();
    let link = Link::to(&etcd).await;
    let store = at(&[link.endpoint.clone(), etcd.endpoint()]);
    let mut frozen = store.watch("/", Revision(1)).await.unwrap();

    link.set_delay_ms(60_000);
    let meanwhile = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        store.watch("/", Revision(1)).await.unwrap()
    };
    let (read, mut healthy) = tokio::join!(store.get("/a"), meanwhile);
    unavailable(read);

    let revision = put(&store, "/a", "1").await;
    let end = tokio::time::timeout(Duration::from_secs(1), frozen.next()).await.expect("the watch waits for a ping");
    assert!(matches!(end, Some(Err(WatchError::Unavailable(_)))), "{end:?}");
    assert_eq!(next(&mut healthy).await.unwrap().revision(), revision);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_call_that_its_caller_cancels_also_marks_a_silent_endpoint() {
    let etcd = Etcd::start();
    let store = at(&[silent().await, etcd.endpoint()]);
    let dropped = tokio::time::timeout(Duration::from_millis(200), store.get("/a")).await;
    assert!(dropped.is_err(), "{dropped:?}");
    put(&store, "/a", "1").await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn calls_watches_and_leases_work_again_after_an_outage() {
    let mut etcd = Etcd::start();
    let store = store_in(&etcd);
    let lease = store.grant_lease(Duration::from_secs(60)).await.unwrap();
    let held = Op::Put { key: "/n".to_owned(), value: "x".into(), lease: Some(lease) };
    store.txn(vec![], vec![held]).await.unwrap();
    let before = put(&store, "/a", "1").await;
    let mut changes = store.watch("/", before.next()).await.unwrap();
    etcd.stop();
    let reported = next(&mut changes).await;
    assert!(matches!(reported, Err(WatchError::Unavailable(_))), "{reported:?}");
    assert!(changes.next().await.is_none());
    let lost = store.keep_alive(lease).await.unwrap_err();
    assert!(!matches!(lost, MetadataError::NoSuchLease { .. }), "{lost}");
    unavailable(store.get("/a").await);

    etcd.start_again();
    // Retry, because the first calls after etcd's restart may still use the old, broken connection.
    let mut tries = 0;
    while store.keep_alive(lease).await.is_err() {
        tries += 1;
        assert!(tries < 100, "the lease was not renewed within 5 s");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let mut changes = store.watch("/", before.next()).await.unwrap();
    let after = put(&store, "/a", "2").await;
    assert_eq!(next(&mut changes).await.unwrap().revision(), after);
    assert_eq!(store.get("/n").await.unwrap().unwrap().lease, Some(lease));
    compact(&etcd, after).await;
}

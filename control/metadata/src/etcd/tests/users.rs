//! Authentication: users, and tokens that expire.

use super::link::Link;
use super::{compact_as, config_for, next, plain_client, put};
use crate::etcd::{EtcdConfig, EtcdMetadata};
use crate::{LeaseId, Metadata, MetadataError, Op, Revision};
use fulcrum_test_support::etcd::Etcd;
use std::time::Duration;

/// Starts an etcd with a user `root`. `arguments` configure its tokens.
async fn guarded(arguments: &[&str]) -> Etcd {
    let etcd = Etcd::start_with(arguments);
    let mut client = plain_client(&etcd).await;
    client.user_add("root", "right", None).await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();
    client.auth_enable().await.unwrap();
    etcd
}

/// Returns the value of etcd's `--auth-token` option for JWT tokens that are valid for `ttl`.
fn signed_tokens(folder: &std::path::Path, ttl: &str) -> String {
    let key = folder.join("token.key");
    std::fs::write(&key, "a key of these tests").unwrap();
    format!("jwt,priv-key={},sign-method=HS256,ttl={ttl}", key.display())
}

fn with(etcd: &Etcd, user: Option<(&str, &str)>) -> EtcdMetadata {
    EtcdMetadata::new(EtcdConfig {
        user: user.map(|(name, _)| name.to_owned()),
        password: user.map(|(_, password)| password.to_owned()),
        ..config_for(etcd)
    })
    .unwrap()
}

fn right(etcd: &Etcd) -> EtcdMetadata {
    with(etcd, Some(("root", "right")))
}

/// Checks that every kind of call succeeds after `make_stale` has invalidated the token.
async fn calls_succeed_with_stale_tokens(
    store: &EtcdMetadata,
    etcd: &Etcd,
    lease: LeaseId,
    make_stale: impl AsyncFn(),
) {
    make_stale().await;
    let revision = put(store, "/a", "1").await;
    make_stale().await;
    assert_eq!(store.get("/a").await.unwrap().unwrap().value, "1");
    make_stale().await;
    assert_eq!(store.list("/").await.unwrap().entries.len(), 1);
    make_stale().await;
    store.keep_alive(lease).await.unwrap();
    make_stale().await;
    let mut changes = store.watch("/", revision).await.unwrap();
    assert_eq!(next(&mut changes).await.unwrap().revision(), revision);
    // A watch that is already open must keep delivering changes after its token becomes stale.
    make_stale().await;
    let revision = put(store, "/a", "2").await;
    assert_eq!(next(&mut changes).await.unwrap().revision(), revision);
    compact_as("root", "right", etcd, revision).await;
    make_stale().await;
    let other = store.grant_lease(Duration::from_secs(60)).await.unwrap();
    make_stale().await;
    store.revoke_lease(other).await.unwrap();
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_with_users_rejects_missing_and_wrong_passwords() {
    let etcd = guarded(&[]).await;
    let right = right(&etcd);
    put(&right, "/a", "1").await;
    assert_eq!(right.get("/a").await.unwrap().unwrap().value, "1");
    for wrong in [with(&etcd, None), with(&etcd, Some(("root", "wrong")))] {
        let refused = wrong.txn(vec![], vec![Op::put("/a", "2")]).await;
        assert!(matches!(refused, Err(MetadataError::Unavailable(_))), "{refused:?}");
        assert!(matches!(wrong.get("/a").await, Err(MetadataError::Unavailable(_))));
        let refused = wrong.watch("/", Revision(1)).await.map(drop);
        assert!(matches!(refused, Err(MetadataError::Unavailable(_))), "{refused:?}");
    }
    assert_eq!(right.get("/a").await.unwrap().unwrap().value, "1");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn an_expired_token_is_renewed() {
    let folder = tempfile::tempdir().unwrap();
    // etcd rounds the expiry of a token down to a whole second. With a ttl of 1 s, a new token could therefore expire
    // before its first use.
    let tokens = signed_tokens(folder.path(), "2s");
    let etcd = guarded(&["--auth-token", &tokens]).await;
    let store = right(&etcd);
    let lease = store.grant_lease(Duration::from_secs(60)).await.unwrap();
    // Wait 3.1 s so that the token has certainly expired. Older versions of etcd accept a token for 1 s longer.
    calls_succeed_with_stale_tokens(&store, &etcd, lease, async || {
        tokio::time::sleep(Duration::from_millis(3100)).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_token_older_than_the_last_user_change_is_renewed() {
    let folder = tempfile::tempdir().unwrap();
    let tokens = signed_tokens(folder.path(), "10m");
    let etcd = guarded(&["--auth-token", &tokens]).await;
    let store = right(&etcd);
    let lease = store.grant_lease(Duration::from_secs(60)).await.unwrap();
    let users = std::sync::atomic::AtomicUsize::new(0);
    calls_succeed_with_stale_tokens(&store, &etcd, lease, async || {
        let number = users.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let options = etcd_client::ConnectOptions::new().with_user("root", "right");
        let client = etcd_client::Client::connect([etcd.endpoint()], Some(options)).await;
        let added = client.unwrap().user_add(format!("user{number}"), "x", None).await;
        added.unwrap();
    })
    .await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_token_that_etcd_lost_in_a_restart_is_renewed() {
    let mut etcd = guarded(&[]).await;
    let store = right(&etcd);
    let lease = store.grant_lease(Duration::from_secs(60)).await.unwrap();
    etcd.stop();
    etcd.start_again();
    let mut tries = 0;
    // Retry, because the first calls after etcd's restart may still use the old, broken connection.
    while let Err(error) = store.keep_alive(lease).await {
        assert!(!matches!(error, MetadataError::NoSuchLease { .. }), "{error}");
        tries += 1;
        assert!(tries < 100, "{error}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    calls_succeed_with_stale_tokens(&store, &etcd, lease, async || {}).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn overdue_calls_log_in_to_another_member_only_once() {
    let etcd = guarded(&[]).await;
    let links = [Link::to(&etcd).await, Link::to(&etcd).await];
    let endpoints = links.iter().map(|link| link.endpoint.clone()).collect();
    let store = EtcdMetadata::new(EtcdConfig { endpoints, ..right(&etcd).config().clone() }).unwrap();
    store.get("/a").await.unwrap();

    // Each call is overdue, but ends before a login that begins at that time.
    for link in &links {
        link.set_delay_ms(350);
    }
    for _ in 0..6 {
        store.get("/a").await.unwrap();
    }
    assert_eq!(links[1].connections(), 1);
}

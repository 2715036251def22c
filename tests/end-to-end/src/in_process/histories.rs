//! A token must not continue in another cluster, or in a new keyspace with the name of its own.

use super::support::{connect, create};
use bytes::Bytes;
use fulcrum_client::{Client, Range, Role, Session, WatchToken};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_test_support::eventually;
use fulcrum_types::MapVersion;
use futures::TryStreamExt;
use std::pin::pin;

/// What a client keeps from the keyspaces `config` and `carts`.
struct Tokens {
    watch: WatchToken,
    scan: Bytes,
    session: Session,
    context: Bytes,
}

/// Creates and fills the keyspaces. Each call reaches the same log positions.
async fn fill(client: &Client) -> Tokens {
    create(client, "config", "sync", 1).await;
    create(client, "carts", "leaderless", 1).await;
    let session = Session::new();
    let config = client.keyspace("config").in_session(&session);
    for key in ["a", "b"] {
        config.put(key, "on").await.unwrap();
    }

    let mut events = config.watch().events();
    events.try_next().await.unwrap();
    let page = pin!(config.scan(Range::all()).limit(1).pages()).try_next().await.unwrap().unwrap();
    let written = client.keyspace("carts").put("alice", "tea").await.unwrap();
    let context = written.context().unwrap().clone();
    Tokens { watch: events.token().unwrap(), scan: page.resume.unwrap(), session, context }
}

async fn assert_foreign(client: &Client, old: &Tokens) {
    let config = client.keyspace("config");
    let errors = [
        config.watch().from(old.watch.clone()).events().try_next().await.unwrap_err(),
        config.scan(Range::all()).after(old.scan.clone()).count().await.unwrap_err(),
        config.delete_all().after(old.scan.clone()).await.unwrap_err(),
    ];
    assert_eq!(errors.map(|error| error.code()), ["HISTORY_LOST"; 3]);

    // The old positions prove nothing, so the primary serves the session. The version of the map is tested apart.
    let mut token = old.session.token();
    token.map_version = MapVersion::ZERO;
    let got = config.with_session(&Session::from_token(token).export()).unwrap().get("b").await.unwrap();
    assert_eq!((got.value.is_some(), got.receipt.role), (true, Role::Primary));

    let carts = client.keyspace("carts");
    carts.put("alice", "milk").context(old.context.clone()).await.unwrap();
    assert_eq!(carts.get("alice").siblings().await.unwrap().values.len(), 2, "the old context replaces nothing");
}

#[fulcrum_sim_hosts::test]
async fn tokens_of_another_cluster_or_of_a_dropped_keyspace_do_not_continue() {
    let start = || LocalCluster::start(LocalClusterOptions { random_ids: true, ..LocalClusterOptions::default() });
    let first = start().await.unwrap();
    let of_first_cluster = fill(&connect(&first).await).await;
    first.stop().await;

    let second = start().await.unwrap();
    let client = connect(&second).await;
    let mut of_dropped = fill(&client).await;
    assert_foreign(&client, &of_first_cluster).await;

    for name in ["config", "carts"] {
        client.admin().drop_keyspace(name).await.unwrap();
    }
    fill(&client).await;
    assert_foreign(&client, &of_dropped).await;

    // A replaced cluster can have had more changes of its map than this one will ever have.
    let mut token = of_dropped.session.token();
    token.map_version = MapVersion(1_000_000);
    of_dropped.watch.map_version = token.map_version;
    let config = client.keyspace("config").in_session(&Session::from_token(token));
    eventually!("the session ends", config.get("a").await.unwrap_err().code() == "HISTORY_LOST");
    assert_eq!(config.watch().from(of_dropped.watch).events().try_next().await.unwrap_err().code(), "HISTORY_LOST");
    second.stop().await;
}

//! Changes of a keyspace while clients use it.

use crate::in_process::support::{World, key, put, text, writes};
use fulcrum_client::{Client, KeyspaceSpec};
use fulcrum_test_support::eventually;
use fulcrum_types::{Mode, NodeId, OutcomeRequest, RequestError};
use futures::future::join_all;
use std::time::Duration;

pub fn to_mode(mode: Mode) -> KeyspaceSpec {
    KeyspaceSpec { mode: Some(mode.to_string()), ..KeyspaceSpec::default() }
}

pub async fn until_changed(client: &Client, name: &str) {
    eventually!(format!("{name} has changed"), client.admin().show_keyspace(name).await.unwrap().becoming.is_none());
}

pub async fn alter(client: &Client, name: &str, spec: KeyspaceSpec) {
    client.admin().alter_keyspace(name, spec).await.unwrap();
    until_changed(client, name).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn no_read_at_the_default_level_fails_during_changes_to_async() {
    let world = World::new().await;
    let is_over = std::cell::Cell::new(false);
    let reader = async |_| {
        while !is_over.get() {
            world.client.keyspace("cache").get("key").await.unwrap();
        }
    };
    let changes = async {
        for mode in [Mode::Sync, Mode::Async].repeat(3) {
            alter(&world.client, "cache", to_mode(mode)).await;
        }
        is_over.set(true);
    };
    tokio::join!(join_all((0..16).map(&reader)), changes);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn transactions_finish_and_keep_their_outcomes_after_a_change_to_async() {
    let world = World::new().await;
    let both = |name: &str| writes(vec![put("accounts", name, "1"), put("stock", name, "1")]);
    let first = both("first");
    world.transactions.commit(first.clone()).await.unwrap();
    let outcome = world.transactions.settle(&first).await.unwrap().outcome;
    let until_rejected = async {
        let mut committed = 0;
        loop {
            match world.transactions.commit(both(&committed.to_string())).await {
                Ok(_) => committed += 1,
                Err(RequestError::NoTransactions { .. }) => return committed,
                Err(error) => panic!("{error}"),
            }
        }
    };
    let (committed, ()) = tokio::join!(until_rejected, alter(&world.client, "accounts", to_mode(Mode::Async)));
    world.settled().await;
    assert_eq!(world.transactions.settle(&first).await.unwrap().outcome, outcome);
    world.transactions.commit(first.clone()).await.expect("a repeated commit must return its outcome");
    let by_id = OutcomeRequest { id: first.id, first_written: None, settle: false };
    assert_eq!(world.transactions.outcome(by_id).await.unwrap().outcome, outcome);

    alter(&world.client, "accounts", to_mode(Mode::Sync)).await;
    for number in 0..=committed {
        let keys = ["accounts", "stock"].map(|keyspace| key(keyspace, &number.to_string()));
        for seen in world.transactions.consistent(&keys).await {
            assert_eq!(text(&seen).is_some(), number < committed, "transaction {number}");
        }
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_lower_min_in_sync_lets_a_group_accept_writes_again() {
    let mut world = World::new().await;
    let min = |min| KeyspaceSpec { min_in_sync: Some(min), ..KeyspaceSpec::default() };
    alter(&world.client, "stock", min(3)).await;
    assert!(world.cluster.crash_node(NodeId(1)).await);
    let stock = world.client.keyspace("stock");
    let refused = tokio::time::timeout(Duration::from_secs(4), stock.put("a", "1").send()).await;
    assert!(!matches!(refused, Ok(Ok(_))), "{refused:?}");
    alter(&world.client, "stock", min(2)).await;
    assert_eq!(stock.put("a", "2").await.unwrap().receipt.acknowledged_by, [NodeId(2), NodeId(3)]);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_replication_factor_grows_and_shrinks() {
    let world = World::new().await;
    let admin = world.client.admin();
    let replicas = |replicas| KeyspaceSpec { replication_factor: Some(replicas), ..KeyspaceSpec::default() };
    let resize = async |mode: Mode| {
        let name = mode.name();
        let spec = KeyspaceSpec { groups: Some(1), replication_factor: Some(1), ..to_mode(mode) };
        admin.create_keyspace(name, spec).await.unwrap();
        let keyspace = world.client.keyspace(name);
        keyspace.put("old", "1").await.unwrap();
        let error = admin.alter_keyspace(name, replicas(5)).await.unwrap_err();
        assert!(error.to_string().contains("only 3 are registered"), "{error}");
        alter(&world.client, name, replicas(3)).await;
        assert!(keyspace.put("new", "1").await.unwrap().receipt.acknowledged_by.len() >= 2);
        alter(&world.client, name, replicas(1)).await;
        eventually!("one replica is left", admin.status(Some(name)).await.unwrap().groups[0].replicas.len() <= 1);
        assert_eq!(keyspace.put("new", "2").await.unwrap().receipt.acknowledged_by.len(), 1);
        assert!(keyspace.get("old").await.unwrap().value.is_some());
    };
    tokio::join!(resize(Mode::Sync), resize(Mode::Raft));
}

//! A range delete spares the writes after its first message.
//!
//! A router deletes far ahead of its client. These tests therefore take the token from a delete of `a/`, and resume it
//! with `b/`, whose keys the first call cannot have reached.

use crate::in_process::scale_load::{LIMIT, NAME, Scene};
use bytes::Bytes;
use fulcrum_client::{Client, Config, DeleteRange, Error, Keyspace, Mode, Mutation, Range, Version, WriteOp};
use fulcrum_types::NodeId;
use futures::TryStreamExt;
use std::pin::pin;
use std::time::Duration;

const OLD_KEYS: u64 = 40;

fn keys(prefix: &str, count: u64) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number:04}")).collect()
}

async fn put_all(keyspace: &Keyspace, keys: &[String]) {
    for keys in keys.chunks(1_000) {
        let puts: Vec<_> = keys.iter().map(|key| WriteOp::new(key.clone(), Mutation::put("1"))).collect();
        keyspace.batch_write(puts).await.unwrap();
    }
}

/// Writes the old keys, and returns the token of the first message of a delete.
async fn begin(keyspace: &Keyspace) -> Bytes {
    put_all(keyspace, &[keys("a/", 1_025), keys("b/old/", OLD_KEYS)].concat()).await;
    let first = pin!(keyspace.delete_prefix("a/").progress()).try_next().await;
    first.unwrap().unwrap().resume.unwrap()
}

fn resume(keyspace: &Keyspace, token: Bytes) -> DeleteRange {
    keyspace.delete_prefix("b/").after(token)
}

async fn keys_left(keyspace: &Keyspace) -> Vec<Bytes> {
    keyspace.scan(Range::prefix("b/")).rows().map_ok(|row| row.key).try_collect().await.unwrap()
}

async fn only_primary(scene: &Scene) -> NodeId {
    scene.in_sync().await;
    scene.primary(scene.map().await.keyspace_by_name(NAME).unwrap().group_of(b"a/")).await
}

#[fulcrum_sim_hosts::test]
async fn a_range_delete_spares_each_kind_of_later_write_at_another_router() {
    let mut scene = Scene::new(3, Mode::Raft, 2).await;
    let keyspace = scene.client.keyspace(NAME);
    let token = begin(&keyspace).await;

    keyspace.put("b/new", "1").await.unwrap();
    keyspace.put("b/old/0000", "2").await.unwrap();
    keyspace.increment("b/old/0001", 1).await.unwrap();
    let transaction = scene.client.transaction(async |t| -> Result<_, Error> {
        t.put(NAME, "b/old/0002", "2");
        t.put(NAME, "b/transaction", "1");
        Ok(())
    });
    assert!(transaction.await.unwrap().committed());

    // A renewal keeps the version, so it does not protect its key.
    let version = keyspace.get("b/old/0003").await.unwrap().value.unwrap().version;
    keyspace.batch_write([WriteOp::renew("b/old/0003", version, LIMIT)]).await.unwrap();

    let other_router = scene.cluster.add_router().await.unwrap();
    let client = Client::connect(Config::new(other_router.to_string()).deadline(LIMIT)).await.unwrap();
    let done = resume(&client.keyspace(NAME), token).await.unwrap();
    assert_eq!(keys_left(&keyspace).await, ["b/new", "b/old/0000", "b/old/0001", "b/old/0002", "b/transaction"]);
    assert_eq!((done.deleted, done.skipped), (OLD_KEYS - 3, 5));
}

#[fulcrum_sim_hosts::test]
async fn a_range_delete_keeps_its_start_across_restores_a_failover_and_a_split_in_async() {
    let mut scene = Scene::new(3, Mode::Async, 1).await;
    let keyspace = scene.client.keyspace(NAME);
    let raise_versions = async |floor| {
        let write = WriteOp::new("floor", Mutation::Delete).with_context(WriteOp::restore_context(Version(floor)));
        keyspace.batch_write([write]).await.unwrap();
    };
    raise_versions(1 << 30).await;
    let token = begin(&keyspace).await;
    assert!(keyspace.get("b/old/0000").await.unwrap().value.unwrap().version > Version(1 << 30));

    // The backups must have the start, so let them catch up.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let primary = only_primary(&scene).await;
    assert!(scene.cluster.crash_node(primary).await);
    keyspace.put("b/after the failover", "1").await.unwrap();
    raise_versions(1 << 40).await;
    scene.cluster.restart_node(primary).await.unwrap();
    scene.scale(2).await;

    let new = [vec!["b/after the failover".to_owned()], keys("b/new/", 20)].concat();
    put_all(&keyspace, &new[1..]).await;
    resume(&keyspace, token).await.unwrap();
    assert_eq!(keys_left(&keyspace).await, new);
}

#[fulcrum_sim_hosts::test]
async fn a_range_delete_spares_later_writes_in_children_and_grandchildren() {
    let scene = Scene::new(3, Mode::Sync, 1).await;
    let keyspace = scene.client.keyspace(NAME);
    let token = begin(&keyspace).await;
    scene.scale(4).await;

    let new = keys("b/new/", 20);
    put_all(&keyspace, &new).await;
    let done = resume(&keyspace, token).await.unwrap();
    assert_eq!(keys_left(&keyspace).await, new);
    assert_eq!((done.deleted, done.skipped), (OLD_KEYS, 20));
}

#[fulcrum_sim_hosts::test]
async fn a_range_delete_stops_if_a_failover_has_lost_its_start() {
    let mut scene = Scene::new(3, Mode::Async, 1).await;
    let keyspace = scene.client.keyspace(NAME);
    let primary = only_primary(&scene).await;
    for backup in scene.cluster.nodes().filter(|node| *node != primary) {
        scene.cluster.network().partition_one_way(primary, backup);
    }
    for _ in 0..10 {
        keyspace.put("lost", "1").await.unwrap();
    }
    let token = begin(&keyspace).await;
    assert!(scene.cluster.crash_node(primary).await);

    // The new primary issues a version below that of the start.
    keyspace.put("b/new", "1").await.unwrap();
    assert_eq!(resume(&keyspace, token).await.unwrap_err().code(), "HISTORY_LOST");
    assert_eq!(keys_left(&keyspace).await, ["b/new"]);
}

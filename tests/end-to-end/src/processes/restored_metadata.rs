//! Tests a restore of etcd from an older snapshot. The cluster must keep its data and its keyspaces. An operator then
//! repairs the metadata store.

use crate::processes::support::{World, probe};
use fulcrum_metadata::{Metadata, Op};
use fulcrum_test_support::eventually;
use serde_json::Value;
use std::path::PathBuf;

const NODES: usize = 3;

fn start() -> World {
    let mut world = World::new();
    world.settings = vec![("FULCRUM__SHARD_NODE__TIMES__NODE_LEASE", "3s")];
    world.start(NODES);
    world
}

fn create(world: &World, keyspace: &str) {
    world.ok(&["--deadline", "20s", "keyspace", "create", keyspace, "--groups", "2"]);
    put(world, keyspace, "1");
}

fn put(world: &World, keyspace: &str, value: &str) {
    world.ok(&["--deadline", "20s", "put", keyspace, "key", value]);
}

fn get(world: &World, keyspace: &str) -> Value {
    world.ok(&["--deadline", "20s", "get", keyspace, "key"])["value"].clone()
}

fn keyspaces(world: &World) -> Vec<String> {
    let list = world.ok(&["keyspace", "list"]);
    let names = list.as_array().into_iter().flatten();
    let mut names: Vec<String> = names.filter_map(|one| one["name"].as_str().map(str::to_owned)).collect();
    names.sort();
    names
}

/// Waits until every node is ready. Every group then has a primary, and all its replicas are in sync.
async fn all_in_sync(world: &World) {
    eventually!("all replicas are in sync", world.all_ready());
}

fn is_rolled_back(world: &World) -> bool {
    world.ok(&["status"])["metadata_rollback"].is_string()
}

/// Takes a snapshot, then creates a keyspace, drops another one and causes failovers.
async fn go_on_after_a_snapshot(world: &mut World) -> PathBuf {
    create(world, "old");
    create(world, "dropped");
    all_in_sync(world).await;
    let snapshot = world.etcd.save_snapshot("snapshot");

    create(world, "late");
    world.ok(&["keyspace", "drop", "dropped", "--yes"]);
    fail_over(world, "2").await;
    // Wait until each node has updated its local copy of the metadata and its rollback detection record. A node does so
    // within 200 ms of a change.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    snapshot
}

async fn fail_over(world: &mut World, value: &str) {
    let victim = world.primary().unwrap();
    world.kill_node(victim);
    put(world, "old", value);
    put(world, "late", value);
    world.restart_node(victim);
    all_in_sync(world).await;
}

fn restart_router(world: &mut World) {
    world.start_router();
    world.wait_for_router();
}

async fn repair(world: &mut World) {
    let repaired = world.ok(&["metadata", "repair"]);
    assert_eq!(repaired["was_needed"], true, "{repaired}");
    eventually!("the rollback is over", !is_rolled_back(world));
    assert_eq!(keyspaces(world), ["late", "old"]);
    create(world, "new");
    assert_eq!((get(world, "old"), get(world, "late")), ("2".into(), "2".into()));
    // After the repair, groups must be able to change their configurations again, so a failover must succeed.
    all_in_sync(world).await;
    fail_over(world, "3").await;
    assert_eq!((get(world, "old"), get(world, "late")), ("3".into(), "3".into()));
    restart_router(world);
    assert_eq!(keyspaces(world), ["late", "new", "old"]);
    assert_eq!(world.ok(&["metadata", "repair"])["was_needed"], false);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_cluster_survives_a_metadata_store_restored_from_a_snapshot() {
    let mut world = start();
    let snapshot = go_on_after_a_snapshot(&mut world).await;
    world.etcd.restore(&snapshot);

    eventually!("the rollback is reported", is_rolled_back(&world));
    assert_eq!((get(&world, "old"), get(&world, "late")), ("2".into(), "2".into()));
    put(&world, "late", "2");
    let refused = world.fulcrum(&["--deadline", "2s", "keyspace", "create", "new"]);
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && said.contains("fulcrum metadata repair"), "{said}");
    for probed in world.all_metrics() {
        let metrics = probe(probed, "/metrics").1;
        assert!(metrics.contains("fulcrum_metadata_rolled_back 1"), "{metrics}");
    }

    // Processes that start after the restore must also detect the rollback, and groups must still fail over.
    restart_router(&mut world);
    for node in 1..=NODES {
        world.kill_node(node);
        put(&world, "late", "2");
        put(&world, "old", "2");
        world.restart_node(node);
        all_in_sync(&world).await;
    }
    assert_eq!(keyspaces(&world), ["late", "old"]);
    repair(&mut world).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn later_writes_do_not_hide_a_rollback_from_nodes_that_were_down() {
    let mut world = start();
    let snapshot = go_on_after_a_snapshot(&mut world).await;
    world.cluster.kill_all();
    let etcd = world.metadata();
    let newest = etcd.list("/").await.unwrap().revision;
    world.etcd.restore(&snapshot);
    let etcd = world.metadata();
    while etcd.list("/").await.unwrap().revision <= newest {
        etcd.txn(Vec::new(), vec![Op::put("/other/application", "1")]).await.unwrap();
    }

    for node in 1..=NODES {
        world.restart_node(node);
    }
    restart_router(&mut world);
    eventually!("the rollback is reported", is_rolled_back(&world));
    eventually!("the newest keyspaces are served", keyspaces(&world) == ["late", "old"]);
    assert_eq!((get(&world, "old"), get(&world, "late")), ("2".into(), "2".into()));
    repair(&mut world).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn writes_raise_the_disk_version_and_leave_no_history_in_etcd() {
    let mut world = World::new();
    world.start(1);
    world.ok(&["keyspace", "create", "only", "--groups", "1", "--replication-factor", "1"]);
    let etcd = world.metadata();
    let instance = etcd.get("/fulcrum/test/founding").await.unwrap().unwrap().value;
    let counter = format!("/fulcrum/test/disks/1/{}", String::from_utf8_lossy(&instance));

    // The disk version at the last change of a key, and the revision of that change.
    let mut quiet_since = (0, None);
    eventually!("the disk version rises three times within one revision", {
        put(&world, "only", "1");
        let version = etcd.counter(&counter).await.unwrap();
        let revision = Some(etcd.list("/").await.unwrap().revision);
        if revision != quiet_since.1 {
            quiet_since = (version, revision);
        }
        version >= quiet_since.0 + 3
    });
    let space = &world.ok(&["status"])["metadata_space"];
    assert!(space["free_bytes"].as_u64() < space["size_bytes"].as_u64(), "{space}");
}

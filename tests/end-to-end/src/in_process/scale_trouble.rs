//! Failures and conflicting commands during a scale. The answers must be clear, and the scale must lose nothing.

use crate::in_process::scale_load::{ACCOUNT, FIXED, NAME, Scene, balance, moved};
use crate::in_process::support::scrape;
use bytes::Bytes;
use fulcrum_client::{Client, Error, KeyspaceSpec, Level, Mode, Row};
use fulcrum_test_support::eventually;
use fulcrum_types::NodeId;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;

/// Checks that a command was rejected, and that the message contains these phrases.
#[track_caller]
fn rejected<T: std::fmt::Debug>(result: Result<T, Error>, phrases: &[&str]) {
    let error = result.unwrap_err();
    let text = error.to_string();
    assert!(error.nothing_applied(), "{error:?}");
    assert!(phrases.iter().all(|phrase| text.contains(phrase)), "{text}");
}

/// Starts a scale, and partitions all nodes from the metadata store after the first batch. The move then cannot
/// continue, but routers still accept commands.
async fn stall(scene: &Scene, groups: u32) {
    scene.scale_and_interrupt(groups, || partition(scene, true)).await;
}

fn partition(scene: &Scene, is_partitioned: bool) {
    for node in scene.cluster.nodes() {
        scene.cluster.node_faults(node).unwrap().partition_metadata(is_partitioned);
    }
}

#[tokio::test]
async fn a_scale_needs_enough_live_nodes_but_not_all_of_them() {
    let mut scene = Scene::new(4, Mode::Sync, 1).await;
    let admin = scene.client.admin();
    scene.in_sync().await;
    let before = scene.slots().await;
    rejected(admin.scale_keyspace(NAME, 0).await, &["groups"]);
    rejected(admin.scale_keyspace(NAME, 128).await, &["groups", "127"]);
    rejected(admin.scale_keyspace("missing", 2).await, &["missing"]);

    let group = admin.status(Some(NAME)).await.unwrap().groups.remove(0);
    let away = NodeId(*group.in_sync.iter().find(|node| Some(**node) != group.primary).unwrap());
    let holds_none = |node: &NodeId| !group.in_sync.contains(&node.0);
    let spare = scene.cluster.nodes().find(holds_none).unwrap();
    assert!(scene.cluster.crash_node(away).await && scene.cluster.crash_node(spare).await);
    eventually!("the leases of both nodes have expired", {
        let nodes = admin.status(None).await.unwrap().nodes;
        nodes.iter().filter(|node| node.leased()).count() == 2
    });
    rejected(admin.scale_keyspace(NAME, 2).await, &["needs 3 nodes", "only 2", "start more nodes"]);
    assert_eq!((scene.map().await.groups().len(), scene.slots().await), (1, before));

    scene.cluster.restart_node(spare).await.unwrap();
    eventually!("the scale is accepted", admin.scale_keyspace(NAME, 2).await.ok());
    scene.scaled(2).await;
    let map = scene.map().await;
    let new = *map.groups().keys().last().unwrap();
    assert!(!map.replicas(new).contains(&away), "{:?}", map.replicas(new));
    scene.check_rows().await;
}

#[tokio::test]
async fn a_second_scale_is_rejected_and_a_cancel_keeps_the_moved_slots() {
    let scene = Scene::new(3, Mode::Sync, 1).await;
    let (admin, before) = (scene.client.admin(), scene.slots().await);
    let load = scene.load().await;
    stall(&scene, 3).await;
    admin.scale_keyspace(NAME, 3).await.expect("the same request may be repeated");
    rejected(admin.scale_keyspace(NAME, 4).await, &["being scaled to 3", "--cancel"]);
    let raft = KeyspaceSpec { mode: Some("raft".to_owned()), ..KeyspaceSpec::default() };
    rejected(admin.alter_keyspace(NAME, raft).await, &["being scaled to 3"]);

    let planned = admin.cancel_scale(NAME).await.unwrap().scaling.unwrap().slots;
    let at_cancel = scene.slots().await;
    partition(&scene, false);
    scene.scaled(2).await;
    assert!(scene.slots().await == at_cancel, "slots have moved after the cancel");
    let report = admin.list_moves(Some(NAME)).await.unwrap().remove(0).scale();
    assert!(report.cancelled && report.slots_moved < planned, "{report:?}");
    assert_eq!(report.slots_moved as usize, moved(&before, &at_cancel).len());

    // The cancelled move must have left nothing behind that disturbs the next one.
    scene.scale(1).await;
    load.finish().await;
    scene.check_rows().await;
}

#[tokio::test]
async fn only_sealed_slots_wait_for_the_metadata_store() {
    let scene = Scene::new(3, Mode::Raft, 1).await;
    let load = scene.load().await;
    // The driver learns of the outage only when it tries to decide a batch that it has already sealed. On
    // a slow machine, it may notice the outage before the seal. All keys then remain readable.
    scene.scale_and_interrupt(2, || scene.cluster.stop_metadata()).await;
    sleep(Duration::from_millis(500)).await;
    let brief = scene.client.keyspace(NAME).at(Level::Linearizable).within(Duration::from_secs(1));
    let mut unread: Vec<&Row> = scene.fixed.iter().collect();
    eventually!("the keys of all other slots are readable", {
        let got = join_all(unread.iter().map(|row| brief.get(&row.key).send())).await;
        let errors: Vec<&Error> = got.iter().filter_map(|got| got.as_ref().err()).collect();
        println!("{} keys are unavailable: {:?}", errors.len(), errors.first());
        let failed = unread.iter().zip(&got).filter(|(_, got)| got.is_err());
        unread = failed.map(|(row, _)| *row).collect();
        unread.len() < scene.fixed.len() / 10
    });
    scene.cluster.resume_metadata();
    scene.scaled(2).await;
    load.finish().await;
    scene.check_rows().await;
}

async fn crash_primaries_during_a_move(mode: Mode) {
    let mut scene = Scene::new(3, mode, 1).await;
    scene.in_sync().await;
    let load = scene.load().await;
    let current = scene.scale_and_interrupt(2, || ()).await;
    for group in [current.from, current.to] {
        scene.in_sync().await;
        let (primary, before) = (scene.primary(group).await, scene.slots().await);
        assert!(scene.cluster.crash_node(primary).await);
        eventually!("the move continues without the node", {
            let map = scene.map().await;
            let keyspace = map.keyspace_by_name(NAME).unwrap();
            moved(&before, &keyspace.slots).len() > 32 || keyspace.scaling.current.is_none()
        });
        scene.cluster.restart_node(primary).await.unwrap();
    }
    scene.scaled(2).await;
    load.finish().await;
    scene.check_rows().await;
}

#[tokio::test]
async fn a_move_between_sync_groups_survives_crashes_of_both_primaries() {
    crash_primaries_during_a_move(Mode::Sync).await;
}

#[tokio::test]
async fn a_move_between_raft_groups_survives_crashes_of_both_primaries() {
    crash_primaries_during_a_move(Mode::Raft).await;
}

/// Makes a cut and reads it. Fails if two groups return the same key. Returns `None` if the cut is rejected.
async fn back_up(client: &Client) -> Option<BTreeMap<Bytes, Row>> {
    let cut = client.cut(&[]).await.inspect_err(|error| println!("{error}")).ok()?;
    let mut found = BTreeMap::new();
    for group in &cut.groups {
        let mut pages = cut.pages(group.group, Bytes::new());
        while let Some(rows) = pages.next().await.unwrap() {
            for row in rows {
                assert_eq!(found.insert(row.key.clone(), row), None);
            }
        }
    }
    cut.end().await.unwrap();
    Some(found)
}

#[tokio::test]
async fn a_backup_during_a_move_contains_every_key_once() {
    let scene = Scene::new(3, Mode::Sync, 1).await;
    let load = scene.load().await;
    scene.begin_scale(2).await;
    let mut backups = 0;
    eventually!("the scale has ended", {
        let found = back_up(&scene.client).await?;
        let with = |prefix: &'static str| found.values().filter(|row| row.key.starts_with(prefix.as_bytes()));
        assert!(with(FIXED).eq(&scene.fixed), "{} fixed rows", with(FIXED).count());
        assert_eq!(with(ACCOUNT).map(|row| balance(Some(&row.value.value))).sum::<i64>(), load.total_balance);
        backups += 1;
        let keyspace = scene.client.admin().show_keyspace(NAME).await.unwrap();
        keyspace.scaling.is_none().then_some(())
    });
    println!("{backups} backups");
    load.finish().await;
}

#[tokio::test]
async fn a_drop_during_a_move_removes_the_old_and_the_new_groups() {
    let scene = Scene::new(3, Mode::Sync, 1).await;
    let admin = scene.client.admin();
    scene.scale_and_interrupt(3, || ()).await;
    admin.drop_keyspace(NAME).await.unwrap();
    assert!(scene.map().await.groups().is_empty());
    assert!(admin.list_moves(None).await.unwrap().is_empty());
    for node in scene.cluster.nodes() {
        let address = scene.cluster.node_metrics_address(node).unwrap();
        let is_idle = async || scrape(address).await.contains("\nfulcrum_move_active 0\n").then_some(());
        eventually!("the driver has ended", is_idle().await);
    }
}

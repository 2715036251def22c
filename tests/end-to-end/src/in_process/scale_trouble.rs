//! Failures and conflicting commands during a scale. The answers must be clear, and the scale must lose nothing.

use crate::in_process::scale_load::{ACCOUNT, FIXED, Load, NAME, Scene, balance, scan_fixed};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_client::{Cut, Error, Level, Mode};
use fulcrum_test_support::eventually;
use std::collections::BTreeMap;
use std::time::Duration;

/// Checks that a command was rejected, and that the message contains these phrases.
#[track_caller]
fn rejected<T: std::fmt::Debug>(result: Result<T, Error>, phrases: &[&str]) {
    let error = result.unwrap_err();
    let text = error.to_string();
    assert!(error.nothing_applied(), "{error:?}");
    assert!(phrases.iter().all(|phrase| text.contains(phrase)), "{text}");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_scale_waits_for_a_dead_replica_and_can_be_cancelled() {
    let mut scene = Scene::new(3, Mode::Sync, 2).await;
    let admin = scene.client.admin();
    scene.in_sync().await;
    rejected(admin.scale_keyspace(NAME, 0).await, &["groups"]);
    rejected(admin.scale_keyspace(NAME, 1).await, &["never merge"]);
    rejected(admin.scale_keyspace(NAME, 1025).await, &["groups", "1024"]);
    rejected(admin.scale_keyspace("missing", 2).await, &["missing"]);

    let away = scene.cluster.nodes().last().unwrap();
    assert!(scene.cluster.crash_node(away).await);
    let load = scene.load().await;
    scene.begin_scale(8).await;
    let scales = async || admin.status(None).await.unwrap().placement.unwrap().scales;
    eventually!(
        "the status names the node",
        scales().await.iter().any(|scale| scale.waiting().contains(&away.to_string()))
    );
    scene.begin_scale(2).await;
    eventually!("the scale has ended", scales().await.is_empty());
    assert_eq!(scene.slots().await.sets().len(), 2);

    scene.begin_scale(4).await;
    scene.cluster.restart_node(away).await.unwrap();
    scene.scaled(4).await;
    load.finish().await;
    scene.check_rows().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn only_sealed_slots_wait_for_the_metadata_store() {
    let scene = Scene::new(3, Mode::Raft, 1).await;
    let load = scene.load().await;
    let held = scene.hold_seal().await;
    let keyspace = scene.map().await.keyspace_by_name(NAME).unwrap().clone();
    let (sealed, others): (Vec<_>, Vec<_>) =
        scene.fixed.iter().partition(|row| held.slots.contains(keyspace.slot_of(&row.key)));

    let orders = scene.client.keyspace(NAME).at(Level::Linearizable);
    task::try_join_all(others.iter().map(|row| orders.get(&row.key).send())).await.unwrap();
    assert!(orders.clone().within(Duration::from_millis(300)).get(&sealed[0].key).await.is_err());
    let (waited, ()) = tokio::join!(orders.get(&sealed[0].key).send(), scene.release_seal(&held));
    assert_eq!(waited.unwrap().value.unwrap(), sealed[0].value);
    load.finish().await;
    scene.check_rows().await;
}

async fn crash_primaries_during_a_split(mode: Mode) {
    let mut scene = Scene::new(3, mode, 1).await;
    let load = scene.load().await;
    let held = scene.hold_seal().await;
    let primary = scene.primary(held.parent).await;
    assert!(scene.cluster.crash_node(primary).await);
    scene.partition_metadata(false);
    // The sealed slots must return without the node.
    assert!(scan_fixed(&scene.orders).await == scene.fixed);
    scene.cluster.restart_node(primary).await.unwrap();
    scene.release_seal(&held).await;

    let child = *scene.map().await.groups().keys().last().unwrap();
    let primary = scene.primary(child).await;
    assert!(scene.cluster.crash_node(primary).await);
    assert!(scan_fixed(&scene.orders).await == scene.fixed);
    scene.cluster.restart_node(primary).await.unwrap();
    scene.in_sync().await;
    load.finish().await;
    scene.check_rows().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_sync_group_survives_crashes_of_its_primary_before_and_after_the_decision() {
    crash_primaries_during_a_split(Mode::Sync).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_raft_group_survives_crashes_of_its_primary_before_and_after_the_decision() {
    crash_primaries_during_a_split(Mode::Raft).await;
}

/// Reads and ends a cut. It must contain each key once, all fixed rows, and only whole transfers.
async fn check_cut(scene: &Scene, load: &Load, cut: Cut) {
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

    let with = |prefix: &'static str| found.values().filter(|row| row.key.starts_with(prefix.as_bytes()));
    assert!(with(FIXED).eq(&scene.fixed), "{} fixed rows", with(FIXED).count());
    assert_eq!(with(ACCOUNT).map(|row| balance(Some(&row.value.value))).sum::<i64>(), load.total_balance);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn every_backup_succeeds_during_a_series_of_splits() {
    let scene = Scene::new(3, Mode::Sync, 1).await;
    let load = scene.load().await;
    let before = scene.client.cut(&[]).await.unwrap();
    let held = scene.hold_seal().await;
    let during_seal = scene.client.cut(&[]).await.unwrap();
    scene.release_seal(&held).await;
    check_cut(&scene, &load, before).await;
    check_cut(&scene, &load, during_seal).await;

    scene.begin_scale(12).await;
    eventually!("the scale has ended", {
        let cut = scene.client.cut(&[]).await.unwrap();
        let groups = cut.groups.len();
        check_cut(&scene, &load, cut).await;
        groups == 12
    });
    load.finish().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_drop_during_a_split_removes_the_parent_and_the_plan() {
    let scene = Scene::new(3, Mode::Sync, 1).await;
    scene.hold_seal().await;
    let admin = scene.client.admin();
    let release = async {
        eventually!("the drop has begun", scene.map().await.keyspace_by_name(NAME).is_none());
        scene.partition_metadata(false);
    };
    tokio::join!(admin.drop_keyspace(NAME), release).0.unwrap();
    let map = scene.map().await;
    assert!(map.groups().is_empty() && map.split_plans().next().is_none());
}

//! Snapshots of a real cluster: during transfers and splits, after failures, and at their end.

use crate::in_process::scale_load::{ACCOUNT, FIXED, LIMIT, NAME, Scene, balance};
use crate::in_process::support::create;
use fulcrum_api::task;
use fulcrum_client::{Client, Config, Feature, Level, Mode, Range, RequestError, Row, Scan, Snapshot, WatchEvent};
use fulcrum_test_support::eventually;
use fulcrum_types::SnapshotToken;
use futures::TryStreamExt;

async fn rows(scan: Scan) -> Vec<Row> {
    scan.rows().try_collect().await.unwrap()
}

/// Checks that all kinds of reads return exactly the fixed rows.
async fn check_fixed(snapshot: &Snapshot, fixed: &[Row]) {
    let orders = snapshot.keyspace(NAME);
    let scan = || orders.scan(Range::prefix(FIXED));
    assert!(rows(scan()).await == fixed);
    assert!(rows(scan().reverse().limit(7)).await.iter().eq(fixed.iter().rev().take(7)));
    assert_eq!(scan().count().await.unwrap(), fixed.len() as u64);
    let got = orders.get(fixed[0].key.clone()).await.unwrap();
    assert_eq!(got.value.as_ref(), Some(&fixed[0].value));
    assert!(got.receipt.achieved == Level::Snapshot && !got.receipt.elapsed.is_zero(), "{:?}", got.receipt);

    let items = orders.batch_get(fixed.iter().map(|row| row.key.clone())).await.unwrap().items;
    assert!(items.into_iter().map(|item| item.unwrap().unwrap()).eq(fixed.iter().map(|row| row.value.clone())));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn readers_at_two_routers_see_whole_transfers_and_starve_no_split() {
    let mut scene = Scene::new(3, Mode::Sync, 2).await;
    let second = scene.cluster.add_router().await.unwrap();
    let clients = [scene.client.clone(), Client::new(Config::new(second.to_string()).deadline(LIMIT)).unwrap()];
    let load = scene.load().await;
    let read = async |reader: usize| {
        let client = &clients[reader % 2];
        let key = format!("reader/{reader}");
        let value = fulcrum_os::entropy::random_u64().to_string();
        client.keyspace(NAME).put(key.clone(), value.clone()).await.unwrap();

        let orders = client.snapshot([NAME]).await.unwrap().keyspace(NAME);
        assert_eq!(orders.get(key).await.unwrap().value.unwrap().value, value);
        let accounts = rows(orders.scan(Range::prefix(ACCOUNT))).await;
        assert_eq!(accounts.iter().map(|row| balance(Some(&row.value.value))).sum::<i64>(), load.total_balance);
    };

    scene.begin_scale(5).await;
    eventually!("the scale has ended", {
        task::join_all((0..20).map(&read)).await;
        scene.slots().await.sets().len() == 5
    });
    load.finish().await;
}

/// The receipts must state a duration, and a simulated read takes no time.
#[tokio::test]
#[ignore = "slow"]
async fn a_snapshot_survives_splits_a_failover_and_the_loss_of_its_router() {
    let mut scene = Scene::new(3, Mode::Raft, 1).await;
    let first = scene.cluster.add_router().await.unwrap();
    let second = scene.cluster.add_router().await.unwrap();
    let client = Client::new(Config::new(first.to_string()).or(second.to_string()).deadline(LIMIT)).unwrap();
    scene.in_sync().await;
    let before = client.snapshot([NAME]).await.unwrap();
    let held = scene.hold_seal().await;
    let during_seal = scene.client.snapshot([NAME]).await.unwrap();
    scene.release_seal(&held).await;
    scene.scale(3).await;
    scene.orders.delete_range(Range::prefix(FIXED)).await.unwrap();

    let primary = scene.primary(held.parent).await;
    assert!(scene.cluster.crash_node(primary).await && scene.cluster.crash_router(first).await);
    check_fixed(&before, &scene.fixed).await;
    check_fixed(&during_seal, &scene.fixed).await;
}

/// The receipts must state a duration, and a simulated read takes no time.
#[tokio::test]
#[ignore = "slow"]
async fn a_snapshot_ends_alone_and_needs_a_log_but_no_metadata_store() {
    let scene = Scene::new(3, Mode::Async, 2).await;
    create(&scene.client, "carts", "leaderless", 1).await;
    let refused = scene.client.snapshot([NAME, "carts"]).await.map(drop).unwrap_err();
    let expected = RequestError::NotInMode { feature: Feature::Snapshots, mode: Mode::Leaderless };
    assert_eq!(refused.request_error(), Some(&expected));

    scene.in_sync().await;
    scene.cluster.stop_metadata();
    let (ended, kept) = tokio::try_join!(scene.client.snapshot([NAME]), scene.client.snapshot([NAME])).unwrap();
    ended.end().await;
    let error = eventually!("the snapshot has ended", ended.keyspace(NAME).scan(Range::all()).count().await.err());
    assert!(matches!(error.request_error(), Some(RequestError::SnapshotLost { .. })), "{error}");
    check_fixed(&kept, &scene.fixed).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_watch_ends_at_a_cut_between_the_decision_of_a_split_and_its_settling_entry() {
    let scene = Scene::new(3, Mode::Sync, 1).await;
    let cut = async || SnapshotToken::decode(scene.client.snapshot([NAME]).await.unwrap().token()).unwrap();
    let start = cut().await;
    let held = scene.hold_seal().await;
    let sealed = cut().await;
    scene.release_seal(&held).await;
    scene.scale(4).await;

    let keyspace = scene.map().await.keyspace_by_name(NAME).unwrap().clone();
    let mut of_children = Vec::from_iter((10..40).map(|number| bytes::Bytes::from(format!("new/{number}"))));
    for key in &of_children {
        scene.orders.put(key.clone(), "v").await.unwrap();
    }
    of_children.retain(|key| held.slots.contains(keyspace.slot_of(key)));

    // That moment is too brief for a real cut, so the end combines two. Its child has split again.
    let mut end = cut().await;
    end.groups.retain(|group, _| keyspace.slots.set_of(*group).is_subset(&held.slots));
    end.groups.extend(sealed.groups);
    assert_eq!(end.groups.len(), 3);

    let watch = scene.orders.watch().after_token(start.encode()).until_token(end.encode());
    for (watch, expected) in [(watch.clone(), &of_children[..]), (watch.key(&of_children[0]), &of_children[..1])] {
        let events: Vec<_> = watch.events().try_collect().await.unwrap();
        let key_of = |event| if let WatchEvent::Change { change, .. } = event { Some(change.key) } else { None };
        let mut keys = Vec::from_iter(events.into_iter().filter_map(key_of));
        keys.sort();
        assert_eq!(keys, expected);
    }
}

//! Scan options, range deletes, and ranges that need only one group.

use crate::in_process::scale_load::{NAME, Scene};
use crate::in_process::support::{TIMEOUT, connect, create, scrape, start};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_client::{
    Client, DeleteProgress, Keyspace, KeyspaceSpec, Level, Mode, Mutation, Range, Row, Scan, Session, WatchEvent,
    WatchEvents, WriteOp,
};
use fulcrum_placement::PlacementTimeouts;
use fulcrum_test_support::eventually;
use futures::TryStreamExt;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

async fn fill(keyspace: &Keyspace, keys: &[String]) {
    for keys in keys.chunks(250) {
        let puts: Vec<_> = keys.iter().map(|key| WriteOp::new(key.clone(), Mutation::put("value"))).collect();
        assert!(keyspace.batch_write(puts).await.unwrap().items.iter().all(Result::is_ok));
    }
}

fn numbered(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("k/{number:05}")).collect()
}

async fn rows(scan: Scan) -> Vec<Row> {
    scan.rows().try_collect().await.unwrap()
}

async fn keys(scan: Scan) -> Vec<Bytes> {
    rows(scan).await.into_iter().map(|row| row.key).collect()
}

/// Returns the next event that is not a progress report.
async fn next(events: &mut WatchEvents) -> WatchEvent {
    let reported = async {
        loop {
            match events.try_next().await.unwrap().unwrap() {
                WatchEvent::Progress(_) => {}
                event => return event,
            }
        }
    };
    tokio::time::timeout(TIMEOUT, reported).await.expect("an event arrives in time")
}

/// Opens a watch of a prefix that has one row, and reads that row.
async fn watch_one_row(keyspace: &Keyspace, prefix: &str) -> WatchEvents {
    let mut events = keyspace.watch().prefix(prefix).with_current().events();
    assert!(matches!(next(&mut events).await, WatchEvent::Current { .. }));
    assert_eq!(next(&mut events).await, WatchEvent::CurrentComplete);
    events
}

async fn scan_and_delete(client: &Client, mode: Mode) {
    create(client, mode.name(), mode, 2).await;
    let keyspace = client.keyspace(mode.name()).in_session(&Session::new());
    let mut all = numbered(1_300);
    fill(&keyspace, &all).await;
    fill(&keyspace, &["k", "k0"].map(String::from)).await;
    // A group returns a row of this size only to a read that begins at its key.
    keyspace.put(&all[700], vec![7; 1 << 20]).await.unwrap();
    // A group returns 8 MiB for a batch. The client asks again for the keys after that.
    let batch = keyspace.batch_get(vec![all[700].clone(); 10]).within(TIMEOUT).siblings().await.unwrap();
    let sizes = batch.items.into_iter().map(|item| item.unwrap().values[0].value.len());
    assert_eq!(Vec::from_iter(sizes), [1 << 20; 10], "{mode}");
    let batch = keyspace.batch_get(vec![all[700].clone(); 10]).within(TIMEOUT).await.unwrap();
    assert_eq!(batch.items.iter().flatten().flatten().count(), 10, "{mode}");
    all.reverse();

    let scan = keyspace.scan(Range::prefix("k/"));
    let full = rows(scan.clone().reverse()).await;
    assert!(full.iter().map(|row| &row.key).eq(&all), "{mode}");
    let bare = rows(scan.clone().reverse().keys_only()).await;
    let emptied = |mut row: Row| {
        row.value.value.clear();
        (row.key, row.value)
    };
    assert!(bare.into_iter().map(|row| (row.key, row.value)).eq(full.into_iter().map(emptied)), "{mode}");
    let pages: Vec<_> = scan.clone().reverse().limit(3).pages().try_collect().await.unwrap();
    let resume = pages.last().unwrap().resume.clone().unwrap();
    assert_eq!(keys(scan.clone().reverse().after(resume).limit(2)).await, all[3..5]);
    assert_eq!(keys(keyspace.scan(Range::all()).reverse().limit(2)).await, ["k0", "k/01299"]);
    let narrow = Range::prefix("k/").starting_at("k/").ending_before("k/00002");
    assert_eq!(keys(keyspace.scan(narrow).reverse()).await, ["k/00001", "k/00000"]);
    assert_eq!(scan.clone().count().await.unwrap(), 1_300);

    assert_eq!(keyspace.delete_prefix("").await.unwrap_err().code(), "INVALID");
    let totals: Vec<DeleteProgress> = keyspace.delete_prefix("k/").progress().try_collect().await.unwrap();
    let (first, last) = (&totals[0], totals.last().unwrap());
    assert_eq!((last.deleted, last.skipped, last.receipts.len()), (1_300, 0, 2), "{mode}");
    assert_eq!(keys(keyspace.scan(Range::all())).await, ["k", "k0"]);
    // A resumed delete leaves the keys before its token. In an ordered mode, it also spares those written since its start.
    fill(&keyspace, &["k/00000", "k/01299"].map(String::from)).await;
    let left = if mode.is_ordered() { &["k/00000", "k/01299"][..] } else { &["k/00000"] };
    let resumed = keyspace.delete_prefix("k/").after(first.resume.clone().unwrap()).await.unwrap();
    assert_eq!(resumed.deleted, 2 - left.len() as u64, "{mode}");
    assert_eq!(keys(scan).await, left);
    assert_eq!(keyspace.delete_all().await.unwrap().deleted, 2 + left.len() as u64);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn every_mode_scans_in_reverse_counts_and_deletes_ranges() {
    let cluster = start(3).await;
    let client = connect(&cluster).await;
    for mode in [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos, Mode::Leaderless] {
        scan_and_delete(&client, mode).await;
    }
    let metrics = scrape(cluster.router_metrics_address().unwrap()).await;
    assert!(metrics.contains("fulcrum_router_range_deleted_keys_total{keyspace=\"raft\"} 1304"));
    let mut events = client.keyspace("raft").watch().with_current().events();
    assert_eq!(next(&mut events).await, WatchEvent::CurrentComplete, "the keyspace is empty");
}

/// Checks short scans in both directions. Each page must have the receipts of 8 groups.
async fn check_short_scans(scan: Scan, all: &[String]) {
    for limit in [1, 50] {
        let pages: Vec<_> = scan.clone().limit(limit as u64).pages().try_collect().await.unwrap();
        assert!(pages.iter().flat_map(|page| &page.rows).map(|row| &row.key).eq(&all[..limit]));
        assert!(pages.iter().all(|page| page.receipts.len() == 8));
        assert!(keys(scan.clone().reverse().limit(limit as u64)).await.iter().eq(all.iter().rev().take(limit)));
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn groups_that_share_a_request_keep_sessions_and_snapshots_and_survive_their_node() {
    for mode in [Mode::Raft, Mode::Leaderless] {
        let mut cluster = start(3).await;
        let client = connect(&cluster).await;
        create(&client, NAME, mode, 8).await;
        let keyspace = client.keyspace(NAME).in_session(&Session::new()).within(TIMEOUT);
        let all = numbered(300);
        fill(&keyspace, &[&all[..99], &all[102..]].concat()).await;
        for key in &all[99..102] {
            keyspace.put(key, vec![7; 1 << 20]).await.unwrap();
        }
        let snapshot = if mode.is_ordered() { Some(client.snapshot([NAME]).await.unwrap()) } else { None };
        keyspace.delete_prefix("k/000").await.unwrap();

        let first_node = cluster.nodes().next();
        for crashed in [None, first_node] {
            if let Some(node) = crashed {
                assert!(cluster.crash_node(node).await);
            }
            check_short_scans(keyspace.scan(Range::all()), &all[100..]).await;
            check_short_scans(keyspace.scan(Range::all()).at(Level::Session), &all[100..]).await;
            if let Some(snapshot) = &snapshot {
                check_short_scans(snapshot.keyspace(NAME).scan(Range::all()), &all).await;
            }
        }
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_sealed_group_delays_a_scan_although_the_other_groups_of_its_node_respond() {
    let scene = Scene::new(3, Mode::Sync, 8).await;
    let keyspace = scene.client.keyspace(NAME).within(TIMEOUT);
    let all = numbered(200);
    fill(&keyspace, &all).await;
    let held = scene.hold_seal().await;
    let scan = keyspace.scan(Range::prefix("k/"));
    let waiting = task::spawn(keys(scan.clone()));
    assert!(scan.within(Duration::from_millis(300)).count().await.is_err());
    scene.release_seal(&held).await;
    assert_eq!(waiting.await.unwrap(), all);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_range_delete_counts_each_key_once_across_a_failover_and_a_split() {
    let mut scene = Scene::new(3, Mode::Sync, 1).await;
    let keyspace = scene.client.keyspace(NAME);
    fill(&keyspace, &numbered(4_000)).await;
    scene.in_sync().await;
    let group = scene.map().await.keyspace_by_name(NAME).unwrap().group_of(b"k/");
    let primary = scene.primary(group).await;
    // Each batch is on the backups for 300 ms before the primary can acknowledge it.
    for backup in scene.cluster.nodes().filter(|node| *node != primary) {
        scene.cluster.network().delay_one_way(backup, primary, Duration::from_millis(300));
    }
    let delete = task::spawn(keyspace.delete_prefix("k/").send());
    eventually!("a page is deleted", keyspace.get("k/00000").await.unwrap().value.is_none());
    assert!(scene.cluster.crash_node(primary).await && !delete.is_finished());
    let done = delete.await.unwrap().unwrap();
    assert_eq!((done.deleted, done.skipped), (4_000, 0));
    assert_eq!(keyspace.scan(Range::prefix("k/")).count().await.unwrap(), 0);

    // The delete runs again and again, from before the split until after it.
    scene.cluster.restart_node(primary).await.unwrap();
    scene.cluster.network().heal();
    let is_scaled = AtomicBool::new(false);
    let scale = async {
        scene.scale(2).await;
        is_scaled.store(true, Ordering::Relaxed);
    };
    let deletes = async {
        while !is_scaled.load(Ordering::Relaxed) {
            fill(&keyspace, &numbered(1_100)).await;
            let done = keyspace.delete_prefix("k/").await.unwrap();
            assert_eq!((done.deleted, done.skipped), (1_100, 0));
        }
    };
    tokio::join!(scale, deletes);
    assert_eq!(keyspace.scan(Range::prefix("k/")).count().await.unwrap(), 0);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_range_within_one_partition_key_follows_its_slot_and_needs_no_other_group() {
    let mut cluster = start(2).await;
    let client = connect(&cluster).await;
    let spec = KeyspaceSpec { groups: Some(1), replication_factor: Some(1), ..KeyspaceSpec::default() };
    client.admin().create_keyspace("shop", spec).await.unwrap();
    let shop = client.keyspace("shop");
    let prefixes: Vec<_> = (0..16).map(|customer| format!("order/{{{customer}}}/")).collect();
    fill(&shop, &prefixes.iter().map(|prefix| format!("{prefix}1")).collect::<Vec<_>>()).await;
    let mut watches = task::join_all(prefixes.iter().map(|prefix| watch_one_row(&shop, prefix))).await;
    let old = cluster.store().load_map().await.unwrap().keyspace_by_name("shop").unwrap().group_of(b"a");

    client.admin().scale_keyspace("shop", 2).await.unwrap();
    let map = eventually!("the scale has ended", {
        let map = cluster.store().load_map().await.unwrap();
        let keyspace = map.keyspace_by_name("shop").unwrap();
        let has_ended = keyspace.options.groups == 2;
        has_ended.then_some(map)
    });
    let owner = |prefix: &String| map.keyspace_by_name("shop").unwrap().group_of(prefix.as_bytes());
    let moved = prefixes.iter().position(|prefix| owner(prefix) != old).unwrap();
    let (prefix, events, new) = (&prefixes[moved], &mut watches[moved], owner(&prefixes[moved]));
    shop.put(format!("{prefix}2"), "value").await.unwrap();
    assert!(matches!(next(events).await, WatchEvent::Change { group, .. } if group == new));

    let soon = Duration::from_millis(200);
    let eager = PlacementTimeouts {
        rebalance_after: soon,
        rebalance_interval: soon,
        failover_cooldown: Duration::ZERO,
        ..PlacementTimeouts::default()
    };
    cluster.store().set_placement_settings(&eager).await.unwrap();
    let dead = eventually!("balancing has separated the halves", {
        let map = cluster.store().load_map().await.unwrap();
        let (&[dead], &[alive]) = (map.replicas(old), map.replicas(new)) else { return None };
        (dead != alive).then_some(dead)
    });
    assert!(cluster.crash_node(dead).await);
    assert!(shop.scan(Range::prefix("order/")).within(Duration::from_millis(200)).count().await.is_err());
    let page = pin!(shop.scan(Range::prefix(prefix)).reverse().pages()).try_next().await.unwrap().unwrap();
    assert!(page.keys == 2 && page.rows[0].key.ends_with(b"2") && page.receipts[0].group == new);
    assert_eq!(shop.delete_range(Range::prefix(prefix).starting_at(&page.rows[0].key)).await.unwrap().deleted, 1);
    let mut resumed = shop.watch().prefix(prefix).from(events.token().unwrap()).events();
    let deleted = next(events).await;
    assert!(matches!(deleted, WatchEvent::Change { .. }) && next(&mut resumed).await == deleted);
    drop(watch_one_row(&shop, prefix).await);
}

//! Range deletes, counts and the reads of a backup across regions: their round trips, and their results beside faults.
//!
//! The client and its router are in zone c, and the primaries are in zone a.

use super::Application;
use crate::site::{Part, Site, Zone, listing_routers, ms, name_of};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_client::{Client, CutGroup, KeyspaceSpec, Mode, Mutation, Range, WatchEvent, WriteOp};
use fulcrum_lab::checked_load::spec;
use fulcrum_lab::fault::Fault;
use fulcrum_sim_hosts::elapsed;
use fulcrum_types::{ChangeKind, CutId, CutRetention};
use futures::TryStreamExt;
use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;
use tokio::time::sleep;

const ROUND_TRIP: Duration = ms(80);

fn key(row: usize) -> String {
    format!("k{row:06}")
}

/// Returns a site with the keyspace `k`, and a far client.
async fn start(groups: u32, rows: usize, bytes: usize) -> (Site, Client) {
    let site = Site::start(ROUND_TRIP).await;
    site.create_in_zone_a("k", Mode::Sync, groups).await;
    let near = site.observer.keyspace("k");
    for rows in Vec::from_iter(0..rows).chunks(1_000) {
        let puts = rows.iter().map(|row| WriteOp::new(key(*row), Mutation::put(vec![0; bytes])));
        assert!(near.batch_write(Vec::from_iter(puts)).await.unwrap().items.iter().all(Result::is_ok));
    }
    (site, Client::new(listing_routers(Zone::C).deadline(ms(30_000))).unwrap())
}

/// Returns the round trips of `work`. Checks that it at most doubles the longest wait in another keyspace.
async fn round_trips_beside(other: &Application, kind: &str, work: impl Future<Output = ()>) -> f64 {
    sleep(ms(2_000)).await;
    other.take_waits();
    sleep(ms(2_000)).await;
    let alone = other.take_waits().longest();

    let began = elapsed();
    work.await;
    let round_trips = (elapsed() - began).div_duration_f64(ROUND_TRIP);
    sleep(ms(200)).await;
    let beside = other.take_waits().longest();
    println!("{kind}: {round_trips:.1} round trips; another keyspace waits {beside:?}, and alone {alone:?}");
    assert!(beside <= 2 * alone);
    round_trips
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn bulk_operations_in_8_groups_take_few_round_trips_and_spare_another_keyspace() {
    const ROWS: usize = 60_000;
    let (site, client) = start(8, ROWS, 200).await;
    site.create_in_zone_a("other", Mode::Sync, 1).await;
    let other = &Application::start(listing_routers(Zone::A), "other");
    let far = client.keyspace("k");

    let count = async { assert_eq!(far.scan(Range::all()).count().await.unwrap(), ROWS as u64) };
    let count = round_trips_beside(other, "count", count).await;
    assert_eq!(far.scan(Range::all()).limit(5_000).count().await.unwrap(), 5_000);

    let delete = async { assert_eq!(far.delete_all().await.unwrap().deleted, ROWS as u64) };
    let delete = round_trips_beside(other, "range delete", delete).await;
    let first_row = async { assert!(pin!(far.scan(Range::all()).limit(1).rows()).try_next().await.unwrap().is_none()) };
    let first_row = round_trips_beside(other, "first row after it", first_row).await;

    // The scheduler paces the count beside the other keyspace. A scan of its keys would take 15 round trips even alone.
    assert!(count < 13.0);
    // One page at a time would take 120, and a first pass over the tombstones 29.
    assert!(delete < 30.0 && first_row < 4.0);
}

/// Returns a site whose keyspace `k` has one replica in zone a, with so many tombstones before its only row.
async fn start_with_tombstones(tombstones: usize) -> Site {
    let site = Site::start(ROUND_TRIP).await;
    let in_zone_a = KeyspaceSpec { zones: Some(name_of(Zone::A)), ..spec(Mode::Sync, 1, 1) };
    site.create(&[("k".to_owned(), in_zone_a)]).await;
    let near = site.observer.keyspace("k");
    for mutation in [Mutation::put("v"), Mutation::Delete] {
        for rows in Vec::from_iter(0..tombstones).chunks(1_000) {
            let writes = rows.iter().map(|row| WriteOp::new(key(*row), mutation.clone()));
            near.batch_write(Vec::from_iter(writes)).await.unwrap();
        }
    }
    near.put(key(tombstones), "v").await.unwrap();
    site
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn only_the_first_scan_of_a_queue_passes_its_tombstones() {
    const ROWS: usize = 160_000;
    let _site = start_with_tombstones(ROWS).await;
    let far = Client::new(listing_routers(Zone::C).deadline(ms(30_000))).unwrap().keyspace("k");
    let first_key = async || pin!(far.scan(Range::all()).limit(1).rows()).try_next().await.unwrap().unwrap().key;
    assert_eq!(first_key().await, key(ROWS));

    let began = elapsed();
    assert_eq!(first_key().await, key(ROWS));
    assert!(elapsed() - began < 4 * ROUND_TRIP, "{:?}", elapsed() - began);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_scan_passes_more_tombstones_than_fit_into_its_deadline() {
    const ROWS: usize = 45_000;
    let _site = start_with_tombstones(ROWS).await;

    // The rounds before the first row take about 2 s. A pin remembers no gaps, so a retry would get no further.
    let client = Client::new(listing_routers(Zone::C).deadline(ms(1_200))).unwrap();
    let snapshot = client.snapshot(["k"]).await.unwrap();
    let rows: Vec<_> = snapshot.keyspace("k").scan(Range::all()).rows().try_collect().await.unwrap();
    assert_eq!(Vec::from_iter(rows.into_iter().map(|row| row.key)), [key(ROWS)]);
    assert_eq!(snapshot.keyspace("k").scan(Range::all()).count().await.unwrap(), 1);
}

/// `fulcrum backup create` reads the groups in this way. Only zone a has replicas.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_groups_of_a_backup_share_their_round_trips_and_spare_another_keyspace() {
    let site = Site::start(ROUND_TRIP).await;
    let in_zone_a = KeyspaceSpec { zones: Some(name_of(Zone::A)), ..spec(Mode::Sync, 8, 1) };
    site.create(&[("k".to_owned(), in_zone_a)]).await;
    for first in (0..4_000).step_by(500) {
        let puts = (first..first + 500).map(|row| WriteOp::new(key(row), Mutation::put(vec![0; 5_000])));
        site.observer.keyspace("k").batch_write(Vec::from_iter(puts)).await.unwrap();
    }
    site.create_in_zone_a("other", Mode::Sync, 1).await;
    let other = &Application::start(listing_routers(Zone::A), "other");

    let client = Client::new(listing_routers(Zone::C)).unwrap();
    let cut = client.cut_as(CutId(1), &["k".to_owned()], CutRetention::State).await.unwrap();
    let read = async |group: &CutGroup| {
        let mut pages = cut.pages(group.group, Bytes::new());
        while pages.next().await.unwrap().is_some() {}
    };
    let in_turn = async {
        for group in &cut.groups {
            read(group).await;
        }
    };
    let in_turn = round_trips_beside(other, "one group at a time", in_turn).await;
    let together = async { drop(task::join_all(cut.groups.iter().map(&read)).await) };
    assert!(4.0 * round_trips_beside(other, "8 groups at a time", together).await <= in_turn);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_watch_sees_each_key_once_although_a_range_delete_loses_its_router_and_a_primary() {
    const ROWS: usize = 16_000;
    let (mut site, client) = start(2, ROWS, 1).await;
    let near = site.observer.keyspace("k");
    let mut events = near.watch().events();
    events.try_next().await.unwrap();
    let watch = task::spawn(async move {
        let mut deleted = BTreeSet::new();
        while deleted.len() < ROWS {
            if let WatchEvent::Change { change, .. } = events.try_next().await.unwrap().unwrap() {
                assert!(matches!(change.kind, ChangeKind::Delete { .. }) && deleted.insert(change.key));
            }
        }
    });

    // Several pages are in flight at each fault.
    let mut totals = pin!(client.keyspace("k").delete_all().progress());
    for (deleted, part) in [(2_000, Part::Router(Zone::C)), (5_000, Part::Node(Zone::A))] {
        while totals.try_next().await.unwrap().is_some_and(|total| total.deleted < deleted) {}
        assert!(!watch.is_finished());
        site.begin(Fault::Kill, part).await;
    }
    let last = totals.try_fold(None, async |_, total| Ok(Some(total))).await.unwrap().unwrap();
    assert!(last.is_lower_bound && last.deleted <= ROWS as u64 && last.skipped == 0, "{last:?}");
    assert_eq!(near.scan(Range::all()).count().await.unwrap(), 0);
    tokio::time::timeout(ms(30_000), watch).await.unwrap().unwrap();
}

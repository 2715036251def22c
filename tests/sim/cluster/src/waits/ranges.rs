//! What a transaction costs that scans a range in all groups, and how long the plain writers of that range wait.

use crate::site::{Site, Zone, listing_routers, ms};
use fulcrum_client::{Client, Error, Mode, Mutation, Range, WriteOp};
use fulcrum_sim_hosts::elapsed;
use futures::future::join_all;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::sleep;

const NAME: &str = "shop";
const ROWS: usize = 100;
/// The bound for a scan of 100 rows in 8 groups and one put, from zone a in `sync`.
const SCAN_AND_PUT_FROM_A: Duration = ms(180);
/// A coordinator sends each group at most one batch of `Forget`s in this time.
const FORGET_EVERY: Duration = ms(250);

/// Starts a cluster across regions, and returns a client in zone a. The keyspace has 100 rows.
async fn start(groups: u32) -> (Site, Client) {
    let site = Site::start_in_regions().await;
    site.create_in_zone_a(NAME, Mode::Sync, groups).await;
    let client = Client::new(listing_routers(Zone::A)).unwrap();
    let puts = (0..ROWS).map(|number| WriteOp::new(format!("row/{number}"), Mutation::put("v")));
    client.keyspace(NAME).batch_write(Vec::from_iter(puts)).await.unwrap();
    (site, client)
}

/// Scans the rows, and puts a key outside of them, if one is given.
async fn scan(client: &Client, written: Option<&str>) -> Result<(), Error> {
    let transaction = client.transaction(async |t| {
        assert_eq!(t.scan(NAME, Range::prefix("row/")).await?.len(), ROWS);
        if let Some(key) = written {
            t.put(NAME, key, "v");
        }
        Ok::<_, Error>(())
    });
    transaction.await.map(drop)
}

/// Returns the length of each group's log, after all resolves and `Forget`s.
async fn entries(site: &Site) -> Vec<u64> {
    sleep(ms(1_500)).await;
    let groups = site.observer.admin().status(Some(NAME)).await.unwrap().groups;
    groups.iter().map(|group| group.replicas.iter().map(|replica| replica.last_index).max().unwrap()).collect()
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_scan_of_eight_groups_and_a_put_take_at_most_two_rounds_of_replication() {
    let (_site, client) = start(8).await;
    let mut times = Vec::new();
    for _ in 0..5 {
        sleep(ms(400)).await;
        let began = elapsed();
        scan(&client, Some("total")).await.unwrap();
        times.push(elapsed() - began);
    }
    times.sort_unstable();
    println!("| sync: a scan of 100 rows in 8 groups and one put, from a | {:.1?} |", times[2]);
    assert!(times[2] <= SCAN_AND_PUT_FROM_A, "{times:?}");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_range_costs_two_entries_per_group_and_none_without_writes() {
    const COMMITS: u64 = 10;
    let (site, client) = start(4).await;
    let before = entries(&site).await;
    for _ in 0..COMMITS {
        scan(&client, None).await.unwrap();
    }
    assert_eq!(entries(&site).await, before);

    let began = elapsed();
    for number in 0..COMMITS {
        scan(&client, Some(&format!("{{total}}{number}"))).await.unwrap();
    }
    let forgets = (elapsed() - began).div_duration_f64(FORGET_EVERY).ceil() as u64;
    assert!(forgets < COMMITS, "the bound must tell two entries from three");

    let added = Vec::from_iter(entries(&site).await.iter().zip(before).map(|(now, before)| now - before));
    println!("entries of each group for {COMMITS} commits: {added:?}");
    assert!(added.iter().all(|entries| (COMMITS..=2 * COMMITS + forgets).contains(entries)), "{added:?}");
}

/// The shared locks of the scanners overlap, so a writer gets its turn only if new ones give way.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn neither_plain_writers_nor_transactions_that_scan_their_range_starve() {
    const SCANNERS: u64 = 4;
    let (_site, client) = start(4).await;
    let until = elapsed() + ms(8_000);
    let longest_put = Cell::new(Duration::ZERO);

    let scanner = async |number: u64| {
        sleep(ms(40 * number)).await;
        let mut commits = 0;
        while elapsed() < until {
            scan(&client, Some(&format!("total/{number}"))).await.unwrap();
            commits += 1;
        }
        commits
    };
    let writer = async |number: usize| {
        sleep(ms(500)).await;
        while elapsed() < until {
            let began = elapsed();
            client.keyspace(NAME).put(format!("row/{number}"), "new").await.unwrap();
            longest_put.set(longest_put.get().max(elapsed() - began));
        }
    };
    let (commits, _) = tokio::join!(join_all((0..SCANNERS).map(scanner)), join_all((0..3).map(writer)));

    println!("commits of each scanner: {commits:?}; longest put: {:.0?}", longest_put.get());
    assert!(longest_put.get() <= ms(2_000) && commits.iter().all(|commits| *commits >= 4));
}

//! What a transfer costs across regions. It is two gets and two puts, on idle keys of two groups in zone a.
//!
//! Each round trip within a zone adds 2 ms to the floors of `docs/guides/zones.md`, and each fsync adds 1 ms.

use crate::site::{Site, Zone, listing_routers, ms, name_of};
use fulcrum_client::{Client, Error, Mode};
use fulcrum_sim_hosts::elapsed;
use futures::future::join_all;
use serde_json::Value;
use std::time::Duration;
use tokio::time::sleep;

/// The bounds in `sync`, with a read lease. The two gets form a transaction of their own, which validates them.
const GETS_FROM_C: Duration = ms(20);
const TRANSFER_FROM_C: Duration = ms(180);
const TRANSFER_FROM_A: Duration = ms(95);
/// The bounds of the commit in `raft`.
const RAFT_COMMIT_FROM_C: Duration = ms(125);
const RAFT_COMMIT_FROM_A: Duration = ms(40);

const KEYSPACES: [&str; 2] = ["from", "to"];

/// Returns the median time of a transaction, and that of its commit. The first runs get the read leases.
async fn measure(zone: Zone, writes: bool) -> (Duration, Duration) {
    let client = Client::new(listing_routers(zone)).unwrap();
    let mut totals = Vec::new();
    let mut commits = Vec::new();
    for _ in 0..9 {
        sleep(ms(400)).await;
        let began = elapsed();
        let transaction = client.transaction(async |t| {
            for keyspace in KEYSPACES {
                t.get(keyspace, "account").await?;
                if writes {
                    t.put(keyspace, "account", "1");
                }
            }
            Ok::<_, Error>(elapsed())
        });
        let read_at = transaction.await.unwrap().outcome.unwrap();
        totals.push(elapsed() - began);
        commits.push(elapsed() - read_at);
    }
    totals.sort_unstable();
    commits.sort_unstable();
    (totals[4], commits[4])
}

async fn start(mode: Mode) -> Site {
    let site = Site::start_in_regions().await;
    join_all(KEYSPACES.map(|name| site.create_in_zone_a(name, mode, 1))).await;
    site
}

fn assert_within_bounds(rows: &[(&str, Duration, Duration)]) {
    for (name, took, bound) in rows {
        println!("| {name} | {took:.1?} | at most {bound:?} |");
    }
    assert!(rows.iter().all(|(_, took, bound)| took <= bound));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_gets_of_a_transfer_are_local_in_sync() {
    let _site = start(Mode::Sync).await;
    assert_within_bounds(&[
        ("sync: only the two gets, from c", measure(Zone::C, false).await.0, GETS_FROM_C),
        ("sync: a transfer from c", measure(Zone::C, true).await.0, TRANSFER_FROM_C),
        ("sync: a transfer from a", measure(Zone::A, true).await.0, TRANSFER_FROM_A),
    ]);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_commit_of_a_transfer_waits_only_for_majorities_in_raft() {
    let _site = start(Mode::Raft).await;
    assert_within_bounds(&[
        ("raft: its commit from c", measure(Zone::C, true).await.1, RAFT_COMMIT_FROM_C),
        ("raft: its commit from a", measure(Zone::A, true).await.1, RAFT_COMMIT_FROM_A),
    ]);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_advice_predicts_local_reads_of_transactions_only_in_sync() {
    let site = start(Mode::Sync).await;
    for _ in 0..8 {
        measure(Zone::C, false).await;
    }
    let advice: Value = serde_json::from_str(&site.observer.admin().advise("from", None).await.unwrap()).unwrap();
    let read_ms = |mode: &str| {
        let mut choices = advice["choices"].as_array().unwrap().iter();
        let choice = choices.find(|choice| choice["mode"] == mode && choice["primary_zone"] == name_of(Zone::A));
        choice.unwrap()["latency_ms"][name_of(Zone::C)]["transaction_read"].as_f64().unwrap()
    };
    assert!(advice["is_reliable"] == true && read_ms("sync") < 5.0 && read_ms("raft") > 80.0, "{advice:#}");
}

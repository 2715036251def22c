//! Batches and scans at `linearizable` show whole transactions. This file has their results and costs, [`streams`]
//! the scans of several pages, and [`snapshots`] what their snapshots need and cost.

mod counts;
mod snapshots;
mod streams;

use super::pipeline::kv;
use super::support::{connect, create, start};
use super::zones::{config_in, start_in_regions, sum};
use fulcrum_api::task;
use fulcrum_api::wire::v1;
use fulcrum_client::{Client, Config, Keyspace, KeyspaceSpec, Level, LoweredBy, Mutation, Range, Row, WriteOp};
use fulcrum_lab::local_cluster::{LocalCluster, Zone};
use fulcrum_os::entropy::random_u64;
use fulcrum_test_support::eventually;
use fulcrum_types::{NodeId, Receipt, StalenessBasis};
use futures::TryStreamExt;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

const BANK: &str = "bank";
const ACCOUNTS: &str = "account/";
const BALANCE: i64 = 100;

fn account(number: usize) -> String {
    format!("{ACCOUNTS}{number:05}")
}

/// A balance, and filler after it.
fn value(balance: i64, bytes: usize) -> String {
    let number = balance.to_string();
    let filler = " ".repeat(bytes.saturating_sub(number.len()));
    number + &filler
}

fn balance(value: &[u8]) -> i64 {
    str::from_utf8(value).unwrap().trim_end().parse().unwrap()
}

/// Creates accounts with plain writes.
async fn open_accounts(bank: &Keyspace, accounts: usize, bytes: usize) {
    for numbers in Vec::from_iter(0..accounts).chunks(1_000) {
        let put = |number: &usize| WriteOp::new(account(*number), Mutation::put(value(BALANCE, bytes)));
        let written = bank.batch_write(Vec::from_iter(numbers.iter().map(put))).await.unwrap();
        assert!(written.items.iter().all(Result::is_ok));
    }
}

async fn start_bank(mode: &str, accounts: usize, bytes: usize) -> (LocalCluster, Client, Keyspace) {
    let cluster = start(3).await;
    let client = connect(&cluster).await;
    create(&client, BANK, mode, 4).await;
    let bank = client.keyspace(BANK);
    open_accounts(&bank, accounts, bytes).await;
    (cluster, client, bank)
}

/// Runs transfers among these accounts until the result is dropped.
fn transfers(client: &Client, accounts: &[String], callers: usize) -> Vec<AbortOnDropHandle<()>> {
    let caller = |_| {
        let client = client.clone();
        let accounts = accounts.to_vec();
        AbortOnDropHandle::new(task::spawn(async move {
            loop {
                let from = random_u64() as usize % accounts.len();
                let to = (from + 1 + random_u64() as usize % (accounts.len() - 1)) % accounts.len();
                let transfer = client.commit().increment(BANK, accounts[from].clone(), -7);
                // A failed transfer leaves the total as it is.
                drop(transfer.increment(BANK, accounts[to].clone(), 7).send().await);
            }
        }))
    };
    (0..callers).map(caller).collect()
}

/// Returns the total of a batch, and whether it claims to be whole.
async fn batch_total(bank: &Keyspace, keys: &[String], allows_torn: bool) -> (i64, bool) {
    let batch = bank.batch_get(keys.to_vec());
    let result = if allows_torn { batch.allow_torn().await } else { batch.await }.unwrap();
    let total = result.items.into_iter().map(|item| balance(&item.unwrap().unwrap().value)).sum();
    (total, is_whole(&result.receipts))
}

fn is_whole(receipts: &[Receipt]) -> bool {
    assert!(!receipts.is_empty() && receipts.iter().all(|receipt| receipt.achieved == Level::Linearizable));
    receipts.iter().all(|receipt| receipt.is_whole)
}

async fn scan_total(bank: &Keyspace) -> i64 {
    let rows: Vec<Row> = bank.scan(Range::prefix(ACCOUNTS)).rows().try_collect().await.unwrap();
    rows.iter().map(|row| balance(&row.value.value)).sum()
}

/// How many whole reads of the first router have taken this way.
async fn reads_by(cluster: &LocalCluster, way: &str) -> f64 {
    sum(cluster.router_metrics_address().unwrap(), "fulcrum_router_whole_reads_total", &[way]).await
}

async fn pins(cluster: &LocalCluster) -> f64 {
    sum(cluster.node_metrics_address(NodeId(1)).unwrap(), "fulcrum_shard_node_backup_snapshots", &[]).await
}

#[fulcrum_sim_hosts::test]
async fn batches_and_scans_beside_transfers_have_the_total_unless_they_allow_torn_results() {
    let (cluster, client, bank) = start_bank("sync", 20, 0).await;
    let keys = Vec::from_iter((0..20).map(account));
    let _transfers = transfers(&client, &keys, 4);

    for _ in 0..5 {
        assert_eq!(batch_total(&bank, &keys, false).await, (2_000, true));
        assert_eq!(scan_total(&bank).await, 2_000);
    }
    assert!(reads_by(&cluster, "repeated").await + reads_by(&cluster, "snapshot").await > 0.0);
    assert!(!batch_total(&bank, &keys, true).await.1);
    let weak = bank.batch_get(keys).at(Level::Session).await.unwrap();
    assert!(weak.receipts.iter().all(|receipt| !receipt.is_whole));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn reads_take_one_round_and_no_entry_unless_a_transaction_overtakes_them() {
    let (cluster, client, bank) = start_bank("raft", 4_000, 1_000).await;
    let keys = Vec::from_iter((0..20).map(account));
    let indexes = async || {
        let receipts = bank.batch_get(keys.clone()).allow_torn().await.unwrap().receipts;
        Vec::from_iter(receipts.iter().map(Receipt::position))
    };
    let before = indexes().await;
    for limit in [50, 1_000] {
        let rows: Vec<Row> = bank.scan(Range::prefix(ACCOUNTS)).limit(limit).rows().try_collect().await.unwrap();
        assert_eq!(rows.len() as u64, limit);
    }
    assert_eq!(bank.scan(Range::prefix(ACCOUNTS)).count().await.unwrap(), 4_000);
    assert_eq!(indexes().await, before);

    // Neither plain writes of the same keys nor transactions on others make a read repeat.
    let _transfers = transfers(&client, &["other/1".into(), "other/2".into(), "other/3".into()], 2);
    for _ in 0..20 {
        let (read, written) = tokio::join!(batch_total(&bank, &keys, false), bank.put(account(3), "100"));
        assert!(read == (2_000, true) && written.is_ok());
    }
    assert_eq!(reads_by(&cluster, "one_round").await, 23.0);
    assert_eq!(reads_by(&cluster, "").await, 23.0);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_batch_of_several_calls_is_whole() {
    let (cluster, client, bank) = start_bank("paxos", 2_500, 0).await;
    let keys = Vec::from_iter((0..2_500).map(account));
    let ends = [&keys[..8], &keys[2_492..]].concat();
    let _transfers = transfers(&client, &ends, 4);
    for _ in 0..4 {
        assert_eq!(batch_total(&bank, &keys, false).await, (2_500 * BALANCE, true));
    }
    assert_eq!(reads_by(&cluster, "snapshot").await + reads_by(&cluster, "pinned").await, 4.0);

    // The large values fill the first response, so that the last accounts need a further call.
    let large = Vec::from_iter((0..18).map(|number| format!("large/{number}")));
    for key in &large {
        bank.put(key.clone(), value(0, 1 << 20)).await.unwrap();
    }
    assert_eq!(batch_total(&bank, &[&ends[..8], &large, &ends[8..]].concat(), false).await, (1_600, true));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_keys_of_an_unavailable_group_fail_alone() {
    let mut cluster = start(3).await;
    let client = connect(&cluster).await;
    let spec = KeyspaceSpec { groups: Some(3), replication_factor: Some(1), ..KeyspaceSpec::default() };
    client.admin().create_keyspace(BANK, spec).await.unwrap();
    let bank = client.keyspace(BANK);
    open_accounts(&bank, 30, 0).await;
    let mut alive = Vec::new();
    let mut dead = Vec::new();
    for key in (0..30).map(account) {
        let node = bank.get(key.clone()).await.unwrap().receipt.replica;
        if node == NodeId(3) { &mut dead } else { &mut alive }.push(key);
    }
    assert!(!dead.is_empty() && cluster.crash_node(NodeId(3)).await);

    let _transfers = transfers(&client, &alive, 8);
    sleep(Duration::from_millis(20)).await;
    let result = bank.batch_get([&alive[..], &dead].concat()).within(Duration::from_secs(1)).await.unwrap();
    let (served, failed) = result.items.split_at(alive.len());
    let total: i64 = served.iter().map(|item| balance(&item.clone().unwrap().unwrap().value)).sum();
    assert_eq!(total, alive.len() as i64 * BALANCE);
    assert!(failed.iter().all(Result::is_err) && is_whole(&result.receipts));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn across_regions_idle_keys_stay_local_and_hot_ones_are_whole_or_lowered() {
    let cluster = start_in_regions().await;
    let near = Client::connect(config_in(&cluster, Zone::C)).await.unwrap();
    let far = Client::connect(Config::new(cluster.router_address_in(Zone::A).to_string())).await.unwrap();
    let spec = KeyspaceSpec { groups: Some(4), primary_zone: Some("c".into()), ..KeyspaceSpec::default() };
    near.admin().create_keyspace(BANK, spec).await.unwrap();
    let bank = far.keyspace(BANK);
    open_accounts(&near.keyspace(BANK), 40, 0).await;
    let keys = Vec::from_iter((0..40).map(account));
    let (hot, idle) = keys.split_at(20);
    assert!(
        near.commit()
            .increment(BANK, account(20), -1)
            .increment(BANK, account(39), 1)
            .send()
            .await
            .unwrap()
            .committed()
    );

    let is_local = |receipt: &Receipt| receipt.basis == StalenessBasis::ReadLease;
    eventually!("a batch is local", bank.batch_get(idle.to_vec()).await.unwrap().receipts.iter().all(is_local));
    let began = Instant::now();
    assert_eq!(batch_total(&bank, idle, false).await, (2_000, true));
    assert!(began.elapsed() < Duration::from_millis(10), "{:?}", began.elapsed());

    let _transfers = transfers(&near, hot, 8);
    let began = Instant::now();
    for _ in 0..10 {
        assert_eq!(batch_total(&bank, hot, false).await, (2_000, true));
    }
    println!("a batch of hot accounts takes {:?} across regions", began.elapsed() / 10);

    eventually!("a read that accepts a weaker level gets it instead of a cut", {
        let read = bank.batch_get(hot.to_vec()).or_at(Level::Eventual).latency_target(Duration::from_millis(300));
        let receipts = read.await.unwrap().receipts;
        let is_lowered = receipts.iter().any(|receipt| receipt.achieved != Level::Linearizable);
        assert!(receipts.iter().all(|receipt| receipt.is_whole != is_lowered), "{receipts:?}");
        receipts.iter().all(|receipt| receipt.lowered == Some(LoweredBy::Lag))
    });
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn one_caller_gets_15_snapshots_per_second() {
    let (cluster, _, _) = start_bank("sync", 1, 0).await;
    let mut router = kv(cluster.router_address());
    let began = Instant::now();
    for _ in 0..45 {
        let request = v1::BeginSnapshotRequest { keyspaces: vec![BANK.into()], keep_history: false };
        let snapshot = router.begin_snapshot(request).await.unwrap().into_inner().snapshot;
        router.end_snapshot(v1::EndSnapshotRequest { snapshot }).await.unwrap();
    }
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
}

//! Scans in transactions, through the client library.

mod deletes;

use crate::in_process::scale_load::{NAME, Scene};
use crate::in_process::support::create;
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_client::{Client, Error, Mode, Mutation, Range, RangeRead, Transaction, WriteOp};
use fulcrum_test_support::eventually;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

const MOST_OPEN: usize = 3;
const WORKERS: usize = 4;
/// Pause between two orders of a worker. It leaves CPU time for the split.
const PAUSE: Duration = Duration::from_millis(50);

fn open_orders(customer: &str) -> Range {
    Range::prefix(format!("open/{{{customer}}}/"))
}

/// Opens an order if the customer has room for it. Otherwise closes the oldest order if `may_close` is set. Returns
/// whether it opened an order.
///
/// Every second transaction first writes to another keyspace, so that the range's group must prepare and lock.
async fn place(client: &Client, customer: &str, order: u64, may_close: bool) -> bool {
    let transactions = client.transactions().attempts(u32::MAX);
    let done = transactions.run(async |t| -> Result<_, Error> {
        let open = t.scan(NAME, open_orders(customer)).await?;
        if open.len() < MOST_OPEN {
            if order.is_multiple_of(2) {
                t.put("journal", order.to_string(), "");
            }
            t.put(NAME, format!("open/{{{customer}}}/{order:06}"), "");
        } else if may_close {
            t.delete(NAME, &open[0].0);
        }
        Ok(open.len())
    });
    let open = done.await.unwrap().outcome.unwrap();
    assert!(open <= MOST_OPEN, "{customer} has {open} open orders");
    open < MOST_OPEN
}

#[fulcrum_sim_hosts::test]
async fn concurrent_clients_cannot_exceed_three_open_orders_even_during_a_scale() {
    let scene = Scene::new(3, Mode::Raft, 1).await;
    let client = &scene.client;
    create(client, "journal", Mode::Sync, 1).await;
    let placed = task::join_all((0..8).map(|order| place(client, "alice", order, false))).await;
    assert_eq!(placed.into_iter().filter(|placed| *placed).count(), MOST_OPEN);

    let customers: Vec<String> = (0..6).map(|number| format!("customer {number}")).collect();
    let orders = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);
    let worker = async || {
        while !is_done.load(Relaxed) {
            // Consecutive orders belong to one customer, so that the workers conflict.
            let order = orders.fetch_add(1, Relaxed);
            place(client, &customers[order as usize / (2 * WORKERS) % customers.len()], order, true).await;
            tokio::time::sleep(PAUSE).await;
        }
    };
    let scale = async {
        scene.scale(2).await;
        let enough = orders.load(Relaxed) + (2 * WORKERS * customers.len()) as u64;
        eventually!("every customer has ordered after the scale", orders.load(Relaxed) > enough);
        is_done.store(true, Relaxed);
    };
    tokio::join!(task::join_all((0..WORKERS).map(|_| worker())), scale);

    let ranges = customers.iter().map(|customer| (NAME, open_orders(customer)));
    let snapshot = client.transactions().snapshot_with_ranges([("journal", "0")], ranges).await.unwrap();
    assert!(snapshot.ranges.iter().all(|rows| (1..=MOST_OPEN).contains(&rows.len())), "{snapshot:?}");
    assert_eq!(snapshot.receipts.len(), 3, "the customers must be in both groups");

    scans_show_the_writes_of_their_transaction(client).await;
}

fn shown(rows: &[(Bytes, Bytes)]) -> String {
    let row = |(key, value): &(Bytes, Bytes)| format!("{}={}", key[3..].escape_ascii(), value.escape_ascii());
    rows.iter().map(row).collect::<Vec<_>>().join(" ")
}

async fn scans_show_the_writes_of_their_transaction(client: &Client) {
    let orders = client.keyspace(NAME);
    task::try_join_all(["{a}b", "{a}d", "{a}f", "{a}h"].map(|key| orders.put(key, "1").into_future())).await.unwrap();
    let all = || Range::prefix("{a}");
    let done = client.transaction(async |t| -> Result<_, Error> {
        t.delete(NAME, "{a}b");
        t.put(NAME, "{a}e", "new");
        t.put(NAME, "{a}z", "new");
        t.put("journal", "{a}c", "another keyspace");
        t.increment(NAME, "{a}d", 5);
        t.increment(NAME, "{a}g", 7);
        assert_eq!(shown(&t.scan(NAME, all()).await?), "d=6 e=new f=1 g=7 h=1 z=new");
        assert_eq!(shown(&t.scan(NAME, all()).limit(1).await?), "d=6");
        assert_eq!(shown(&t.scan(NAME, all()).limit(3).reverse().await?), "z=new h=1 g=7");
        assert_eq!(shown(&t.scan(NAME, all().starting_at("{a}e").ending_before("{a}h")).await?), "e=new f=1 g=7");
        assert_eq!(shown(&t.scan(NAME, all().starting_at("{a}zz")).await?), "");
        Ok(())
    });
    assert!(done.await.unwrap().committed());
    let newest = RangeRead { limit: 1, direction: fulcrum_client::Direction::Reverse, ..all().into() };
    let snapshot = client.transactions().snapshot_with_ranges([(NAME, "{a}d")], [(NAME, newest)]).await.unwrap();
    assert_eq!(snapshot.ranges[0][0].0, "{a}z");

    // The range delete would remove the put after its read.
    let error = error_of(client, async |t| {
        let put = async { t.put(NAME, "{a}y", "new") };
        tokio::join!(biased; t.delete_range(NAME, all()), put).0
    });
    assert!(error.await.contains("wrote into a running range delete"));

    // The limit and the deletes together exceed the rows of one page.
    let key = |number: usize| format!("{{m}}{number:04}");
    for numbers in [0..1_000, 1_000..1_100] {
        let puts: Vec<_> = numbers.map(|number| WriteOp::new(key(number), Mutation::put(""))).collect();
        orders.batch_write(puts).await.unwrap();
    }
    let done = client.transaction(async |t| -> Result<_, Error> {
        (0..100).for_each(|number| t.delete(NAME, key(number)));
        t.put(NAME, key(9_999), "after the limit");
        t.scan(NAME, Range::prefix("{m}")).limit(950).await
    });
    let rows = done.await.unwrap().outcome.unwrap();
    assert!(rows.into_iter().map(|(key, _)| key).eq((100..1_050).map(key)));
}

/// Runs a transaction that ignores the error of a call, and returns the error of the transaction.
async fn error_of<T>(client: &Client, call: impl AsyncFn(&Transaction) -> Result<T, Error>) -> String {
    let done = client.transaction(async |t| -> Result<_, Error> {
        let _ = call(&t).await;
        t.put(NAME, "unchecked", "");
        Ok(())
    });
    done.await.unwrap_err().to_string()
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn ranges_have_10_000_rows_in_all_however_often_they_are_read() {
    let Scene { cluster: _cluster, client, orders, .. } = &Scene::new(3, Mode::Sync, 4).await;
    let key = |number: usize| format!("row/{number:05}");
    for numbers in Vec::from_iter(0..10_001).chunks(1_000) {
        let puts = numbers.iter().map(|number| WriteOp::new(key(*number), Mutation::put("")));
        orders.batch_write(Vec::from_iter(puts)).await.unwrap();
    }
    let rows = || Range::prefix("row/");

    let done = client.transaction(async |t| -> Result<_, Error> {
        let last = t.scan(NAME, rows()).reverse().limit(10_000).await?;
        assert!(last.into_iter().map(|(key, _)| key).eq((1..10_001).rev().map(key)));
        for number in 1..20 {
            assert_eq!(t.scan(NAME, rows().starting_at(key(number * 500))).limit(600).await?[0].0, key(number * 500));
        }
        t.delete_range(NAME, rows().starting_at(key(1)).ending_before(key(1_025))).await
    });
    assert_eq!(done.await.unwrap().outcome, Ok(1_024));
    let puts = (1..1_025).map(|number| WriteOp::new(key(number), Mutation::put("")));
    orders.batch_write(Vec::from_iter(puts)).await.unwrap();

    let halves = async |t: &Transaction| {
        t.scan(NAME, rows()).limit(5_000).await?;
        t.scan(NAME, rows()).limit(5_001).reverse().await
    };
    for error in [error_of(client, async |t| t.scan(NAME, rows()).await).await, error_of(client, halves).await] {
        assert!(error.contains("more than 10000 rows") && error.contains("snapshot"), "{error}");
    }
    let error = error_of(client, async |t| t.delete_range(NAME, rows().ending_before(key(1_025))).await).await;
    assert!(error.contains("plain range delete"), "{error}");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn only_the_values_of_a_result_count_towards_its_size() {
    let Scene { cluster: _cluster, client, orders, .. } = &Scene::new(3, Mode::Sync, 4).await;
    for number in 0..24 {
        orders.put(format!("large/{number:02}"), vec![0; 1_000_000]).await.unwrap();
    }
    let large = || Range::prefix("large/");
    let error = error_of(client, async |t| t.scan(NAME, large()).limit(9).await).await;
    assert!(error.contains("8388608 bytes") && error.contains("snapshot"), "{error}");

    let done = client.transaction(async |t| -> Result<_, Error> {
        Ok((t.scan(NAME, large()).limit(8).await?.len(), t.delete_range(NAME, large()).await?))
    });
    assert_eq!(done.await.unwrap().outcome, Ok((8, 24)));
}

/// Each transaction adds the key with the number of rows that it has found, so a phantom would lose a key.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn groups_split_beside_transactions_that_lock_all_of_them() {
    let scene = Scene::new(3, Mode::Sync, 2).await;
    let commits = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);
    let worker = async |number: usize| {
        let prefix = format!("worker{}/", number / 2);
        while !is_done.load(Relaxed) {
            let done = scene.client.transaction(async |t| -> Result<_, Error> {
                let rows = t.scan(NAME, Range::prefix(&prefix)).await?.len();
                t.put(NAME, format!("{prefix}{rows}"), "");
                Ok(())
            });
            assert!(done.await.unwrap().committed());
            commits.fetch_add(1, Relaxed);
        }
    };
    let scale = async {
        scene.scale(4).await;
        is_done.store(true, Relaxed);
    };
    tokio::join!(task::join_all((0..WORKERS).map(worker)), scale);
    assert_eq!(scene.orders.scan(Range::prefix("worker")).count().await.unwrap(), commits.load(Relaxed));
}

//! Transactions and writes that compete for the same keys.

use crate::in_process::support::World;
use fulcrum_client::Error;
use futures::future::join_all;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const READERS: usize = 32;
const PUTS: usize = 10;

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn puts_succeed_while_many_transactions_read_their_key() {
    let world = World::new().await;
    let (client, is_over) = (&world.client, Cell::new(false));
    let (commits, attempts) = (Cell::new(0), Cell::new(0));
    let reader = async |number: usize| {
        while !is_over.get() {
            let done = client.transaction(async |t| {
                attempts.set(attempts.get() + 1);
                t.get("stock", "configuration").await?;
                t.put("accounts", format!("own/{number}"), "1");
                Ok::<_, Error>(())
            });
            let is_committed = done.await.is_ok();
            commits.set(commits.get() + u32::from(is_committed));
        }
    };
    let writer = async {
        sleep(Duration::from_secs(1)).await;
        println!("without puts: {} commits, {} attempts", commits.take(), attempts.take());
        let mut times = Vec::new();
        for number in 0..PUTS {
            let began = Instant::now();
            client.keyspace("stock").put("configuration", number.to_string()).await.unwrap();
            times.push(began.elapsed());
            sleep(Duration::from_millis(200)).await;
        }
        is_over.set(true);
        times
    };
    let (_, times) = tokio::join!(join_all((0..READERS).map(&reader)), writer);
    println!("with puts: {} commits, {} attempts; the puts took {times:.0?}", commits.get(), attempts.get());
    assert!(commits.get() > 0, "the puts starve the transactions");
    // Each put aborts every transaction in flight once, by invalidating its read. The transactions must not also abort
    // each other.
    let (commits, attempts) = (commits.get(), attempts.get());
    assert!(attempts < 2 * commits + (PUTS * READERS) as u32, "{attempts} attempts for {commits} commits");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn slow_transactions_commit_beside_steady_increments() {
    let world = World::new().await;
    let client = &world.client;
    let pay = async |customer: usize| {
        loop {
            let payment = client.commit().increment("accounts", customer.to_string(), -1);
            assert!(payment.increment("stock", "merchant", 1).await.unwrap().committed());
        }
    };
    let number = |value: Option<bytes::Bytes>| value.map_or(0, |v| String::from_utf8_lossy(&v).parse::<i64>().unwrap());
    let slow = async {
        for pays_out in [false, true, false] {
            let done = client.transaction(async |t| {
                let earned = number(t.get("stock", "merchant").await?);
                sleep(Duration::from_millis(100)).await;
                let balances = t.get_many(["0", "1", "2"].map(|key| ("accounts", key))).await?;
                if pays_out {
                    t.put("stock", "merchant", "0");
                    t.increment("accounts", "0", earned);
                }
                Ok::<_, Error>(earned + balances.into_iter().map(number).sum::<i64>())
            });
            assert_eq!(done.await.unwrap().outcome, Ok(0));
        }
    };
    tokio::select! {
        _ = join_all((0..3).map(&pay)) => {}
        () = slow => {}
    }
}

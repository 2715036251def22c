//! Transactions on one key take turns, also if they use different routers or work between their read and their commit.

use crate::site::{Site, Zone, listing_routers, ms};
use fulcrum_client::{Client, Error, Mode};
use fulcrum_sim_hosts::elapsed;
use futures::future::join_all;
use futures::future::pending;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Callers that share two routers near the primaries.
struct Shop {
    _site: Site,
    clients: [Client; 2],
    attempts: Cell<u32>,
    commits: Cell<u32>,
}

impl Shop {
    async fn open(round_trip: Duration) -> Self {
        let site = Site::start(round_trip).await;
        join_all(["stock", "orders"].map(|name| site.create_in_zone_a(name, Mode::Sync, 1))).await;
        let clients = [site.observer.clone(), Client::new(listing_routers(Zone::A).deadline(ms(10_000))).unwrap()];
        Self { _site: site, clients, attempts: Cell::default(), commits: Cell::default() }
    }

    /// Reads `hot` in the keyspace `stock` and works. The group of the first written keyspace is the home group.
    async fn sell(&self, caller: usize, work: Duration, written: [&str; 2]) {
        let sale = self.clients[caller % 2].transaction(async |t| {
            self.attempts.update(|count| count + 1);
            t.get("stock", "hot").await?;
            sleep(work).await;
            for keyspace in written {
                t.put(keyspace, if keyspace == "stock" { "hot".into() } else { fastrand::u64(..).to_string() }, "v");
            }
            Ok::<_, Error>(())
        });
        assert!(sale.await.unwrap().committed());
        self.commits.update(|count| count + 1);
    }

    /// Runs the callers. Returns the attempts per commit, and the time per commit, after the first conflicts.
    async fn measure(&self, callers: usize, call: impl AsyncFn(usize)) -> (f64, Duration) {
        let repeat = async |caller| loop {
            call(caller).await;
        };
        let take_commits = async |count| {
            while self.commits.get() < count {
                sleep(ms(5)).await;
            }
            (self.attempts.take(), self.commits.take())
        };
        let count = async {
            take_commits(15).await;
            let began = elapsed();
            let (attempts, commits) = take_commits(40).await;
            (f64::from(attempts) / f64::from(commits), (elapsed() - began) / commits)
        };
        let measured = tokio::select! {
            _ = join_all((0..callers).map(&repeat)) => unreachable!("the callers never end"),
            measured = count => measured,
        };
        println!("attempts and time per commit: {measured:.2?}");
        measured
    }
}

async fn assert_turns(callers: usize, work: Duration, written: [&str; 2]) {
    let shop = Shop::open(ms(80)).await;
    let (attempts, time) = shop.measure(callers, async |caller| shop.sell(caller, work, written).await).await;
    assert!(attempts <= 1.3);
    assert!(time <= ms(3 * 80 + 30) + work, "a commit has three log entries");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn two_routers_take_turns_on_a_key_of_the_home_group() {
    assert_turns(6, ms(0), ["stock", "orders"]).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn two_routers_take_turns_on_a_key_of_another_participant() {
    assert_turns(6, ms(0), ["orders", "stock"]).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn two_routers_take_turns_with_work_inside_the_function() {
    assert_turns(6, ms(50), ["stock", "orders"]).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_read_locks_of_the_first_losers_cause_no_further_conflicts() {
    assert_turns(12, ms(50), ["stock", "orders"]).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn routers_that_read_two_keys_in_opposite_orders_do_not_wait_in_a_cycle() {
    let shop = Shop::open(ms(0)).await;
    let swap = async |caller: usize| {
        let keyspaces = [["stock", "orders"], ["orders", "stock"]][caller % 2];
        let swapped = shop.clients[caller % 2].transaction(async |t| {
            shop.attempts.update(|count| count + 1);
            for keyspace in keyspaces {
                t.get(keyspace, "hot").await?;
                t.put(keyspace, "hot", "v");
            }
            Ok::<_, Error>(())
        });
        assert!(swapped.await.unwrap().committed());
        shop.commits.update(|count| count + 1);
    };
    assert!(shop.measure(6, swap).await.1 < ms(40), "one attempt takes 20 ms");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_reservation_of_a_dead_client_ends_within_a_second_and_delays_no_plain_request() {
    let shop = Shop::open(ms(0)).await;
    for _ in 0..3 {
        join_all([0, 1].map(|caller| shop.sell(caller, ms(450), ["stock", "orders"]))).await;
    }
    let stall = shop.clients[0].transaction(async |t| {
        t.get("stock", "hot").await?;
        pending::<Result<(), Error>>().await
    });
    assert!(timeout(ms(10), stall).await.is_err());

    let stock = shop.clients[1].keyspace("stock");
    timeout(ms(20), stock.update("hot", |_| "v")).await.unwrap().unwrap();
    let sales = join_all([0, 1].map(|caller| shop.sell(caller, ms(0), ["stock", "orders"])));
    timeout(ms(1_000), sales).await.unwrap();
}

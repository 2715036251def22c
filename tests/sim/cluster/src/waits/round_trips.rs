//! How many round trips each kind of request takes for a far client. `docs/performance.md` publishes these counts.
//!
//! The mode is `sync`. The client and its router are in zone c, and the primaries are in zone a.

use crate::site::{Site, Zone, listing_routers, ms};
use fulcrum_api::task;
use fulcrum_client::{Client, Error, Keyspace, Level, Mode, Mutation, Range, WatchEvent, WriteOp};
use fulcrum_sim_hosts::elapsed;
use fulcrum_test_support::eventually;
use futures::TryStreamExt;
use std::time::Duration;
use tokio::time::sleep;

const ROUND_TRIP: Duration = ms(80);
/// With 200 bytes each, they make 4 MB.
const ROWS: usize = 20_000;

fn key(row: usize) -> String {
    format!("k{row:05}")
}

fn puts(rows: std::ops::Range<usize>, bytes: usize) -> Vec<WriteOp> {
    rows.map(|row| WriteOp::new(key(row), Mutation::put(vec![0; bytes]))).collect()
}

/// The kinds of requests that have exceeded their limits.
#[derive(Default)]
struct Misses(Vec<&'static str>);

impl Misses {
    async fn count<T>(
        &mut self,
        kind: &'static str,
        most: u32,
        request: impl IntoFuture<Output = Result<T, Error>>,
    ) -> T {
        let began = elapsed();
        let result = request.await.unwrap();
        let took = elapsed() - began;
        println!("| {kind} | {:.1} | {} ms |", took.div_duration_f64(ROUND_TRIP), took.as_millis());

        // The hops within the zones take less than half a round trip.
        if took > ROUND_TRIP * most + ROUND_TRIP / 2 {
            self.0.push(kind);
        }
        sleep(3 * ROUND_TRIP).await;
        result
    }
}

async fn scan(keyspace: &Keyspace, range: Range) -> Result<usize, Error> {
    keyspace.scan(range).rows().try_fold(0, async |rows, _| Ok(rows + 1)).await
}

async fn current_values(keyspace: &Keyspace) -> Result<usize, Error> {
    let mut events = keyspace.watch().with_current().events();
    let mut rows = 0;
    loop {
        match events.try_next().await? {
            Some(WatchEvent::Current { .. }) => rows += 1,
            Some(WatchEvent::CurrentComplete) | None => return Ok(rows),
            Some(_) => {}
        }
    }
}

/// `count` is the limit for a count, which first merges some keys of each group.
async fn assert_round_trips(groups: u32, count: u32) {
    let site = Site::start(ROUND_TRIP).await;
    site.create_in_zone_a("k", Mode::Sync, groups).await;
    site.create_in_zone_a("other", Mode::Sync, 1).await;
    let near = site.observer.keyspace("k");
    for first in (0..ROWS).step_by(1_000) {
        near.batch_write(puts(first..first + 1_000, 200)).await.unwrap();
    }
    let client = Client::new(listing_routers(Zone::C).deadline(ms(60_000))).unwrap();
    let far = &client.keyspace("k");
    assert!(client.commit().put("other", "warm-up", "1").await.unwrap().committed());

    let mut misses = Misses::default();
    misses.count("eventual get", 0, far.get(key(0)).at(Level::Eventual)).await;
    misses.count("first linearizable get", 1, far.get(key(0))).await;
    misses.count("put", 2, far.put(key(0), "v")).await;
    misses.count("update", 3, far.update(key(1), |_| "v")).await;
    assert!(
        misses.count("batch of 500 gets", 1, far.batch_get((0..500).map(key))).await.items.iter().all(Result::is_ok)
    );
    misses.count("batch of 500 puts", 2, far.batch_write(puts(0..500, 200))).await;
    misses.count("lock", 4, client.keyspace("other").lock("lock")).await.release().await.unwrap();

    // The scheduler paces a large scan while a lighter lane is in use, which costs up to two round trips. A lane stays
    // in use for 1 s after its last request, and the report of a node for another second.
    sleep(ms(2_000)).await;
    assert_eq!(misses.count("scan of 100 rows", 2, scan(far, Range::prefix("k000"))).await, 100);
    assert_eq!(misses.count("scan of 4 MB", 3, scan(far, Range::all())).await, ROWS);
    assert_eq!(misses.count("count of 20,000 keys", count, far.scan(Range::all()).count()).await, ROWS as u64);

    assert!(misses.count("commit in one group", 2, client.commit().put("k", key(0), "v")).await.committed());
    assert!(
        misses
            .count("commit in two groups", 2, client.commit().put("k", key(0), "v").put("other", "k", "v"))
            .await
            .committed()
    );
    misses.count("consistent read", 2, client.transactions().snapshot((0..100).map(|row| ("k", key(row))))).await;
    misses.count("snapshot", 2, client.snapshot(["k"])).await.end().await;

    // Earlier transactions must make no read slower.
    sleep(ms(2_000)).await;
    assert_eq!(misses.count("scan of 100 rows after transactions", 2, scan(far, Range::prefix("k000"))).await, 100);
    assert_eq!(
        misses.count("torn count after transactions", count, far.scan(Range::all()).allow_torn().count()).await,
        ROWS as u64
    );
    assert_eq!(misses.count("scan of 4 MB after transactions", 3, scan(far, Range::all())).await, ROWS);
    assert_eq!(misses.count("count after transactions", count, far.scan(Range::all()).count()).await, ROWS as u64);
    sleep(ms(2_000)).await;
    assert_eq!(misses.count("current values of a watch, 4 MB", 7, current_values(far)).await, ROWS);
    assert_eq!(
        misses.count("range delete of 1,000 keys", 5, far.delete_range(Range::prefix("k00")).send()).await.deleted,
        1_000
    );
    assert!(misses.0.is_empty(), "{:?}", misses.0);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn each_request_takes_its_round_trips_in_8_groups() {
    assert_round_trips(8, 2).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn each_request_takes_its_round_trips_in_128_groups() {
    assert_round_trips(128, 6).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn scans_and_watches_return_rows_that_exceed_the_share_of_their_group() {
    let site = Site::start(ms(0)).await;
    for mode in [Mode::Sync, Mode::Leaderless] {
        site.create_in_zone_a(mode.name(), mode, 32).await;
        let keyspace = site.observer.keyspace(mode.name());
        for row in 0..60 {
            keyspace.put(key(row), vec![0; [10, 150_000, 10, 600_000][row % 4]]).await.unwrap();
        }
        eventually!("the scan has all rows", scan(&keyspace, Range::all()).await.unwrap() == 60);
    }
    assert_eq!(current_values(&site.observer.keyspace("sync")).await.unwrap(), 60);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn snapshots_across_150_ms_begin_within_the_default_deadline_beside_transfers() {
    let site = Site::start(ms(150)).await;
    task::join_all(["orders", "stock"].map(|name| site.create_in_zone_a(name, Mode::Sync, 4))).await;
    let [near, far] = [Zone::A, Zone::C].map(|zone| Client::new(listing_routers(zone)).unwrap());
    let sell = async |_| loop {
        let key = fastrand::u64(..).to_string();
        assert!(near.commit().put("orders", &key, "tea").put("stock", &key, "0").await.unwrap().committed());
    };

    // Longer pauses would use up the allowance of the long-term debt within this many snapshots.
    let take_snapshots = async {
        for _ in 0..24 {
            let began = elapsed();
            far.snapshot(["stock"]).await.unwrap().end().await;
            assert!(elapsed() - began < ms(4_500), "{:?}", elapsed() - began);
        }
    };
    tokio::select! {
        _ = task::join_all((0..2).map(&sell)) => {}
        () = take_snapshots => {}
    }
}

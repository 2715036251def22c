//! Faults of waiting that Fulcrum has today. Each test has a control that passes, and asserts that its goal is missed.
//! The change that mends a fault replaces [`assert_missed`] by `assert!`.

use crate::site::{Site, Zone, listing_routers, ms};
use fulcrum_client::{Client, Mode, Mutation, Range, WriteOp};
use fulcrum_simulator::elapsed;
use futures::TryStreamExt;
use std::fmt::Debug;

#[track_caller]
fn assert_missed(meets_goal: bool, measured: impl Debug) {
    println!("measured: {measured:?}");
    assert!(!meets_goal, "this fault is mended; let the test assert its goal");
}

#[fulcrum_simulator::test]
#[ignore = "slow"]
async fn a_far_scan_takes_longer_in_many_groups() {
    const ROWS: usize = 20_000;
    let site = Site::start(ms(80)).await;
    let far = Client::new(listing_routers(Zone::C).deadline(ms(60_000))).unwrap();
    let puts = Vec::from_iter((0..ROWS).map(|row| WriteOp::new(format!("k{row:06}"), Mutation::put(vec![0; 200]))));

    let mut times = Vec::new();
    for groups in [8, 128] {
        let name = format!("g{groups}");
        site.create_in_zone_a(&name, Mode::Sync, groups).await;
        for batch in puts.chunks(1_000) {
            site.observer.keyspace(&name).batch_write(batch.to_vec()).await.unwrap();
        }

        let began = elapsed();
        let rows: Vec<_> = far.keyspace(&name).scan(Range::all()).rows().try_collect().await.unwrap();
        assert_eq!(rows.len(), ROWS);
        times.push(elapsed() - began);
    }
    assert_missed(times[1] <= times[0].mul_f64(2.5), &times);
}

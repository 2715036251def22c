//! Faults of waiting that Fulcrum has today. Each test has a control that passes, and asserts that its goal is missed.
//! The change that mends a fault replaces [`assert_missed`] by `assert!`.

use super::Application;
use crate::site::{Fault, Part, SERVICE, Site, Zone, address_of, listing_routers, ms, node_in};
use fulcrum_client::{Client, Config, Mode, Mutation, Range, WriteOp};
use fulcrum_simulator::{elapsed, set_endpoints};
use fulcrum_test_support::eventually;
use futures::TryStreamExt;
use futures::future::join_all;
use std::fmt::Debug;
use tokio::time::sleep;

#[track_caller]
fn assert_missed(meets_goal: bool, measured: impl Debug) {
    println!("measured: {measured:?}");
    assert!(!meets_goal, "this fault is mended; let the test assert its goal");
}

#[fulcrum_simulator::test]
#[ignore = "slow"]
async fn a_flapping_zone_stops_sync_writes_again_and_again() {
    let mut site = Site::start(ms(80)).await;
    let modes = [Mode::Sync, Mode::Raft];
    join_all(modes.map(|mode| site.create_in_zone_a(mode.name(), mode, 1))).await;
    site.flap(Fault::ZoneCut(Zone::C), ms(12_000)).await;

    let applications = modes.map(|mode| Application::start(listing_routers(Zone::A), mode.name()));
    site.flap(Fault::ZoneCut(Zone::C), ms(24_000)).await;
    let [sync, raft] = applications.map(|application| application.take_waits().without_service(ms(800)));
    assert_eq!(raft, ms(0));
    assert_missed(sync <= ms(24_000) / 20, sync);
}

#[fulcrum_simulator::test]
#[ignore = "slow"]
async fn a_write_that_retries_at_a_silent_backup_ends_long_after_its_group_has_recovered() {
    let mut site = Site::start(ms(0)).await;
    site.create_in_zone_a("k", Mode::Sync, 1).await;
    let keyspace = Client::new(listing_routers(Zone::A)).unwrap().keyspace("k");

    let mut delays = Vec::new();
    for backup in [Zone::B, Zone::C].map(Part::Node) {
        eventually!(
            "all replicas are in sync",
            keyspace.put("k", "v").await.unwrap().receipt.acknowledged_by.len() == 3
        );
        sleep(ms(2_000)).await;
        site.begin(Fault::Frozen(backup)).await;
        let frozen_at = elapsed();
        let write_after = async |time: u64| {
            sleep(ms(time)).await;
            keyspace.put(time.to_string(), "v").await.unwrap();
            elapsed() - frozen_at
        };

        // The last write needs no retry, so it shows when the group commits again.
        let mut ends = join_all([0, 20, 40, 60, 600].map(&write_after)).await;
        let recovery = ends.pop().unwrap();
        assert!(recovery < ms(1_200), "{recovery:?}");
        delays.extend(ends.into_iter().map(|end| end.saturating_sub(recovery)));
        site.end(Fault::Frozen(backup)).await;
    }
    assert_missed(delays.iter().all(|delay| *delay <= ms(200)), &delays);
}

#[fulcrum_simulator::test]
#[ignore = "slow"]
async fn a_client_behind_a_balancer_stays_on_a_cut_off_router() {
    let mut site = Site::start(ms(0)).await;
    site.create_in_zone_a("k", Mode::Sync, 1).await;
    set_endpoints(SERVICE, vec![address_of(Zone::A)]);
    let behind_balancer = Application::start(Config::new(SERVICE.to_string()), "k");
    let with_list = Application::start(listing_routers(Zone::A), "k");
    sleep(ms(1_000)).await;
    assert!(behind_balancer.take_waits().longest() < ms(100));

    site.start_service(&Zone::ALL);
    for zone in Zone::ALL {
        site.begin(Fault::Cut(Part::Router(Zone::A), Part::Node(zone))).await;
    }
    sleep(ms(30_000)).await;

    Client::new(Config::new(SERVICE.to_string())).unwrap().keyspace("k").put("new", "client").await.unwrap();
    assert!(with_list.take_waits().longest() < ms(6_000));
    let longest = behind_balancer.take_waits().longest();
    assert_missed(longest < ms(25_000), longest);
}

#[fulcrum_simulator::test]
#[ignore = "slow"]
async fn a_client_stays_in_a_far_zone_after_a_restart_of_its_router() {
    let mut site = Site::start(ms(80)).await;
    site.create_in_zone_a("k", Mode::Sync, 1).await;
    let new_client = || Client::new(listing_routers(Zone::C)).unwrap();
    let is_local =
        async |client: &Client| client.keyspace("k").get("k").await.unwrap().receipt.replica == node_in(Zone::C);
    let client = new_client();
    eventually!("the get is local", is_local(&client).await);

    site.begin(Fault::StoppedRouter(Zone::C)).await;
    eventually!("the get is not local", !is_local(&client).await);
    site.end(Fault::StoppedRouter(Zone::C)).await;
    eventually!("the get of a new client is local", is_local(&new_client()).await);

    let mut local_gets = 0;
    for _ in 0..90 {
        sleep(ms(1_000)).await;
        local_gets += u32::from(is_local(&client).await);
    }
    assert_missed(local_gets > 0, local_gets);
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

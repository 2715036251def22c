//! Two data centres, with etcd's leader at a third site. `docs/guides/two-data-centres.md` publishes the outcomes.

use super::Application;
use crate::site::{Geography, Regions, ms, zone_list};
use fulcrum_api::task;
use fulcrum_client::v1::PlacementRequest;
use fulcrum_client::{KeyspaceSpec, Mode};
use fulcrum_lab::checked_load::spec;
use fulcrum_sim_hosts::elapsed;
use std::time::Duration;
use tokio::time::sleep;

const KEYSPACES: [&str; 4] = ["sync", "pinned", "async", "leaderless"];
const THIRD_SITE: u64 = 3;
/// Outlasts the leases of the nodes and `rebuild_after`.
const OUTAGE: Duration = ms(20_000);

fn surviving_sync() -> KeyspaceSpec {
    KeyspaceSpec { min_in_sync: Some(2), ..spec(Mode::Sync, 4, 4) }
}

/// Starts the cluster. With an odd number of nodes, the first site has one more.
async fn start(nodes: u64) -> Regions {
    let round_trip = |_, other| ms(if other == THIRD_SITE { 30 } else { 10 });
    let regions = Regions::start(Geography { zones: 2, nodes, etcd_zone: THIRD_SITE, round_trip }, &[1, 2, 3]).await;
    let timeouts = PlacementRequest {
        rebuild_after_ms: Some(3_000),
        rebalance_after_ms: Some(3_000),
        rebalance_interval_ms: Some(1_000),
        ..Default::default()
    };
    regions.observer.admin().placement(timeouts).await.unwrap();

    let specs = [
        surviving_sync(),
        KeyspaceSpec { primary_zone: zone_list(&[1]), ..surviving_sync() },
        spec(Mode::Async, 2, 4),
        KeyspaceSpec { write_quorum: Some(2), read_quorum: Some(2), ..spec(Mode::Leaderless, 2, 4) },
    ];
    regions.create(&Vec::from_iter(KEYSPACES.map(str::to_owned).into_iter().zip(specs))).await;
    regions
}

async fn start_applications(site: u64) -> [Application; 4] {
    let applications = KEYSPACES.map(|name| Application::start(Regions::client_in(site), name));
    sleep(ms(fastrand::u64(1_000..2_000))).await;
    applications
}

async fn written_shares(site: u64) -> Vec<f64> {
    task::join_all(KEYSPACES.map(|name| Regions::written_share(site, name))).await
}

/// Waits until each group has two live members at each site, and the status promises to survive the loss of either.
async fn until_recovered(regions: &Regions) {
    let began = elapsed();
    loop {
        let status = regions.observer.admin().status(None).await.unwrap();
        let is_even = |nodes: &[u64]| nodes.len() == 4 && nodes.iter().filter(|node| *node % 2 == 0).count() == 2;
        if status.groups.iter().all(|group| is_even(&group.in_sync))
            && status.survival.values().all(|survival| survival.fatal_zones.is_empty())
        {
            return println!("  recovered after {:?}", elapsed() - began);
        }
        assert!(elapsed() - began < ms(120_000), "{:#?}", (status.groups, status.survival));
        sleep(ms(500)).await;
    }
}

/// Only `async` may lose writes.
async fn assert_nothing_is_lost(applications: &[Application; 4]) {
    for (name, application) in KEYSPACES.iter().zip(applications).filter(|(name, _)| **name != "async") {
        assert_eq!(application.inserter.get().unwrap().find_lost().await.unwrap(), [], "{name}");
    }
}

/// Loses each site in turn. It stays silent, as after a power cut.
async fn lose_each_site(nodes: u64) {
    let mut regions = start(nodes).await;
    let applications = [start_applications(1).await, start_applications(2).await];
    for (lost, other) in [(2, 1), (1, 2)] {
        let surviving = &applications[other as usize - 1];
        written_shares(other).await;
        let _before = surviving.each_ref().map(Application::take_waits);
        regions.cut_off(&[lost]);
        regions.kill(lost).await;
        sleep(OUTAGE).await;
        let waits = surviving.each_ref().map(|application| application.take_waits().longest());
        println!("{nodes} nodes, site {lost} is lost, {KEYSPACES:?}: {waits:?}");
        assert_eq!(written_shares(other).await, [1.0; 4]);
        let status = regions.observer.admin().status(None).await.unwrap();
        let is_rebuilt = nodes % 2 == 1 && other == 1;
        assert_eq!(status.groups[0].in_sync.len(), if is_rebuilt { 4 } else { 2 });
        assert!(status.survival.values().all(|survival| survival.fatal_zones == [format!("z{other}")]));

        regions.cut_off(&[]);
        regions.restart(lost).await;
        until_recovered(&regions).await;
        let waits_at_return = surviving.each_ref().map(|application| application.take_waits().longest());
        println!("  waits at the return: {waits_at_return:?}");
        assert!(waits.iter().chain(&waits_at_return).all(|wait| *wait < ms(3_500)));
    }
    for applications in &applications {
        assert_nothing_is_lost(applications).await;
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn writes_survive_the_loss_of_each_site() {
    lose_each_site(4).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn replicas_that_were_rebuilt_at_the_larger_site_return_to_the_other() {
    lose_each_site(7).await;
}

async fn cut_between_the_sites(nodes: u64) {
    let regions = start(nodes).await;
    let applications = [start_applications(1).await, start_applications(2).await, start_applications(3).await];
    regions.cut_between(1, 2);
    sleep(OUTAGE).await;
    let waits = applications[2].each_ref().map(|application| application.take_waits().longest());
    let [first, second, third] = [written_shares(1).await, written_shares(2).await, written_shares(THIRD_SITE).await];
    println!("{nodes} nodes, cut, {KEYSPACES:?}: {first:?}, {second:?}, {third:?}; waits at the third site: {waits:?}");

    // Each ordered group continues at exactly one site, and each leaderless group at both.
    assert_eq!(Vec::from_iter(first.iter().zip(&second).map(|(one, other)| one + other)), [1.0, 1.0, 1.0, 2.0]);
    assert!(first[0] > 0.0 && second[0] > 0.0 && first[1] == 1.0);
    assert_eq!(third, [1.0; 4]);
    let statement = &regions.observer.admin().status(None).await.unwrap().survival["sync"];
    assert!(statement.survived_zones.is_empty(), "{statement:?}");

    regions.cut_off(&[]);
    until_recovered(&regions).await;
    sleep(ms(4_000)).await;
    for applications in &applications {
        assert_nothing_is_lost(applications).await;
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn each_group_continues_at_one_side_of_a_cut() {
    cut_between_the_sites(4).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_cut_between_unequal_sites_stops_no_group_at_the_smaller_one() {
    cut_between_the_sites(7).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_new_keyspace_waits_for_a_majority_of_its_replicas() {
    let mut regions = start(4).await;
    regions.cut_off(&[2]);
    regions.kill(2).await;
    sleep(ms(12_000)).await;
    let admin = regions.observer.admin();
    admin.create_keyspace("four", surviving_sync()).await.unwrap();
    admin.create_keyspace("two", spec(Mode::Sync, 2, 2)).await.unwrap();
    assert_eq!([Regions::written_share(1, "four").await, Regions::written_share(1, "two").await], [0.0, 1.0]);

    regions.cut_off(&[]);
    regions.restart(2).await;
    let grown = KeyspaceSpec { replication_factor: Some(4), min_in_sync: Some(2), ..KeyspaceSpec::default() };
    regions.observer.admin().alter_keyspace("two", grown).await.unwrap();
    until_recovered(&regions).await;
    assert_eq!(Regions::written_share(1, "four").await, 1.0);
}

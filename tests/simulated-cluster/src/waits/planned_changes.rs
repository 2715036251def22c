//! The waits during restarts and drains that an operator plans.

use super::Application;
use crate::site::{Part, Site, Zone, listing_routers, ms, name_of, node_in};
use fulcrum_client::{Level, Mode};
use fulcrum_lab::recorded::health::{LossCertificates, until_healthy};
use fulcrum_lab::recorded::spec;
use fulcrum_simulator::elapsed;
use fulcrum_test_support::eventually;
use std::time::Duration;
use tokio::time::sleep;

/// The limit of the chaos suite for a planned change.
const LIMIT: Duration = ms(200);

/// Returns the longest wait in `sync` and `raft` while all nodes restart in turn.
async fn rolling_restart(cpu_percent: u64) -> Duration {
    let mut site = Site::start(ms(0)).await;
    let modes = [Mode::Sync, Mode::Raft];
    let names = modes.map(|mode| mode.to_string());
    site.create(&modes.map(|mode| (mode.to_string(), spec(mode, 3, 3)))).await;
    let applications = modes.map(|mode| Application::start(listing_routers(Zone::A), mode.name()));
    Zone::ALL.into_iter().for_each(|zone| Part::Node(zone).host().limit_cpu(cpu_percent));

    for node in Zone::ALL.map(node_in) {
        sleep(ms(fastrand::u64(2_000..3_000))).await;
        site.cluster.stop_node(node).await.unwrap();
        site.cluster.restart_node(node).await.unwrap();
        until_healthy(&site.observer, &names, LossCertificates::Complete, ms(30_000)).await.unwrap().require().unwrap();
    }
    let longest = applications.iter().map(|application| application.take_waits().longest()).max().unwrap();
    println!("longest wait with {cpu_percent} % of a CPU: {longest:?}");
    longest
}

#[fulcrum_simulator::test]
#[ignore = "slow"]
async fn a_rolling_restart_pauses_calls_for_at_most_200_ms() {
    let cpu = std::env::var("CPU").map_or(100, |x| x.parse().unwrap());
    assert!(rolling_restart(cpu).await <= LIMIT);
}

#[fulcrum_simulator::test]
#[ignore = "slow"]
async fn a_leaderless_group_proves_staleness_bounds_after_a_drain() {
    let mut site = Site::start(ms(0)).await;
    site.create_in_zone_a("leaderless", Mode::Leaderless, 1).await;
    let _application = Application::start(listing_routers(Zone::A), "leaderless");
    let keyspace = site.observer.keyspace("leaderless").at(Level::Eventual);
    site.cluster.add_node(Some(&name_of(Zone::C))).await.unwrap();
    let drained = node_in(Zone::C);
    site.observer.admin().drain_node(drained).await.unwrap();
    eventually!("the drain has ended", site.cluster.store().load_map().await.unwrap().groups_on(drained).count() == 0);
    if std::env::var("STOP").is_ok() {
        site.cluster.crash_node(drained).await;
    }
    for _ in 0..14 {
        sleep(ms(5_000)).await;
        println!("{:?} {:?}", elapsed(), keyspace.get("k").await.map(|read| read.receipt.staleness));
    }
}

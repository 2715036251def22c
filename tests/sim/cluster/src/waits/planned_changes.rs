//! The waits during restarts and drains that an operator plans.

use super::Application;
use crate::site::{Part, Site, Zone, listing_routers, ms, name_of, node_in};
use fulcrum_client::Mode;
use fulcrum_lab::checked_load::spec;
use fulcrum_sim_hosts::elapsed;
use fulcrum_test_support::eventually;
use std::time::Duration;
use tokio::time::sleep;

/// The limit of the chaos suite for a planned change.
const LIMIT: Duration = ms(200);

/// Returns the longest wait in `sync` and `raft` while all nodes restart in turn.
async fn rolling_restart(cpu_percent: u64) -> Duration {
    let mut site = Site::start(ms(0)).await;
    let modes = [Mode::Sync, Mode::Raft];
    site.create(&modes.map(|mode| (mode.to_string(), spec(mode, 3, 3)))).await;
    let applications = modes.map(|mode| Application::start(listing_routers(Zone::A), mode.name()));
    Zone::ALL.into_iter().for_each(|zone| Part::Node(zone).host().limit_cpu(cpu_percent));

    for node in Zone::ALL.map(node_in) {
        sleep(ms(fastrand::u64(2_000..3_000))).await;
        site.cluster.stop_node(node).await.unwrap();
        site.cluster.restart_node(node).await.unwrap();
        eventually!("all replicas are in sync", {
            let groups = site.observer.admin().status(None).await.unwrap().groups;
            groups.iter().all(|group| group.ready && group.in_sync.len() == 3)
        });
    }
    let longest = applications.iter().map(|application| application.take_waits().longest()).max().unwrap();
    println!("longest wait with {cpu_percent} % of a CPU: {longest:?}");
    longest
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_rolling_restart_pauses_calls_for_at_most_200_ms() {
    assert!(rolling_restart(100).await <= LIMIT);
}

/// This shows why chaos runs miss the limit on a saturated machine.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_rolling_restart_of_starved_nodes_pauses_calls_for_longer() {
    assert!((LIMIT..ms(1_300)).contains(&rolling_restart(2).await));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn leaderless_replicas_prove_staleness_bounds_soon_after_a_drain() {
    let mut site = Site::start(ms(30)).await;
    site.create_in_zone_a("k", Mode::Leaderless, 3).await;
    for key in 0..10 {
        site.observer.keyspace("k").put(key.to_string(), "v").await.unwrap();
    }
    let added = site.cluster.add_node(Some(&name_of(Zone::C))).await.unwrap();
    let admin = site.observer.admin();

    // The second drain moves the replicas back.
    for node in [node_in(Zone::C), added] {
        admin.drain_node(node).await.unwrap();
        eventually!("the drain has ended", site.cluster.store().load_map().await.unwrap().groups_on(node).count() == 0);
        admin.abort_drain(node).await.unwrap();

        let drained_at = elapsed();
        eventually!("every replica proves a bound", {
            let groups = admin.status(None).await.unwrap().groups;
            groups.iter().flat_map(|group| &group.replicas).all(|replica| replica.staleness_us.is_some())
        });
        assert!(elapsed() - drained_at < ms(10_000), "{:?} after the drain of {node}", elapsed() - drained_at);
    }
}

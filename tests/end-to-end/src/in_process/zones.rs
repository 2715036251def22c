//! Routers use the replicas of their zones, primaries return to their zone, and the metrics show what a frozen node
//! costs in each mode.

use crate::in_process::support::{TIMEOUT, connect, create, scrape, start};
use fulcrum_client::{Client, Config, Keyspace, KeyspaceSpec, Level, Session};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions, MetricsPorts, Topology, Zone};
use fulcrum_placement::PlacementTimeouts;
use fulcrum_test_support::eventually;
use fulcrum_types::{NodeId, Receipt};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const BOUNDED: Level = Level::Bounded(Duration::from_millis(500));

/// Returns the sum of the series of `metric` that have all of these labels.
pub(super) async fn sum(address: SocketAddr, metric: &str, labels: &[&str]) -> f64 {
    let text = scrape(address).await;
    let lines = text.lines().filter(|line| line.starts_with(metric) && labels.iter().all(|label| line.contains(label)));
    lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap()).sum()
}

pub(super) fn config_in(cluster: &LocalCluster, zone: Zone) -> Config {
    Config::new(cluster.router_address_in(zone).to_string()).deadline(TIMEOUT)
}

fn zone(receipt: &Receipt) -> &str {
    receipt.zone.as_deref().unwrap()
}

async fn zone_of_read(keyspace: &Keyspace, level: Level) -> String {
    zone(&keyspace.get("k").at(level).await.unwrap().receipt).to_owned()
}

pub(super) async fn start_in_regions() -> LocalCluster {
    let (topology, metrics) = (Some(Topology::ThreeRegions), MetricsPorts::Any);
    let options = LocalClusterOptions { topology, metrics, ..LocalClusterOptions::default() };
    let cluster = LocalCluster::start(options).await.unwrap();
    let hasty = PlacementTimeouts { failover_cooldown: Duration::from_millis(300), ..PlacementTimeouts::default() };
    cluster.store().set_placement_settings(&hasty).await.unwrap();
    cluster
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn weak_reads_stay_in_their_zone_and_primaries_return_to_theirs() {
    let mut cluster = start_in_regions().await;
    let far = Client::connect(config_in(&cluster, Zone::A)).await.unwrap();
    let spec = |zone: &str| KeyspaceSpec {
        mode: Some("raft".into()),
        groups: Some(1),
        primary_zone: Some(zone.into()),
        ..KeyspaceSpec::default()
    };
    let unknown = far.admin().create_keyspace("orders", spec("mars")).await.unwrap_err().to_string();
    assert!(unknown.contains("no node is in zone 'mars'") && unknown.contains("use one of a, b, c"), "{unknown}");
    far.admin().create_keyspace("orders", spec("b")).await.unwrap();
    let orders = far.keyspace("orders");
    let leads_in = async |wanted: &str| {
        eventually!(
            format!("the primary is in zone {wanted}"),
            zone(&orders.put("k", "v").await.unwrap().receipt) == wanted
        );
    };
    leads_in("b").await;
    let to_c = KeyspaceSpec { primary_zone: Some("c".into()), ..KeyspaceSpec::default() };
    far.admin().alter_keyspace("orders", to_c).await.unwrap();
    leads_in("c").await;

    // The far backup of an idle group must prove the bound with the heartbeats that the nodes share.
    let backup = cluster.node_metrics_address(NodeId(1)).unwrap();
    eventually!("an idle backup serves a bounded read", {
        sum(backup, "fulcrum_shard_node_quiescent_replicas", &[]).await > 0.0
            && zone_of_read(&orders, BOUNDED).await == "a"
    });
    assert_eq!(zone_of_read(&orders, Level::Bounded(Duration::from_millis(10))).await, "c");
    eventually!("two reads in a row stay in the zone", {
        [zone_of_read(&orders, Level::Eventual).await, zone_of_read(&orders, Level::Eventual).await] == ["a"; 2]
    });
    let session = orders.clone().in_session(&Session::new());
    eventually!("the near replica serves a session's own write", {
        session.put("k", "own").await.unwrap();
        zone_of_read(&session, Level::Session).await == "a"
    });
    let router = cluster.router_metrics_address().unwrap();
    let of = async |metric: &str, level: &str| sum(router, metric, &[&format!("level=\"{level}\"")]).await;
    let (all, left) = ("fulcrum_router_requests_total", "fulcrum_router_cross_zone_requests_total");
    assert!(of(left, "write").await >= 3.0);
    assert!(of(left, "eventual").await + 2.0 <= of(all, "eventual").await);

    let kept = orders.put("kept", "1").await.unwrap();
    assert!(cluster.crash_node(kept.receipt.replica).await);
    assert_ne!(zone(&orders.put("during", "2").await.unwrap().receipt), "c");
    eventually!("the status lists the group", {
        let placement = far.admin().status(None).await.unwrap().placement;
        placement.is_some_and(|placement| placement.outside_primary_zone == [kept.receipt.group.0])
    });
    cluster.restart_node(kept.receipt.replica).await.unwrap();
    leads_in("c").await;
    for key in ["kept", "during"] {
        assert!(orders.get(key).await.unwrap().value.is_some(), "{key} is lost");
    }
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
async fn a_leaderless_session_sees_its_writes_through_the_router_of_another_zone() {
    let cluster = start_in_regions().await;
    let spec = KeyspaceSpec {
        mode: Some("leaderless".into()),
        groups: Some(1),
        write_quorum: Some(1),
        read_quorum: Some(1),
        ..KeyspaceSpec::default()
    };
    connect(&cluster).await.admin().create_keyspace("carts", spec).await.unwrap();
    let session = Session::new();
    let carts_in =
        async |zone| Client::connect(config_in(&cluster, zone)).await.unwrap().keyspace("carts").in_session(&session);
    let (in_a, in_c) = (carts_in(Zone::A).await, carts_in(Zone::C).await);
    for (writer, reader, zones) in [(&in_a, &in_c, ["a", "c"]), (&in_c, &in_a, ["c", "a"])] {
        let number = AtomicU64::new(0);
        // A write needs 40 ms to the reader's replica, so the read arrives before it.
        eventually!("a read at the near replica has to fetch the session's write", {
            let key = format!("{}/{}", zones[0], number.fetch_add(1, Ordering::Relaxed));
            let written = writer.put(&key, "tea").await.unwrap().receipt;
            let got = reader.get(&key).await.unwrap();
            assert!(got.value.is_some(), "the session does not see {key}");
            [zone(&written), zone(&got.receipt)] == zones && got.receipt.rounds > 0
        });
    }
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_metrics_show_that_a_frozen_node_pauses_sync_longer_than_leaderless() {
    let cluster = start(3).await;
    let client = connect(&cluster).await;
    let router = cluster.router_metrics_address().unwrap();
    let of =
        async |metric: &str, mode: &str| sum(router, metric, &[&format!("mode=\"{mode}\""), "level=\"write\""]).await;
    create(&client, "sync", "sync", 1).await;
    create(&client, "leaderless", "leaderless", 1).await;
    let (sync, leaderless) = (client.keyspace("sync"), client.keyspace("leaderless"));
    // An earlier write would count the start of its group as a pause.
    eventually!("both groups serve", {
        let groups = client.admin().status(None).await.unwrap().groups;
        groups.len() == 2 && groups.iter().all(|group| group.ready && group.in_sync.len() == 3)
    });
    let frozen = leaderless.put("k", "0").await.unwrap().receipt.replica;
    cluster.network().set_paused(frozen, true);
    let writes = async |keyspace: &Keyspace| {
        for number in 0..5 {
            keyspace.put(format!("k{number}"), "1").await.unwrap();
        }
    };
    tokio::join!(writes(&sync), writes(&leaderless));

    let pause = "fulcrum_router_longest_pause_seconds";
    let pauses = (of(pause, "sync").await, of(pause, "leaderless").await);
    assert!(pauses.0 > 0.9 && pauses.1 < pauses.0, "{pauses:?}");
    assert_eq!(of("fulcrum_router_calls_total", "sync").await, 5.0);
    assert!(of("fulcrum_router_calls_slow_total", "sync").await >= 1.0);
    cluster.network().set_paused(frozen, false);
    cluster.stop().await;
}

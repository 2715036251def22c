//! Rebuild after the loss of a node, and drain of another node. Groups regain all their replicas, no data is lost, and
//! primaries are spread evenly. A new node receives its share.

use crate::in_process::support::{connect, create};
use fulcrum_client::{GroupStatus, Traffic};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_placement::{ClusterState, PlacementTimeouts, assess};
use fulcrum_shard_node::config::TimesConfig;
use fulcrum_test_support::eventually;
use fulcrum_types::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(60);
const KEYS: u32 = 400;

async fn start(nodes: u64, zones: u64, rebalance_after: Duration) -> LocalCluster {
    let times = TimesConfig { node_lease: Duration::from_millis(1500), ..TimesConfig::default() };
    let options = LocalClusterOptions { nodes, zones, times, ..LocalClusterOptions::default() };
    let cluster = LocalCluster::start(options).await.unwrap();
    let hasty = PlacementTimeouts {
        rebuild_after: Duration::from_secs(1),
        rebalance_interval: Duration::from_millis(200),
        failover_cooldown: Duration::from_secs(1),
        rebalance_after,
        ..PlacementTimeouts::default()
    };
    cluster.store().set_placement_settings(&hasty).await.unwrap();
    cluster
}

async fn cluster_state(cluster: &LocalCluster) -> ClusterState {
    cluster.store().placement_view().await.unwrap().cluster_state
}

/// Waits until the cluster state satisfies `wanted`. Returns that state.
async fn until(cluster: &LocalCluster, what: &str, wanted: impl Fn(&ClusterState) -> bool) -> ClusterState {
    eventually!(
        format!("the cluster is {what}: {:?}", cluster_state(cluster).await),
        Some(cluster_state(cluster).await).filter(&wanted)
    )
}

fn is_whole(cluster_state: &ClusterState) -> bool {
    let exact = cluster_state.groups.values().all(|g| {
        let c = &g.configuration;
        c.replicas.len() == g.wanted && c.in_sync.len() == g.wanted && g.placed.len() == g.wanted
    });
    exact && assess(cluster_state).under_replicated.is_empty()
}

fn primaries(cluster_state: &ClusterState) -> BTreeMap<NodeId, usize> {
    let alive = cluster_state.nodes.iter().filter(|(_, n)| n.alive && !n.draining);
    let led = |node: &NodeId| {
        let groups = cluster_state.groups.values();
        groups.filter(|g| g.configuration.primary == Some(*node)).count()
    };
    alive.map(|(node, _)| (*node, led(node))).collect()
}

fn are_even(cluster_state: &ClusterState) -> bool {
    let led = primaries(cluster_state);
    let (least, most) = (led.values().min().unwrap(), led.values().max().unwrap());
    most - least <= 1
}

fn holds(cluster_state: &ClusterState, node: NodeId) -> usize {
    cluster_state.groups.values().filter(|g| g.involves(node)).count()
}

fn key(i: u32) -> String {
    format!("key/{i}")
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_lost_node_is_replaced_without_data_loss() {
    lose_and_drain_nodes("sync").await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn lost_voters_are_replaced_without_data_loss() {
    lose_and_drain_nodes("raft").await;
}

async fn lose_and_drain_nodes(mode: &str) {
    let mut cluster = start(4, 3, Duration::ZERO).await;
    let client = connect(&cluster).await;
    create(&client, "users", mode, 8).await;
    let users = client.keyspace("users");
    for i in 0..KEYS {
        users.put(key(i), i.to_string()).await.unwrap();
    }
    let before = until(&cluster, "in sync", |c| is_whole(c) && are_even(c)).await;
    assert_eq!(assess(&before).narrow, [], "every group uses three zones");

    // n4 shares its zone with n1. Only n4 can take the replicas of n1 without putting two replicas in one zone.
    let victim = NodeId(1);
    assert!(cluster.crash_node(victim).await);
    let rebuilt = until(&cluster, "rebuilt", |c| is_whole(c) && holds(c, victim) == 0).await;
    assert_eq!(assess(&rebuilt).narrow, []);
    until(&cluster, "balanced", are_even).await;
    for i in 0..KEYS {
        let found = users.get(key(i)).await.unwrap().value.unwrap();
        assert_eq!(found.value, i.to_string());
    }

    // The node returns, learns that it is no longer a member, and receives no replicas.
    cluster.restart_node(victim).await.unwrap();
    until(&cluster, "back", |c| c.is_alive(victim)).await;
    eventually!("the node is back without replicas", {
        let status = client.admin().status(None).await.unwrap();
        status.nodes.iter().any(|node| node.id == victim.0 && node.reachable && node.replicas == 0)
    });
    tokio::time::sleep(Duration::from_secs(1)).await;
    let settled = cluster_state(&cluster).await;
    assert!(is_whole(&settled) && holds(&settled, victim) == 0, "{settled:#?}");

    // n2 is drained. n1 takes its replicas.
    cluster.store().set_drained(NodeId(2), true).await.unwrap();
    let drained = until(&cluster, "drained", |c| is_whole(c) && holds(c, NodeId(2)) == 0).await;
    assert!(holds(&drained, victim) > 0);
    users.put("after", "all").await.unwrap();
    for i in 0..KEYS {
        assert!(users.get(key(i)).await.unwrap().value.is_some(), "{}", key(i));
    }
    assert_eq!(cluster.stop().await, []);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_new_node_receives_its_share_in_every_mode() {
    const MODES: [&str; 4] = ["sync", "async", "raft", "paxos"];
    let mut cluster = start(3, 0, Duration::from_millis(500)).await;
    let client = connect(&cluster).await;
    for mode in MODES {
        create(&client, mode, mode, 1).await;
        for i in 0..20 {
            client.keyspace(mode).put(key(i), mode).await.unwrap();
        }
    }
    // Six nodes share 12 replicas.
    let mut added = Vec::new();
    for _ in 0..3 {
        added.push(cluster.add_node(None).await.unwrap());
    }
    let has_share = |c: &ClusterState| added.iter().all(|node| holds(c, *node) == 2);
    let leads = |c: &ClusterState| primaries(c).values().all(|led| *led <= 1);
    until(&cluster, "balanced", |c| is_whole(c) && has_share(c) && leads(c)).await;
    for (mode, i) in MODES.into_iter().flat_map(|mode| (0..20).map(move |i| (mode, i))) {
        let found = client.keyspace(mode).get(key(i)).await.unwrap().value.unwrap();
        assert_eq!(found.value, mode);
    }
    assert_eq!(cluster.stop().await, []);
}

#[fulcrum_sim_hosts::test]
async fn the_status_names_the_hottest_slots() {
    let cluster = LocalCluster::start(LocalClusterOptions::default()).await.unwrap();
    let client = connect(&cluster).await;
    create(&client, "users", "sync", 2).await;
    let map = cluster.store().load_map().await.unwrap();
    let slot = |key: &str| Some(map.keyspace_by_name("users").unwrap().slot_of(key.as_bytes()));
    let (users, began) = (client.keyspace("users"), Instant::now());
    loop {
        users.put("large", vec![0; 20_000]).await.unwrap();
        for _ in 0..20 {
            users.get("popular").await.unwrap();
        }
        let groups = client.admin().status(None).await.unwrap().groups;
        let traffic = Traffic::sum(&groups.iter().map(GroupStatus::traffic).collect::<Vec<_>>());
        let hottest = |measure| traffic.hottest_by(measure).map(|(slot, _)| slot);
        if (hottest(|rate| rate.requests), hottest(|rate| rate.bytes)) == (slot("popular"), slot("large")) {
            break;
        }
        assert!(began.elapsed() < TIMEOUT, "{traffic:?}");
    }
    assert_eq!(cluster.stop().await, []);
}

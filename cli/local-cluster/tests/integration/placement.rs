//! Rebuild after the loss of a node, and drain of another node. Groups regain all their replicas, no data is lost, and
//! primaries are spread evenly.

use fulcrum_client::{Client, Config, KeyspaceSpec};
use fulcrum_local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_placement::{ClusterState, PlacementTimeouts, assess};
use fulcrum_shard_node::config::TimesConfig;
use fulcrum_types::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(60);
const KEYS: u32 = 400;

async fn start() -> LocalCluster {
    let times = TimesConfig {
        node_lease: Duration::from_millis(1500),
        placement_check: Duration::from_millis(100),
        ..TimesConfig::default()
    };
    let options = LocalClusterOptions {
        nodes: 4,
        zones: 3,
        times,
        ..LocalClusterOptions::default()
    };
    let cluster = LocalCluster::start(options).await.unwrap();
    let hasty = PlacementTimeouts {
        rebuild_after: Duration::from_secs(1),
        rebalance_interval: Duration::from_millis(200),
        failover_cooldown: Duration::from_secs(1),
        ..PlacementTimeouts::default()
    };
    cluster.store().set_placement_settings(&hasty).await.unwrap();
    cluster
}

async fn client(cluster: &LocalCluster) -> Client {
    let config = Config::new(cluster.router_address().to_string()).deadline(Duration::from_secs(20));
    Client::connect(config).await.unwrap()
}

async fn cluster_state(cluster: &LocalCluster) -> ClusterState {
    cluster.store().placement_view().await.unwrap().cluster_state
}

/// Waits until the cluster state satisfies `wanted`. Returns that state.
async fn until(cluster: &LocalCluster, what: &str, wanted: impl Fn(&ClusterState) -> bool) -> ClusterState {
    let began = Instant::now();
    loop {
        let cluster_state = cluster_state(cluster).await;
        if wanted(&cluster_state) {
            return cluster_state;
        }
        assert!(
            began.elapsed() < TIMEOUT,
            "the cluster is not {what} in time: {cluster_state:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_node_is_replaced_without_data_loss() {
    lose_and_drain_nodes("sync").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_voters_are_replaced_without_data_loss() {
    lose_and_drain_nodes("raft").await;
}

async fn lose_and_drain_nodes(mode: &str) {
    let mut cluster = start().await;
    let client = client(&cluster).await;
    let spec = KeyspaceSpec {
        mode: Some(mode.to_owned()),
        groups: Some(8),
        ..KeyspaceSpec::default()
    };
    client.admin().create_keyspace("users", spec).await.unwrap();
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
    let began = Instant::now();
    loop {
        let status = client.admin().status(None).await.unwrap();
        let back = status.nodes.iter().find(|n| n.id == victim).unwrap();
        if back.unreachable.is_none() && back.replicas == 0 {
            break;
        }
        assert!(began.elapsed() < TIMEOUT, "{back:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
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

//! Start, node crash, restart, hand-over and shutdown of a cluster.

use crate::in_process::support::{config, connect, create, start};
use fulcrum_client::{Client, KeyspaceSpec};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions, MetricsPorts};
use fulcrum_metadata::error::StartError;
use fulcrum_test_support::eventually;
use fulcrum_types::NodeId;
use std::path::Path;
use std::time::Duration;

fn options(nodes: u64, data_dir: &Path) -> LocalClusterOptions {
    LocalClusterOptions {
        nodes,
        data_dir: Some(data_dir.to_owned()),
        metrics: MetricsPorts::Any,
        ..LocalClusterOptions::default()
    }
}

async fn connect_patiently(cluster: &LocalCluster) -> Client {
    let patience = Duration::from_secs(600);
    Client::connect(config(cluster).deadline(patience).connect_timeout(patience)).await.unwrap()
}

/// This test runs on real sockets and disks. No step has a limit that a busy machine could reach.
#[tokio::test]
async fn data_survives_a_node_crash_and_a_cluster_restart() {
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = LocalCluster::start(options(3, folder.path())).await.unwrap();
    let client_one = connect_patiently(&cluster).await;
    create(&client_one, "users", "sync", 2).await;
    let users = client_one.keyspace("users");
    users.put("before", "1").await.unwrap();

    let victim = eventually!("all replicas are in sync", {
        let groups = client_one.admin().status(None).await.unwrap().groups;
        groups[0].primary.filter(|_| groups.iter().all(|group| group.in_sync.len() == 3)).map(NodeId)
    });
    assert!(cluster.crash_node(victim).await);
    assert!(!cluster.crash_node(victim).await, "the node is already down");
    assert!(cluster.node_address(victim).is_none());
    users.put("meanwhile", "2").await.unwrap();
    cluster.restart_node(victim).await.unwrap();
    assert!(cluster.node_metrics_address(victim).is_some());
    assert!(cluster.restart_node(NodeId(9)).await.is_err(), "there is no such node");

    let second = LocalCluster::start(options(3, folder.path())).await;
    assert!(matches!(second.err(), Some(StartError::DirectoryLocked { .. })));
    assert_eq!(cluster.stop().await, []);

    let fewer = LocalCluster::start(options(2, folder.path())).await;
    let why = fewer.err().unwrap().to_string();
    assert!(why.contains("contains a cluster of 3 nodes"), "{why}");

    let cluster = LocalCluster::start(options(3, folder.path())).await.unwrap();
    let users = connect_patiently(&cluster).await.keyspace("users");
    for (key, value) in [("before", "1"), ("meanwhile", "2")] {
        assert_eq!(users.get(key).await.unwrap().value.unwrap().value, value);
    }
    assert_eq!(cluster.stop().await, []);
}

#[fulcrum_sim_hosts::test]
async fn a_temporary_cluster_deletes_its_directory() {
    let cluster =
        LocalCluster::start(LocalClusterOptions { nodes: 1, ..LocalClusterOptions::default() }).await.unwrap();
    let data = cluster.data_dir().to_owned();
    assert!(data.exists());
    cluster.stop().await;
    assert!(!data.exists());
    let none = LocalClusterOptions { nodes: 0, ..LocalClusterOptions::default() };
    assert!(LocalCluster::start(none).await.is_err());
}

/// `promote` must return only after the new primary has taken over. The response names the new primary, and every node
/// must report the same primary.
#[fulcrum_sim_hosts::test]
async fn a_promotion_returns_after_the_new_primary_has_taken_over() {
    let cluster = start(3).await;
    let client = connect(&cluster).await;
    let spec = KeyspaceSpec { groups: Some(1), ..KeyspaceSpec::default() };
    let keyspace = client.admin().create_keyspace("users", spec).await.unwrap();
    let group = keyspace.groups[0];
    let users = client.keyspace("users");
    eventually!("all replicas are in sync", client.admin().status(None).await.unwrap().groups[0].in_sync.len() == 3);
    let mut led = None;
    for round in 0..4 {
        users.put("k", round.to_string()).await.unwrap();
        let before = client.admin().status(None).await.unwrap().groups[0].clone();
        let now = client.admin().promote(group, None).await.unwrap();
        assert_ne!(Some(now.node), before.primary);
        assert!(now.epoch > before.epoch);
        let after = client.admin().status(None).await.unwrap().groups[0].clone();
        assert_eq!((after.primary, after.epoch), (Some(now.node), now.epoch));
        assert!(after.ready, "the new primary serves requests");
        led = Some(now);
    }
    let same = client.admin().promote(group, led.map(|led| NodeId(led.node))).await.unwrap();
    assert_eq!(Some(same), led, "the node is already the primary");
    assert_eq!(cluster.stop().await, []);
}

/// A planned hand-over loses no entries and opens no loss certificate. The failover report must stay empty, even after
/// the old primary has recorded that it lost nothing.
#[fulcrum_sim_hosts::test]
async fn a_planned_hand_over_reports_no_losses() {
    let cluster = start(3).await;
    let client = connect(&cluster).await;
    let spec = KeyspaceSpec { mode: Some("async".to_owned()), groups: Some(1), ..KeyspaceSpec::default() };
    let admin = client.admin();
    let group = admin.create_keyspace("events", spec).await.unwrap().groups[0];
    client.keyspace("events").put("k", "1").await.unwrap();
    eventually!("all replicas are in sync", admin.status(None).await.unwrap().groups[0].in_sync.len() == 3);
    admin.promote(group, None).await.unwrap();
    client.keyspace("events").put("k", "2").await.unwrap();
    // As soon as the old primary learns of the new epoch, it records that it lost nothing. Poll for a second to check
    // that the report never shows a loss certificate.
    for _ in 0..20 {
        let report = admin.failover_report(None, true).await.unwrap();
        assert_eq!(report.certificates, []);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(cluster.stop().await, []);
}

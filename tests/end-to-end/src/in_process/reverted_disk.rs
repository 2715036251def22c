//! Nodes that start on older copies of their data directories, such as restored volume snapshots or reverted virtual
//! machines.

use crate::in_process::support::connect;
use fulcrum_client::{Client, Keyspace, KeyspaceSpec};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_sim_hosts::copy_disk;
use fulcrum_test_support::eventually;
use fulcrum_types::NodeId;
use std::path::{Path, PathBuf};

const NODES: u64 = 3;
const KEYS: usize = 20;

async fn start(data: &Path) -> LocalCluster {
    let options =
        LocalClusterOptions { nodes: NODES, data_dir: Some(data.to_owned()), ..LocalClusterOptions::default() };
    LocalCluster::start(options).await.unwrap()
}

async fn create(cluster: &LocalCluster) {
    let spec = KeyspaceSpec { groups: Some(1), ..KeyspaceSpec::default() };
    let admin = connect(cluster).await.admin();
    admin.create_keyspace("users", spec).await.unwrap();
}

/// Writes keys `from..from + KEYS`.
async fn write(keyspace: &Keyspace, from: usize) {
    for number in from..from + KEYS {
        keyspace.put(format!("k{number}"), "1").await.unwrap();
    }
}

/// Returns how many of the keys `0..all` exist.
async fn count(keyspace: &Keyspace, all: usize) -> usize {
    let mut found = 0;
    for number in 0..all {
        let answer = keyspace.get(format!("k{number}")).await.unwrap();
        found += usize::from(answer.value.is_some());
    }
    found
}

fn node_dir(data: &Path, node: u64) -> PathBuf {
    data.join(format!("node-{node}"))
}

/// Replaces a node's directory with its copy.
fn revert(data: &Path, copies: &Path, node: u64) {
    copy_disk(&node_dir(copies, node), &node_dir(data, node));
}

async fn until_in_sync(client: &Client) {
    eventually!("all replicas are in sync", client.admin().status(None).await.unwrap().groups[0].in_sync.len() >= 3);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn one_older_copy_causes_no_loss_when_all_nodes_restart() {
    let (data, copies) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (data, copies) = (data.path(), copies.path());
    let mut cluster = start(data).await;
    create(&cluster).await;
    let mut written = 0;
    for node in 1..=NODES {
        write(&connect(&cluster).await.keyspace("users"), written).await;
        cluster.stop().await;
        copy_disk(&node_dir(data, node), &node_dir(copies, node));
        cluster = start(data).await;
        write(&connect(&cluster).await.keyspace("users"), written + KEYS).await;
        written += 2 * KEYS;
        cluster.stop().await;
        revert(data, copies, node);
        cluster = start(data).await;
        let client = connect(&cluster).await;
        until_in_sync(&client).await;
        assert_eq!(count(&client.keyspace("users"), written).await, written, "n{node}");
    }
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
async fn an_older_copy_of_a_backup_does_not_become_primary() {
    let (data, copies) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (data, copies) = (data.path(), copies.path());
    let mut cluster = start(data).await;
    create(&cluster).await;
    let client = connect(&cluster).await;
    let users = client.keyspace("users");
    write(&users, 0).await;
    until_in_sync(&client).await;
    let primary = client.admin().status(None).await.unwrap().groups[0].primary.map(NodeId).unwrap();
    // Pick the backup that would take over first in a failover.
    let backup = (1..=NODES).map(NodeId).find(|node| *node != primary).unwrap();
    cluster.crash_node(backup).await;
    copy_disk(&node_dir(data, backup.0), &node_dir(copies, backup.0));
    cluster.restart_node(backup).await.unwrap();
    write(&users, KEYS).await;
    until_in_sync(&client).await;

    cluster.crash_node(backup).await;
    revert(data, copies, backup.0);
    cluster.restart_node(backup).await.unwrap();
    cluster.crash_node(primary).await;
    assert_eq!(count(&users, 2 * KEYS).await, 2 * KEYS);
    cluster.restart_node(primary).await.unwrap();
    until_in_sync(&client).await;
    assert_eq!(count(&users, 2 * KEYS).await, 2 * KEYS);
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn if_all_disks_are_older_copies_the_group_serves_them_and_reports_a_loss() {
    let (data, copies) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (data, copies) = (data.path(), copies.path());
    let cluster = start(data).await;
    create(&cluster).await;
    write(&connect(&cluster).await.keyspace("users"), 0).await;
    cluster.stop().await;
    (1..=NODES).for_each(|node| copy_disk(&node_dir(data, node), &node_dir(copies, node)));
    let cluster = start(data).await;
    write(&connect(&cluster).await.keyspace("users"), KEYS).await;
    cluster.stop().await;
    (1..=NODES).for_each(|node| revert(data, copies, node));

    let cluster = start(data).await;
    let client = connect(&cluster).await;
    let users = client.keyspace("users");
    assert_eq!(count(&users, 2 * KEYS).await, KEYS);
    let report = client.admin().failover_report(None, false).await.unwrap();
    assert!(report.certificates.iter().any(|loss| !loss.extent_known), "{report:?}");
    until_in_sync(&client).await;
    write(&users, KEYS).await;
    cluster.stop().await;
}

//! End-to-end tests of shard-nodes in one process, with real sockets and disks.

use crate::support::{Cluster, get, put};
use fulcrum_api::wire::v1;
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_test_support::eventually;
use fulcrum_types::Mode;
use std::time::Duration;
use tokio::time::Instant;

fn sync() -> KeyspaceOptions {
    KeyspaceOptions::of(Mode::Sync, 3)
}

fn value(answer: &v1::GetResponse) -> Option<&[u8]> {
    answer.value.as_ref().map(|value| &*value.value)
}

#[fulcrum_sim_hosts::test]
async fn a_write_is_replicated_and_its_receipts_prove_it() {
    let cluster = Cluster::start(3).await;
    cluster.create("users", sync()).await;
    cluster.all_in_sync().await;
    let primary = cluster.write("users", "k", "v").await;
    let answer = cluster.kv(primary).await.put(put("users", "k", "w")).await.unwrap().into_inner();
    let receipt = answer.receipt.unwrap();
    assert!(receipt.durable, "{receipt:?}");
    assert_eq!((receipt.replica, receipt.acknowledged_by), (primary, vec![1, 2, 3]));

    let (node, answer) = cluster.read("users", "k").await;
    assert_eq!((node, value(&answer)), (primary, Some(&b"w"[..])));
    let receipt = answer.receipt.unwrap();
    assert_eq!(receipt.basis(), v1::StalenessBasis::Lease);
    let missing = cluster.kv(primary).await.get(get("users", "none")).await.unwrap().into_inner();
    assert_eq!(value(&missing), None);
}

/// A grace period that is much longer than any delay of a slow machine.
const LONG_GRACE: Duration = Duration::from_secs(10);

fn with_long_grace() -> KeyspaceOptions {
    let mut options = sync();
    options.timing.grace = LONG_GRACE;
    options
}

#[fulcrum_sim_hosts::test]
async fn a_crashed_primary_is_replaced_and_can_return() {
    let mut cluster = Cluster::start(3).await;
    cluster.create("users", with_long_grace()).await;
    cluster.all_in_sync().await;
    let mut primary = 0;
    for i in 0..50 {
        primary = cluster.write("users", &format!("k{i}"), &format!("v{i}")).await;
    }
    let crashed = Instant::now();
    cluster.nodes.remove(&primary).unwrap().crash().await;
    let successor = cluster.write("users", "after", "crash").await;
    let took = crashed.elapsed();
    assert_ne!(successor, primary);
    assert!(took < LONG_GRACE / 2, "the failover waited for the grace period: {took:?}");
    for i in 0..50 {
        let (_, answer) = cluster.read("users", &format!("k{i}")).await;
        assert_eq!(value(&answer), Some(format!("v{i}").as_bytes()));
    }
    cluster.start_node(primary).await;
    cluster.all_in_sync().await;
    let (_, answer) = cluster.read("users", "after").await;
    assert_eq!(value(&answer), Some(&b"crash"[..]));
}

#[fulcrum_sim_hosts::test]
async fn a_shutdown_transfers_the_primary_role_first() {
    let mut cluster = Cluster::start(3).await;
    cluster.create("users", with_long_grace()).await;
    cluster.all_in_sync().await;
    let primary = cluster.write("users", "k", "v").await;
    let asked = Instant::now();
    cluster.nodes.remove(&primary).unwrap().shutdown().await.unwrap();
    let successor = cluster.write("users", "k", "w").await;
    assert_ne!(successor, primary);
    assert!(asked.elapsed() < LONG_GRACE / 2, "the transfer waited for the grace period: {:?}", asked.elapsed());
    let left = cluster.store.live_nodes().await.unwrap();
    assert!(!left.contains(&fulcrum_types::NodeId(primary)), "{left:?}");
}

#[fulcrum_sim_hosts::test]
async fn a_partitioned_backup_leaves_the_in_sync_set_and_returns() {
    let cluster = Cluster::start(3).await;
    cluster.create("users", sync()).await;
    cluster.all_in_sync().await;
    let primary = cluster.write("users", "k", "old").await;
    let backup = primary % 3 + 1;
    cluster.network.partition_between(primary.into(), backup.into());
    let acknowledged_by = eventually!("a write succeeds without the backup", {
        let written = cluster.kv(primary).await.put(put("users", "k", "new")).await.ok()?;
        Some(written.into_inner().receipt?.acknowledged_by)
    });
    assert!(!acknowledged_by.contains(&backup) && acknowledged_by.len() == 2, "{acknowledged_by:?}");
    cluster.network.heal();
    cluster.all_in_sync().await;
    let (_, answer) = cluster.read("users", "k").await;
    assert_eq!(value(&answer), Some(&b"new"[..]));
}

#[fulcrum_sim_hosts::test]
async fn acknowledged_writes_survive_a_crash_and_a_shutdown_of_all_nodes() {
    let mut cluster = Cluster::start(3).await;
    cluster.create("users", sync()).await;
    cluster.all_in_sync().await;
    cluster.write("users", "k", "v").await;
    for node in std::mem::take(&mut cluster.nodes).into_values() {
        node.crash().await;
    }
    for node in 1..=3 {
        cluster.start_node(node).await;
    }
    let (_, answer) = cluster.read("users", "k").await;
    assert_eq!(value(&answer), Some(&b"v"[..]));
    cluster.write("users", "k", "w").await;
    for node in std::mem::take(&mut cluster.nodes).into_values() {
        node.shutdown().await.unwrap();
    }
    for node in 1..=3 {
        cluster.start_node(node).await;
    }
    let (_, answer) = cluster.read("users", "k").await;
    assert_eq!(value(&answer), Some(&b"w"[..]));
    cluster.all_in_sync().await;
}

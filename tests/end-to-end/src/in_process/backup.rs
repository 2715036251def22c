//! Consistent cuts of a real cluster. A cut stays readable after a node crash, and it is deleted after use.

use crate::in_process::support::{TIMEOUT, connect, create};
use bytes::Bytes;
use fulcrum_client::{Client, Cut, KeyspaceSpec, RequestError};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_types::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

const KEYS: u32 = 200;

async fn write_all(client: &Client, value: &'static str) {
    let orders = client.keyspace("orders");
    for number in 0..KEYS {
        orders.put(format!("order {number:04}"), value).await.unwrap();
    }
}

async fn read_all(cut: &Cut) -> Result<BTreeMap<Bytes, Bytes>, fulcrum_client::Error> {
    let mut found = BTreeMap::new();
    for group in &cut.groups {
        let mut pages = cut.pages(group.group, Bytes::new());
        while let Some(rows) = pages.next().await? {
            found.extend(rows.into_iter().map(|row| (row.key, row.value.value)));
        }
    }
    Ok(found)
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_cut_survives_a_node_crash_and_is_deleted_at_its_end() {
    let mut cluster = LocalCluster::start(LocalClusterOptions::default()).await.unwrap();
    let client = connect(&cluster).await;
    let missing = client.cut(&["orders".to_owned()]).await.map(drop);
    let unknown = missing.unwrap_err();
    assert!(matches!(unknown.request_error(), Some(RequestError::UnknownKeyspace { .. })), "{unknown}");
    create(&client, "orders", "sync", 4).await;
    write_all(&client, "before").await;
    let cut = client.cut(&[]).await.unwrap();
    assert_eq!((cut.keyspaces.len(), cut.groups.len()), (1, 4));
    write_all(&client, "after").await;

    assert!(cluster.crash_node(NodeId(1)).await);
    cut.keep().await.unwrap();
    let found = read_all(&cut).await.unwrap();
    assert_eq!(found.len(), KEYS as usize);
    assert!(found.values().all(|value| value == "before"), "{found:?}");

    cut.end().await.unwrap();
    let until = Instant::now() + TIMEOUT;
    loop {
        match read_all(&cut).await {
            Err(error) if matches!(error.request_error(), Some(RequestError::SnapshotLost { .. })) => break,
            other => assert!(Instant::now() < until, "the cut still exists: {:?}", other.map(|found| found.len())),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
async fn the_client_does_not_retry_a_failed_cut() {
    let mut cluster = LocalCluster::start(LocalClusterOptions::default()).await.unwrap();
    let client = connect(&cluster).await;
    let spec = KeyspaceSpec { groups: Some(8), replication_factor: Some(1), ..KeyspaceSpec::default() };
    client.admin().create_keyspace("orders", spec).await.unwrap();
    write_all(&client, "before").await;
    // After this crash, some groups have no primary and cannot elect a new one.
    assert!(cluster.crash_node(NodeId(1)).await);
    let asked = Instant::now();
    let refused = client.cut(&[]).await.map(drop).unwrap_err();
    assert!(matches!(refused.request_error(), Some(RequestError::Unreachable { .. })), "{refused}");
    assert!(asked.elapsed() < TIMEOUT / 2, "it took {:?}", asked.elapsed());
    cluster.stop().await;
}

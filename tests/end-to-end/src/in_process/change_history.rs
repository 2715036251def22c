//! Watches that resume from old changes.

use crate::in_process::support::connect;
use fulcrum_client::{ChangeKind, KeyspaceSpec, NodeId, WatchEvent};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_shard_node::config::TimesConfig;
use fulcrum_test_support::eventually;
use fulcrum_types::RequestError;
use futures::TryStreamExt;
use std::time::Duration;

const KEYS: u8 = 8;
/// Each round exceeds the log that replication keeps.
const WRITES_PER_ROUND: u8 = 112;

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_history_survives_a_split_new_nodes_and_restarts() {
    let times = TimesConfig { node_lease: Duration::from_secs(2), ..TimesConfig::default() };
    let mut cluster = LocalCluster::start(LocalClusterOptions { times, ..Default::default() }).await.unwrap();
    let client = connect(&cluster).await;
    let admin = client.admin();
    let spec = KeyspaceSpec { groups: Some(1), history_bytes: Some(1 << 30), ..KeyspaceSpec::default() };
    admin.create_keyspace("feed", spec).await.unwrap();
    let feed = client.keyspace("feed");
    let mut first_watch = feed.watch().events();
    first_watch.try_next().await.unwrap();
    let token = first_watch.token().unwrap();
    drop(first_watch);

    for number in 0..2 * WRITES_PER_ROUND {
        if number == WRITES_PER_ROUND {
            admin.scale_keyspace("feed", 2).await.unwrap();
            eventually!("the group has split", admin.show_keyspace("feed").await.unwrap().options.groups == 2);
        }
        feed.put((number % KEYS).to_string(), vec![number; 100_000]).await.unwrap();
    }

    let mut new_nodes = Vec::new();
    for old in (1..=3).map(NodeId) {
        new_nodes.push(cluster.add_node(None).await.unwrap());
        cluster.store().set_drained(old, true).await.unwrap();
        eventually!(format!("{old} is drained"), {
            let groups = cluster.store().placement_view().await.unwrap().cluster_state.groups;
            groups.values().all(|group| !group.involves(old))
        });
        assert!(cluster.crash_node(old).await);
    }
    for node in new_nodes {
        assert!(cluster.crash_node(node).await);
        cluster.restart_node(node).await.unwrap();
    }

    let mut events = feed.watch().from(token).events();
    let mut next_by_key = Vec::from_iter(0..KEYS);
    while next_by_key.iter().any(|next| *next < 2 * WRITES_PER_ROUND) {
        let event = tokio::time::timeout(Duration::from_secs(60), events.try_next()).await.unwrap();
        let WatchEvent::Change { change, .. } = event.unwrap().unwrap() else { continue };
        let ChangeKind::Put(put) = change.kind else { panic!("{change:?}") };
        let next = &mut next_by_key[usize::from(put.value[0] % KEYS)];
        assert_eq!(put.value[0], *next);
        *next += KEYS;
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_watch_waits_for_an_unavailable_replica_before_it_fails_as_compacted() {
    let mut cluster = LocalCluster::start(LocalClusterOptions::default()).await.unwrap();
    let client = connect(&cluster).await;
    let spec = KeyspaceSpec { groups: Some(1), history_bytes: Some(1), ..KeyspaceSpec::default() };
    client.admin().create_keyspace("feed", spec).await.unwrap();
    let feed = client.keyspace("feed");
    let mut first_watch = feed.watch().events();
    first_watch.try_next().await.unwrap();
    let token = first_watch.token().unwrap();
    drop(first_watch);

    for number in 0..2 * WRITES_PER_ROUND {
        feed.put("k", vec![number; 100_000]).await.unwrap();
    }
    // A watch protects the last 30 s, so a wait that polls with watches would keep the changes.
    tokio::time::sleep(Duration::from_secs(40)).await;

    assert!(cluster.crash_node(NodeId(3)).await);
    let began = tokio::time::Instant::now();
    let events = feed.watch().from(token).events().try_for_each(async |_| Ok(()));
    let error = tokio::time::timeout(Duration::from_secs(60), events).await.expect("the watch fails").unwrap_err();
    assert!(matches!(error.request_error(), Some(RequestError::Compacted { .. })), "{error}");
    assert!(began.elapsed() >= Duration::from_secs(20), "{:?}", began.elapsed());
}

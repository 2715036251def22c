//! Tests of the change of the cluster version, and of processes that do not support it.

use super::cluster::{cluster, memory};
use super::*;
use crate::format::encode;
use fulcrum_cluster::map::NodeInfo;
use fulcrum_types::{ClusterVersion, NodeId, Release};

const TTL: Duration = Duration::from_secs(10);

/// A release that supports this many versions beyond those of the current release.
fn later(versions: u32) -> Release {
    let current = Release::current();
    Release::new("9.0.0", current.oldest, ClusterVersion(current.newest.0 + versions))
}

/// Stores the registration that a node with another release would make.
async fn upgrade(store: &ClusterStore, node: u64, release: Release) {
    let key = store.node_key(NodeId(node));
    let value = encode(&key, &Process { name: NodeId(node).to_string(), release }).unwrap();
    store.metadata.txn(Vec::new(), vec![Op::put(key, value)]).await.unwrap();
}

async fn refusal(store: &ClusterStore) -> String {
    store.finalize_upgrade_as(later(2)).await.unwrap_err().to_string()
}

#[tokio::test]
async fn an_upgrade_is_finalized_only_if_all_nodes_run_and_all_processes_support_it() {
    let store = cluster(memory().0, 2).await;
    let before = store.load_map().await.unwrap();
    assert_eq!(store.finalize_upgrade().await.unwrap(), (before.cluster_version, before.clone()));

    upgrade(&store, 1, later(2)).await;
    assert!(refusal(&store).await.contains("n2 runs release"));
    upgrade(&store, 2, later(1)).await;
    let error = store.finalize_upgrade().await.unwrap_err().to_string();
    assert!(error.contains("the router of this request runs release"), "{error}");

    let router = store.register_process("router a:1", TTL).await.unwrap();
    assert!(refusal(&store).await.contains("router a:1 runs release"));
    store.leave_node(router).await.unwrap();

    let joined = store.register_node(NodeId(3), NodeInfo::new("a:3"), TTL).await.unwrap();
    assert!(refusal(&store).await.contains("n3 runs release"));
    store.leave_node(joined).await.unwrap();
    assert!(refusal(&store).await.contains("n3 is not running"));
    store.remove_node(NodeId(3)).await.unwrap();

    let (previous, map) = store.finalize_upgrade_as(later(2)).await.unwrap();
    assert_eq!((previous, map.cluster_version), (before.cluster_version, later(1).newest));
}

#[tokio::test]
async fn no_process_gets_a_map_whose_version_it_does_not_support() {
    let store = cluster(memory().0, 0).await;
    let mut events = store.watch();
    assert!(matches!(events.next().await, Some(ClusterEvent::Map(_))));
    // A later version may change everything else in the head.
    let (key, version) = (store.map_keys.head(), later(1).newest);
    let head = format!(r#"{{"format":99,"value":{{"regions":[],"cluster_version":{version}}}}}"#);
    store.metadata.txn(Vec::new(), vec![Op::put(key, head)]).await.unwrap();

    let error = Release::current().check(version).unwrap_err();
    assert_eq!(events.next().await, Some(ClusterEvent::Unsupported(error.clone())));
    let opened = ClusterStore::open(store.metadata.clone(), cluster_id()).await;
    assert_eq!(opened.err(), Some(error.clone().into()));
    let joined = store.register_node(NodeId(1), NodeInfo::new("a:1"), TTL).await;
    assert_eq!(joined, Err(error.into()));
}

//! Tests of [`ClusterStore`] over etcd. The services use this combination.

use super::{compact, store_in};
use crate::conformance::{next, taken_over};
use crate::{CasResult, ClusterEvent, ClusterStore, Metadata};
use fulcrum_cluster::{ClusterId, KeyspaceOptions, NodeInfo};
use fulcrum_test_support::etcd::Etcd;
use fulcrum_types::{GroupConfiguration, GroupId, Mode, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const TTL: Duration = Duration::from_secs(30);

async fn cluster(metadata: impl Metadata) -> ClusterStore {
    let id = ClusterId::new("test").unwrap();
    let store = ClusterStore::open(Arc::new(metadata), id).await.unwrap();
    for node in 1..=3 {
        let info = NodeInfo {
            address: format!("127.0.0.1:{}", 7000 + node),
            zone: Some(format!("zone-{node}")),
            machine: None,
        };
        store.register_node(NodeId(node), info, TTL).await.unwrap();
    }
    store
}

async fn swap(store: &ClusterStore, by: u64) -> GroupConfiguration {
    let current = store.configuration(GroupId(1)).await.unwrap().unwrap();
    let swapped = store.compare_and_swap(GroupId(1), current.version, taken_over(by, &current));
    match swapped.await.unwrap() {
        CasResult::Won(won) => won,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn keyspaces_configurations_and_leases_are_stored_in_etcd() {
    let etcd = Etcd::start();
    let store = cluster(store_in(&etcd)).await;
    let largest =
        KeyspaceOptions { groups: fulcrum_cluster::keyspace::MAX_GROUPS, ..KeyspaceOptions::of(Mode::Sync, 3) };
    let (id, map) = store.create_keyspace("large", largest).await.unwrap();
    assert_eq!(store.load_map().await.unwrap(), map);
    assert_eq!(map.groups_of(id).count(), store.configurations().await.unwrap().len());
    let first = store.configuration(GroupId(1)).await.unwrap().unwrap();
    let won = swap(&store, 1).await;
    let late = store.compare_and_swap(GroupId(1), first.version, taken_over(2, &first)).await;
    assert_eq!(late, Ok(CasResult::Lost(won)));
    assert_eq!(store.live_nodes().await.unwrap(), BTreeSet::from([1, 2, 3].map(NodeId)));
    store.drop_keyspace("large").await.unwrap();
    let dropped = store.compare_and_swap(GroupId(1), first.version, taken_over(2, &first)).await;
    assert_eq!(dropped, Ok(CasResult::Dropped));
}

/// The watch of `ClusterStore` must keep working after an etcd outage, even if etcd compacts changes that the watch has
/// not received yet.
#[tokio::test]
#[ignore = "needs etcd"]
async fn a_watch_continues_after_an_outage_and_a_compaction() {
    let mut etcd = Etcd::start();
    let store = cluster(store_in(&etcd)).await;
    let one = KeyspaceOptions { groups: 1, ..KeyspaceOptions::of(Mode::Sync, 3) };
    let (_, map) = store.create_keyspace("a", one).await.unwrap();
    let mut events = store.watch();
    assert_eq!(next(&mut events).await, ClusterEvent::Map(map));
    assert!(matches!(next(&mut events).await, ClusterEvent::Configuration(GroupId(1), _)));
    let won = swap(&store, 1).await;
    assert_eq!(next(&mut events).await, ClusterEvent::Configuration(GroupId(1), won));

    etcd.stop();
    etcd.start_again();
    // Another client changes the configuration twice, and then etcd's history is compacted. The watch may reconnect
    // before or after the compaction. In both cases, it must deliver the latest configuration.
    let others = ClusterStore::open(Arc::new(store_in(&etcd)), store.cluster_id().clone()).await.unwrap();
    swap(&others, 2).await;
    let won = swap(&others, 3).await;
    compact(&etcd, crate::Revision(won.version.0)).await;
    loop {
        let ClusterEvent::Configuration(group, reported) = next(&mut events).await else {
            panic!("the watch repeated the cluster map")
        };
        assert_eq!(group, GroupId(1));
        if reported == won {
            break;
        }
    }
    let won = swap(&others, 1).await;
    assert_eq!(next(&mut events).await, ClusterEvent::Configuration(GroupId(1), won));
}

//! Tests of the stored cluster map: capacity and unreadable parts.

use super::cluster::{cluster, memory, small};
use super::*;
use crate::stored_map::{put_head, put_part};
use fulcrum_cluster::SlotTable;
use fulcrum_cluster::keyspace::{Keyspace, KeyspaceOptions, MAX_INITIAL_GROUPS};
use fulcrum_cluster::limits::{MAX_CLUSTER_GROUPS, MAX_KEYSPACES, MAX_NODES};
use fulcrum_cluster::map::{ClusterMap, NodeInfo, ShardGroup};
use fulcrum_types::{GroupId, KeyspaceId, NodeId};

const HEAD: &str = "/fulcrum/test/map";

fn part(keyspace: u64) -> String {
    format!("{HEAD}/keyspaces/{keyspace}")
}

/// Fills the map with keyspaces that have `each` groups apiece. This is faster than creating them one by one.
async fn fill(metadata: &EmbeddedMetadata, store: &ClusterStore, keyspaces: u64, each: u32) {
    let mut map = ClusterMap::clone(&store.load_map().await.unwrap());
    let options = KeyspaceOptions { groups: each, ..small() };
    for i in 0..keyspaces {
        let (id, first) = (KeyspaceId(i + 1), i * u64::from(each) + 1);
        let groups: Vec<GroupId> = (first..first + u64::from(each)).map(GroupId).collect();
        let slots = groups.iter().copied().cycle().take(1024).collect();
        let group = ShardGroup { keyspace: id, replicas: vec![NodeId(1), NodeId(2), NodeId(3)] };
        let keyspace = Keyspace {
            id,
            name: format!("k{i}"),
            options: options.clone(),
            slots: SlotTable::new(slots).unwrap(),
            dropping: false,
            alteration: Default::default(),
            scaling: Default::default(),
            version_base: 0,
            former_nodes: Default::default(),
            initial_cluster_version: None,
        };
        // Encode each keyspace from a temporary map that contains only this keyspace. This is faster, because encoding
        // scans all groups of the map.
        let mut alone = ClusterMap::new(cluster_id());
        alone.insert_with_groups(keyspace.clone(), groups.into_iter().map(|id| (id, group.clone())).collect());
        let part = put_part(&store.map_keys, &alone, &keyspace).unwrap();
        metadata.txn(vec![], vec![part]).await.unwrap();
    }
    // The next ids then lie above those of the loop.
    map.randomize_ids(keyspaces as u32 * each);
    let head = put_head(&store.map_keys, &map).unwrap();
    metadata.txn(vec![], vec![head]).await.unwrap();
}

fn is_full(created: Result<(KeyspaceId, Arc<ClusterMap>), StoreError>, name: &str, limit: usize) {
    let refused = created.unwrap_err().to_string();
    assert!(
        refused.contains(&format!("too many {name}")) && refused.contains(&format!("limit is {limit}")),
        "{refused}"
    );
}

#[tokio::test]
async fn a_map_holds_10000_groups_and_rejects_more() {
    let (metadata, _) = memory();
    let store = cluster(metadata.clone(), 3).await;
    let keyspaces = MAX_CLUSTER_GROUPS as u64 / u64::from(MAX_INITIAL_GROUPS);
    fill(&metadata, &store, keyspaces, MAX_INITIAL_GROUPS).await;
    let of = |groups| KeyspaceOptions { groups, ..small() };
    let left = MAX_CLUSTER_GROUPS as u32 % MAX_INITIAL_GROUPS;
    is_full(store.create_keyspace("more", of(left + 1)).await, "groups", MAX_CLUSTER_GROUPS);
    let (_, map) = store.create_keyspace("rest", of(left)).await.unwrap();
    assert_eq!(map.groups().len(), MAX_CLUSTER_GROUPS);
    assert_eq!(store.load_map().await.unwrap(), map);
    is_full(store.create_keyspace("more", of(1)).await, "groups", MAX_CLUSTER_GROUPS);
    store.drop_keyspace("k0").await.unwrap();
    store.create_keyspace("more", of(1)).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_map_holds_4000_keyspaces_and_rejects_more() {
    let (metadata, _) = memory();
    let store = cluster(metadata.clone(), 3).await;
    fill(&metadata, &store, MAX_KEYSPACES as u64 - 1, 1).await;
    store.create_keyspace("last", small()).await.unwrap();
    is_full(store.create_keyspace("more", small()).await, "keyspaces", MAX_KEYSPACES);
}

#[tokio::test]
async fn a_full_map_rejects_new_nodes_and_accepts_new_addresses() {
    let (metadata, _) = memory();
    let store = cluster(metadata.clone(), 1).await;
    let mut map = ClusterMap::clone(&store.load_map().await.unwrap());
    let info = |port| NodeInfo::new(format!("127.0.0.1:{port}"));
    for node in 1..=MAX_NODES as u64 {
        map.set_node(NodeId(node), info(node));
    }
    let head = put_head(&store.map_keys, &map).unwrap();
    metadata.txn(vec![], vec![head]).await.unwrap();
    let ttl = Duration::from_secs(10);
    let refused = store.register_node(NodeId(5000), info(1), ttl).await.unwrap_err();
    assert!(refused.to_string().contains("too many nodes"), "{refused}");
    store.register_node(NodeId(7), info(8000), ttl).await.unwrap();
    assert_eq!(store.load_map().await.unwrap().address(NodeId(7)), Some("127.0.0.1:8000"));
}

#[tokio::test]
async fn the_restart_of_a_known_node_does_not_change_the_map() {
    let store = cluster(memory().0, 2).await;
    let before = store.load_map().await.unwrap();
    let info = before.nodes()[&NodeId(2)].clone();
    store.register_node(NodeId(2), info, Duration::from_secs(10)).await.unwrap();
    assert_eq!(store.load_map().await.unwrap(), before);
    assert!(store.is_alive(NodeId(2)).await.unwrap());
}

#[tokio::test]
async fn an_unreadable_keyspace_does_not_affect_the_others_and_can_be_dropped() {
    for (from, to, name) in [
        (r#""linearizable""#, r#"{"bounded":9999999999999}"#, "a"),
        (r#""format":3"#, r#""format":9"#, "a"),
        ("{", "", "unreadable-1"),
    ] {
        let (metadata, _) = memory();
        let store = cluster(metadata.clone(), 3).await;
        store.create_keyspace("a", small()).await.unwrap();
        let good = metadata.get(&part(1)).await.unwrap().unwrap().value;
        let damaged = Op::put(part(1), String::from_utf8_lossy(&good).replace(from, to));
        metadata.txn(vec![], vec![damaged]).await.unwrap();

        let store = cluster(metadata.clone(), 0).await;
        let (_, map) = store.create_keyspace("b", small()).await.unwrap();
        assert_eq!(next(&mut store.watch()).await, ClusterEvent::Map(map.clone()));
        assert_eq!(store.placement_view().await.unwrap().cluster_state.groups.len(), 2);
        assert!(map.missing_keyspace(name).to_string().contains(&part(1)));
        assert!(!map.is_removed(GroupId(1)));
        assert!(store.create_keyspace(name, small()).await.is_err());

        let map = store.drop_keyspace(name).await.unwrap();
        assert!(map.is_removed(GroupId(1)) && map.keyspace_by_name("b").is_some());
        assert_eq!(metadata.get(&part(1)).await.unwrap(), None);
        store.create_keyspace(name, small()).await.unwrap();
    }
}

#[tokio::test]
async fn a_value_that_is_too_large_or_cannot_be_decoded_is_not_stored() {
    let (metadata, _) = memory();
    let store = cluster(metadata, 3).await;
    let (id, before) = store.create_keyspace("a", small()).await.unwrap();
    let mut keyspace = Keyspace::clone(&before.keyspaces()[&id]);
    keyspace.options.default_level = fulcrum_types::Level::Bounded(Duration::MAX);
    let changed = store.change_map(|map, _| {
        map.insert_keyspace(keyspace.clone());
        Ok(Some(()))
    });
    let registered = store.register_node(NodeId(4), NodeInfo::new("a".repeat(301)), Duration::from_secs(1));
    for error in [changed.await.unwrap_err(), registered.await.unwrap_err()] {
        assert!(error.to_string().ends_with("nothing was changed"), "{error}");
    }
    assert_eq!(store.load_map().await.unwrap(), before);
    let mut settings = store.placement_settings().await.unwrap();
    settings.failover_cooldown = Duration::MAX;
    assert!(store.set_placement_settings(&settings).await.is_err());
}

//! Tests of the stored cluster map: capacity, format 1, unreadable parts, and the events of a watch.

use super::cluster::{cluster, memory, small};
use super::*;
use crate::stored_map::{put_head, put_part};
use fulcrum_cluster::keyspace::{Keyspace, KeyspaceOptions, MAX_GROUPS};
use fulcrum_cluster::limits::{MAX_CLUSTER_GROUPS, MAX_KEYSPACES, MAX_NODES};
use fulcrum_cluster::map::{ClusterMap, NodeInfo, ShardGroup, SlotTable};
use fulcrum_types::{GroupId, KeyspaceId, Mode, NodeId};

const HEAD: &str = "/fulcrum/test/map";
/// A map of format 1 with two keyspaces, as an earlier release wrote it.
const WHOLE: &str = r#"{"format":1,"cluster_id":"test","nodes":{"1":{"address":"127.0.0.1:7001","zone":null},"2":{"address":"127.0.0.1:7002","zone":"z"}},
"keyspaces":{"1":{"name":"a","mode":"sync","replication_factor":2,"groups":2,"default_level":"linearizable","fsync":"always","min_in_sync":2,"delimiter":null,"idempotency_retention_ms":600000,"tombstone_retention_ms":600000,"heartbeat_ms":100,"lease_ms":1000,"grace_ms":1300,"slots":[[0,1000,1],[1000,24,2]]},
"4":{"name":"b","mode":"async","replication_factor":1,"groups":1,"default_level":"session","fsync":"always","min_in_sync":1,"delimiter":":","idempotency_retention_ms":600000,"tombstone_retention_ms":600000,"heartbeat_ms":100,"lease_ms":1000,"grace_ms":1300,"slots":[[0,1024,9]]}},
"groups":{"1":{"keyspace":1,"replicas":[1,2]},"2":{"keyspace":1,"replicas":[2,1]},"9":{"keyspace":4,"replicas":[1]}},"next_keyspace":5,"next_group":10}"#;

fn part(keyspace: u64) -> String {
    format!("{HEAD}/keyspaces/{keyspace}")
}

async fn with_whole_map() -> (EmbeddedMetadata, ClusterStore) {
    let (metadata, _) = memory();
    put(&metadata, HEAD, WHOLE).await;
    let store = ClusterStore::open(Arc::new(metadata.clone()), cluster_id()).await.unwrap();
    (metadata, store)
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
        };
        // Encode each keyspace from a temporary map that contains only this keyspace. This is faster, because encoding
        // scans all groups of the map.
        let mut alone = ClusterMap::new(cluster_id());
        alone.insert_with_groups(keyspace.clone(), groups.into_iter().map(|id| (id, group.clone())).collect());
        let part = put_part(&store.map_keys, &alone, &keyspace).unwrap();
        metadata.txn(vec![], vec![part]).await.unwrap();
    }
    map.next_keyspace = KeyspaceId(keyspaces + 1);
    map.next_group = GroupId(keyspaces * u64::from(each) + 1);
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
    let keyspaces = MAX_CLUSTER_GROUPS as u64 / u64::from(MAX_GROUPS);
    fill(&metadata, &store, keyspaces, MAX_GROUPS).await;
    let of = |groups| KeyspaceOptions { groups, ..small() };
    let left = MAX_CLUSTER_GROUPS as u32 % MAX_GROUPS;
    is_full(store.create_keyspace("more", of(left + 1)).await, "groups", MAX_CLUSTER_GROUPS);
    let (_, map) = store.create_keyspace("rest", of(left)).await.unwrap();
    assert_eq!(map.groups().len(), MAX_CLUSTER_GROUPS);
    assert_eq!(store.load_map().await.unwrap(), map);
    is_full(store.create_keyspace("more", of(1)).await, "groups", MAX_CLUSTER_GROUPS);
    store.drop_keyspace("k0").await.unwrap();
    store.create_keyspace("more", of(1)).await.unwrap();
}

#[tokio::test]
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
async fn the_first_change_of_a_map_in_format_1_splits_it() {
    let (metadata, store) = with_whole_map().await;
    let mut events = store.watch();
    let ClusterEvent::Map(old) = next(&mut events).await else { panic!("the watch must report a map") };
    assert_eq!(store.load_map().await.unwrap(), old);
    assert_eq!(old.keyspace_by_name("a").unwrap().slots.ranges(), [(0, 1000, GroupId(1)), (1000, 24, GroupId(2))]);
    assert_eq!((old.replicas(GroupId(2)), old.nodes().len()), (&[NodeId(2), NodeId(1)][..], 2));
    assert_eq!(old.keyspace_by_name("b").unwrap().options.mode, Mode::Async);

    let one = KeyspaceOptions { groups: 1, ..KeyspaceOptions::of(Mode::Sync, 1) };
    let (id, map) = store.create_keyspace("c", one).await.unwrap();
    assert_eq!((id, map.groups_of(id).collect::<Vec<_>>()), (KeyspaceId(5), vec![GroupId(10)]));
    for name in ["a", "b"] {
        assert_eq!(map.keyspace_by_name(name), old.keyspace_by_name(name));
    }
    // The first event of the watch must be the map converted to format 2 (split into parts). This map has a new version
    // but unchanged content.
    let ClusterEvent::Map(split) = next(&mut events).await else { panic!("the watch must report a map") };
    assert_eq!(split.keyspaces(), old.keyspaces());
    assert_eq!(next(&mut events).await, ClusterEvent::Map(map.clone()));
    assert_eq!(store.load_map().await.unwrap(), map);
    assert_eq!(metadata.list(&part(0).replace('0', "")).await.unwrap().entries.len(), 3);
}

#[tokio::test]
async fn the_restart_of_a_known_node_does_not_split_the_map() {
    let (metadata, store) = with_whole_map().await;
    let before = metadata.get(HEAD).await.unwrap();
    let info = store.load_map().await.unwrap().nodes()[&NodeId(2)].clone();
    let ttl = Duration::from_secs(10);
    store.register_node(NodeId(2), info, ttl).await.unwrap();
    assert_eq!(metadata.get(HEAD).await.unwrap(), before);
    assert!(store.is_alive(NodeId(2)).await.unwrap());
}

#[tokio::test]
async fn parts_of_an_interrupted_split_have_no_effect() {
    let (metadata, store) = with_whole_map().await;
    let old = store.load_map().await.unwrap();
    // Write two stale parts, as an interrupted conversion to format 2 would leave them. The part of keyspace 1 differs
    // from the map. The part of keyspace 3 is left over from a dropped keyspace.
    for keyspace in [1, 3] {
        put(&metadata, &part(keyspace), r#"{"format":1,"name":"stale"}"#).await;
    }
    assert_eq!(store.load_map().await.unwrap(), old);
    let map = store.drop_keyspace("b").await.unwrap();
    assert_eq!(map.keyspaces().len(), 1);
    assert_eq!(map.keyspace_by_name("a"), old.keyspace_by_name("a"));
    assert_eq!(store.load_map().await.unwrap(), map);
}

#[tokio::test]
async fn an_unreadable_keyspace_does_not_affect_the_others_and_can_be_dropped() {
    for (from, to, name) in
        [("linearizable", "bounded:1e99ms", "a"), (r#""format":1"#, r#""format":9"#, "a"), ("{", "", "unreadable-1")]
    {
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

#[tokio::test]
async fn only_leaderless_keyspaces_store_the_options_of_that_mode() {
    let (metadata, _) = memory();
    let store = cluster(metadata.clone(), 3).await;
    let options = KeyspaceOptions {
        conflicts: fulcrum_types::Conflicts::Counter,
        write_quorum: 1,
        read_quorum: 3,
        ..KeyspaceOptions::of(Mode::Leaderless, 3)
    };
    let (ordered, _) = store.create_keyspace("a", small()).await.unwrap();
    let (leaderless, _) = store.create_keyspace("b", options.clone()).await.unwrap();
    let stored = metadata.get(&part(ordered.0)).await.unwrap().unwrap();
    assert!(!String::from_utf8_lossy(&stored.value).contains("leaderless"));
    let map = cluster(metadata, 0).await.load_map().await.unwrap();
    assert_eq!(map.keyspace(leaderless).unwrap().options, options);
}

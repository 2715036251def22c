//! Tests of the layout of a new keyspace.

use crate::{AddKeyspace, UnsuitableNodes};
use fulcrum_cluster::{ClusterId, ClusterMap, KeyspaceOptions, NodeInfo};
use fulcrum_types::{GroupId, KeyspaceId, Mode, NodeId};

/// Node n is in zone `zones[n - 1]`.
fn map_in(zones: impl IntoIterator<Item = Option<&'static str>>) -> ClusterMap {
    let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
    for (id, zone) in (1..).zip(zones) {
        map.set_node(NodeId(id), NodeInfo { zone: zone.map(str::to_owned), ..NodeInfo::new("a:1") });
    }
    map
}

#[test]
fn every_key_of_a_new_keyspace_has_a_group() {
    let mut map = map_in([None; 5]);
    let id = map.add_keyspace("users", KeyspaceOptions::default()).unwrap();
    let keyspace = map.keyspace_by_name("users").unwrap();
    assert_eq!(keyspace.id, id);
    assert_eq!(map.groups_of(id).count(), 8);
    for i in 0..1000 {
        let key = format!("user{i}");
        let group = map.group_of(id, key.as_bytes()).unwrap();
        assert_eq!(map.replicas(group).len(), 3);
        assert_eq!(map.keyspace_of(group).unwrap().id, id);
        assert!(map.replicas(group).iter().all(|n| map.address(*n).is_some()));
    }
    assert_eq!(map.groups_on(NodeId(1)).count() + map.groups_on(NodeId(2)).count(), 10);
    assert_eq!(map.group_of(KeyspaceId(9), b"k"), None);
    assert_eq!(map.replicas(GroupId(999)), &[]);
}

#[test]
fn a_new_keyspace_spreads_over_its_zones_even_if_only_other_nodes_are_alive() {
    let mut map = map_in(["eu-a", "eu-a", "eu-b", "eu-c", "us-a", "us-b"].map(Some));
    let listing = |zones: &str, mode| KeyspaceOptions { zones: zones.parse().unwrap(), ..KeyspaceOptions::of(mode, 3) };
    let unsuitable = UnsuitableNodes { dead: [NodeId(4)].into(), ..UnsuitableNodes::default() };
    for mode in [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos, Mode::Leaderless] {
        map.add_keyspace(mode.name(), listing("eu-*", mode)).unwrap();
    }
    map.add_keyspace_beside("beside", listing("eu-a,eu-c", Mode::Sync), &unsuitable).unwrap();
    for (id, group) in map.groups() {
        let mut zones = Vec::from_iter(group.replicas.iter().filter_map(|node| map.zone(*node)));
        zones.sort_unstable();
        let second = if map.keyspace_of(*id).unwrap().name == "beside" { "eu-a" } else { "eu-b" };
        assert_eq!(zones, ["eu-a", second, "eu-c"]);
    }
}

//! Tests of the metadata for placement.

use super::*;
use crate::conformance::taken_over;
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_cluster::map::{MapError, NodeInfo};
use fulcrum_placement::PlacementTimeouts;
use fulcrum_types::{ConfigVersion, GroupConfiguration, GroupId, Mode, NodeId};

const TTL: Duration = Duration::from_secs(10);
const GROUP: GroupId = GroupId(1);

struct Here {
    store: ClusterStore,
    leases: Vec<cluster_store::NodeLease>,
    clock: Arc<ManualClock>,
    metadata: EmbeddedMetadata,
}

async fn cluster(nodes: u64) -> Here {
    let clock = Arc::new(ManualClock::default());
    let metadata = EmbeddedMetadata::in_memory(cluster_id(), clock.clone());
    let store = ClusterStore::open(Arc::new(metadata.clone()), cluster_id()).await.unwrap();
    let mut leases = Vec::new();
    for node in 1..=nodes {
        let info = NodeInfo { address: format!("127.0.0.1:{node}"), zone: Some(format!("z{node}")), machine: None };
        leases.push(store.register_node(NodeId(node), info, TTL).await.unwrap());
    }
    Here { store, leases, clock, metadata }
}

fn one_group() -> KeyspaceOptions {
    KeyspaceOptions { groups: 1, ..KeyspaceOptions::of(Mode::Sync, 3) }
}

async fn led(here: &Here, node: u64) -> Leader {
    let lease = here.leases[node as usize - 1];
    here.store.lead_placement(NodeId(node), lease).await.unwrap();
    here.store.placement_view().await.unwrap().leader.unwrap()
}

fn with(replicas: &[NodeId], expected: ConfigVersion, more: u64) -> Replacement {
    let all: Vec<NodeId> = replicas.iter().copied().chain([NodeId(more)]).collect();
    Replacement { group: GROUP, expected, placed: all.clone(), replicas: all }
}

#[tokio::test]
async fn another_node_leads_placement_only_after_the_lease_of_the_first_ends() {
    let here = cluster(2).await;
    assert_eq!(led(&here, 1).await.node, NodeId(1));
    assert_eq!(led(&here, 2).await.node, NodeId(1), "the first leader must stay");
    here.store.leave_node(here.leases[0]).await.unwrap();
    assert_eq!(here.store.placement_view().await.unwrap().leader, None);
    assert_eq!(led(&here, 2).await.node, NodeId(2));
}

#[tokio::test]
async fn a_placement_view_contains_live_nodes_zones_and_drains() {
    let here = cluster(4).await;
    here.store.create_keyspace("a", one_group()).await.unwrap();
    here.store.set_drained(NodeId(2), true).await.unwrap();
    here.clock.advance(TTL + Duration::from_secs(1));
    here.metadata.expire_leases().await.unwrap();
    let cluster_state = here.store.placement_view().await.unwrap().cluster_state;
    assert!(cluster_state.nodes.values().all(|n| !n.alive));
    assert_eq!(cluster_state.zone(NodeId(3)), Some("z3"));
    assert!(cluster_state.nodes[&NodeId(2)].draining && !cluster_state.nodes[&NodeId(1)].draining);
    let group = &cluster_state.groups[&GROUP];
    assert_eq!((group.wanted, &group.placed), (3, &group.configuration.replicas));
    here.store.set_drained(NodeId(2), false).await.unwrap();
    assert!(!here.store.placement_view().await.unwrap().cluster_state.is_draining(NodeId(2)));
    let unknown = here.store.set_drained(NodeId(9), true).await.unwrap_err();
    assert_eq!(unknown, StoreError::Map(MapError::NoSuchNode(NodeId(9))));
}

#[tokio::test]
async fn only_a_leaderless_replica_leaves_the_in_sync_set_together_with_the_replicas() {
    for (mode, write_quorum, members) in [(Mode::Leaderless, Some(2), 2), (Mode::Sync, None, 3)] {
        let here = cluster(3).await;
        let options = KeyspaceOptions { groups: 1, ..KeyspaceOptions::of(mode, 3) };
        here.store.create_keyspace("a", options).await.unwrap();
        let mut full = here.store.configuration(GROUP).await.unwrap().unwrap();
        full.in_sync = (1..=3).map(|node| fulcrum_types::Member::new(node, 1)).collect();
        here.store.compare_and_swap(GROUP, full.version, full).await.unwrap();
        let version = here.store.configuration(GROUP).await.unwrap().unwrap().version;
        let (leader, change) = (led(&here, 1).await, with(&[NodeId(1)], version, 2));
        assert!(here.store.replace_replicas(leader, &change).await.unwrap());
        let view = here.store.placement_view().await.unwrap();
        let group = &view.cluster_state.groups[&GROUP];
        assert_eq!((group.write_quorum, group.configuration.in_sync.len()), (write_quorum, members));
    }
}

#[tokio::test]
async fn a_node_that_only_a_configuration_names_counts_as_dead() {
    let here = cluster(3).await;
    here.store.create_keyspace("a", one_group()).await.unwrap();
    let leader = led(&here, 1).await;
    let before = here.store.configuration(GROUP).await.unwrap().unwrap();
    let change = with(&before.replicas[..2], before.version, 9);
    assert!(here.store.replace_replicas(leader, &change).await.unwrap());
    let cluster_state = here.store.placement_view().await.unwrap().cluster_state;
    assert_eq!(cluster_state.nodes.get(&NodeId(9)).map(|n| (n.alive, n.draining)), Some((false, false)));
    assert_eq!(cluster_state.nodes.len(), 4);
}

#[tokio::test]
async fn replicas_change_in_the_map_and_the_configuration_atomically() {
    let here = cluster(4).await;
    let (_, map) = here.store.create_keyspace("a", one_group()).await.unwrap();
    let leader = led(&here, 1).await;
    let before = here.store.configuration(GROUP).await.unwrap().unwrap();
    let missing = (1..=4).find(|n| !before.replicas.contains(&NodeId(*n))).unwrap();
    let change = with(&before.replicas, before.version, missing);
    assert!(here.store.replace_replicas(leader, &change).await.unwrap());
    let (map_now, now) =
        (here.store.load_map().await.unwrap(), here.store.configuration(GROUP).await.unwrap().unwrap());
    assert_eq!((map_now.replicas(GROUP), &now.replicas), (&change.placed[..], &change.replicas));
    assert_eq!(map_now.version().0, now.version.0, "one transaction must change both");
    assert_eq!((now.epoch, now.primary, &now.in_sync), (before.epoch, before.primary, &before.in_sync));
    assert!(map_now.version() > map.version());
    // Repeating the change must fail, because the configuration now has a new version.
    assert!(!here.store.replace_replicas(leader, &change).await.unwrap());
    // A node that no longer leads placement cannot change replicas.
    here.store.leave_node(here.leases[0]).await.unwrap();
    let back =
        Replacement { expected: now.version, placed: before.replicas.clone(), replicas: before.replicas, ..change };
    assert!(!here.store.replace_replicas(leader, &back).await.unwrap());
    assert_eq!(here.store.configuration(GROUP).await.unwrap(), Some(now));
}

#[tokio::test]
async fn a_replica_is_added_only_in_the_present_zones_and_its_removal_is_remembered() {
    let here = cluster(4).await;
    let options = KeyspaceOptions { zones: "z1,z2,z3".parse().unwrap(), ..one_group() };
    let (id, _) = here.store.create_keyspace("a", options).await.unwrap();
    let leader = led(&here, 1).await;
    let version = here.store.configuration(GROUP).await.unwrap().unwrap().version;
    let change = with(&[NodeId(2), NodeId(3)], version, 4);
    assert!(!here.store.replace_replicas(leader, &change).await.unwrap());

    let spec = fulcrum_cluster::KeyspaceSpec { zones: Some("z2,z3,z4".into()), ..Default::default() };
    here.store.begin_alter("a", &spec).await.unwrap();
    assert!(here.store.replace_replicas(leader, &change).await.unwrap());
    let former = async || here.store.placement_view().await.unwrap().cluster_state.keyspaces[&id].former_nodes.clone();
    assert_eq!(former().await, [NodeId(1)].into());
    here.store.forget_former_nodes(leader, id, &[NodeId(1)]).await.unwrap();
    assert_eq!(former().await, [].into());
}

#[tokio::test]
async fn placement_and_the_primary_of_a_voting_group_do_not_overwrite_each_other() {
    let here = cluster(4).await;
    let raft = KeyspaceOptions { groups: 1, ..KeyspaceOptions::of(Mode::Raft, 3) };
    here.store.create_keyspace("a", raft).await.unwrap();
    let leader = led(&here, 1).await;
    let first = here.store.configuration(GROUP).await.unwrap().unwrap();
    let led = taken_over(1, &first);
    let copy = GroupConfiguration { version: ConfigVersion::first_of(led.epoch), ..led };
    let swapped = here.store.compare_and_swap(GROUP, first.store_version(), copy.clone());
    let CasResult::Won(before) = swapped.await.unwrap() else { panic!("the compare-and-swap must succeed") };
    assert_eq!(before.version, copy.version, "the group assigns the version");
    let missing = (1..=4).find(|n| !before.replicas.contains(&NodeId(*n))).unwrap();
    let change = with(&before.replicas, before.store_version(), missing);
    assert!(here.store.replace_replicas(leader, &change).await.unwrap());
    let now = here.store.configuration(GROUP).await.unwrap().unwrap();
    assert!(now.store_version() > before.store_version());
    assert_eq!((now.version, &now.in_sync, &now.replicas), (before.version, &before.in_sync, &change.replicas));
    // Placement has changed the replica list, so the primary's write with the old store version must fail. The primary
    // has to read the new list first.
    let late = here.store.compare_and_swap(GROUP, before.store_version(), copy);
    assert_eq!(late.await, Ok(CasResult::Lost(now)));
}

#[tokio::test]
async fn a_new_node_gets_its_lease_with_its_entry_in_the_map() {
    let here = cluster(1).await;
    let mut changes = here.metadata.watch("/", Revision(1)).await.unwrap();
    let map_and_lease = async {
        loop {
            let event = changes.next().await.unwrap().unwrap();
            let WatchEvent::Put(found) = event else { continue };
            if found.key.ends_with("/map") && String::from_utf8_lossy(&found.value).contains("127.0.0.1:1") {
                return found.mod_revision;
            }
        }
    };
    let in_map = map_and_lease.await;
    let registered = here.metadata.get("/fulcrum/test/nodes/1").await.unwrap().unwrap();
    assert_eq!(registered.mod_revision, in_map);
}

#[tokio::test]
async fn new_groups_avoid_dead_and_drained_nodes() {
    let here = cluster(5).await;
    here.store.leave_node(here.leases[1]).await.unwrap();
    here.store.set_drained(NodeId(4), true).await.unwrap();
    let options = KeyspaceOptions { groups: 6, ..one_group() };
    let (_, map) = here.store.create_keyspace("a", options).await.unwrap();
    for group in map.groups().values() {
        assert!(!group.replicas.contains(&NodeId(2)) && !group.replicas.contains(&NodeId(4)));
    }
    // Nodes 4 and 5 are both drained after this call, and drained nodes never receive replicas. Placement must
    // therefore fall back to a dead node.
    here.store.set_drained(NodeId(5), true).await.unwrap();
    let (id, map) = here.store.create_keyspace("b", one_group()).await.unwrap();
    for group in map.groups_of(id) {
        let replicas: BTreeSet<NodeId> = map.replicas(group).iter().copied().collect();
        assert_eq!(replicas, BTreeSet::from([NodeId(1), NodeId(2), NodeId(3)]));
    }
    here.store.set_drained(NodeId(1), true).await.unwrap();
    let refused = here.store.create_keyspace("c", one_group()).await.unwrap_err();
    assert!(refused.to_string().contains("2 are registered and not drained"), "{refused}");
}

#[tokio::test]
async fn a_node_is_removed_only_when_it_is_stopped_and_empty() {
    let here = cluster(4).await;
    let (_, map) = here.store.create_keyspace("a", one_group()).await.unwrap();
    let replicas = map.groups().values().next().unwrap().replicas.clone();
    let (used, free) = (replicas[0], (1..=4).map(NodeId).find(|node| !replicas.contains(node)).unwrap());
    let refused = async |node: NodeId| match here.store.remove_node(node).await {
        Err(StoreError::Map(why)) => why,
        other => panic!("{other:?}"),
    };
    assert_eq!(refused(free).await, MapError::NodeAlive(free));
    assert_eq!(refused(NodeId(9)).await, MapError::NoSuchNode(NodeId(9)));
    for node in [used, free] {
        here.store.leave_node(here.leases[node.0 as usize - 1]).await.unwrap();
    }
    let in_use = MapError::NodeInUse { node: used, groups: 1 };
    assert_eq!(refused(used).await, in_use);
    here.store.set_drained(free, true).await.unwrap();
    let map = here.store.remove_node(free).await.unwrap();
    assert!(!map.nodes().contains_key(&free));
    assert_eq!(here.store.load_map().await.unwrap(), map);
    assert!(!here.store.placement_view().await.unwrap().cluster_state.nodes.contains_key(&free));
}

async fn reserve(here: &Here, nodes: &[u64], version: Revision) -> bool {
    let nodes = nodes.iter().copied().map(NodeId).collect();
    here.store.reserve_stop(&nodes, TTL / 2, version).await.unwrap()
}

async fn reserved(here: &Here) -> Vec<u64> {
    here.store.stop_reservations().await.unwrap().nodes.iter().map(|node| node.0).collect()
}

#[tokio::test]
async fn only_one_of_two_concurrent_stops_is_reserved() {
    let here = cluster(3).await;
    let version = here.store.stop_reservations().await.unwrap().version;
    assert!(reserve(&here, &[1], version).await);
    assert!(!reserve(&here, &[2], version).await);
    assert_eq!(reserved(&here).await, [1]);

    let version = here.store.stop_reservations().await.unwrap().version;
    assert!(reserve(&here, &[2], version).await);
    assert!(!reserve(&here, &[3], version).await);
    assert_eq!(reserved(&here).await, [1, 2]);
}

#[tokio::test]
async fn a_reserved_stop_ends_with_the_restart_of_its_node_or_after_its_duration() {
    let here = cluster(3).await;
    assert!(reserve(&here, &[1, 2], Revision::ABSENT).await);
    here.store.leave_node(here.leases[0]).await.unwrap();
    assert_eq!(reserved(&here).await, [1, 2]);

    let info = here.store.load_map().await.unwrap().nodes()[&NodeId(1)].clone();
    here.store.register_node(NodeId(1), info, TTL).await.unwrap();
    assert_eq!(reserved(&here).await, [1, 2], "the same process has only renewed its registration");

    here.store.end_stop_reservation(NodeId(1)).await.unwrap();
    assert_eq!(reserved(&here).await, [2]);

    here.clock.advance(TTL / 2 + Duration::from_secs(1));
    here.metadata.expire_leases().await.unwrap();
    assert!(reserved(&here).await.is_empty());
    assert!(!reserve(&here, &[3], Revision::ABSENT).await, "the version must outlast the reservation");
}

#[tokio::test]
async fn placement_settings_are_stored_and_invalid_ones_rejected() {
    let here = cluster(1).await;
    assert_eq!(here.store.placement_settings().await.unwrap(), PlacementTimeouts::default());
    let longer = PlacementTimeouts { rebuild_after: Duration::from_secs(3600), ..PlacementTimeouts::default() };
    here.store.set_placement_settings(&longer).await.unwrap();
    assert_eq!(here.store.placement_view().await.unwrap().cluster_state.settings, longer);
    let hasty = PlacementTimeouts { rebuild_after: Duration::ZERO, ..PlacementTimeouts::default() };
    let refused = here.store.set_placement_settings(&hasty).await.unwrap_err();
    assert!(refused.to_string().contains("rebuild_after"), "{refused}");
    assert_eq!(here.store.placement_settings().await.unwrap(), longer);
}

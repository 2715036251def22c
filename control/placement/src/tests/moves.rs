//! Scenarios with keyspaces that list their zones. [`World`] fails if a replica is added outside a list.

use super::world::{Layout, World};
use super::{Create, KINDS, show};
use crate::{MoveObstacle, MoveStatus, Placement, SplitObstacle, StoredReplica, ZoneShortage, assess};
use fulcrum_types::{GroupId, NodeId};
use std::time::Duration;

/// The groups are on n1 to n3, in the zones z1, z2 and z0. The empty nodes n4 to n6 are in us-a to us-c.
fn two_regions(create: Create, groups: u64) -> World {
    let mut world = create(Layout { nodes: 3, zones: 3, groups, replicas: 3 });
    for zone in ["us-a", "us-b", "us-c"] {
        world.add_node(Some(zone.to_owned()));
    }
    world.cluster_state.settings.rebalance_interval = Duration::ZERO;
    world.catch_up = 2;
    world.set_zones("z*", |_| true);
    world
}

fn move_to(world: &mut World, zones: &str) {
    world.set_zones(zones, |_| true);
}

fn status(world: &World) -> MoveStatus {
    assess(&world.cluster_state).moves.remove(0)
}

fn replicas(world: &World) -> Vec<usize> {
    (1..=6).map(|node| world.replicas_of(node)).collect()
}

/// Lets a node report its replica of g1, or none.
fn report(world: &mut World, node: u64, replica: Option<StoredReplica>) {
    let disk = world.cluster_state.measured.disks.entry(NodeId(node)).or_default();
    disk.spare_bytes = 1 << 40;
    disk.replicas = replica.map(|replica| (GroupId(1), replica)).into_iter().collect();
}

#[test]
fn a_move_replaces_one_replica_at_a_time_and_transfers_the_primary_early() {
    let mut world = two_regions(World::new, 1);
    move_to(&mut world, "us-*");
    assert_eq!(
        SplitObstacle::find(&world.cluster_state, GroupId(1)),
        Some(SplitObstacle::ChangingReplicas(GroupId(1)))
    );
    let effects = Vec::from_iter(world.run_for(30).iter().map(show));
    let kinds = Vec::from_iter(effects.iter().filter_map(|effect| effect.split(' ').next()));
    assert_eq!(kinds.join(" "), "move remove release transfer move remove release move remove release");
}

#[test]
fn a_move_ends_without_balancing_even_if_placement_restarts_in_every_step() {
    for create in KINDS {
        let mut world = two_regions(create, 4);
        move_to(&mut world, "us-*");
        for _ in 0..60 {
            world.placement = Placement::new(Duration::from_secs(5));
            world.tick(|| false);
            for group in world.cluster_state.groups.values() {
                assert!(group.configuration.in_sync.len() >= 3 && group.placed.len() <= 4, "{group:?}");
            }
        }
        assert_eq!(replicas(&world), [0, 0, 0, 4, 4, 4]);
    }
}

#[test]
fn a_move_can_be_reversed_at_each_step() {
    for (create, seconds) in KINDS.into_iter().flat_map(|create| (1..16).map(move |seconds| (create, seconds))) {
        let mut world = two_regions(create, 1);
        move_to(&mut world, "us-*");
        world.run_for(seconds);
        move_to(&mut world, "z*");
        world.run_for(25);
        assert_eq!(replicas(&world), [1, 1, 1, 0, 0, 0], "reversed after {seconds} s");
    }
}

#[test]
fn a_group_stays_short_until_its_zones_have_a_node() {
    for create in KINDS {
        let mut world = two_regions(create, 2);
        world.set_alive(1, false);
        world.run_for(60);
        assert_eq!(status(&world).shortage, Some(ZoneShortage::Machines { usable: 2, wanted: 3 }));

        let added = world.add_node(Some("z9".to_owned()));
        world.run_for(20);
        assert!(world.is_whole() && world.replicas_of(added) == 2);
        assert_eq!(assess(&world.cluster_state).moves, []);
    }
}

#[test]
fn a_node_that_returns_with_another_zone_serves_until_it_is_replaced() {
    let mut world = two_regions(World::voting, 2);
    let mut set_zone = |node, zone: &str| {
        world.cluster_state.nodes.get_mut(&NodeId(node)).unwrap().zone = Some(zone.to_owned());
        world.run_for(40);
        replicas(&world)
    };
    assert_eq!(set_zone(1, "us-d"), [2, 2, 2, 0, 0, 0]);
    assert_eq!(set_zone(4, "z1"), [0, 2, 2, 2, 0, 0]);
}

#[test]
fn a_dead_node_outside_the_zones_is_named_until_it_has_deleted_its_data() {
    let mut world = two_regions(World::new, 1);
    world.set_alive(2, false);
    move_to(&mut world, "us-*");
    world.run_for(25);
    report(&mut world, 1, None);
    report(&mut world, 3, None);
    world.run_for(1);
    world.cluster_state.measured.disks.clear();
    assert_eq!((status(&world).replicas_outside, status(&world).nodes_outside), (0, vec![NodeId(2)]));

    world.set_alive(2, true);
    for (replica, named) in [(Some(StoredReplica::default()), 1), (None, 0)] {
        report(&mut world, 2, replica);
        world.run_for(1);
        world.cluster_state.measured.disks.clear();
        assert_eq!(assess(&world.cluster_state).moves.len(), named);
    }
}

#[test]
fn the_last_pin_of_a_cut_delays_the_end_of_a_move() {
    let mut world = two_regions(World::new, 1);
    for node in 1..=3 {
        report(&mut world, node, Some(StoredReplica { oldest_cut: Some(7), ..StoredReplica::default() }));
    }
    move_to(&mut world, "us-*");
    world.run_for(30);
    let Some(MoveObstacle::Pinned(_, node)) = status(&world).obstacle else { panic!("{:?}", status(&world)) };
    assert_eq!(world.replicas_outside(), 1);

    report(&mut world, node.0, Some(StoredReplica::default()));
    world.run_for(3);
    assert_eq!(replicas(&world), [0, 0, 0, 1, 1, 1]);
}

#[test]
fn balancing_ends_beside_a_regional_keyspace_and_a_list_that_changes_during_a_relocation() {
    let mut world = two_regions(World::new, 8);
    world.cluster_state.settings.rebalance_interval = Duration::from_secs(3);
    move_to(&mut world, "");
    while world.relocations == 0 {
        world.tick(|| false);
    }
    world.set_zones("z*", |id| id.0 <= 6);
    world.cluster_state.groups.values_mut().filter(|group| group.zones.is_any()).for_each(|group| group.keyspace.0 = 0);
    world.run_for(100);
    assert_eq!(replicas(&world), [6, 6, 6, 2, 2, 2]);
    assert!(world.run_for(60).is_empty() && !world.placement.is_unbalanced());
}

#[test]
fn only_an_uneven_spread_over_a_short_list_is_a_finding() {
    let findings = |zones_of_replicas: [&str; 3], list| {
        let mut world = two_regions(World::new, 1);
        for (node, zone) in world.cluster_state.nodes.values_mut().zip(zones_of_replicas) {
            node.zone = Some(zone.to_owned());
        }
        move_to(&mut world, list);
        let assessment = assess(&world.cluster_state);
        (assessment.narrow.len(), assessment.concentrated.len())
    };
    assert_eq!(findings(["a", "a", "a"], "a"), (0, 0));
    assert_eq!(findings(["a", "a", "b"], "a,b"), (0, 0));
    assert_eq!(findings(["a", "a", "a"], "a,us-a"), (1, 1));
    assert_eq!(findings(["a", "a", "b"], "a,b,us-a"), (1, 1));
}

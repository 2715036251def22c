//! Scenarios of keyspaces with a primary zone. Node i is in the zone i modulo the number of zones.

use super::ORDERED_KINDS;
use super::world::{Layout, World};
use crate::{DiskReport, Effect, Usage, assess};
use fulcrum_types::{GroupId, KeyspaceId, NodeId, Rate};

fn set_primary_zone(world: &mut World, zone: &str) {
    world.cluster_state.groups.values_mut().for_each(|group| group.primary_zone = Some(zone.to_owned()));
}

fn primaries_outside_zone(world: &World) -> usize {
    assess(&world.cluster_state).outside_primary_zone.len()
}

#[test]
fn primaries_move_into_their_zone_and_balancing_spreads_them_only_there() {
    for create in ORDERED_KINDS {
        let mut world = create(Layout { nodes: 6, zones: 3, groups: 24, replicas: 3 });
        world.run_for(20);
        set_primary_zone(&mut world, "z1");
        assert_eq!(primaries_outside_zone(&world), 16, "two of three zones have two thirds of the primaries");
        world.run_for(2);
        for _ in 0..200 {
            assert_eq!(primaries_outside_zone(&world), 0);
            world.run_for(1);
        }
        assert_eq!((world.led_by(1), world.led_by(4)), (12, 12), "the two nodes of z1 share all primaries");
        assert_eq!(world.run_for(100), []);
    }
}

#[test]
fn primaries_return_when_their_zone_has_been_back_for_the_cooldown() {
    for create in ORDERED_KINDS {
        let mut world = create(Layout { nodes: 3, zones: 3, groups: 8, replicas: 3 });
        set_primary_zone(&mut world, "z1");
        world.run_for(20);
        // The cooldown is 10 s.
        for up_seconds in [9, 9, 20] {
            assert_eq!(
                primaries_outside_zone(&world),
                if world.second == 20 { 0 } else { 8 },
                "the zone was back too briefly"
            );
            world.set_alive(1, false);
            world.run_for(20);
            world.set_alive(1, true);
            world.run_for(up_seconds);
        }
        assert_eq!(world.led_by(1), 8);
    }
}

#[test]
fn primaries_return_to_their_zone_without_a_detour() {
    for create in ORDERED_KINDS {
        let mut world = create(Layout { nodes: 3, zones: 3, groups: 8, replicas: 3 });
        set_primary_zone(&mut world, "z1");
        world.run_for(20);
        world.set_alive(1, false);
        world.run_for(4);
        world.set_alive(1, true);
        let transfers = world.run_for(30).into_iter().filter(|effect| matches!(effect, Effect::HandOver { .. }));
        assert_eq!((transfers.count(), world.led_by(1)), (8, 8));
    }
}

#[test]
fn with_more_zones_than_replicas_every_group_gets_and_keeps_a_replica_in_its_zone() {
    for create in ORDERED_KINDS {
        let mut world = create(Layout { nodes: 10, zones: 5, groups: 10, replicas: 3 });
        set_primary_zone(&mut world, "z1");
        world.run_for(400);
        assert_eq!((primaries_outside_zone(&world), world.is_whole()), (0, true));
        assert_eq!(world.run_for(100), []);

        // Only n6 can replace n1 without leaving the zone. Relocations must not be needed for that.
        world.cluster_state.settings.rebalance_after = std::time::Duration::ZERO;
        world.set_alive(1, false);
        world.run_for(200);
        assert_eq!((world.led_by(6), world.is_whole()), (10, true));
    }
}

#[test]
fn a_node_gets_no_primary_until_its_probation_has_ended() {
    for create in ORDERED_KINDS {
        let mut world = create(Layout { nodes: 3, zones: 3, groups: 8, replicas: 3 });
        world.set_alive(1, false);
        world.run_for(4);
        world.cluster_state.measured.on_probation.insert(NodeId(1));
        world.set_alive(1, true);
        world.run_for(100);
        set_primary_zone(&mut world, "z1");
        world.run_for(100);
        assert_eq!(world.led_by(1), 0);

        world.cluster_state.measured.on_probation.clear();
        world.run_for(40);
        assert_eq!(world.led_by(1), 8);
    }
}

#[test]
fn neither_balancing_nor_a_zone_nor_a_drain_moves_a_primary_to_a_full_disk() {
    for create in ORDERED_KINDS {
        let mut world = create(Layout { nodes: 3, zones: 3, groups: 8, replicas: 3 });
        world.set_alive(1, false);
        world.run_for(4);
        world.cluster_state.measured.disks.insert(NodeId(1), DiskReport::default());
        world.set_alive(1, true);
        world.run_for(100);
        set_primary_zone(&mut world, "z1");
        world.cluster_state.nodes.get_mut(&NodeId(2)).unwrap().draining = true;
        world.run_for(100);
        assert_eq!(world.led_by(3), 8);

        world.cluster_state.measured.disks.clear();
        world.run_for(100);
        assert_eq!(world.led_by(1), 8);
    }
}

/// The groups up to this one form a keyspace without a primary zone.
const LAST_NEIGHBOUR: GroupId = GroupId(15);

fn set_primary_zone_beside_neighbour(world: &mut World, zone: Option<&str>) {
    for (_, group) in world.cluster_state.groups.iter_mut().filter(|(id, _)| **id > LAST_NEIGHBOUR) {
        group.keyspace = KeyspaceId(7);
        group.primary_zone = zone.map(str::to_owned);
    }
}

/// Counts the neighbour's primaries and replicas on n1.
fn neighbours_on_first_node(world: &World) -> (usize, usize) {
    let groups = || world.cluster_state.groups.range(..=LAST_NEIGHBOUR).map(|(_, group)| &group.configuration);
    let primaries = groups().filter(|group| group.primary == Some(NodeId(1))).count();
    (primaries, groups().filter(|group| group.replicas.contains(&NodeId(1))).count())
}

#[test]
fn a_primary_zone_displaces_neither_primaries_nor_replicas_of_another_keyspace() {
    for (zones, wanted, requests) in [(3, 3, 0), (3, 3, 500), (3, 1, 0), (5, 3, 0)] {
        let mut world = World::new(Layout { nodes: zones, zones, groups: 30, replicas: wanted });
        let usage = Usage { bytes: 0, rate: Rate { requests, bytes: 0 } };
        world.cluster_state.measured.groups.extend((1..=30).map(|group| (GroupId(group), usage)));
        let before = neighbours_on_first_node(&world);

        set_primary_zone_beside_neighbour(&mut world, Some("z1"));
        world.run_for(150);
        assert_eq!(
            (primaries_outside_zone(&world), neighbours_on_first_node(&world)),
            (0, before),
            "{zones} zones, {wanted} replicas"
        );
        assert_eq!(world.run_for(25), []);
    }
}

#[test]
fn a_neighbour_regains_its_share_of_a_primary_zone_after_a_restart() {
    let mut world = World::new(Layout { nodes: 3, zones: 3, groups: 30, replicas: 3 });
    set_primary_zone_beside_neighbour(&mut world, Some("z1"));
    world.set_alive(1, false);
    world.run_for(5);
    world.set_alive(1, true);
    world.run_for(100);
    assert_eq!((primaries_outside_zone(&world), neighbours_on_first_node(&world)), (0, (5, 15)));
}

#[test]
fn the_end_of_a_primary_zone_moves_only_the_primaries_of_its_keyspace() {
    let mut world = World::new(Layout { nodes: 3, zones: 3, groups: 30, replicas: 3 });
    set_primary_zone_beside_neighbour(&mut world, Some("z1"));
    world.run_for(20);
    assert_eq!(world.led_by(1), 20);
    set_primary_zone_beside_neighbour(&mut world, None);
    world.run_for(100);
    assert_eq!((world.led_by(1), neighbours_on_first_node(&world)), (10, (5, 15)));
}

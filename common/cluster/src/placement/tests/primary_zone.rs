//! Scenarios of keyspaces with a primary zone. Node i is in the zone i modulo the number of zones.

use super::KINDS;
use super::world::World;
use crate::placement::{DiskReport, Effect, assess};
use fulcrum_types::NodeId;

fn set_primary_zone(world: &mut World, zone: &str) {
    world.cluster_state.groups.values_mut().for_each(|group| group.primary_zone = Some(zone.to_owned()));
}

fn outside(world: &World) -> usize {
    assess(&world.cluster_state).outside_primary_zone.len()
}

#[test]
fn primaries_move_into_their_zone_and_balancing_spreads_them_only_there() {
    for create in &KINDS[..2] {
        let mut world = create(6, 3, 24, 3);
        world.run_for(20);
        set_primary_zone(&mut world, "z1");
        assert_eq!(outside(&world), 16);
        world.run_for(2);
        for _ in 0..200 {
            assert_eq!(outside(&world), 0);
            world.run_for(1);
        }
        assert_eq!((world.led_by(1), world.led_by(4)), (12, 12));
        assert_eq!(world.run_for(100), []);
    }
}

#[test]
fn primaries_return_when_their_zone_has_been_back_for_the_cooldown() {
    for create in &KINDS[..2] {
        let mut world = create(3, 3, 8, 3);
        set_primary_zone(&mut world, "z1");
        world.run_for(20);
        for up_seconds in [9, 9, 20] {
            assert_eq!(outside(&world), if world.second == 20 { 0 } else { 8 }, "the zone was back too briefly");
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
    for create in &KINDS[..2] {
        let mut world = create(3, 3, 8, 3);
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
    for create in &KINDS[..2] {
        let mut world = create(10, 5, 10, 3);
        set_primary_zone(&mut world, "z1");
        world.run_for(400);
        assert_eq!((outside(&world), world.is_whole()), (0, true));
        assert_eq!(world.run_for(100), []);

        // Only n6 can replace n1 without leaving the zone. Relocations must not be needed for that.
        world.cluster_state.settings.rebalance_after = std::time::Duration::ZERO;
        world.set_alive(1, false);
        world.run_for(200);
        assert_eq!((world.led_by(6), world.is_whole()), (10, true));
    }
}

#[test]
fn neither_balancing_nor_a_zone_nor_a_drain_moves_a_primary_to_a_full_disk() {
    for create in &KINDS[..2] {
        let mut world = create(3, 3, 8, 3);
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

//! Tests of splits with several nodes on each machine.

use super::{GIB, MIB, Model};
use crate::tests::machines::set_machines;
use crate::tests::world::{Layout, World};

/// Returns one group on three machines with 14 nodes each.
fn large_machines() -> Model {
    let mut world = World::new(Layout { nodes: 3, zones: 0, groups: 1, replicas: 3 });
    for _ in 3..42 {
        world.add_node(None);
    }
    set_machines(&mut world, 3);
    Model::new(world)
}

#[test]
fn a_quiet_keyspace_gets_2_to_4_groups_per_machine() {
    let mut model = large_machines();
    model.slot_bytes.fill(10 * MIB);
    assert_eq!(model.settle(), 8);
}

#[test]
#[ignore = "slow"]
fn a_large_keyspace_spreads_its_bytes_over_all_nodes() {
    let mut model = large_machines();
    model.slot_bytes.fill(200 * MIB);
    assert_eq!(model.settle(), 64);
    for (node, disk) in model.survey().disks {
        assert!((12 * GIB..16 * GIB).contains(&disk.stored_bytes()), "{node} has {} bytes", disk.stored_bytes());
    }
}

#[test]
#[ignore = "slow"]
fn a_busy_keyspace_gets_a_primary_on_each_node() {
    let mut model = large_machines();
    model.slot_requests.fill(400);
    assert_eq!(model.settle(), 64);
    for node in 1..=42 {
        assert!(model.world.led_by(node) > 0, "n{node} has no primary");
    }
}

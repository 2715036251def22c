//! Checks that new groups do not all get the same node as first primary.

use crate::world::World;
use fulcrum_replication::Options;
use fulcrum_types::{GroupId, Mode, NodeId};
use std::collections::BTreeSet;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn first_primary(group: GroupId) -> NodeId {
    let mut world = World::new(Options::new(group, NodeId(1), Mode::Sync), 3);
    NODES.into_iter().for_each(|node| world.restart(node));
    world.pass(1_000);
    world.configuration.primary.expect("the group must have a primary")
}

#[test]
fn new_groups_are_first_led_by_different_nodes() {
    let first: Vec<NodeId> = (1..=6).map(|group| first_primary(GroupId(group))).collect();
    let different: BTreeSet<NodeId> = first.iter().copied().collect();
    assert_eq!(different.len(), NODES.len(), "first primaries of six groups: {first:?}");
}

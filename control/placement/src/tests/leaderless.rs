//! Scenarios with groups that have no primary.

use super::show;
use super::world::{Layout, World};
use crate::RebuildBlocked;
use fulcrum_types::{GroupId, NodeId};
use std::collections::BTreeSet;

/// Kills `dead` of the 3 replicas of one group. Returns the world after 100 s, and what placement did.
fn lose(write_quorum: usize, dead: usize) -> (World, Vec<String>) {
    let mut world = World::leaderless(Layout { nodes: 9, zones: 0, groups: 3, replicas: 3 });
    let group = world.cluster_state.groups.get_mut(&GroupId(1)).unwrap();
    group.write_quorum = Some(write_quorum);
    for node in &group.placed.clone()[..dead] {
        world.set_alive(node.0, false);
    }
    let effects = world.run_for(100).iter().map(show).collect();
    (world, effects)
}

#[test]
fn one_change_removes_a_replaced_replica_and_releases_its_data() {
    let (world, effects) = lose(2, 1);
    assert!(world.is_whole());
    let reasons: Vec<_> = effects.iter().filter_map(|effect| effect.split_once(" g1:")).collect();
    assert!(matches!(reasons[..], [("rebuild", _), ("remove", _)]), "{effects:?}");
}

fn dead_nodes(world: &World) -> BTreeSet<NodeId> {
    let dead = world.cluster_state.nodes.iter().filter(|(_, node)| !node.alive);
    dead.map(|(id, _)| *id).collect()
}

fn drain(world: &mut World, node: NodeId) {
    world.cluster_state.nodes.get_mut(&node).unwrap().draining = true;
}

#[test]
fn dead_members_that_can_have_the_only_copies_stay_until_each_is_drained() {
    for (write_quorum, dead) in [(1, 1), (1, 2), (2, 2)] {
        let (mut world, effects) = lose(write_quorum, dead);
        assert_eq!(effects, [""; 0], "W = {write_quorum}, {dead} dead");
        for node in dead_nodes(&world) {
            assert!(world.cluster_state.groups[&GroupId(1)].configuration.is_in_sync(node));
            let blocked = world.placement.rebuild_blocked();
            let is_named = matches!(blocked, Some(RebuildBlocked::OnlyCopies { nodes }) if nodes.contains(&node));
            assert!(is_named, "W = {write_quorum}, {dead} dead: {blocked:?}");
            drain(&mut world, node);
            world.run_for(100);
        }
        assert!(world.is_whole(), "{:?}", world.cluster_state);
        assert_eq!(world.placement.rebuild_blocked(), None);
    }
}

#[test]
fn a_short_outage_during_a_drain_gives_up_no_writes() {
    let (mut world, _) = lose(1, 0);
    let node = world.cluster_state.groups[&GroupId(1)].placed[0];
    drain(&mut world, node);
    world.run_for(2);
    world.set_alive(node.0, false);
    world.run_for(25);
    let members = &world.cluster_state.groups[&GroupId(1)].configuration.in_sync;
    assert!(members.len() == 4 && members.iter().any(|member| member.node == node));
    world.set_alive(node.0, true);
    world.run_for(5);
    assert!(world.is_whole() && world.replicas_of(node.0) == 0);
}

#[test]
fn a_live_member_with_a_write_quorum_of_1_keeps_its_data_until_it_has_left() {
    let (mut world, _) = lose(1, 0);
    let node = world.cluster_state.groups[&GroupId(1)].placed[0];
    drain(&mut world, node);
    let effects: Vec<String> = world.run_for(100).iter().map(show).collect();
    let reasons: Vec<_> = effects.iter().filter_map(|effect| effect.split_once(" g1:")).collect();
    assert!(matches!(reasons[..], [_, ("remove", _), ("release", _)]), "{effects:?}");
    assert!(world.is_whole() && world.replicas_of(node.0) == 0);
}

#[test]
fn many_groups_recover_from_two_drained_dead_nodes() {
    let mut world = World::leaderless(Layout { nodes: 5, zones: 0, groups: 20, replicas: 3 });
    for node in [1, 2] {
        world.set_alive(node, false);
        drain(&mut world, NodeId(node));
    }
    world.run_for(600);
    assert!(world.is_whole(), "{:?}", world.cluster_state);
}

#[test]
fn a_group_without_a_live_member_keeps_its_replicas() {
    assert_eq!(lose(2, 3).1, [""; 0]);
}

#[test]
fn groups_follow_their_replication_factor() {
    let mut world = World::leaderless(Layout { nodes: 5, zones: 0, groups: 4, replicas: 3 });
    for wanted in [5, 2] {
        let groups = world.cluster_state.groups.values_mut();
        groups.for_each(|group| group.wanted = wanted);
        world.run_for(200);
        assert!(world.is_whole(), "{:?}", world.cluster_state);
    }
}

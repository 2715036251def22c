//! Writes wait while replicas that have missed a removal could serve a stale read, and no longer.

use super::script::{A, B, BLIND, C, D, MAJORITIES, group};
use super::world::World;
use fulcrum_types::{Conflicts, Mutation, NodeId, WriteOp};

const STORE: NodeId = NodeId(0);
const E: NodeId = NodeId(5);

fn four_members() -> World {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    admit(&mut world, D);
    world
}

fn admit(world: &mut World, node: NodeId) {
    world.add_replica(node);
    assert!(world.run_until(|world| world.core(node).unwrap().is_ready()));
    world.run(100);
}

fn remove(world: &mut World, node: NodeId) {
    world.remove_replica(node);
    world.run(500);
}

/// Leaves two nodes only the link between them.
fn cut_off(world: &mut World, pair: [NodeId; 2]) {
    for other in [STORE, A, B, C, D, E].into_iter().filter(|node| !pair.contains(node)) {
        world.cuts.extend(pair.into_iter().flat_map(|node| [(node, other), (other, node)]));
    }
}

/// Checks that a write waits while B can serve reads without it, and that writes succeed after the partition.
fn assert_waits_for_b(world: &mut World, writer: NodeId) {
    let outcome = world.try_apply(writer, WriteOp::new("k", Mutation::put("value")));
    assert!(world.get(B).values.is_empty());
    assert!(outcome.is_err(), "a quorum read has missed an acknowledged write");
    world.cuts.clear();
    world.run(1000);
    world.put(writer, "later", BLIND);
}

#[test]
fn new_replica_waits_for_an_earlier_removal_also_after_restarts() {
    let mut world = four_members();
    cut_off(&mut world, [B, C]);
    remove(&mut world, C);
    admit(&mut world, E);
    [A, D, E].into_iter().for_each(|node| world.restart(node));
    world.run(500);
    assert_waits_for_b(&mut world, E);
}

#[test]
fn removal_outlasts_the_replicas_that_have_seen_it() {
    let mut world = four_members();
    cut_off(&mut world, [B, C]);
    remove(&mut world, C);
    admit(&mut world, E);
    world.swap_disk(D, Default::default());
    world.start(D);
    assert!(world.run_until(World::is_ready));
    remove(&mut world, A);
    world.crash(A);
    assert_waits_for_b(&mut world, D);
}

#[test]
fn replica_waits_for_the_removal_of_a_member_that_it_has_never_seen() {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    world.crash(A);
    admit(&mut world, D);
    cut_off(&mut world, [B, D]);
    remove(&mut world, D);
    world.start(A);
    world.run(500);
    assert_waits_for_b(&mut world, A);
}

#[test]
fn removal_still_counts_when_the_node_is_placed_again() {
    let mut world = four_members();
    cut_off(&mut world, [B, C]);
    remove(&mut world, C);
    world.add_replica(C);
    world.run(500);
    assert_waits_for_b(&mut world, A);
}

#[test]
fn removal_of_a_learner_stops_no_writes() {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    world.crash(B);
    world.reconfigure(|configuration| configuration.replicas.push(D));
    world.run(100);
    remove(&mut world, D);
    world.put(A, "value", BLIND);
}

#[test]
fn confirmed_removal_does_not_count_for_the_next_one() {
    let mut world = four_members();
    world.crash(C);
    remove(&mut world, C);
    admit(&mut world, E);
    world.crash(B);
    remove(&mut world, D);
    world.put(A, "value", BLIND);
}

#[test]
fn restarted_members_remember_that_a_replica_knows_its_removal() {
    let mut world = four_members();
    world.crash(B);
    remove(&mut world, C);
    world.crash(C);
    [A, D].into_iter().for_each(|node| world.restart(node));
    world.run(500);
    world.put(A, "value", BLIND);
}

#[test]
fn outdated_replica_does_not_revive_a_confirmed_removal() {
    let mut world = four_members();
    admit(&mut world, E);
    for node in [E, C] {
        world.crash(node);
        remove(&mut world, node);
    }
    world.crash(B);
    admit(&mut world, E);
    world.put(E, "value", BLIND);
}

#[test]
fn writes_need_no_replica_that_has_handed_over() {
    let mut world = four_members();
    world.cuts.extend([(B, A), (B, D), (STORE, A), (STORE, B), (STORE, D)]);
    world.remove_replica(C);
    assert!(world.run_until(|world| world.core(C).unwrap().status(world.now(C).mono).handed_over));
    for node in [B, C] {
        world.crash(node);
    }
    [A, D].into_iter().for_each(|node| world.restart(node));
    world.run(500);
    world.put(A, "value", BLIND);
}

/// Deletes a removed replica as soon as it allows that, as its node does.
fn delete_after_hand_over(world: &mut World, node: NodeId) {
    assert!(world.run_until(|world| world.core(node).unwrap().status(world.now(node).mono).handed_over));
    world.crash(node);
}

/// An open removal prevents splits and garbage collection.
fn assert_members_wait_for_no_removal(world: &mut World) {
    world.run(500);
    for node in [A, B, D] {
        assert!(world.core(node).unwrap().is_stable_in(world.configuration.version), "{node} still waits");
    }
}

#[test]
fn removed_replica_stays_until_each_member_has_its_report() {
    for lost_for_ms in (0..400).step_by(10) {
        let mut world = four_members();
        world.cuts.insert((A, C));
        world.remove_replica(C);
        world.run(lost_for_ms);
        world.cuts.clear();
        delete_after_hand_over(&mut world, C);
        assert_members_wait_for_no_removal(&mut world);
    }
}

#[test]
fn deleted_replica_is_not_awaited_again_after_the_next_change() {
    let mut world = four_members();
    admit(&mut world, E);
    world.isolate(E);
    [E, C].into_iter().for_each(|node| world.remove_replica(node));
    delete_after_hand_over(&mut world, C);

    world.cuts.clear();
    admit(&mut world, E);
    assert_members_wait_for_no_removal(&mut world);
}

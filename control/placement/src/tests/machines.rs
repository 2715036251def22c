//! Scenarios with several nodes on each machine.

use super::world::{Layout, World};
use super::{Create, KINDS};
use crate::{Effect, Reason, RebuildBlocked, assess};
use fastrand::Rng;
use fulcrum_types::NodeId;

/// Puts node i on the machine i modulo `machines`.
pub(super) fn set_machines(world: &mut World, machines: u64) {
    for (id, node) in &mut world.cluster_state.nodes {
        node.machine = Some(format!("m{}", id.0 % machines));
    }
}

/// Returns 12 groups on one node per machine, and two more nodes without replicas on each machine.
fn grown(create: Create, machines: u64) -> World {
    let mut world = create(Layout { nodes: machines, zones: 0, groups: 12, replicas: 3 });
    for _ in 0..2 * machines {
        world.add_node(None);
    }
    set_machines(&mut world, machines);
    world
}

/// Checks each step. A group falls below 3 machines only by losing a dead replica. A rebuild never joins a replica that
/// stays on its machine.
fn run_apart(world: &mut World, seconds: u64) {
    for _ in 0..seconds {
        let before = world.cluster_state.clone();
        for effect in world.run_for(1) {
            let Effect::Place { group, replicas, reason, .. } = effect else { continue };
            let old = &before.groups[&group].configuration.replicas;
            if old.iter().all(|node| replicas.contains(node) || before.is_alive(*node)) {
                assert!(
                    before.machines(replicas.clone()) >= before.machines(old.clone()).min(3),
                    "{group}: {before:?}"
                );
            }
            let suitable = |nodes: &[NodeId]| {
                before
                    .machines(nodes.iter().copied().filter(|node| before.is_alive(*node) && !before.is_draining(*node)))
            };
            assert!(reason != Reason::Rebuild || suitable(&replicas) > suitable(old), "{group}: {before:?}");
        }
    }
}

fn is_settled(world: &mut World) -> bool {
    world.is_whole() && assess(&world.cluster_state).sharing_machine.is_empty() && world.run_for(30).is_empty()
}

#[test]
#[ignore = "slow"]
fn balancing_drains_and_rebuilds_use_the_other_nodes_of_a_machine() {
    for create in KINDS {
        let mut world = grown(create, 3);
        run_apart(&mut world, 400);
        assert!((1..=9).all(|node| world.replicas_of(node) == 4));

        world.cluster_state.nodes.get_mut(&NodeId(1)).unwrap().draining = true;
        world.set_alive(2, false);
        run_apart(&mut world, 200);
        assert_eq!([1, 2].map(|node| world.replicas_of(node)), [0, 0]);
        assert!(is_settled(&mut world));
    }
}

#[test]
fn a_lost_machine_is_rebuilt_only_on_a_machine_without_a_replica() {
    for create in KINDS {
        let mut world = grown(create, 3);
        for node in [1, 4, 7] {
            world.set_alive(node, false);
        }
        assert_eq!(world.run_for(100), []);
        assert!(matches!(world.placement.rebuild_blocked(), Some(RebuildBlocked::NoRoom { .. })));

        let new = world.add_node(None);
        run_apart(&mut world, 200);
        assert_eq!(world.replicas_of(new), 12);
    }
}

#[test]
fn a_move_within_a_machine_ends_although_another_machine_fails() {
    let mut world = World::new(Layout { nodes: 3, zones: 0, groups: 1, replicas: 3 });
    world.add_node(None);
    set_machines(&mut world, 3);
    world.cluster_state.nodes.get_mut(&NodeId(1)).unwrap().draining = true;
    world.run_for(2);
    assert_eq!([1, 4].map(|node| world.replicas_of(node)), [1, 1]);

    world.set_alive(2, false);
    run_apart(&mut world, 20);
    assert_eq!([1, 4].map(|node| world.replicas_of(node)), [0, 1]);
}

#[test]
#[ignore = "slow"]
fn replicas_that_come_to_share_a_machine_are_separated() {
    for create in KINDS {
        let mut world = create(Layout { nodes: 9, zones: 0, groups: 12, replicas: 3 });
        set_machines(&mut world, 3);
        assert_ne!(assess(&world.cluster_state).sharing_machine, []);
        run_apart(&mut world, 400);
        assert!(is_settled(&mut world));
    }
}

fn fail_and_drain(seeds: u64) {
    for (seed, create) in (0..seeds).flat_map(|seed| KINDS.map(|create| (seed, create))) {
        let mut rng = Rng::with_seed(seed);
        let machines = rng.u64(3..=4);
        let mut world = grown(create, machines);
        for _ in 0..30 {
            for node in world.cluster_state.nodes.values_mut() {
                node.alive = rng.u64(..10) < if node.alive { 9 } else { 4 };
                node.draining = node.alive && rng.u64(..8) == 0;
            }
            run_apart(&mut world, rng.u64(1..30));
        }
        for node in world.cluster_state.nodes.values_mut() {
            node.alive = true;
            node.draining = false;
        }
        run_apart(&mut world, 400);
        assert!(is_settled(&mut world), "seed {seed}: {:#?}", world.cluster_state.groups);
    }
}

#[test]
#[ignore = "long search"]
fn long_search_random_failures_and_drains_keep_replicas_apart() {
    fail_and_drain(10);
}

#[test]
fn random_failures_and_drains_keep_replicas_apart_in_a_few_seeds() {
    fail_and_drain(2);
}

#[test]
fn a_larger_cluster_rebuilds_more_replicas_at_a_time() {
    let [small, large] = [4, 24].map(|nodes| {
        let mut world = World::new(Layout { nodes, zones: 0, groups: 8 * nodes, replicas: 3 });
        world.catch_up = 1000;
        world.set_alive(1, false);
        world.run_for(35);
        world.rebuilds
    });
    assert!(small == 3 && large >= 12, "{small} and {large} rebuilds");
}

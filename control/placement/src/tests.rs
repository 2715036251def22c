//! Scenarios in which nodes die, return and drain, one per test. One more test runs random scenarios.

mod balancing;
mod create;
mod disks;
mod leaderless;
mod machines;
mod moves;
mod primary_zone;
mod splits;
mod world;

use crate::{Effect, Reason, RebuildBlocked, StoredHistory, StoredReplica, assess};
use fastrand::Rng;
use fulcrum_types::{GroupId, Mode, NodeId};
use std::collections::BTreeSet;
use world::{Layout, World};

type Create = fn(Layout) -> World;

/// Constructors for simulated clusters of `sync`, `raft` and `leaderless` groups.
const KINDS: [Create; 3] = [World::new, World::voting, World::leaderless];
/// Those of them whose groups have a primary.
const ORDERED_KINDS: [Create; 2] = [World::new, World::voting];

#[test]
#[ignore = "slow"]
fn nothing_moves_in_a_healthy_cluster() {
    for create in KINDS {
        for (nodes, zones, groups, wanted) in [(3, 0, 8, 3), (4, 3, 16, 3), (7, 2, 20, 3), (5, 5, 9, 5)] {
            let mut world = create(Layout { nodes, zones, groups, replicas: wanted });
            assert_eq!(world.run_for(300), [], "{nodes} nodes");
        }
    }
}

#[test]
fn a_draining_member_stays_until_the_new_one_has_its_change_history() {
    let mut world = World::new(Layout { nodes: 3, zones: 0, groups: 1, replicas: 3 });
    world.add_node(None);
    world.cluster_state.nodes.get_mut(&NodeId(1)).unwrap().draining = true;
    for (new_after, replicas) in [(None, 1), (Some(9), 1), (Some(5), 0)] {
        for (node, after) in (1..).map(NodeId).zip([Some(5), Some(5), Some(5), new_after]) {
            let history = after.map(|kept_after| StoredHistory { bytes: 0, kept_after, is_backfilling: true });
            let disk = world.cluster_state.measured.disks.entry(node).or_default();
            disk.spare_bytes = 1 << 40;
            disk.replicas.insert(GroupId(1), StoredReplica { bytes: 0, is_member: true, history, oldest_cut: None });
        }
        world.run_for(100);
        assert_eq!((world.replicas_of(1), world.replicas_of(4)), (replicas, 1), "{new_after:?}");
    }
}

#[test]
fn a_dead_member_that_min_in_sync_keeps_is_replaced() {
    let mut world = World::new(Layout { nodes: 5, zones: 0, groups: 4, replicas: 2 });
    world.set_alive(1, false);
    world.run_for(200);
    assert_eq!(world.replicas_of(1), 0);
    assert!(world.is_whole());
}

#[test]
fn a_group_that_needs_another_replica_to_elect_a_primary_gets_one() {
    for is_founded in [false, true] {
        let mut world = World::new(Layout { nodes: 3, zones: 0, groups: 1, replicas: 2 });
        let configuration = &mut world.cluster_state.groups.get_mut(&GroupId(1)).unwrap().configuration;
        let lost = configuration.replicas[0];
        if !is_founded {
            configuration.primary = None;
            configuration.in_sync.clear();
        }
        world.elects = false;
        world.set_alive(lost.0, false);
        world.run_for(60);
        assert_eq!(world.cluster_state.groups[&GroupId(1)].configuration.replicas.len(), 3, "founded: {is_founded}");
    }
}

#[test]
#[ignore = "slow"]
fn replicas_of_a_dead_node_are_rebuilt_in_its_zone_a_few_at_a_time() {
    KINDS.into_iter().for_each(rebuild_a_dead_node);
}

fn rebuild_a_dead_node(create: Create) {
    let mut world = create(Layout { nodes: 6, zones: 3, groups: 12, replicas: 3 });
    world.set_alive(1, false);
    assert_eq!(world.run_for(29), [], "nothing moves before rebuild_after");
    assert_eq!(assess(&world.cluster_state).under_replicated.len(), world.replicas_of(1));
    let held = world.replicas_of(1);
    world.run_for(300);
    assert!(world.is_whole(), "{:?}", world.cluster_state);
    assert_eq!((world.replicas_of(1), world.rebuilds, world.rebuilt), (0, held, held));
    let assessment = assess(&world.cluster_state);
    assert!(assessment.narrow.is_empty(), "groups use too few zones: {:?}", assessment.narrow);
    assert_eq!(world.run_for(300), []);
}

#[test]
fn a_node_that_returns_in_time_keeps_its_replicas() {
    KINDS.into_iter().for_each(return_in_time);
}

fn return_in_time(create: Create) {
    let mut world = create(Layout { nodes: 4, zones: 0, groups: 8, replicas: 3 });
    let before: Vec<_> = world.cluster_state.groups.values().map(|g| g.placed.clone()).collect();
    world.set_alive(2, false);
    world.run_for(25);
    world.set_alive(2, true);
    world.run_for(120);
    let after: Vec<_> = world.cluster_state.groups.values().map(|g| g.placed.clone()).collect();
    assert_eq!((before, world.rebuilds), (after, 0));
    assert!(world.is_whole());
    let led: Vec<usize> = (1..=4).map(|n| world.led_by(n)).collect();
    let share = if world.is_leaderless() { 0 } else { 2 };
    assert_eq!(led, [share; 4], "primaries are not balanced again");
}

#[test]
#[ignore = "long search"]
fn long_search_a_node_can_return_while_its_replicas_are_rebuilt() {
    for (late, create) in (30..45).flat_map(|late| KINDS.map(|create| (late, create))) {
        let mut world = create(Layout { nodes: 5, zones: 0, groups: 6, replicas: 3 });
        world.set_alive(1, false);
        world.run_for(late);
        world.set_alive(1, true);
        world.run_for(200);
        assert!(world.is_whole(), "returned after {late} s: {:?}", world.cluster_state);
        assert_eq!(world.run_for(100), []);
    }
}

#[test]
fn time_without_observation_does_not_count_as_a_missing_lease() {
    let mut world = World::new(Layout { nodes: 4, zones: 0, groups: 4, replicas: 3 });
    world.set_alive(1, false);
    world.run_for(20);
    world.second += 1000;
    assert_eq!(world.run_for(25), [], "the timeout must restart after the gap");
}

#[test]
fn nothing_is_rebuilt_while_half_of_the_nodes_are_gone() {
    let mut world = World::new(Layout { nodes: 6, zones: 0, groups: 6, replicas: 3 });
    for node in 1..=3 {
        world.set_alive(node, false);
    }
    world.run_for(100);
    assert_eq!(world.rebuilds, 0);
    assert_eq!(world.placement.rebuild_blocked(), Some(&RebuildBlocked::TooManyGone { gone: 3, of: 6 }));
}

#[test]
fn groups_recover_from_the_loss_of_most_nodes_once_these_are_replaced() {
    for (create, wanted) in KINDS.into_iter().flat_map(|create| [(create, 3), (create, 5)]) {
        let mut world = create(Layout { nodes: wanted, zones: 0, groups: 3, replicas: wanted as usize });
        for node in 2..=wanted {
            world.set_alive(node, false);
            world.add_node(None);
        }
        let is_leaderless = world.is_leaderless();
        for node in world.cluster_state.nodes.values_mut() {
            node.draining = is_leaderless && !node.alive;
        }
        // The forced start.
        for group in world.cluster_state.groups.values_mut().filter(|_| !is_leaderless) {
            group.configuration.in_sync.retain(|member| member.node == NodeId(1));
            group.configuration.primary = Some(NodeId(1));
        }
        world.run_for(300);
        assert!(world.is_whole(), "{:?}", world.cluster_state);
    }
}

#[test]
fn dead_nodes_that_are_draining_do_not_block_rebuilds() {
    let mut world = World::new(Layout { nodes: 3, zones: 0, groups: 3, replicas: 3 });
    world.add_node(None);
    for node in [2, 3] {
        world.set_alive(node, false);
    }
    world.run_for(100);
    assert_eq!(world.rebuilds, 0);
    world.cluster_state.nodes.get_mut(&NodeId(2)).unwrap().draining = true;
    world.run_for(100);
    assert_eq!(world.rebuilt, 3);
}

#[test]
fn a_group_without_a_spare_node_is_reported_as_blocked() {
    let mut world = World::new(Layout { nodes: 3, zones: 0, groups: 2, replicas: 3 });
    world.set_alive(3, false);
    assert!(world.run_for(100).iter().all(|e| !matches!(e, Effect::Place { .. })));
    assert!(matches!(world.placement.rebuild_blocked(), Some(RebuildBlocked::NoRoom { groups }) if groups.len() == 2));
    assert_eq!(assess(&world.cluster_state).under_replicated.len(), 2);
}

#[test]
fn a_drain_empties_the_node_and_every_group_stays_fully_replicated() {
    KINDS.into_iter().for_each(drain);
}

fn drain(create: Create) {
    let mut world = create(Layout { nodes: 5, zones: 0, groups: 10, replicas: 3 });
    world.cluster_state.nodes.get_mut(&NodeId(2)).unwrap().draining = true;
    for _ in 0..300 {
        world.tick(|| false);
        for group in world.cluster_state.groups.values() {
            assert!(group.configuration.in_sync.len() >= 3, "{group:?}");
        }
    }
    assert!(world.is_whole());
    assert_eq!((world.replicas_of(2), world.led_by(2)), (0, 0));
    let left = assess(&world.cluster_state).draining[&NodeId(2)];
    assert_eq!((left.replicas, left.primaries), (0, 0));
}

#[test]
fn a_drain_of_all_nodes_of_a_group_ends() {
    for create in KINDS {
        let mut world = create(Layout { nodes: 6, zones: 0, groups: 1, replicas: 3 });
        let old = world.cluster_state.groups[&GroupId(1)].placed.clone();
        for node in &old {
            world.cluster_state.nodes.get_mut(node).unwrap().draining = true;
        }
        world.run_for(300);
        assert!(world.is_whole() && old.iter().all(|node| world.replicas_of(node.0) == 0), "{:?}", world.cluster_state);
    }
}

#[test]
fn a_cancelled_drain_moves_nothing_more() {
    let mut world = World::new(Layout { nodes: 5, zones: 0, groups: 10, replicas: 3 });
    world.cluster_state.settings.rebalance_after = std::time::Duration::ZERO;
    world.cluster_state.nodes.get_mut(&NodeId(2)).unwrap().draining = true;
    world.run_for(8);
    world.cluster_state.nodes.get_mut(&NodeId(2)).unwrap().draining = false;
    world.run_for(60);
    assert!(world.is_whole() && world.replicas_of(2) > 0);
    assert_eq!(world.run_for(60), []);
}

/// Checks the exact sequence of effects that placement returns for one rebuild.
#[test]
fn a_rebuild_adds_a_replica_and_then_removes_the_dead_one() {
    let effects = |create: Create| {
        let mut world = create(Layout { nodes: 4, zones: 0, groups: 1, replicas: 3 });
        let dead = world.cluster_state.groups.values().next().unwrap().placed[0];
        world.set_alive(dead.0, false);
        world.run_for(60).iter().map(show).collect::<Vec<String>>()
    };
    assert_eq!(
        effects(World::new),
        ["rebuild g1: replicas n3 n1 n4 n2, data n3 n1 n4 n2", "remove g1: replicas n1 n4 n2, data n1 n4 n2",]
    );
    // In a `raft` group, the dead replica is still a voter when placement removes it from `replicas`. Placement
    // therefore releases its data only in a later step.
    assert_eq!(
        effects(World::voting),
        [
            "rebuild g1: replicas n3 n1 n4 n2, data n3 n1 n4 n2",
            "remove g1: replicas n1 n4 n2, data n3 n1 n4 n2",
            "release g1: replicas n1 n4 n2, data n1 n4 n2",
        ]
    );
}

#[test]
fn dead_voters_are_replaced_one_by_one() {
    let mut world = World::voting(Layout { nodes: 9, zones: 0, groups: 4, replicas: 5 });
    world.catch_up = 20;
    world.set_alive(1, false);
    world.set_alive(2, false);
    world.run_for(500);
    assert!(world.is_whole(), "{:?}", world.cluster_state);
    assert_eq!((world.replicas_of(1), world.replicas_of(2)), (0, 0));
    assert_eq!(world.longest_even, 1, "seconds with an even number of voters");
}

#[test]
fn a_drain_does_not_wait_for_a_dead_voter() {
    let mut world = World::voting(Layout { nodes: 9, zones: 0, groups: 4, replicas: 3 });
    world.cluster_state.nodes.get_mut(&NodeId(1)).unwrap().draining = true;
    world.set_alive(2, false);
    world.run_for(25);
    assert_eq!(world.replicas_of(1), 0);
    assert_eq!(world.longest_even, 1, "seconds with an even number of voters");
}

#[test]
fn a_voting_group_without_a_majority_gets_no_replicas() {
    let mut world = World::voting(Layout { nodes: 9, zones: 0, groups: 6, replicas: 3 });
    let voters = world.cluster_state.groups[&GroupId(1)].placed.clone();
    voters[1..].iter().for_each(|node| world.set_alive(node.0, false));
    world.run_for(100);
    assert!(world.rebuilds > 0, "other groups get new replicas");
    assert_eq!(world.cluster_state.groups[&GroupId(1)].placed, voters);
}

fn show(effect: &Effect) -> String {
    let names = |nodes: &[NodeId]| nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ");
    match effect {
        Effect::Place { group, placed, replicas, reason, .. } => {
            format!("{} {group}: replicas {}, data {}", reason.name(), names(replicas), names(placed))
        }
        Effect::HandOver { group, from, to } => format!("transfer {group}: {from} to {to}"),
        other => format!("{other:?}"),
    }
}

/// Random scenarios: nodes die, return and drain, lists of zones change, and effects get lost. [`World::check`] checks
/// every effect. At the end, every group must be fully replicated in its zones.
fn fail_and_drain(seeds: std::ops::Range<u64>) {
    for (seed, mode) in seeds.flat_map(|seed| [Mode::Sync, Mode::Raft, Mode::Leaderless].map(|mode| (seed, mode))) {
        let mut rng = Rng::with_seed(seed);
        let nodes = 4 + rng.u64(..5);
        let wanted = if nodes > 5 { 3 + rng.usize(..2) } else { 3 };
        let mut world = match mode {
            // Voting groups have an odd number of replicas.
            Mode::Raft => {
                World::voting(Layout { nodes, zones: rng.u64(..4), groups: 1 + rng.u64(..20), replicas: wanted | 1 })
            }
            Mode::Leaderless => {
                World::leaderless(Layout { nodes, zones: rng.u64(..4), groups: 1 + rng.u64(..20), replicas: wanted })
            }
            _ => World::new(Layout { nodes, zones: rng.u64(..4), groups: 1 + rng.u64(..20), replicas: wanted }),
        };
        world.catch_up = 1 + rng.u64(..20);
        let has_lists = seed % 2 == 1;
        let mut dead: BTreeSet<u64> = BTreeSet::new();
        for _ in 0..300 {
            if rng.u64(..20) == 0 {
                let node = 1 + rng.u64(..nodes);
                let back = dead.remove(&node);
                if !back && (dead.len() as u64 + 1) * 2 < nodes {
                    dead.insert(node);
                }
                world.set_alive(node, !dead.contains(&node));
            }
            if rng.u64(..60) == 0 {
                let node = world.cluster_state.nodes.get_mut(&NodeId(1 + rng.u64(..nodes))).unwrap();
                node.draining = !node.draining;
            }
            if has_lists && rng.u64(..30) == 0 {
                world.set_zones(random_list(&mut rng), |id| id.0 % 4 > 0);
            }
            let mut chance = Rng::with_seed(rng.u64(..u64::MAX));
            world.tick(|| chance.u64(..4) == 0);
        }
        (1..=nodes).for_each(|node| world.set_alive(node, true));
        world.cluster_state.nodes.values_mut().for_each(|n| n.draining = false);
        // The last list gets enough nodes.
        for zone in ["z0", "z1"].repeat(if has_lists { 3 } else { 0 }) {
            world.add_node(Some(zone.to_owned()));
        }
        world.run_for(if has_lists { 2_000 } else { 900 });
        assert!(world.is_whole() && world.replicas_outside() == 0, "seed {seed}: {:#?}", world.cluster_state.groups);
        assert_eq!(world.run_for(60), [], "seed {seed}");
        if mode.is_ordered() {
            no_single_transfer_improves_the_balance(&world, seed);
        }
    }
}

fn random_list(rng: &mut Rng) -> &'static str {
    ["", "z*", "z0,z1", "z0,z1,z2", "z0,z1,z3"][rng.usize(..5)]
}

#[test]
#[ignore = "long search"]
fn long_search_random_failures_and_drains_end_fully_replicated() {
    fail_and_drain(0..100);
}

#[test]
fn random_failures_and_drains_end_fully_replicated_in_a_few_seeds() {
    fail_and_drain(0..1);
}

fn no_single_transfer_improves_the_balance(world: &World, seed: u64) {
    for group in world.cluster_state.groups.values() {
        let primary = group.configuration.primary.unwrap();
        for member in &group.configuration.in_sync {
            let (more, less) = (world.led_by(primary.0), world.led_by(member.node.0));
            assert!(more < less + 2, "seed {seed}: {primary} leads {more}, {} {less}", member.node);
        }
    }
}

#[test]
fn reasons_have_names() {
    assert_eq!(
        [Reason::Rebuild, Reason::Rebalance, Reason::Remove, Reason::Release].map(Reason::name),
        ["rebuild", "rebalance", "remove", "release"]
    );
}

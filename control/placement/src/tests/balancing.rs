//! Scenarios in which nodes join, and groups differ in size and load.

use super::KINDS;
use super::world::{Layout, World};
use crate::{DiskReport, Effect, Placement, Reason, Usage, assess};
use fulcrum_types::{GroupId, Member, NodeId, Rate, splitmix};
use std::time::Duration;

const GIB: u64 = 1 << 30;

fn measure(world: &mut World, group: u64, bytes: u64, requests: u64) {
    let rate = Rate { requests, bytes: 0 };
    let groups = &mut world.cluster_state.measured.groups;
    groups.insert(GroupId(group), Usage { bytes, rate });
}

fn replicas(world: &World) -> Vec<usize> {
    world.cluster_state.nodes.keys().map(|n| world.replicas_of(n.0)).collect()
}

#[test]
#[ignore = "slow"]
fn new_nodes_receive_their_share_with_the_fewest_relocations() {
    for (create, wanted) in KINDS.into_iter().flat_map(|create| [(create, 1), (create, 3)]) {
        let mut world = create(Layout { nodes: 3, zones: 0, groups: 12, replicas: wanted });
        world.run_for(60);
        (0..3).for_each(|_| _ = world.add_node(None));
        assert_eq!(world.run_for(20), [], "nothing moves before rebalance_after");
        for _ in 0..300 {
            world.tick(|| false);
            assert_eq!(assess(&world.cluster_state).under_replicated, []);
        }
        assert!(world.is_whole() && !world.placement.is_unbalanced());
        assert_eq!((replicas(&world), world.relocations), (vec![2 * wanted; 6], 6 * wanted));
        assert!(world.is_leaderless() || (1..=6).all(|node| (1..=3).contains(&world.led_by(node))));
        assert_eq!(world.run_for(200), []);
    }
}

#[test]
#[ignore = "slow"]
fn the_last_replica_with_the_pin_of_a_cut_stays_until_its_release() {
    for wanted in [1, 3] {
        let mut world = World::new(Layout { nodes: 3, zones: 0, groups: 12, replicas: wanted });
        for (id, group) in &world.cluster_state.groups {
            for node in &group.placed {
                let disk = world.cluster_state.measured.disks.entry(*node).or_default();
                disk.spare_bytes = 1 << 40;
                disk.replicas.entry(*id).or_default().oldest_cut = Some(7);
            }
        }
        let pinned = world.cluster_state.groups.clone();
        (0..9).for_each(|_| _ = world.add_node(None));
        world.run_for(1_000);
        for (id, group) in &world.cluster_state.groups {
            assert!(group.placed.iter().any(|node| pinned[id].placed.contains(node)), "{id}");
        }
        assert_eq!(world.relocations > 0, wanted > 1);

        world.cluster_state.measured.disks.clear();
        world.run_for(1_000);
        assert_eq!(replicas(&world), [wanted; 12]);
    }
}

#[test]
fn relocations_keep_and_widen_the_spread_over_zones() {
    let mut world = World::new(Layout { nodes: 3, zones: 3, groups: 8, replicas: 3 });
    world.add_node(Some("z1".into()));
    world.run_for(300);
    assert_eq!(replicas(&world), [4, 8, 8, 4]);

    let mut world = World::new(Layout { nodes: 4, zones: 2, groups: 8, replicas: 3 });
    world.add_node(Some("new".into()));
    assert_eq!(assess(&world.cluster_state).narrow.len(), 8);
    world.run_for(400);
    assert_eq!(replicas(&world), [4, 4, 4, 4, 8]);
}

#[test]
fn large_or_busy_groups_end_on_different_nodes() {
    for (bytes, requests) in [(50 * GIB, 0), (0, 20_000)] {
        let mut world = World::new(Layout { nodes: 3, zones: 0, groups: 9, replicas: 1 });
        let node_of = |world: &World, group: u64| world.cluster_state.groups[&GroupId(group)].placed[0];
        let heavy: Vec<u64> = (1..=9).filter(|group| node_of(&world, *group) == NodeId(1)).collect();
        heavy.iter().for_each(|group| measure(&mut world, *group, bytes, requests));
        world.run_for(300);
        let mut nodes: Vec<u64> = heavy.iter().map(|group| node_of(&world, *group).0).collect();
        nodes.sort_unstable();
        assert_eq!(nodes, [1, 2, 3]);
    }
}

/// The only replica of a group has all its averages, so the measured load restarts at 0 after a relocation.
#[test]
fn the_dip_in_the_load_of_a_relocated_group_causes_no_further_relocations() {
    let relocations = |dip: u64| {
        let mut world = World::new(Layout { nodes: 2, zones: 0, groups: 12, replicas: 1 });
        let mut removed = [0; 12];
        for second in 100..1000 {
            for (group, at) in (1..).zip(removed) {
                measure(&mut world, group, 0, if second - at < dip { 0 } else { 5000 });
            }
            if second == 200 {
                world.add_node(None);
            }
            for effect in world.tick(|| false) {
                if let Effect::Place { group, reason, .. } = effect
                    && reason == Reason::Remove
                {
                    removed[group.0 as usize - 1] = second;
                }
            }
        }
        world.relocations
    };
    assert_eq!(relocations(60), relocations(0));
}

#[test]
fn primaries_follow_a_lasting_load_but_not_a_burst() {
    let mut world = World::new(Layout { nodes: 3, zones: 0, groups: 9, replicas: 3 });
    let led_by_first = |world: &World| {
        let groups = world.cluster_state.groups.iter();
        let led = groups.filter(|(_, group)| group.configuration.primary == Some(NodeId(1)));
        led.map(|(id, _)| id.0).collect::<Vec<_>>()
    };
    let busy = led_by_first(&world);
    let load = |world: &mut World, requests| busy.iter().for_each(|group| measure(world, *group, 0, requests));
    world.run_for(30);
    load(&mut world, 20_000);
    assert_eq!(world.run_for(15), []);
    load(&mut world, 0);
    assert_eq!(world.run_for(100), []);
    load(&mut world, 20_000);
    world.run_for(200);
    assert_eq!(led_by_first(&world).iter().filter(|group| busy.contains(group)).count(), 1);
}

#[test]
#[ignore = "slow"]
fn hundreds_of_primaries_return_to_a_restarted_node_within_a_few_intervals() {
    let mut world = World::new(Layout { nodes: 3, zones: 0, groups: 300, replicas: 3 });
    world.cluster_state.settings.rebalance_interval = Duration::from_secs(10);
    world.set_alive(1, false);
    world.run_for(5);
    world.set_alive(1, true);
    world.run_for(30);
    assert!(world.hand_overs <= 3 * 19, "{} transfers", world.hand_overs);
    world.run_for(50);
    assert_eq!((world.led_by(1), world.hand_overs), (100, 100));
}

#[test]
fn replicas_stay_while_balancing_is_off_or_unsafe() {
    let obstacles: [fn(&mut World); 4] = [
        |world| world.cluster_state.settings.rebalance_after = Duration::ZERO,
        |world| world.cluster_state.settings.rebalance_interval = Duration::ZERO,
        |world| world.cluster_state.groups.values_mut().for_each(|g| g.planned_child = Some(GroupId(99))),
        |world| _ = world.cluster_state.measured.disks.insert(NodeId(5), DiskReport::default()),
    ];
    for (at, obstruct) in obstacles.iter().enumerate() {
        for create in KINDS {
            let mut world = create(Layout { nodes: 4, zones: 0, groups: 8, replicas: 3 });
            let new = world.add_node(None);
            obstruct(&mut world);
            world.run_for(200);
            assert_eq!((world.replicas_of(new), world.relocations), (0, 0), "obstacle {at}");
        }
    }
}

#[test]
fn a_repair_does_not_wait_for_slow_relocations() {
    for create in KINDS {
        let mut world = create(Layout { nodes: 6, zones: 0, groups: 16, replicas: 3 });
        world.catch_up = 1000;
        world.set_alive(1, false);
        world.add_node(None);
        world.add_node(None);
        world.run_for(29);
        assert_eq!((world.relocations, world.rebuilds), (2, 0));
        world.run_for(5);
        let copies = crate::assess(&world.cluster_state).rebuilds;
        assert!(world.relocations == 2 && world.rebuilds >= 2);
        assert_eq!(copies.len(), world.rebuilds, "only repairs may still be copying");
    }
}

#[test]
fn a_dead_node_pauses_only_the_balancing_of_its_own_groups() {
    for create in KINDS {
        let mut world = create(Layout { nodes: 6, zones: 0, groups: 16, replicas: 3 });
        world.cluster_state.settings.rebuild_after = Duration::from_secs(1000);
        world.set_alive(1, false);
        let new = world.add_node(None);

        for effect in world.run_for(300) {
            let (Effect::Place { group, .. } | Effect::HandOver { group, .. }) = effect else { panic!("{effect:?}") };
            assert!(!world.cluster_state.groups[&group].involves(NodeId(1)), "{effect:?}");
        }
        assert_eq!((world.replicas_of(1), world.replicas_of(new)), (8, 6));
    }
}

#[test]
fn a_group_that_is_lost_for_good_stops_no_balancing() {
    let mut world = World::new(Layout { nodes: 3, zones: 0, groups: 9, replicas: 3 });
    let lost = world.add_node(None);
    let scratch = world.cluster_state.groups.get_mut(&GroupId(9)).unwrap();
    scratch.wanted = 1;
    scratch.placed = vec![NodeId(lost)];
    scratch.configuration.replicas = vec![NodeId(lost)];
    scratch.configuration.primary = Some(NodeId(lost));
    scratch.configuration.in_sync = vec![Member::new(lost, 1)];
    world.set_alive(lost, false);

    let new = world.add_node(None);
    world.run_for(200);
    assert_eq!((world.replicas_of(new), world.led_by(new)), (6, 2));
}

#[test]
#[ignore = "long search"]
fn long_search_a_relocation_survives_the_loss_of_its_target_or_of_the_placement_node() {
    for (second, create) in (20..40).flat_map(|second| KINDS.map(|create| (second, create))) {
        let mut world = create(Layout { nodes: 3, zones: 0, groups: 8, replicas: 3 });
        let new = world.add_node(None);
        world.run_for(second);
        world.placement = Placement::new(Duration::from_secs(5));
        world.run_for(second);
        world.set_alive(new, false);
        world.run_for(15);
        world.set_alive(new, true);
        world.run_for(300);
        assert!(world.is_whole(), "after {second} s");
        assert_eq!(replicas(&world), [6; 4], "after {second} s");
    }
}

#[test]
#[ignore = "long search"]
fn long_search_a_drain_alone_spreads_replicas_evenly() {
    for (nodes, groups) in [(5, 20), (6, 30), (7, 64), (9, 40)] {
        for create in KINDS {
            let mut world = create(Layout { nodes, zones: 0, groups, replicas: 3 });
            world.cluster_state.settings.rebalance_after = Duration::ZERO;
            let new = world.add_node(None);
            let drained = world.replicas_of(1);
            world.cluster_state.nodes.get_mut(&NodeId(1)).unwrap().draining = true;
            world.run_for(400);
            assert!(world.replicas_of(new) + 1 >= drained, "the emptiest node comes first");

            world.cluster_state.nodes.get_mut(&NodeId(2)).unwrap().draining = true;
            world.run_for(400);
            let left = &replicas(&world)[2..];
            let spread = left.iter().max().unwrap() - left.iter().min().unwrap();
            assert!(world.replicas_of(2) == 0 && spread <= 2, "{left:?}");
        }
    }
}

/// SplitMix64. The random clusters below depend on its sequence.
struct Rng(u64);

impl Rng {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(splitmix::INCREMENT);
        splitmix::mix(self.0) % end
    }
}

/// Random clusters grow. Loads vary by 10 % from period to period, and effects get lost.
///
/// With other random numbers, a cluster can settle just below the threshold for a transfer. Noise then causes that
/// transfer once, at any later time. The hysteresis only prevents its reversal.
fn grow_random_clusters(seeds: u64) {
    for seed in 0..seeds {
        let mut rng = Rng(seed);
        let (zones, groups) = (rng.below(4), 1 + rng.below(16));
        let mut world = KINDS[seed as usize % 2](Layout { nodes: 3 + rng.below(3), zones, groups, replicas: 3 });
        world.catch_up = 1 + rng.below(4);
        for _ in 0..=rng.below(3) {
            world.add_node((zones > 0).then(|| format!("z{}", rng.below(zones + 1))));
        }
        let mut skewed = |scale: u64| scale * rng.below(10).pow(3);
        let usual: Vec<(u64, u64)> = (0..groups).map(|_| (skewed(GIB / 100), skewed(50))).collect();
        for period in 0..60 {
            for (group, (bytes, requests)) in (1..).zip(&usual) {
                measure(&mut world, group, *bytes, requests * (95 + rng.below(11)) / 100);
            }
            let effects: Vec<_> = (0..20).flat_map(|_| world.tick(|| rng.below(10) == 0)).collect();
            assert!(period < 45 || effects.is_empty(), "seed {seed}: {effects:?}");
        }
        assert!(world.is_whole() && assess(&world.cluster_state).narrow.is_empty(), "seed {seed}");
        assert!(world.relocations as u64 <= 4 * groups, "seed {seed}: {}", world.relocations);
    }
}

#[test]
#[ignore = "long search"]
fn long_search_random_clusters_converge_and_then_stay_still() {
    grow_random_clusters(40);
}

#[test]
fn random_clusters_converge_and_then_stay_still_in_a_few_seeds() {
    grow_random_clusters(1);
}

#[test]
fn a_group_is_concentrated_if_the_loss_of_one_zone_takes_its_majority() {
    for (zones, wanted, concentrated) in [(3, 3, 0), (2, 3, 4), (0, 3, 0), (3, 5, 0), (2, 4, 4), (2, 2, 0), (1, 1, 0)] {
        let world = World::new(Layout { nodes: 6, zones, groups: 4, replicas: wanted });
        assert_eq!(assess(&world.cluster_state).concentrated.len(), concentrated, "{zones} zones, {wanted} replicas");
    }

    let mut two_sites = World::new(Layout { nodes: 6, zones: 2, groups: 4, replicas: 4 }).cluster_state;
    two_sites.groups.values_mut().for_each(|group| group.min_in_sync = 2);
    assert_eq!(assess(&two_sites).concentrated, []);
}

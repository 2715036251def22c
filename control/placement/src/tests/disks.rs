//! Scenarios with disks of limited and unequal sizes.

use super::KINDS;
use super::world::{Layout, World};
use crate::{
    AddKeyspace, DiskReport, DiskShortage, Effect, RebuildBlocked, StoredReplica, UnsuitableNodes, ZoneShortage, assess,
};
use fastrand::Rng;
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_cluster::map::{ClusterId, ClusterMap, NodeInfo};
use fulcrum_types::{GroupId, Mode, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

const GIB: u64 = 1 << 30;
/// The nodes report this often, in seconds, so most decisions use outdated reports.
const REPORT_EVERY: u64 = 10;

/// A world with disks. A learner catches up only if its disk has room, and takes its space when it joins.
struct Cluster {
    world: World,
    /// The capacity of each disk, in GiB.
    capacities: Vec<u64>,
    /// The disk of each node.
    disks: BTreeMap<NodeId, usize>,
}

impl Cluster {
    /// Gives each node a disk of its own, and each group this size in GiB.
    fn new(world: World, capacities: &[u64], group_size: u64) -> Self {
        let disks = world.cluster_state.nodes.keys().copied().zip(0..).collect();
        let mut cluster = Self { world, capacities: capacities.to_vec(), disks };
        cluster.resize_groups(group_size * GIB);
        cluster
    }

    fn add_node(&mut self, zone: Option<&str>, capacity: u64) -> u64 {
        let node = self.world.add_node(zone.map(str::to_owned));
        self.disks.insert(NodeId(node), self.capacities.len());
        self.capacities.push(capacity);
        node
    }

    fn resize_groups(&mut self, bytes: u64) {
        let state = &mut self.world.cluster_state;
        for id in state.groups.keys() {
            state.measured.groups.entry(*id).or_default().bytes = bytes;
        }
    }

    fn used_bytes(&self) -> Vec<u64> {
        let state = &self.world.cluster_state;
        let mut used = vec![0; self.capacities.len()];
        for (id, group) in &state.groups {
            for member in &group.configuration.in_sync {
                used[self.disks[&member.node]] += state.measured.bytes_of(*id);
            }
        }
        used
    }

    fn used_percent(&self) -> Vec<u64> {
        self.used_bytes().iter().zip(&self.capacities).map(|(used, capacity)| 100 * used / (capacity * GIB)).collect()
    }

    /// Pauses the learners without room, and returns what the live nodes would report now.
    fn measure(&mut self) -> BTreeMap<NodeId, DiskReport> {
        let used = self.used_bytes();
        let state = &self.world.cluster_state;
        let mut reports = BTreeMap::new();
        for (node, disk) in self.disks.iter().filter(|(node, _)| state.is_alive(**node)) {
            let spare_bytes = (self.capacities[*disk] * GIB).saturating_sub(used[*disk]);
            reports.insert(*node, DiskReport { id: disk.to_string(), spare_bytes, ..DiskReport::default() });
        }

        self.world.paused.clear();
        for (id, group) in &state.groups {
            let bytes = state.measured.bytes_of(*id);
            for node in &group.placed {
                let Some(report) = reports.get_mut(node) else { continue };
                if group.configuration.is_in_sync(*node) {
                    report.replicas.insert(*id, StoredReplica { bytes, is_member: true, ..Default::default() });
                } else if bytes >= report.spare_bytes {
                    self.world.paused.insert((*id, *node));
                }
            }
        }
        reports
    }

    fn run_for(&mut self, seconds: u64) -> Vec<Effect> {
        let mut effects = Vec::new();
        for second in 0..seconds {
            let reports = self.measure();
            if second % REPORT_EVERY == 0 {
                self.world.cluster_state.measured.disks = reports;
            }
            effects.extend(self.world.tick(|| false));
        }
        effects
    }

    fn shortage(&self) -> DiskShortage {
        assess(&self.world.cluster_state).disk_shortage
    }

    fn drain(&mut self, node: u64) {
        self.world.cluster_state.nodes.get_mut(&NodeId(node)).unwrap().draining = true;
    }

    fn without_balancing(mut self) -> Self {
        self.world.cluster_state.settings.rebalance_after = Duration::ZERO;
        self
    }
}

#[track_caller]
fn assert_within_a_fifth_of_the_mean(values: &[u64]) {
    let mean = values.iter().sum::<u64>() as f64 / values.len() as f64;
    assert!(values.iter().all(|value| (*value as f64 - mean).abs() <= mean / 5.0), "{values:?}");
}

#[test]
#[ignore = "slow"]
fn unequal_disks_fill_evenly_also_under_load() {
    for (create, requests) in KINDS.into_iter().zip([0, 5_000, 5_000]) {
        let world = create(Layout { nodes: 3, zones: 0, groups: 48, replicas: 3 });
        let mut cluster = Cluster::new(world, &[60, 90, 120], 1);
        cluster.world.cluster_state.measured.groups.values_mut().for_each(|usage| usage.rate.requests = requests);
        let new = [30, 30, 60, 120].map(|capacity| cluster.add_node(None, capacity));
        cluster.run_for(900);

        assert_within_a_fifth_of_the_mean(&cluster.used_percent());
        let on_new_nodes: usize = new.iter().map(|node| cluster.world.replicas_of(*node)).sum();
        assert!(cluster.world.relocations <= on_new_nodes * 5 / 4, "{} relocations", cluster.world.relocations);
        assert!(cluster.world.is_leaderless() || (1..=7).all(|node| cluster.world.led_by(node) >= 5));
        assert_eq!(cluster.run_for(100), []);
    }
}

#[test]
fn the_sizes_of_nearly_empty_disks_do_not_concentrate_the_replicas() {
    let world = World::new(Layout { nodes: 4, zones: 0, groups: 12, replicas: 3 });
    let mut cluster = Cluster::new(world, &[200, 200, 200, 10_000], 1);
    assert_eq!(cluster.run_for(200), []);
}

#[test]
fn large_groups_and_busy_groups_are_both_spread() {
    let mut cluster = Cluster::new(World::new(Layout { nodes: 2, zones: 0, groups: 24, replicas: 1 }), &[100, 100], 6);
    let state = &mut cluster.world.cluster_state;
    for (id, _) in state.groups.iter().filter(|(_, group)| group.involves(NodeId(1))) {
        let usage = state.measured.groups.get_mut(id).unwrap();
        usage.bytes = 0;
        usage.rate.requests = 5_000;
    }
    cluster.run_for(400);

    assert_within_a_fifth_of_the_mean(&cluster.used_percent());
    assert_within_a_fifth_of_the_mean(&[1, 2].map(|node| cluster.world.replicas_of(node) as u64));
}

#[test]
fn nodes_on_one_disk_count_together() {
    let mut cluster = Cluster::new(World::new(Layout { nodes: 4, zones: 0, groups: 24, replicas: 1 }), &[40, 40], 1);
    cluster.disks = [(NodeId(1), 0), (NodeId(2), 0), (NodeId(3), 0), (NodeId(4), 1)].into();
    cluster.run_for(300);
    assert_eq!(cluster.used_percent(), [30, 30]);
}

#[test]
#[ignore = "slow"]
fn a_small_disk_does_not_limit_a_growing_cluster() {
    for create in KINDS {
        let world = create(Layout { nodes: 6, zones: 0, groups: 8, replicas: 3 });
        let mut cluster = Cluster::new(world, &[48, 192, 192, 192, 192, 192], 0);
        // At 30 GiB per group, the cluster is 71 % full.
        for size in 1..=30 {
            cluster.resize_groups(size * GIB);
            cluster.run_for(40);
            assert!(cluster.used_percent().iter().all(|used| *used <= 80), "{size}: {:?}", cluster.used_percent());
        }
        assert!(cluster.shortage().is_empty());
    }
}

#[test]
fn a_rebuild_skips_a_node_without_room() {
    for create in KINDS {
        let world = create(Layout { nodes: 3, zones: 3, groups: 1, replicas: 3 });
        let mut cluster = Cluster::new(world, &[100; 3], 50).without_balancing();
        let small = cluster.add_node(Some("z1"), 60);
        cluster.add_node(Some("z2"), 100);
        cluster.world.set_alive(1, false);
        cluster.run_for(50);
        assert!(cluster.world.is_whole());
        assert_eq!((cluster.world.replicas_of(small), cluster.world.rebuilds), (0, 1));
    }
}

#[test]
fn only_a_group_that_lacks_a_replica_accepts_a_tight_fit() {
    let mut cluster = Cluster::new(World::new(Layout { nodes: 3, zones: 0, groups: 1, replicas: 3 }), &[100; 3], 50);
    cluster.add_node(None, 60);
    cluster.drain(1);
    cluster.run_for(100);
    assert_eq!(cluster.world.placement.rebuild_blocked(), Some(&RebuildBlocked::NoRoom { groups: vec![GroupId(1)] }));
    assert_eq!(cluster.shortage().groups_without_room, [GroupId(1)]);

    cluster.world.set_alive(1, false);
    cluster.run_for(20);
    assert!(cluster.world.is_whole());
}

#[test]
fn a_drain_does_not_overbook_a_disk_between_two_reports() {
    let mut cluster = Cluster::new(World::new(Layout { nodes: 3, zones: 0, groups: 8, replicas: 3 }), &[200; 3], 10);
    cluster.world.catch_up = 2;
    let new = cluster.add_node(None, 32);
    cluster.drain(1);
    cluster.run_for(100);
    assert_eq!((cluster.world.replicas_of(new), cluster.world.rebuilds), (2, 2));
    assert_eq!(cluster.shortage().groups_without_room.len(), 6);
}

#[test]
fn a_learner_whose_disk_has_filled_is_replaced_even_by_a_tight_fit() {
    for (create, capacity) in KINDS.into_iter().zip([100, 60, 100]) {
        let world = create(Layout { nodes: 3, zones: 0, groups: 1, replicas: 3 });
        let mut cluster = Cluster::new(world, &[100; 3], 50).without_balancing();
        let first = cluster.add_node(None, 100);
        cluster.world.set_alive(1, false);
        cluster.run_for(32);
        assert_eq!(cluster.world.replicas_of(first), 1);

        cluster.capacities[3] = 10;
        cluster.run_for(10);
        assert_eq!(cluster.shortage().groups_without_room, [GroupId(1)]);
        cluster.add_node(None, capacity);
        cluster.run_for(60);
        assert!(cluster.world.is_whole() && cluster.shortage().groups_without_room.is_empty());
        assert_eq!(cluster.world.replicas_of(first), 0);
    }
}

#[test]
fn a_relocation_to_a_disk_that_has_filled_is_cancelled() {
    for create in KINDS {
        let mut cluster = Cluster::new(create(Layout { nodes: 3, zones: 0, groups: 4, replicas: 3 }), &[100; 3], 10);
        let new = cluster.add_node(None, 100);
        cluster.run_for(22);
        assert_eq!(cluster.world.relocations, 1);

        cluster.capacities[3] = 5;
        cluster.run_for(100);
        assert!(cluster.world.is_whole());
        assert_eq!((cluster.world.replicas_of(new), cluster.world.relocations), (0, 1));
    }
}

#[test]
fn an_overfull_zone_needs_a_disk_in_that_zone() {
    let world = World::new(Layout { nodes: 3, zones: 3, groups: 9, replicas: 3 });
    let mut cluster = Cluster::new(world, &[100, 500, 500], 10);
    cluster.add_node(Some("z2"), 500);
    cluster.run_for(200);
    assert_eq!(cluster.world.replicas_of(1), 9);
    assert_eq!(cluster.shortage().overfull_nodes, [NodeId(1)]);

    cluster.add_node(Some("z1"), 100);
    for _ in 0..100 {
        cluster.run_for(1);
        assert_eq!(cluster.shortage(), DiskShortage::default());
    }
    assert_eq!(cluster.world.replicas_of(1), 5);
}

#[test]
fn a_nearly_full_cluster_still_relieves_its_fullest_disk() {
    let mut cluster = Cluster::new(World::new(Layout { nodes: 2, zones: 0, groups: 80, replicas: 1 }), &[41, 56], 1);
    cluster.run_for(200);
    assert!(cluster.used_percent()[0] <= 90, "{:?}", cluster.used_percent());
    assert!(cluster.shortage().overfull_nodes.contains(&NodeId(1)));
    assert_eq!(cluster.run_for(100), []);
}

#[test]
fn a_disk_that_was_just_overfull_gets_no_replica_back() {
    let mut cluster = Cluster::new(World::new(Layout { nodes: 2, zones: 0, groups: 2, replicas: 1 }), &[12, 30], 10);
    cluster.run_for(50);
    assert_eq!(cluster.world.replicas_of(1), 0);

    cluster.capacities[0] = 18;
    assert_eq!(cluster.run_for(150), []);
    cluster.run_for(100);
    assert_eq!(cluster.world.replicas_of(1), 1);
}

#[test]
fn a_new_keyspace_avoids_full_disks_and_spares_small_ones() {
    let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
    let mut unsuitable = UnsuitableNodes::default();
    for (node, spare_bytes) in (1..).map(NodeId).zip([0, GIB / 4, GIB, 100 * GIB]) {
        map.set_node(node, NodeInfo::new(format!("{node}:1")));
        unsuitable
            .measured
            .disks
            .insert(node, DiskReport { id: node.to_string(), spare_bytes, ..DiskReport::default() });
    }

    let options = KeyspaceOptions { groups: 9, ..KeyspaceOptions::of(Mode::Sync, 1) };
    map.add_keyspace_beside("new", options, &unsuitable).unwrap();
    assert_eq!([1, 2, 3, 4].map(|node| map.groups_on(NodeId(node)).count()), [0, 1, 4, 4]);
}

/// Random disks, sizes and loads, up to clusters that are too small. Relocations must end, and never fill a disk.
fn settle_random_disks(seeds: u64) {
    for seed in 0..seeds {
        let mut rng = Rng::with_seed(seed);
        let nodes = rng.u64(4..9);
        let world =
            KINDS[rng.usize(..KINDS.len())](Layout { nodes, zones: rng.u64(..4), groups: rng.u64(4..24), replicas: 3 });
        let mut cluster = Cluster::new(world, &vec![1; nodes as usize], 0);
        cluster.world.catch_up = 2;
        for usage in cluster.world.cluster_state.measured.groups.values_mut() {
            usage.bytes = rng.u64(..5).pow(2) * GIB;
            usage.rate.requests = rng.u64(..4).pow(3) * 500;
        }
        let slack_percent = rng.u64(20..400);
        let used_bytes = cluster.used_bytes().into_iter();
        cluster.capacities = used_bytes.map(|used| 1 + used / GIB * (100 + rng.u64(..slack_percent)) / 100).collect();

        for _ in 0..60 {
            cluster.run_for(REPORT_EVERY);
            assert!(cluster.world.paused.is_empty(), "seed {seed}: {:?}", cluster.used_percent());
        }
        assert_eq!(cluster.run_for(60), [], "seed {seed}");
        assert!(cluster.world.is_whole(), "seed {seed}");

        let has_overfull_disk = cluster.used_percent().iter().any(|used| *used > 80);
        assert!(!has_overfull_disk || !cluster.shortage().is_empty(), "seed {seed}: {:?}", cluster.used_percent());
    }
}

#[test]
#[ignore = "long search"]
fn long_search_relocations_between_random_disks_end() {
    settle_random_disks(100);
}

#[test]
fn relocations_between_random_disks_end_in_a_few_seeds() {
    settle_random_disks(3);
}

/// 300 nodes in three zones hold 20 TiB three times. One node joins, and the data grows until every disk is overfull.
/// With `--nocapture`, the test prints the longest step of each phase.
#[test]
#[ignore = "long search"]
#[allow(clippy::disallowed_types, reason = "the test only prints the time")]
fn long_search_a_cluster_of_300_nodes_settles() {
    let world = World::new(Layout { nodes: 299, zones: 3, groups: 5_120, replicas: 3 });
    let mut cluster = Cluster::new(world, &[400; 299], 4);
    cluster.world.catch_up = 1;
    cluster.world.cluster_state.settings.rebalance_after = Duration::from_secs(2);
    cluster.add_node(Some("z0"), 100);

    for (size, seconds) in [(4, 60), (7, 20)] {
        cluster.resize_groups(size * GIB);
        let mut longest = Duration::ZERO;
        for _ in 0..seconds {
            let began = std::time::Instant::now();
            cluster.run_for(1);
            cluster.shortage();
            longest = longest.max(began.elapsed());
        }
        println!("groups of {size} GiB: {} relocations, longest step {longest:?}", cluster.world.relocations);
        assert!(!cluster.world.placement.is_unbalanced());
        assert_within_a_fifth_of_the_mean(&cluster.used_percent());
    }
}

#[test]
fn full_disks_in_the_zones_of_a_keyspace_send_no_replica_elsewhere() {
    let mut world = World::new(Layout { nodes: 3, zones: 3, groups: 2, replicas: 3 });
    world.set_zones("z*", |_| true);
    let mut cluster = Cluster::new(world, &[21, 100, 100], 10);
    cluster.add_node(Some("other"), 1_000);
    cluster.add_node(Some("z1"), 5);
    assert_eq!(cluster.run_for(40), []);
    assert_eq!(cluster.shortage().overfull_nodes, [NodeId(1)]);

    cluster.drain(1);
    cluster.run_for(40);
    assert_eq!((cluster.world.replicas_of(1), cluster.world.replicas_of(4)), (2, 0));
    assert_eq!(assess(&cluster.world.cluster_state).moves[0].shortage, Some(ZoneShortage::Room(GroupId(1))));
}

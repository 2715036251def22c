//! The data grows while 9 nodes join 3. The disks also hold journals, ballast, logs and removed replicas.

use super::{KINDS, MIB, Model};
use crate::tests::world::Layout;
use crate::{DiskReport, Measurements};
use fastrand::Rng;
use fulcrum_types::{GroupId, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// A run ends after this many seconds without a change.
const SETTLED_AFTER: u64 = 36;

#[derive(Default)]
struct Replica {
    is_watched: bool,
    log_bytes: u64,
    state_bytes: u64,
    /// When the node frees the space, unless it still has the replica.
    freed_at: u64,
}

struct Growth {
    model: Model,
    rng: Rng,
    /// The size of each disk, and of its journal and ballast.
    disks: BTreeMap<NodeId, (u64, u64)>,
    replicas: BTreeMap<(NodeId, GroupId), Replica>,
    /// The longest time for which a removed replica takes space, in seconds.
    frees_within: u64,
}

impl Growth {
    fn new(seed: u64, data_bytes: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let mut model = Model::new(KINDS[rng.usize(..2)](Layout { nodes: 3, zones: 0, groups: 8, replicas: 3 }));
        model.orphaned_for = rng.u64(5..40);
        model.world.catch_up = rng.u64(1..5);
        model.slot_requests.fill(rng.u64(..3));
        let settings = &mut model.world.cluster_state.settings;
        settings.rebalance_after = Duration::from_secs(3);
        settings.failover_cooldown = Duration::from_secs(3);
        settings.rebalance_interval = Duration::from_millis(500);
        settings.split_min_bytes = data_bytes / 64;

        let disk = |index: u64| (NodeId(index + 1), ((2 + index % 3) * data_bytes, rng.u64(12..40) * MIB));
        let disks = (0..12).map(disk).collect();
        Self { model, disks, replicas: BTreeMap::new(), frees_within: rng.u64(2..35), rng }
    }

    /// Runs one second, in which each slot grows by about `slot_bytes`. Returns the number of effects.
    fn step(&mut self, slot_bytes: u64) -> usize {
        self.model.end_plans();
        for (slot, bytes) in (0..).zip(&mut self.model.slot_bytes) {
            *bytes += slot_bytes * (90 + slot % 8 * 3) / 100;
        }

        let mut measured = self.model.survey();
        let world = &self.model.world;
        for (id, group) in &world.cluster_state.groups {
            for node in group.configuration.in_sync.iter().map(|member| member.node) {
                let replica = self.replicas.entry((node, *id)).or_default();
                let is_fork = group.parent.is_some() && self.model.split_at[id] == world.second;
                replica.is_watched |= is_fork || group.configuration.primary == Some(node);
                if replica.is_watched {
                    replica.log_bytes = (replica.log_bytes + slot_bytes * group.slots.len() as u64).min(32 * MIB);
                }
                replica.state_bytes = measured.bytes_of(*id);
                replica.freed_at = world.second + self.rng.u64(1..=self.frees_within);
            }
        }
        self.replicas.retain(|_, replica| world.second < replica.freed_at);

        self.add_used_space(&mut measured);
        self.model.world.cluster_state.measured = measured;
        self.model.step()
    }

    fn add_used_space(&mut self, measured: &mut Measurements) {
        for (node, disk) in &mut measured.disks {
            let (size, fixed_bytes) = self.disks[node];
            let replicas = self.replicas.range((*node, GroupId(0))..=(*node, GroupId(u64::MAX)));
            let table_bytes: u64 = replicas.map(|(_, replica)| replica.state_bytes + replica.log_bytes).sum();
            disk.used_bytes = fixed_bytes + table_bytes + self.rng.u64(..3 * MIB);
            disk.spare_bytes = size.saturating_sub(table_bytes + (size / 8).min(256 * MIB));
        }
    }

    /// The largest distance of a used share from the mean, in percent.
    fn deviation(&self) -> f64 {
        let reports = self.model.world.cluster_state.measured.disks.iter();
        let shares = Vec::from_iter(reports.map(|(node, disk)| disk.used_bytes as f64 / self.disks[node].0 as f64));
        let mean = shares.iter().sum::<f64>() / shares.len() as f64;
        shares.iter().map(|share| 100.0 * (share / mean - 1.0).abs()).fold(0.0, f64::max)
    }
}

fn grow_and_check(seed: u64, data_bytes: u64, seconds: u64) {
    let mut growth = Growth::new(seed, data_bytes);
    for second in 0..seconds {
        if (seconds / 2..seconds / 2 + 3).contains(&second) {
            (0..3).for_each(|_| _ = growth.model.world.add_node(None));
        }
        growth.step(data_bytes / seconds / 1024);
    }

    let mut last_change = seconds;
    while growth.model.world.second < last_change + SETTLED_AFTER {
        if growth.step(0) > 0 {
            last_change = growth.model.world.second;
        }
        assert!(last_change < seconds + 300, "seed {seed} does not settle");
    }

    let Model { world, relocated_bytes, .. } = &growth.model;
    let on_new_nodes: u64 = world.cluster_state.measured.disks.values().skip(3).map(DiskReport::stored_bytes).sum();
    let (deviation, relocated) = (growth.deviation(), *relocated_bytes as f64 / on_new_nodes as f64);
    println!("seed {seed}, {seconds} s: {deviation:.1} %, {relocated:.2} x, last change at {last_change} s");
    assert!(deviation <= 20.0 && relocated <= 2.0);
    assert!(world.cluster_state.groups.len() <= 4 * 12 && (1..=12).all(|node| world.led_by(node) > 0));
}

#[test]
fn used_shares_even_out() {
    grow_and_check(0, 400 * MIB, 90);
}

#[test]
#[ignore = "long search"]
fn long_search_used_shares_even_out_in_many_variations() {
    for seed in 0..20 {
        grow_and_check(seed, 400 * MIB, 90);
        grow_and_check(seed, 1_500 * MIB, 360);
    }
}

//! Tests of splits, in a model with a size and a load for each slot.

mod bookkeeping;
mod machines;
mod used_space;

use super::KINDS;
use super::world::{Layout, World};
use crate::{
    Contents, DiskReport, Effect, GroupEntry, KeyspaceEntry, Measurements, PlacementTimeouts, Reason, SplitObstacle,
    StoredReplica, Usage, assess,
};
use fulcrum_types::{GroupId, NodeId, Rate, SLOTS, Slot, SlotSet, Traffic};
use std::collections::BTreeMap;
use std::time::Duration;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// What the replicas do with a plan after one second.
#[derive(Clone, Copy, PartialEq)]
enum Replicas {
    Decide,
    Abort,
    Ignore,
}

struct Model {
    world: World,
    /// The size and the requests per second of each slot.
    slot_bytes: Vec<u64>,
    slot_requests: Vec<u64>,
    /// The rows per second that scans of the whole keyspace read from each group.
    scanned_rows: u64,
    /// The bookkeeping of each group.
    bookkeeping_bytes: u64,
    disk_bytes: fn(NodeId) -> u64,
    replicas: Replicas,
    /// For how many seconds both halves have orphaned keys.
    orphaned_for: u64,
    split_at: BTreeMap<GroupId, u64>,
    /// The slots of each planned child, by parent.
    plans: BTreeMap<GroupId, SlotSet>,
    attempts: u64,
    relocated_bytes: u64,
}

impl Model {
    /// Makes one keyspace of the groups of `world`.
    fn new(mut world: World) -> Self {
        let state = &mut world.cluster_state;
        state.settings = PlacementTimeouts::default();
        let groups = state.groups.len();
        let keyspace = KeyspaceEntry { groups, max_groups: SLOTS.into(), ..KeyspaceEntry::default() };
        state.keyspaces.insert(Default::default(), keyspace);
        for (index, group) in state.groups.values_mut().enumerate() {
            group.slots = (0..SLOTS).skip(index).step_by(groups).map(Slot).collect();
        }
        Self {
            world,
            slot_bytes: vec![100; SLOTS.into()],
            slot_requests: vec![0; SLOTS.into()],
            scanned_rows: 0,
            bookkeeping_bytes: 0,
            disk_bytes: |_| 1000 * GIB,
            replicas: Replicas::Decide,
            orphaned_for: 40,
            split_at: BTreeMap::new(),
            plans: BTreeMap::new(),
            attempts: 0,
            relocated_bytes: 0,
        }
    }

    fn keyspace(&mut self) -> &mut KeyspaceEntry {
        self.world.cluster_state.keyspaces.values_mut().next().unwrap()
    }

    fn slot_counts(&self) -> Vec<usize> {
        self.world.cluster_state.groups.values().map(|group| group.slots.len()).collect()
    }

    fn has_orphaned_keys(&self, group: GroupId) -> bool {
        self.split_at.get(&group).is_some_and(|second| self.world.second < second + self.orphaned_for)
    }

    fn contents(&self, id: GroupId, slots: SlotSet) -> Contents {
        let slots = Vec::from_iter(slots.iter());
        let sizes = slots.iter().map(|slot| self.slot_bytes[usize::from(slot.0)]);
        let rate = |slot: &Slot| Rate { requests: self.slot_requests[usize::from(slot.0)], bytes: 0 };
        // The replicas apply a split a moment after they have received its map.
        let factor = if self.split_at.get(&id) == Some(&self.world.second) { 2 } else { 1 };
        let wide_scans = Rate { requests: self.scanned_rows, bytes: 0 };
        let total = slots.iter().map(rate).sum::<Rate>() + wide_scans;
        Contents {
            slots: slots.len(),
            bytes: factor * sizes.clone().sum::<u64>(),
            largest_slot_bytes: sizes.max().unwrap(),
            bookkeeping_bytes: self.bookkeeping_bytes,
            traffic: Traffic { wide_scans, ..Traffic::new(total, slots.iter().map(|slot| (*slot, rate(slot)))) },
            has_orphaned_keys: self.has_orphaned_keys(id),
        }
    }

    fn survey(&self) -> Measurements {
        let state = &self.world.cluster_state;
        let empty = |node: NodeId| DiskReport {
            id: node.to_string(),
            spare_bytes: (self.disk_bytes)(node),
            ..DiskReport::default()
        };
        let disks = state.nodes.keys().map(|node| (*node, empty(*node))).collect();
        let mut measured = Measurements { disks, ..Measurements::default() };
        for (id, group) in &state.groups {
            let contents = self.contents(*id, group.slots);
            let real_bytes = group.slots.iter().map(|slot| self.slot_bytes[usize::from(slot.0)]).sum();
            for member in &group.configuration.in_sync {
                let disk = measured.disks.get_mut(&member.node).unwrap();
                disk.spare_bytes = disk.spare_bytes.checked_sub(real_bytes).expect("a disk is full");
                disk.replicas
                    .insert(*id, StoredReplica { bytes: contents.bytes, is_member: true, ..Default::default() });
            }
            measured.groups.insert(*id, Usage { bytes: contents.bytes, rate: contents.traffic.total });
            measured.contents.insert(*id, contents);
        }
        measured
    }

    fn end_plans(&mut self) {
        let state = &mut self.world.cluster_state;
        for (id, slots) in std::mem::take(&mut self.plans) {
            let parent = state.groups.get_mut(&id).unwrap();
            let Some(child) = parent.planned_child.take().filter(|_| self.replicas == Replicas::Decide) else {
                continue;
            };
            parent.slots = parent.slots - slots;
            let keyspace = state.keyspaces.get_mut(&parent.keyspace).unwrap();
            keyspace.groups += 1;
            keyspace.target_groups.take_if(|target| *target <= keyspace.groups);

            let entry = GroupEntry { slots, parent: Some(id), ..parent.clone() };
            state.groups.insert(child, entry);
            self.split_at.extend([id, child].map(|half| (half, self.world.second)));
        }
    }

    fn apply(&mut self, effect: &Effect) {
        let state = &mut self.world.cluster_state;
        match effect {
            Effect::PlanSplits(proposals) => {
                for split in proposals {
                    self.attempts += 1;
                    let parent = state.groups.get_mut(&split.parent).unwrap();
                    assert!(!split.slots.is_empty() && parent.placed.len() == parent.wanted, "{split:?}");
                    assert_eq!(parent.planned_child.replace(GroupId(1000 + self.attempts)), None);
                    self.plans.insert(split.parent, split.slots);
                }
                assert!(self.plans.len() <= 8);
            }
            Effect::AbortSplit { parent, child } => {
                assert_eq!(state.groups.get_mut(parent).unwrap().planned_child.take(), Some(*child));
            }
            Effect::Place { group, reason: Reason::Rebalance, .. } => {
                self.relocated_bytes += state.measured.bytes_of(*group);
                let is_short =
                    |disk: &DiskReport| disk.replicas.contains_key(group) && disk.stored_bytes() > disk.spare_bytes;
                let is_urgent = state.measured.disks.values().any(is_short);
                assert!(
                    (is_urgent || !self.has_orphaned_keys(*group)) && !self.plans.contains_key(group),
                    "{effect:?}"
                );
            }
            Effect::Place { .. } | Effect::HandOver { .. } | Effect::ForgetFormerNodes { .. } => {}
        }
    }

    /// Returns the number of effects.
    fn run_for(&mut self, seconds: u64) -> usize {
        let mut count = 0;
        for _ in 0..seconds {
            if self.replicas != Replicas::Ignore {
                self.end_plans();
            }
            if self.world.second % 10 == 1 {
                self.world.cluster_state.measured = self.survey();
            }
            count += self.step();
        }
        count
    }

    fn step(&mut self) -> usize {
        let effects = self.world.tick(|| false);
        effects.iter().for_each(|effect| self.apply(effect));
        effects.len()
    }

    /// Runs until nothing has changed for 200 s. Returns the number of groups.
    fn settle(&mut self) -> usize {
        assert!((0..200).any(|_| self.run_for(200) == 0), "placement does not settle");
        self.world.cluster_state.groups.len()
    }

    /// Asserts that each node has a primary, and uses its disk like the mean within 20 %.
    fn assert_even(&self) {
        let disks = self.survey().disks;
        let share = |node: &NodeId| disks[node].stored_bytes() as f64 / (self.disk_bytes)(*node) as f64;
        let mean = disks.keys().map(share).sum::<f64>() / disks.len() as f64;
        for node in disks.keys() {
            assert!((share(node) / mean - 1.0).abs() <= 0.2, "{node} uses {}, and the mean is {mean}", share(node));
            assert!(self.world.is_leaderless() || self.world.led_by(node.0) > 0, "{node} has no primary");
        }
    }
}

#[test]
fn a_small_quiet_keyspace_and_single_large_or_hot_slots_cause_no_split() {
    let mut model = Model::new(World::new(Layout { nodes: 36, zones: 0, groups: 8, replicas: 3 }));
    model.slot_requests.fill(5);
    model.slot_bytes[0] = 50 * GIB;
    model.slot_requests[1] = 100_000;
    assert_eq!(model.settle(), 8);
}

#[test]
fn a_group_splits_once_although_its_first_report_afterwards_is_stale() {
    for delay in 0..10 {
        let mut model = Model::new(World::new(Layout { nodes: 3, zones: 0, groups: 1, replicas: 3 }));
        model.slot_bytes.fill(100 * MIB / 1024);
        model.keyspace().max_groups = 1;
        assert_eq!(model.run_for(2 + delay), 0);
        model.keyspace().max_groups = 9;
        model.run_for(60);
        assert_eq!(model.slot_counts(), [512, 512]);
    }
}

#[test]
fn only_lasting_load_splits_groups_and_only_until_all_nodes_can_share_it() {
    let mut model = Model::new(World::new(Layout { nodes: 4, zones: 0, groups: 1, replicas: 3 }));
    for requests in [100, 0, 100, 0] {
        model.slot_requests.fill(requests);
        assert_eq!(model.run_for(50), 0);
    }
    model.slot_requests.fill(100);
    assert_eq!(model.settle(), 4);
}

#[test]
#[ignore = "slow"]
fn a_scale_is_prompt_and_even_without_balancing() {
    for (groups, seconds) in [(8, 4), (512, 70)] {
        let mut model = Model::new(World::new(Layout { nodes: 3, zones: 0, groups: 1, replicas: 3 }));
        model.world.cluster_state.settings.rebalance_interval = Duration::ZERO;
        model.keyspace().target_groups = Some(groups);
        model.run_for(seconds);
        assert_eq!(model.slot_counts(), vec![1024 / groups; groups]);
    }
}

#[test]
fn a_scale_waits_for_an_unhealthy_group_and_names_it() {
    for create in KINDS {
        let mut model = Model::new(create(Layout { nodes: 6, zones: 0, groups: 2, replicas: 3 }));
        let down = model.world.cluster_state.groups[&GroupId(1)].placed[1];
        model.world.set_alive(down.0, false);
        model.keyspace().target_groups = Some(8);
        model.run_for(20);
        assert_eq!(model.slot_counts(), [512, 128, 128, 128, 128]);
        assert_eq!(
            assess(&model.world.cluster_state).scales[0].waiting,
            Some(SplitObstacle::NodeDown(GroupId(1), down))
        );
        assert_eq!(model.world.placement.splits_wanted(), 1);

        model.world.set_alive(down.0, true);
        model.run_for(20);
        assert_eq!(model.slot_counts(), [128; 8]);
    }
}

#[test]
fn aborts_delay_the_next_attempt_and_a_forgotten_plan_ends_after_a_minute() {
    for (replicas, attempts) in [(Replicas::Abort, 7), (Replicas::Ignore, 2)] {
        let world = World::new(Layout { nodes: 3, zones: 0, groups: 1, replicas: 3 });
        let mut model = Model { replicas, ..Model::new(world) };
        model.keyspace().target_groups = Some(2);
        model.run_for(100);
        assert_eq!(model.attempts, attempts);
        model.replicas = Replicas::Decide;
        assert_eq!(model.settle(), 2);
    }
}

#[test]
fn orphaned_keys_delay_relocations_but_no_repair() {
    let world = World::new(Layout { nodes: 3, zones: 0, groups: 1, replicas: 3 });
    let mut model = Model { orphaned_for: 100_000, ..Model::new(world) };
    model.keyspace().target_groups = Some(4);
    let new = model.world.add_node(None);
    model.settle();
    assert_eq!(model.world.replicas_of(new), 0);
    model.world.set_alive(1, false);
    model.run_for(400);
    assert_eq!(model.world.replicas_of(new), 4);
}

#[test]
#[ignore = "slow"]
fn new_nodes_relieve_short_disks_before_the_orphaned_keys_are_gone() {
    for (mib_per_slot, starts_within) in [(9, 2), (7, 120)] {
        let world = World::new(Layout { nodes: 3, zones: 0, groups: 8, replicas: 3 });
        let mut model = Model { orphaned_for: 100_000, ..Model::new(world) };
        model.disk_bytes = |_| 10 * GIB;
        model.slot_bytes.fill(mib_per_slot * MIB);
        assert_eq!(model.settle(), 8);

        (0..9).for_each(|_| _ = model.world.add_node(None));
        model.run_for(starts_within);
        assert!(model.world.relocations > 0, "{mib_per_slot} GiB");
        assert_eq!(model.settle(), 32);
        assert!(model.survey().disks.values().all(|disk| disk.stored_bytes() <= 5 * GIB));
    }
}

#[test]
#[ignore = "slow"]
fn nine_new_nodes_get_their_shares_of_a_growing_keyspace() {
    for (create, seconds_between_joins) in KINDS.into_iter().flat_map(|create| [(create, 0), (create, 100)]) {
        let mut model = Model::new(create(Layout { nodes: 3, zones: 0, groups: 8, replicas: 3 }));
        model.disk_bytes = |node| (20 + 10 * (node.0 % 3)) * GIB;
        for joined in 0..9 {
            model.slot_bytes.fill((8 + joined) * MIB * 7 / 8);
            model.run_for(seconds_between_joins);
            model.world.add_node(None);
        }
        assert_eq!(model.settle(), 32);
        model.assert_even();
        let on_new_nodes: u64 = model.survey().disks.values().skip(3).map(DiskReport::stored_bytes).sum();
        assert!(model.relocated_bytes <= 2 * on_new_nodes, "{} for {on_new_nodes}", model.relocated_bytes);
    }
}

/// The CPU time of this thread. Long searches run at the lowest priority, so their wall time says nothing.
fn cpu_time() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap()
}

/// Doubles the data and the nodes three times.
#[test]
#[ignore = "long search"]
fn long_search_a_cluster_grows_to_300_nodes_and_20_terabytes_and_settles() {
    let mut model = Model::new(World::new(Layout { nodes: 36, zones: 3, groups: 8, replicas: 3 }));
    model.disk_bytes = |_| 2000 * GIB;
    model.world.cluster_state.settings.rebalance_interval = Duration::from_secs(1);
    let mut longest_turn = Duration::ZERO;
    for divisor in [8, 4, 2, 1] {
        model.slot_bytes.fill(20_000_000_000_000 / divisor / 1024);
        for node in model.world.cluster_state.nodes.len() as u64..300 / divisor {
            model.world.add_node(Some(format!("z{}", (node + 1) % 3)));
        }

        // The time includes that of the model.
        let mut last_change = model.world.second;
        while model.world.second < last_change + 200 {
            let began = cpu_time();
            if model.run_for(1) > 0 {
                last_change = model.world.second;
            }
            longest_turn = longest_turn.max(cpu_time() - began);
            assert!(last_change < 100_000, "placement does not settle");
        }
    }
    let groups = model.slot_counts().len();
    println!("{groups} groups after {} s; the longest turn took {longest_turn:?}", model.world.second);
    assert!(longest_turn < Duration::from_secs(1));
    model.assert_even();
}

#[test]
fn scans_of_all_groups_cause_no_split_even_beside_a_hot_slot() {
    let mut model = Model::new(World::new(Layout { nodes: 3, zones: 0, groups: 1, replicas: 3 }));
    model.scanned_rows = 100_000;
    assert_eq!(model.settle(), 1);
    model.slot_requests[1] = 10_000;
    assert_eq!(model.settle(), 1);
    model.slot_requests.fill(8);
    assert_eq!(model.settle(), 2);
}

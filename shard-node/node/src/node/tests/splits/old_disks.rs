//! Nodes that start on disks from before a split, while the metadata store stays current.

use super::*;
use crate::event::Event;
use fulcrum_storage::{Fullness, GroupStore, MemoryDisk};

const MODES: [Mode; 5] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos, Mode::Leaderless];

/// A group that has split once. Its keys had the value `old` when its disks were copied.
struct Copied {
    scene: Scene,
    keys: Vec<String>,
    disks: Vec<(NodeId, MemoryDisk)>,
}

impl Copied {
    fn new(mode: Mode, replicas: u32) -> Self {
        let mut scene = Scene::with(0, KeyspaceOptions::of(mode, replicas), 0);
        scene.split(PARENT);
        let slots = scene.world.keyspace().slots.set_of(PARENT);
        let keys = Vec::from_iter(slots.iter().take(4).map(|slot| scene.key_in(SlotSet::from_iter([slot]))));
        keys.iter().for_each(|key| scene.put(key, "old"));

        // A late fork ends at the commit index on the disk. This write syncs that index, and stays in the parent.
        scene.pass(500);
        scene.put(&scene.key_in(slots.iter().skip(7).take(1).collect()), "last");
        scene.pass(500);
        let nodes = scene.world.map().replicas(PARENT).to_vec();
        let disks = nodes.into_iter().map(|node| (node, scene.world.copy_disk(node))).collect();
        Self { scene, keys, disks }
    }
}

impl Scene {
    /// Gives each key of [`Copied`] its own group.
    fn split_twice(&mut self) {
        let child = self.split(PARENT);
        self.split(child);
        self.split(PARENT);
        self.pass(500);
    }

    /// Forces each group that needs it, parents first.
    fn force_all(&mut self, node: NodeId) {
        self.pass(6_000);
        for group in self.world.map().groups_on(node) {
            let found = self.world.nodes[&node].group_statuses(at(self.world.ms)).find(|status| status.group == group);
            if let Some(status) = found.filter(|status| status.core.needs_forced_start) {
                self.world.send(node, 0, Event::ForcePromotion { group, checked: status.core.version });
                self.pass(2_000);
            }
        }
        self.until("the node serves", |scene| scene.world.nodes[&node].readiness(at(scene.world.ms), true).is_ok());
    }

    fn has_on_disk(&self, node: NodeId, group: GroupId) -> bool {
        GroupStore::hard_state(&self.world.nodes[&node].context.io.store, group).unwrap().is_some()
    }
}

#[test]
fn forced_starts_recover_the_keys_of_all_descendants() {
    for (mode, (survivors, behind)) in MODES.into_iter().flat_map(|mode| [(mode, (3, 0)), (mode, (1, 5))]) {
        let Copied { mut scene, keys, disks } = Copied::new(mode, 3);
        let first = disks[0].0;
        scene.split_twice();
        for (number, (node, disk)) in disks.into_iter().enumerate() {
            if number < survivors {
                scene.world.restore(node, disk, behind);
            } else {
                scene.world.restore(node, MemoryDisk::new(), 0);
            }
        }

        scene.force_all(first);
        for key in &keys {
            assert_eq!(scene.values(key), ["old"], "{mode}, {survivors} disks");
        }
        let sizes = scene.world.nodes[&first].group_statuses(at(scene.world.ms)).map(|status| status.size.keys);
        assert_eq!(sizes.sum::<u64>(), 5, "{mode}");
    }
}

#[test]
fn a_crash_during_the_late_forks_loses_no_key() {
    for (mode, batches) in (0..4).flat_map(|batches| [(Mode::Sync, batches), (Mode::Leaderless, batches)]) {
        let Copied { mut scene, keys, mut disks } = Copied::new(mode, 1);
        let (node, disk) = disks.remove(0);
        scene.split_twice();
        scene.world.restore(node, disk.clone(), 0);
        scene.world.iterate(node, Event::Map(scene.world.map()));
        for done in std::iter::from_fn(|| disk.complete()).take(batches) {
            scene.world.iterate(node, Event::BatchDone(done));
            scene.world.iterate(node, Event::Tick { disk_healthy: true });
        }

        scene.world.restore(node, disk.survivor(), 0);
        scene.force_all(node);
        keys.iter().for_each(|key| assert_eq!(scene.values(key), ["old"], "{mode}, {batches} batches"));
    }
}

#[test]
fn one_old_disk_among_healthy_peers_serves_no_old_value_and_reports_no_loss() {
    for (mode, behind) in MODES.into_iter().flat_map(|mode| [(mode, 0), (mode, 6)]) {
        let Copied { mut scene, keys, mut disks } = Copied::new(mode, 3);
        let (node, disk) = disks.remove(2);
        for key in &keys[..2] {
            let context = scene.read(key).context;
            scene.write(key, Mutation::Delete, &context);
        }
        scene.split_twice();

        // The grandchild owns this key, and its history begins in a later epoch than the old disk.
        scene.world.restore(node, disk, behind);
        let level = if mode.is_ordered() { Level::Eventual } else { Level::Session };
        let get = |key: &String| Operation::Read(ReadRequest::new(level, Query::get(vec![key.clone().into()])));
        for attempt in 0..100 {
            scene.world.drops = Box::new(move |to, _| to == node && attempt < 10);
            let answer = scene.ask_at(0, Some(node), &keys[0], get(&keys[0]));
            assert!(answer.is_none_or(|answer| Found::of(answer).values.is_empty()), "{mode}: an old value");
        }
        scene.until("the node has caught up", Scene::is_whole);
        for (key, count) in keys.iter().zip([0, 0, 1, 1]) {
            let answer = (0..300).find_map(|_| scene.ask_at(0, Some(node), key, get(key)));
            assert_eq!(answer.map(|answer| Found::of(answer).values.len()), Some(count), "{mode}, {behind}, {key}");
        }
        let grandchild = scene.world.map().group_of(KEYSPACE, keys[0].as_bytes()).unwrap();
        let certificates = scene.world.nodes[&node].certificates_of(grandchild).unwrap();
        assert!(certificates.iter().all(|one| one.diverged.is_empty()), "{mode}, {behind}: {certificates:?}");
    }
}

#[test]
fn a_node_keeps_the_keys_of_a_relocated_child_until_that_child_serves() {
    let Copied { mut scene, mut disks, .. } = Copied::new(Mode::Leaderless, 1);
    let (old, disk) = disks.remove(0);
    let (child, new) = (scene.split(PARENT), NodeId(old.0 % NODES + 1));
    scene.world.change_map(|map| map.set_replicas(child, vec![old, new]));
    scene.until("the new replica has the data", Scene::is_whole);
    scene.world.change_map(|map| map.set_replicas(child, vec![new]));

    scene.world.restore(new, MemoryDisk::new(), 0);
    scene.world.restore(old, disk, 0);
    scene.force_all(old);
    scene.world.crash(old, false);
    scene.world.start(old, 0);
    scene.pass(6_000);
    assert!(scene.has_on_disk(old, child));
    assert_eq!(scene.world.nodes[&new].status().spares_elsewhere.get(&child), Some(&old));

    scene.force_all(new);
    scene.until("the fork is deleted", |scene| !scene.has_on_disk(old, child));
}

#[test]
fn a_node_without_room_for_its_late_forks_is_rebuilt_by_its_peers() {
    let Copied { mut scene, mut disks, .. } = Copied::new(Mode::Leaderless, 3);
    let (node, disk) = disks.remove(2);
    scene.split_twice();
    disk.set_fullness(Fullness::Exhausted);
    scene.world.restore(node, disk.clone(), 0);
    scene.pass(500);

    disk.set_fullness(Fullness::Normal);
    scene.until("the node has caught up", Scene::is_whole);
}

#[test]
#[cfg(planted)]
#[should_panic(expected = "an old value")]
fn the_planted_read_at_a_late_fork_is_found() {
    let _active = fulcrum_types::planted::activate("LateForkServes");
    one_old_disk_among_healthy_peers_serves_no_old_value_and_reports_no_loss();
}

//! Nodes that start on disks from before a split, while the metadata store stays current.

use super::*;
use crate::event::{Event, Observation};
use fulcrum_replication::ordered::Body;
use fulcrum_storage::{Fullness, GroupStore, MemoryDisk, Space, group_range};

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
    fn force_each(&mut self, node: NodeId) {
        self.pass(6_000);
        for group in self.world.map().groups_on(node) {
            let found = self.world.nodes[&node].group_statuses(at(self.world.ms)).find(|status| status.group == group);
            if let Some(status) = found.filter(|status| status.core.needs_forced_start) {
                self.world.send(node, 0, Event::ForcePromotion { group, checked: status.core.version });
                self.pass(2_000);
            }
        }
    }

    fn force_all(&mut self, node: NodeId) {
        self.force_each(node);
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
        assert_eq!(sizes.sum::<u64>(), 4, "{mode}");
    }
}

#[test]
fn a_late_fork_has_an_acknowledged_write_above_the_commit_index_of_its_disk() {
    for (mode, others_survive) in [(Mode::Sync, false), (Mode::Raft, false), (Mode::Sync, true)] {
        let Copied { mut scene, keys, .. } = Copied::new(mode, 3);
        let GroupConfiguration { primary, replicas, .. } = scene.world.configurations[&PARENT].clone();
        let backup = *replicas.iter().find(|node| Some(**node) != primary).unwrap();
        let last = scene.world.nodes[&backup].group_status(PARENT, at(scene.world.ms)).unwrap().last.index;
        scene.world.drops = Box::new(move |_, body| matches!(body, Body::Append { commit, .. } if *commit > last));
        scene.put(&keys[0], "new");
        let disk = scene.world.copy_disk(backup);
        let store = &scene.world.nodes[&backup].context.io.store;
        assert!(GroupStore::open(store, PARENT).unwrap().hard_state.unwrap().commit <= last);
        scene.world.drops = Box::new(|_, _| false);
        scene.split_twice();

        if !others_survive {
            replicas.iter().for_each(|node| scene.world.restore(*node, MemoryDisk::new(), 0));
        }
        scene.world.restore(backup, disk, 0);
        scene.pass(200);
        scene.world.crash(backup, false);
        scene.world.start(backup, 0);
        scene.force_all(backup);
        assert_eq!(scene.values(&keys[0]), ["new"], "{mode}");
        let mut observations = scene.world.observations.iter();
        assert!(!observations.any(|seen| matches!(seen, Observation::DivergenceRecorded { entries: 1.., .. })));
    }
}

#[test]
fn a_disk_from_any_moment_of_a_split_has_the_keys_of_all_descendants() {
    for mode in [Mode::Sync, Mode::Leaderless] {
        for moment in 0.. {
            let Copied { mut scene, keys, disks } = Copied::new(mode, 1);
            let node = disks[0].0;
            scene.world.copies = Some((node, Vec::new()));
            let child = scene.split(PARENT);
            let Some(disk) = scene.world.copies.take().unwrap().1.into_iter().nth(moment) else { break };
            scene.split(child);

            scene.world.restore(node, disk, 0);
            scene.force_all(node);
            keys.iter().for_each(|key| assert_eq!(scene.values(key), ["old"], "{mode}, moment {moment}"));
        }
    }
}

#[test]
fn a_disk_with_the_seal_and_without_the_state_of_the_fork_has_the_keys_of_the_child() {
    for (mode, replicas) in [(Mode::Sync, 1), (Mode::Raft, 3), (Mode::Leaderless, 1), (Mode::Leaderless, 3)] {
        let Copied { mut scene, keys, disks } = Copied::new(mode, replicas);
        scene.world.store_returns_ms = scene.world.ms + 400;
        let child = scene.plan(PARENT);
        scene.pass(300);
        let disks = Vec::from_iter(disks.iter().map(|(node, _)| (*node, scene.world.copy_disk(*node))));
        assert!(scene.finish(child));

        let first = disks[0].0;
        for (node, disk) in disks {
            scene.world.restore(node, disk, 0);
            assert!(scene.has_on_disk(node, child));
            scene.world.nodes.get_mut(&node).unwrap().context.io.store.clear(Space::State, group_range(child));
        }
        scene.force_all(first);
        keys.iter().for_each(|key| assert_eq!(scene.values(key), ["old"], "{mode}, {replicas} replicas"));
    }
}

#[test]
fn a_commit_stays_unresolved_until_the_late_fork_of_its_participant_has_it() {
    let Copied { mut scene, keys, disks } = Copied::new(Mode::Sync, 1);
    let node = disks[0].0;
    let [participant, home] = [PARENT, GroupId(2)].map(|group| Participant::new(KEYSPACE, group));
    let home_key = scene.key_in(scene.world.keyspace().slots.set_of(home.group));
    let id = TransactionId { begun_at_ms: at(scene.world.ms).wall_ms, client: ClientId(1), sequence: Sequence(1) };
    for (key, votes) in [(&keys[0], vec![]), (&home_key, vec![CommittedPart::new(participant, Version(1))])] {
        let request = PrepareRequest {
            id,
            priority: Priority(id),
            fingerprint: Fingerprint(1),
            home,
            participants: vec![participant, home],
            seen: None,
            votes,
            part: Part { writes: vec![KeyWrite::new(key.clone(), Mutation::put("new"))], ..Part::default() },
            is_limited: false,
        };
        scene.ask(key, &Operation::Transaction(TransactionOperation::Prepare(Box::new(request))));
    }
    let disk = scene.world.copy_disk(node);
    scene.split(PARENT);

    // The record of a resolved commit would expire before the child starts.
    scene.world.clock_step_ms = 30 * 86_400_000;
    scene.world.restore(node, disk, 0);
    scene.pass(15_000);
    scene.put(&home_key, "sweeps");
    scene.force_all(node);
    scene.pass(15_000);
    assert_eq!(scene.values(&keys[0]), ["new"]);
}

#[test]
fn an_ancestor_that_has_run_with_an_old_map_gives_no_new_epoch_to_its_late_fork() {
    for mode in [Mode::Sync, Mode::Raft] {
        let Copied { mut scene, keys, disks } = Copied::new(mode, 3);
        let nodes = Vec::from_iter(disks.iter().map(|(node, _)| *node));
        let child = scene.split(PARENT);
        let first_epoch = scene.world.configurations[&child].epoch;
        let last_epoch = |scene: &Scene, group| {
            scene.world.nodes[&nodes[0]].group_status(group, at(scene.world.ms)).unwrap().last.epoch
        };

        scene.world.newest_map_after_ms = 8_000;
        disks.into_iter().for_each(|(node, disk)| scene.world.restore(node, disk, 2));
        scene.pass(7_900);
        assert!(last_epoch(&scene, PARENT) >= first_epoch, "{mode}");
        scene.pass(500);
        assert!(last_epoch(&scene, child) < first_epoch, "{mode}");

        scene.force_all(nodes[0]);
        scene.until("all replicas have caught up", Scene::is_whole);
        keys.iter().for_each(|key| assert_eq!(scene.values(key), ["old"], "{mode}"));
    }
}

#[test]
fn a_relocated_child_starts_from_a_spare_that_becomes_its_replica() {
    for mode in [Mode::Sync, Mode::Raft, Mode::Leaderless] {
        let Copied { mut scene, keys, mut disks } = Copied::new(mode, 1);
        let (old, disk) = disks.remove(0);
        let (child, new) = (scene.split(PARENT), NodeId(old.0 % NODES + 1));
        scene.world.change_map(|map| map.set_replicas(child, vec![old, new]));
        scene.until("the new replica has the data", Scene::is_whole);
        scene.world.send(old, 0, Event::HandOver { group: child, to: Some(new) });
        scene.pass(1_000);
        scene.world.change_map(|map| map.set_replicas(child, vec![new]));

        scene.world.restore(new, MemoryDisk::new(), 0);
        scene.world.restore(old, disk, 0);
        scene.force_all(old);
        scene.world.change_map(|map| map.set_replicas(child, vec![new, old]));
        scene.force_each(old);
        scene.force_all(new);
        assert_eq!(scene.values(&keys[0]), ["old"], "{mode}");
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

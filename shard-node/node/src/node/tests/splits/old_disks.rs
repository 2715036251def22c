//! Nodes that start on disks from before a split, while the metadata store stays current.

mod hosting;

use super::*;
use crate::event::{Event, Observation};
use fulcrum_replication::ordered::Body;
use fulcrum_storage::{Fullness, GroupStore, MemoryDisk, Space, group_range};

const MODES: [Mode; 5] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos, Mode::Leaderless];
/// The child of the split in [`Copied::new`].
const HOME: GroupId = GroupId(2);

/// A group that has split once. Its keys had the value `old` when its disks were copied.
struct Copied {
    scene: Scene,
    keys: Vec<String>,
    disks: Vec<(NodeId, MemoryDisk)>,
}

impl Copied {
    fn new(mode: Mode, replicas: u32) -> Self {
        let mut scene = Scene::with(KeyspaceOptions::of(mode, replicas));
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

    fn last(&self, node: NodeId, group: GroupId) -> LogPosition {
        self.world.nodes[&node].group_status(group, at(self.world.ms)).unwrap().last
    }

    /// Commits a write of `key` in the first group, with the second group as its home. No coordinator resolves it.
    /// Returns a key of the home group.
    fn commit(&mut self, key: &str) -> String {
        let [participant, home] = [PARENT, HOME].map(|group| Participant::new(KEYSPACE, group));
        let home_key = self.key_in(self.world.keyspace().slots.set_of(HOME));
        let id = TransactionId { begun_at_ms: at(self.world.ms).wall_ms, client: ClientId(1), sequence: Sequence(1) };
        for (key, votes) in [(key, vec![]), (&home_key, vec![CommittedPart::new(participant, Version(1))])] {
            let request = PrepareRequest {
                id,
                priority: Priority(id),
                fingerprint: Fingerprint(1),
                home,
                purpose: LockPurpose::Vote(vec![participant, home]),
                seen: None,
                votes,
                part: Part { writes: vec![KeyWrite::new(key.to_owned(), Mutation::put("new"))], ..Part::default() },
                is_limited: false,
            };
            self.ask(key, &Operation::Transaction(TransactionOperation::Prepare(Box::new(request))));
        }
        home_key
    }

    fn unresolved(&self, node: NodeId) -> usize {
        self.world.nodes[&node].unfinished(HOME).unwrap().unwrap().unresolved.len()
    }

    /// Moves a group with one replica to the next node, and returns that node.
    fn relocate(&mut self, group: GroupId) -> NodeId {
        let old = self.world.map().replicas(group)[0];
        let new = NodeId(old.0 % NODES + 1);
        self.world.change_map(|map| map.set_replicas(group, vec![old, new]));
        self.until("the new replica has the data", Scene::is_whole);
        self.world.send(old, 0, Event::HandOver { group, to: Some(new) });
        self.pass(1_000);
        self.world.change_map(|map| map.set_replicas(group, vec![new]));
        new
    }

    fn hide_commits_after(&mut self, last: Index) {
        self.world.drops = Box::new(move |_, body| match body {
            Body::Append { commit, .. } | Body::Commit { through: commit } => *commit > last,
            _ => false,
        });
    }

    fn has_on_disk(&self, node: NodeId, group: GroupId) -> bool {
        GroupStore::hard_state(&self.world.nodes[&node].context.io.store, group).unwrap().is_some()
    }
}

#[test]
#[ignore = "slow"]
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
#[ignore = "slow"]
fn a_late_fork_has_an_acknowledged_write_above_the_commit_index_of_its_disk() {
    for (mode, others_survive) in [(Mode::Sync, false), (Mode::Raft, false), (Mode::Sync, true)] {
        let Copied { mut scene, keys, .. } = Copied::new(mode, 3);
        let GroupConfiguration { primary, replicas, .. } = scene.world.configurations[&PARENT].clone();
        let backup = *replicas.iter().find(|node| Some(**node) != primary).unwrap();
        let last = scene.last(backup, PARENT).index;
        scene.hide_commits_after(last);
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
        let mut observations = scene.world.observed.iter();
        assert!(!observations.any(|(_, seen)| matches!(seen, Observation::DivergenceRecorded { entries: 1.., .. })));
    }
}

#[test]
#[ignore = "slow"]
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
    let home_key = scene.commit(&keys[0]);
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
fn a_home_group_with_an_old_map_keeps_its_commit_for_the_late_fork_of_a_participant() {
    let Copied { mut scene, keys, disks } = Copied::new(Mode::Sync, 1);
    let (node, home) = (disks[0].0, scene.relocate(HOME));
    scene.commit(&keys[0]);
    let [disk, home_disk] = [node, home].map(|node| scene.world.copy_disk(node));
    scene.split(PARENT);

    scene.world.newest_map_after_ms = 15_000;
    scene.world.restore(node, disk, 0);
    scene.world.restore(home, home_disk, 2);
    scene.pass(25_000);
    assert_eq!(scene.unresolved(home), 1);
    scene.force_all(node);
    scene.until("the commit is resolved", |scene| scene.unresolved(home) == 0);
}

#[test]
fn a_commit_after_a_forced_start_does_not_wait_for_descendants() {
    let Copied { mut scene, keys, mut disks } = Copied::new(Mode::Sync, 1);
    let (node, disk) = disks.remove(0);
    scene.split(PARENT);
    scene.world.restore(node, disk, 0);
    scene.pass(6_000);

    scene.commit(&keys[1]);
    assert_eq!(scene.unresolved(node), 1);
    scene.until("the commit is resolved", |scene| scene.unresolved(node) == 0);
}

#[test]
#[ignore = "slow"]
fn a_late_fork_has_the_writes_but_not_the_epochs_of_an_ancestor_that_has_run_with_an_old_map() {
    for (mode, restarts) in [Mode::Sync, Mode::Raft].into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        let Copied { mut scene, keys, disks } = Copied::new(mode, 3);
        let nodes = Vec::from_iter(disks.iter().map(|(node, _)| *node));
        let child = scene.split(PARENT);
        let first_epoch = scene.world.configurations[&child].epoch;

        scene.world.newest_map_after_ms = 8_000;
        disks.into_iter().for_each(|(node, disk)| scene.world.restore(node, disk, 2));
        scene.pass(7_900);
        let primary = scene.world.configurations[&PARENT].primary;
        let backup = *nodes.iter().find(|node| Some(**node) != primary).unwrap();
        let last = scene.last(backup, PARENT);
        assert!(last.epoch >= first_epoch, "{mode}");
        scene.hide_commits_after(last.index);
        scene.ask_at(2, None, &keys[0], write(&keys[0], Mutation::put("new"), &Bytes::new())).unwrap();

        if restarts {
            scene.world.crash(backup, false);
            scene.world.start(backup, 0);
        }
        scene.pass(500);
        scene.world.drops = Box::new(|_, _| false);
        assert!(scene.last(backup, child).epoch < first_epoch, "{mode}");

        scene.force_all(backup);
        scene.until("all replicas have caught up", Scene::is_whole);
        assert_eq!([scene.values(&keys[0]), scene.values(&keys[2])], [["new"], ["old"]], "{mode}");
    }
}

#[test]
fn a_late_fork_with_other_writes_at_the_position_of_the_seal_takes_the_state_of_the_child() {
    let Copied { mut scene, keys, mut disks } = Copied::new(Mode::Sync, 1);
    let (node, disk) = disks.remove(0);
    (0..5).for_each(|_| scene.put(&keys[0], "child"));
    let child = scene.split(PARENT);
    scene.pass(100);
    let seal = scene.world.nodes[&node].replicas.service(child).unwrap().log().storage().base().position;
    let current = scene.world.copy_disk(node);

    scene.world.newest_map_after_ms = 60_000;
    scene.world.restore(node, disk, 2);
    scene.pass(6_000);
    while scene.last(node, PARENT).index < seal.index {
        scene.ask_at(2, None, &keys[0], write(&keys[0], Mutation::put("ancestor"), &Bytes::new())).unwrap();
    }

    // The child returns with its whole log, and gets the other disk as a second replica.
    let (other, diverged) = (NodeId(node.0 % NODES + 1), scene.world.copy_disk(node));
    scene.world.restore(node, current, 0);
    scene.world.change_map(|map| map.set_replicas(child, vec![node, other]));
    scene.world.restore(other, diverged, 0);
    scene.pass(200);
    assert_eq!(scene.last(other, child), seal);

    scene.until("the fork has caught up", |scene| scene.world.configurations[&child].is_in_sync(other));
    let get = Operation::Read(ReadRequest::new(Level::Eventual, Query::get(vec![keys[0].clone().into()])));
    let answer = (0..300).find_map(|_| scene.ask_at(0, Some(other), &keys[0], get.clone()));
    assert_eq!(Found::of(answer.unwrap()).values[0].0, "child");
    assert!(scene.world.observed.iter().any(|(_, seen)| matches!(seen, Observation::Rebuilding { .. })));
}

#[test]
#[ignore = "slow"]
fn a_relocated_child_starts_from_a_spare_that_replaces_its_replica() {
    for mode in MODES {
        let Copied { mut scene, keys, mut disks } = Copied::new(mode, 1);
        let (old, disk) = disks.remove(0);
        let child = scene.split(PARENT);
        let new = scene.relocate(child);

        scene.world.restore(new, MemoryDisk::new(), 0);
        scene.world.restore(old, disk, 0);
        scene.force_all(old);
        assert_eq!(scene.world.nodes[&old].status().spares, [child].into());

        // The router makes this change.
        let replaced = GroupConfiguration { replicas: vec![old], ..scene.world.configurations[&child].clone() };
        scene.world.change_map(|map| map.set_replicas(child, vec![new, old]));
        scene.world.store_configuration(child, replaced);
        scene.force_each(old);
        scene.force_each(new);
        let answer = (0..300).find_map(|_| scene.ask_at(0, Some(old), &keys[0], get(&keys[0])));
        let found = Found::of(answer.unwrap_or_else(|| panic!("{mode}: the child does not serve")));
        assert_eq!(Vec::from_iter(found.values.iter().map(|(value, _)| value)), ["old"], "{mode}");
    }
}

#[test]
#[ignore = "slow"]
fn a_relocated_parent_or_unsplit_group_starts_from_its_old_replica() {
    let cases = [(false, false), (false, true), (true, false), (true, true)];
    for (mode, (splits, restarts)) in MODES.into_iter().flat_map(|mode| cases.map(|case| (mode, case))) {
        let case = format!("{mode}, splits: {splits}, restarts: {restarts}");
        let Copied { mut scene, keys, mut disks } = Copied::new(mode, 1);
        let (old, disk) = disks.remove(0);
        let member = scene.world.configurations[&PARENT].in_sync[0];
        if splits {
            scene.split(PARENT);
        }
        let new = scene.relocate(PARENT);
        scene.until("the old replica is deleted", |scene| !scene.has_on_disk(old, PARENT));

        scene.world.restore(new, MemoryDisk::new(), 0);
        scene.world.restore(old, disk, 0);
        scene.pass(6_000);
        if restarts {
            scene.world.crash(old, false);
            scene.world.start(old, 0);
            scene.pass(6_000);
        }
        assert_eq!(scene.world.nodes[&old].status().spares, [PARENT].into(), "{case}");
        assert_eq!(scene.world.nodes[&new].status().spares_elsewhere.get(&PARENT), Some(&old), "{case}");

        // The router makes this change.
        let replaced = GroupConfiguration { replicas: vec![old], ..scene.world.configurations[&PARENT].clone() };
        scene.world.change_map(|map| map.set_replicas(PARENT, vec![new, old]));
        scene.world.store_configuration(PARENT, replaced);
        scene.force_each(old);
        scene.force_each(new);
        let answer = (0..300).find_map(|_| scene.ask_at(0, Some(old), &keys[1], get(&keys[1])));
        let found = Found::of(answer.unwrap_or_else(|| panic!("{case}: the group does not serve")));
        assert_eq!(Vec::from_iter(found.values.iter().map(|(value, _)| value)), ["old"], "{case}");
        assert!(!scene.world.configurations[&PARENT].has_member(member), "{case}");
        assert_eq!(scene.world.nodes[&old].certificates_of(PARENT).unwrap().is_empty(), !mode.is_ordered(), "{case}");
    }
}

#[test]
fn a_returned_replica_is_deleted_if_its_group_serves_elsewhere() {
    for mode in MODES {
        let Copied { mut scene, mut disks, .. } = Copied::new(mode, 1);
        let (old, disk) = disks.remove(0);
        scene.relocate(PARENT);
        scene.until("the old replica is deleted", |scene| !scene.has_on_disk(old, PARENT));

        scene.world.restore(old, disk, 0);
        scene.pass(5_000);
        assert!(!scene.has_on_disk(old, PARENT), "{mode}");
        assert_eq!(scene.world.nodes[&old].status().spares, [].into(), "{mode}");
    }
}

#[test]
fn an_ancestor_resumes_without_waiting_for_the_late_forks_of_another() {
    let Copied { mut scene, mut disks, .. } = Copied::new(Mode::Sync, 1);
    let (id, disk) = disks.remove(0);
    let [only, first, second] = [HOME, PARENT, PARENT].map(|parent| scene.split(parent));
    scene.world.restore(id, disk.clone(), 0);
    scene.world.iterate(id, Event::Map(scene.world.map()));

    // The second fork of an ancestor needs one more batch than the first.
    let mut states = Vec::new();
    while let Some(done) = disk.complete() {
        let node = &scene.world.nodes[&id];
        let paused = [HOME, PARENT].map(|group| node.hosting.pauses(group));
        assert_eq!(paused, [HOME, PARENT].map(|group| node.context.forks.is_late_source(group)));
        states.push((paused, [only, first, second].map(|child| node.replicas.is_running(child))));
        scene.world.iterate(id, Event::BatchDone(done));
        scene.world.iterate(id, Event::Tick { disk_healthy: true });
    }
    states.dedup();
    assert_eq!(states, [([true; 2], [false; 3]), ([false, true], [true, false, false]), ([false; 2], [true; 3])]);
}

#[test]
fn a_late_fork_lists_the_write_that_a_forced_start_from_a_shorter_one_has_lost() {
    let Copied { mut scene, keys, disks } = Copied::new(Mode::Sync, 3);
    let primary = scene.world.configurations[&PARENT].primary.unwrap();
    let backup = disks.iter().map(|(node, _)| *node).find(|node| *node != primary).unwrap();
    let common = scene.last(backup, PARENT);
    scene.hide_commits_after(common.index);
    scene.put(&keys[0], "lost");
    let longer = scene.world.copy_disk(backup);
    scene.world.drops = Box::new(|_, _| false);
    let child = scene.split(PARENT);

    disks.into_iter().for_each(|(node, disk)| scene.world.restore(node, disk, 0));
    scene.world.restore(backup, longer, 0);
    scene.force_all(primary);
    scene.until("all replicas have caught up", Scene::is_whole);
    assert_eq!(scene.values(&keys[0]), ["old"]);

    let [opened, listed] = [primary, backup].map(|node| scene.world.nodes[&node].certificates_of(child).unwrap());
    assert_eq!(opened[0].opening.unwrap().promotion, common);
    assert_eq!(listed[0].new_epoch, opened[0].new_epoch);
    let lost = &listed[0].diverged[0];
    assert_eq!((lost.common, lost.entries.len(), lost.acknowledged_lost()), (common, 1, 1));
}

#[test]
#[ignore = "slow"]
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
#[ignore = "slow"]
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

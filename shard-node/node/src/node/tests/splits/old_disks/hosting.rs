//! Single conditions of late forks, spares and returned replicas.

use super::*;
use crate::event::Output;
use fulcrum_replication::{Header, Message};
use fulcrum_storage::{Generation, StateKind, state_key};

/// A node that has started on a disk from before a split, and has no cluster map yet.
struct Restored {
    scene: Scene,
    node: NodeId,
    disk: MemoryDisk,
    child: GroupId,
}

impl Restored {
    fn new() -> Self {
        let Copied { mut scene, mut disks, .. } = Copied::new(Mode::Sync, 1);
        let (node, disk) = disks.remove(0);
        let child = scene.split(PARENT);
        scene.world.restore(node, disk.clone(), 0);
        Self { scene, node, disk, child }
    }

    /// Runs one iteration, whose outputs reach no other node.
    fn handle(&mut self, event: Event) -> Vec<Output> {
        let now = at(self.scene.world.ms);
        let node = self.scene.world.nodes.get_mut(&self.node).unwrap();
        let mut out = Vec::new();
        node.handle(now, event);
        node.end_iteration(now, &mut out);
        out
    }

    /// Passes the newest map to the node, and completes its disk writes.
    fn follow_map(&mut self) -> Vec<Output> {
        let mut out = self.handle(Event::Map(self.scene.world.map()));
        for _ in 0..5 {
            if let Some(done) = self.disk.complete() {
                out.extend(self.handle(Event::BatchDone(done)));
            }
            out.extend(self.handle(Event::Tick { disk_healthy: true }));
        }
        out
    }

    fn place_elsewhere(&mut self, group: GroupId) {
        self.scene.world.change_map(|map| map.set_replicas(group, vec![NodeId(self.node.0 % NODES + 1)]));
    }

    fn spares(&self) -> Vec<GroupId> {
        Vec::from_iter(self.scene.world.nodes[&self.node].status().spares)
    }
}

#[test]
fn an_ancestor_ignores_configurations_during_its_late_fork_and_asks_for_them_afterwards() {
    let mut restored = Restored::new();
    restored.handle(Event::Map(restored.scene.world.map()));
    let version = ConfigVersion(1_000);
    let configuration = restored.scene.world.configurations[&PARENT].clone().stored_in(version);
    let adopts = |restored: &mut Restored| {
        restored.handle(Event::Configuration { group: PARENT, configuration: configuration.clone() });
        let world = &restored.scene.world;
        world.nodes[&restored.node].group_status(PARENT, at(world.ms)).unwrap().version == version
    };
    assert!(!adopts(&mut restored));

    let out = restored.follow_map();
    assert!(out.iter().any(|output| matches!(output, Output::ReadConfiguration { group: PARENT })));
    assert!(adopts(&mut restored));
}

#[test]
fn a_failed_late_fork_is_reported_once_and_is_no_spare_for_a_forced_start() {
    let mut restored = Restored::new();
    restored.disk.set_fullness(Fullness::Exhausted);
    let out = restored.follow_map();
    let reports = out.iter().filter(|output| matches!(output, Output::Observed(Observation::SplitAbandoned { .. })));
    assert_eq!(reports.count(), 1);
    assert_eq!(restored.spares(), []);
    assert!(restored.scene.world.nodes[&restored.node].hosting.pauses(PARENT));
}

#[test]
fn a_late_fork_without_a_readable_position_is_removed() {
    let mut restored = Restored::new();
    let key = state_key(restored.child, Generation(0), StateKind::Applied, &[]);
    let store = &mut restored.scene.world.nodes.get_mut(&restored.node).unwrap().context.io.store;
    store.put(Space::State, key.clone(), Bytes::from_static(&[0xff]));
    restored.place_elsewhere(restored.child);
    restored.follow_map();

    assert_eq!(restored.spares(), []);
    let store = &restored.scene.world.nodes[&restored.node].context.io.store;
    assert_eq!(fulcrum_storage::Reader::get(store, Space::State, &key).unwrap(), None);
}

#[test]
fn spares_and_returned_replicas_are_deleted_with_their_keyspace() {
    let mut restored = Restored::new();
    let groups = [PARENT, restored.child];
    groups.into_iter().for_each(|group| restored.place_elsewhere(group));
    restored.follow_map();
    assert_eq!(restored.spares(), groups);

    restored.scene.world.change_map(|map| map.remove_keyspace("a")).unwrap();
    restored.follow_map();
    assert_eq!(restored.spares(), []);
    assert_eq!(groups.map(|group| restored.scene.has_on_disk(restored.node, group)), [false; 2]);
}

#[test]
fn spares_and_returned_replicas_end_when_the_map_places_their_groups_on_the_node() {
    let mut restored = Restored::new();
    let groups = [PARENT, restored.child];
    groups.into_iter().for_each(|group| restored.place_elsewhere(group));
    restored.follow_map();

    restored.scene.world.change_map(|map| groups.map(|group| map.set_replicas(group, vec![restored.node])));
    restored.follow_map();
    assert_eq!(restored.spares(), []);
    assert_eq!(groups.map(|group| restored.scene.has_on_disk(restored.node, group)), [true; 2]);
}

#[test]
fn the_announcement_of_a_spare_counts_for_five_seconds() {
    let mut scene = Scene::with(KeyspaceOptions::of(Mode::Sync, 1));
    let message = Message { header: Header::default(), body: Body::Spare };
    scene.world.iterate(NodeId(1), Event::Peer { from: NodeId(2), group: PARENT, message });
    scene.pass(4_900);
    assert_eq!(scene.world.nodes[&NodeId(1)].status().spares_elsewhere, [(PARENT, NodeId(2))].into());
    scene.pass(200);
    assert_eq!(scene.world.nodes[&NodeId(1)].status().spares_elsewhere, [].into());
}

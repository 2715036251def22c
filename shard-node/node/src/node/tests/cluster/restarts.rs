//! A replica restarts without a write that it has acknowledged, while the only other holder is down.

use super::*;
use fulcrum_cluster::map::NodeInfo;

const MODES: [Mode; 3] = [Mode::Sync, Mode::Raft, Mode::Paxos];

/// Three stopped nodes. Only `holder`, the former primary, has the last write of the key `k`.
struct Scene {
    world: World,
    holder: NodeId,
    reverted: NodeId,
    lagging: NodeId,
}

impl Scene {
    /// Acknowledges the write on two nodes, and reverts the backup's disk. The primary's commit index is not durable.
    /// `sync` gets a `min_in_sync` of 1, because its replicas would otherwise always wait.
    fn new(mode: Mode, wait_after_restart: bool) -> Self {
        let min_in_sync = if mode == Mode::Sync { 1 } else { 2 };
        Self::with_options(KeyspaceOptions { wait_after_restart, min_in_sync, ..options(mode, Fsync::Always) })
    }

    fn with_options(options: KeyspaceOptions) -> Self {
        let mut scene = Self::before_last_write(options);
        let Self { holder, reverted, .. } = scene;
        let world = &mut scene.world;
        let copy = world.disks[&reverted].survivor();
        world.ask(holder, write(vec![put("k", "new")])).unwrap();
        world.crash(reverted);
        world.crash(holder);
        world.disks.insert(reverted, copy);
        scene
    }

    fn before_last_write(options: KeyspaceOptions) -> Self {
        let mut world = World::new(options);
        let holder = world.primary();
        world.until_in_sync(3);
        let (reverted, lagging) = (NodeId(holder.0 % 3 + 1), NodeId((holder.0 + 1) % 3 + 1));
        world.crash(lagging);
        world.ask(holder, write(vec![put("k", "old")])).unwrap();
        Self { world, holder, reverted, lagging }
    }

    fn start_without_holder(&mut self) {
        self.world.start(self.reverted);
        self.world.start(self.lagging);
        self.world.pass(10_000);
    }

    fn has_primary(&self) -> bool {
        let mut statuses = (self.world.nodes.values()).filter_map(|node| node.group_status(GROUP, at(self.world.ms)));
        statuses.any(|status| status.role == Role::Primary)
    }

    fn value(&mut self) -> String {
        let primary = self.world.primary();
        String::from_utf8(self.world.read(primary, "k", Level::Linearizable).0.unwrap()).unwrap()
    }

    /// The number of acknowledged writes in the holder's loss certificates.
    fn certified(&self) -> u64 {
        let certificates = self.world.nodes[&self.holder].certificates().unwrap();
        let records = certificates.iter().flat_map(|certificate| &certificate.diverged);
        records.map(|record| record.acknowledged_lost()).sum()
    }

    fn assert_errors_name_holder(&mut self, node: NodeId) {
        let get = |level| Operation::Read(ReadRequest::new(level, Query::get(vec!["k".into()])));
        let bounded = Level::Bounded(std::time::Duration::from_secs(1));
        for operation in [write(vec![put("k", "newer")]), get(Level::Session), get(bounded)] {
            let error = self.world.ask(node, operation).unwrap_err();
            assert_eq!(error, RequestError::AwaitsNodes { group: GROUP, nodes: vec![self.holder] });
        }
    }

    fn assert_waits_for_holder(mut self) {
        let mode = self.world.options.mode;
        assert!(!self.has_primary(), "{mode}");
        let readiness = self.world.nodes[&self.reverted].readiness(at(self.world.ms), true);
        assert!(readiness.unwrap_err().to_string().contains(&format!("waits for {}", self.holder)));
        self.assert_errors_name_holder(self.reverted);
        self.world.start(self.holder);
        self.world.pass(5_000);
        assert_eq!((self.value().as_str(), self.certified()), ("new", 0), "{mode}");
    }
}

#[test]
fn a_replica_with_a_dropped_tail_waits_for_the_holder_even_after_another_restart() {
    for mode in MODES {
        let mut scene = Scene::new(mode, false);
        scene.world.disks[&scene.reverted].note_dropped_tail(1);
        scene.start_without_holder();
        scene.world.crash(scene.reverted);
        scene.world.start(scene.reverted);
        scene.world.pass(10_000);
        scene.assert_waits_for_holder();
    }
}

#[test]
fn a_dropped_tail_causes_no_wait_once_the_replica_has_caught_up() {
    for mode in MODES {
        let mut scene = Scene::new(mode, false);
        scene.world.disks[&scene.reverted].note_dropped_tail(1);
        scene.start_without_holder();
        scene.world.start(scene.holder);
        scene.world.pass(8_000);
        (1..=3).for_each(|node| scene.world.crash(NodeId(node)));
        scene.world.start(scene.reverted);
        if mode.is_voting() {
            scene.world.start(scene.lagging);
        }
        scene.world.pass(10_000);
        assert!(scene.has_primary(), "{mode}");
    }
}

#[test]
fn a_forced_start_ends_the_wait_for_a_holder_that_never_returns() {
    for mode in MODES {
        let mut scene = Scene::new(mode, false);
        scene.world.disks[&scene.reverted].note_dropped_tail(1);
        scene.start_without_holder();
        let checked = scene.world.configuration.version;
        let force = Event::ForcePromotion { group: GROUP, checked };
        scene.world.inbox.push_back((scene.reverted, force));
        scene.world.pass(2_000);
        assert_eq!(scene.value(), "old", "{mode}");
    }
}

#[test]
fn an_old_disk_loses_nothing_with_wait_after_restart() {
    for mode in MODES {
        let mut scene = Scene::new(mode, true);
        scene.start_without_holder();
        scene.assert_waits_for_holder();
    }
}

#[test]
fn an_old_disk_loses_nothing_in_sync_by_default() {
    let mut scene = Scene::with_options(options(Mode::Sync, Fsync::Always));
    scene.start_without_holder();
    scene.assert_waits_for_holder();
}

#[test]
fn clearing_wait_after_restart_ends_the_wait() {
    let mut scene = Scene::new(Mode::Raft, true);
    scene.start_without_holder();
    let cleared = Arc::new(map(options(Mode::Raft, Fsync::Always)).with_version(MapVersion(2)));
    for node in [scene.reverted, scene.lagging] {
        scene.world.inbox.push_back((node, Event::Map(cleared.clone())));
    }
    assert_eq!(scene.value(), "old");
}

#[test]
fn a_replica_waits_until_its_disk_version_is_checked() {
    for is_detected in [false, true] {
        let mut scene = Scene::new(Mode::Raft, false);
        let first_map = Event::Map(Arc::new(map(scene.world.options.clone())));
        scene.world.start_with(scene.reverted, [Event::DiskVersionUnknown, first_map]);
        scene.world.start(scene.lagging);
        scene.world.pass(10_000);
        assert!(!scene.has_primary());
        let recorded = u64::from(is_detected);
        scene.world.inbox.push_back((scene.reverted, Event::DiskVersion { recorded }));
        scene.world.pass(4_000);
        assert_eq!(scene.has_primary(), !is_detected);
    }
}

#[test]
fn a_returning_holder_certifies_the_write_that_an_old_disk_lost() {
    for mode in MODES {
        let mut scene = Scene::new(mode, false);
        scene.start_without_holder();
        scene.world.start(scene.holder);
        scene.world.pass(5_000);
        assert_eq!((scene.value().as_str(), scene.certified()), ("old", 1), "{mode}");
    }
}

#[test]
fn a_holder_that_was_replaced_certifies_the_write_before_its_data_is_deleted() {
    for mode in MODES {
        let mut scene = Scene::new(mode, false);
        scene.start_without_holder();
        let (world, rest) = (&mut scene.world, vec![scene.reverted, scene.lagging]);
        let version = world.configuration.store_version().next();
        world.configuration.replicas.clone_from(&rest);
        world.configuration = world.configuration.clone().stored_in(version);
        for node in &rest {
            let configuration = world.configuration.clone();
            let event = Event::Configuration { group: GROUP, configuration };
            world.inbox.push_back((*node, event));
        }
        world.pass(2_000);
        let mut replaced = map(world.options.clone());
        replaced.set_node(NodeId(4), NodeInfo::new("127.0.0.1:4"));
        assert!(replaced.set_replicas(GROUP, [rest, vec![NodeId(4)]].concat()));
        let replaced = Arc::new(replaced.with_version(MapVersion(1_000)));
        world.start_with(scene.holder, [Event::Map(replaced)]);
        world.pass(8_000);
        assert_eq!(world.nodes[&scene.holder].status().replicas, 0, "{mode}");
        assert_eq!(scene.certified(), 1, "{mode}");
    }
}

#[test]
fn a_primary_that_stepped_down_certifies_no_write_that_it_never_acknowledged() {
    let mut scene = Scene::before_last_write(options(Mode::Raft, Fsync::Always));
    scene.world.crash(scene.reverted);
    scene.world.ask(scene.holder, write(vec![put("k", "new")])).unwrap_err();
    scene.world.crash(scene.holder);
    scene.start_without_holder();
    scene.world.start(scene.holder);
    scene.world.pass(5_000);
    assert_eq!(scene.value(), "old");
    assert_eq!(scene.world.nodes[&scene.holder].certificates().unwrap(), []);
}

#[test]
fn a_learner_names_the_last_member_of_the_in_sync_set() {
    let mut scene = Scene::before_last_write(KeyspaceOptions { min_in_sync: 1, ..options(Mode::Sync, Fsync::Always) });
    scene.world.crash(scene.reverted);
    scene.world.pass(5_000);
    scene.world.crash(scene.holder);
    scene.start_without_holder();
    scene.assert_errors_name_holder(scene.lagging);
}

#[test]
fn a_waiting_member_always_has_the_reports_that_a_forced_start_needs() {
    let mut scene = Scene::new(Mode::Sync, true);
    scene.start_without_holder();
    for _ in 0..50 {
        scene.world.pass(60);
        let status = scene.world.nodes[&scene.reverted].group_status(GROUP, at(scene.world.ms)).unwrap();
        assert!(status.reported.iter().any(|peer| peer.member.node == scene.lagging));
    }
}

//! Splits that stall after their seal, because the metadata store does not respond.

use super::*;
use std::time::Duration;

const KEYS: usize = 12;

/// Returns a sealed group with keys in both halves, and one of its sealed keys.
fn sealed(mode: Mode) -> (Scene, String) {
    let mut scene = Scene::with(KeyspaceOptions::of(mode, 3));
    let key = scene.key_in(scene.half_of(PARENT));
    scene.put(&key, "1");
    (1..KEYS).for_each(|number| scene.put(&format!("other {number}"), "1"));
    scene.world.store_returns_ms = u64::MAX;
    scene.plan(PARENT);
    scene.pass(1_000);
    (scene, key)
}

fn get_at(level: Level, key: &str) -> ReadRequest {
    ReadRequest::new(level, Query::get(vec![key.to_owned().into()]))
}

fn read(scene: &mut Scene, behind: u64, node: NodeId, request: ReadRequest) -> Result<Answered, RequestError> {
    let id = scene.world.request(&scene.world.old_map(behind), PARENT, node, Operation::Read(request));
    scene.until("the node responds", |scene| scene.world.replies.contains_key(&id));
    scene.world.replies.remove(&id).unwrap()
}

fn assert_serves_only_eventual_reads(scene: &mut Scene, node: NodeId, key: &str) {
    let got = read(scene, 0, node, get_at(Level::Eventual, key)).unwrap();
    assert_eq!((got.receipt.staleness, got.receipt.basis), (None, StalenessBasis::None));
    assert_eq!(Found::of(got.answer).values.len(), 1);

    let scan = Query::Scan(ScanQuery::new(KeyRange::default(), 100, 1 << 20));
    let scanned = read(scene, 0, node, ReadRequest::new(Level::Eventual, scan.clone())).unwrap();
    let rows = match scanned.answer {
        Answer::Rows { rows, .. } => rows.len(),
        Answer::ObjectRows { rows, .. } => rows.len(),
        other => panic!("{other:?}"),
    };
    assert_eq!((rows, scanned.receipt.staleness), (KEYS, None));

    for level in [Level::Linearizable, Level::Session, Level::Bounded(Duration::from_secs(60))] {
        assert!(read(scene, 0, node, get_at(level, key)).is_err(), "{level}");
        assert!(read(scene, 0, node, ReadRequest::new(level, scan.clone())).is_err(), "{level}");
    }
    let status = scene.world.nodes[&node].group_statuses(at(scene.world.ms)).next().unwrap();
    assert!(status.sealed_for > Some(Duration::from_millis(500)));
}

#[test]
fn sealed_slots_serve_only_eventual_reads_without_a_bound_even_after_a_restart() {
    for mode in [Mode::Sync, Mode::Async, Mode::Raft, Mode::Leaderless] {
        let (mut scene, key) = sealed(mode);
        let kept = scene.key_in(SlotSet::ALL - scene.half_of(PARENT));
        let replicas = scene.world.map().replicas(PARENT).to_vec();
        for &node in &replicas {
            assert_serves_only_eventual_reads(&mut scene, node, &key);
            assert!(read(&mut scene, 0, node, get_at(Level::Eventual, &kept)).unwrap().receipt.staleness.is_some());
        }

        scene.world.crash(replicas[2], false);
        scene.world.start(replicas[2], 0);
        scene.pass(4_000);
        assert_serves_only_eventual_reads(&mut scene, replicas[2], &key);
    }
}

#[test]
fn a_quorum_read_waits_for_the_end_of_the_seal() {
    let (mut scene, key) = sealed(Mode::Leaderless);
    let node = scene.world.map().replicas(PARENT)[0];
    let request = ReadRequest { quorum: 2, ..get_at(Level::Eventual, &key) };
    assert_eq!(read(&mut scene, 0, node, request), Err(RequestError::SlotMoving));
}

#[test]
fn a_replica_with_an_old_map_reads_no_sealed_slot_after_its_peers_have_dropped_the_keys() {
    for mode in [Mode::Raft, Mode::Leaderless] {
        let (mut scene, key) = sealed(mode);
        let primary = scene.world.configurations[&PARENT].primary;
        let late = *scene.world.map().replicas(PARENT).iter().rfind(|node| Some(**node) != primary).unwrap();
        scene.world.uninformed = Some(late);
        scene.world.store_returns_ms = 0;
        scene.pass(4_000);
        assert_eq!(scene.world.map().groups().len(), 2);
        assert!(read(&mut scene, 1, late, get_at(Level::Eventual, &key)).is_err(), "{mode}");
    }
}

#[test]
fn a_parent_reports_no_size_for_a_quota_before_its_log_has_settled_the_split() {
    let (mut scene, _) = sealed(Mode::Raft);
    scene.world.drops = Box::new(|_, _| true);
    scene.world.store_returns_ms = 0;
    scene.until("the split is decided", |scene| scene.world.keyspace().slots.set_of(PARENT).len() == 512);
    scene.step();

    for node in scene.world.map().replicas(PARENT) {
        assert_eq!(scene.world.nodes[node].replicas.running()[&PARENT].size(at(scene.world.ms)), None);
    }
}

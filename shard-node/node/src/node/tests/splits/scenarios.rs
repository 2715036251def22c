//! One scenario for each known hazard of a leaderless split.

use super::ledger::idempotency;
use super::*;
use fulcrum_replication::ordered::Body;
use std::time::Duration;

impl Scene {
    fn replica(&self, index: usize) -> NodeId {
        self.world.map().replicas(PARENT)[index]
    }

    /// A key that the next split of the first group gives away, and one that it keeps.
    fn keys_of_halves(&self) -> [String; 2] {
        [self.half_of(PARENT), SlotSet::ALL - self.half_of(PARENT)].map(|slots| self.key_in(slots))
    }

    fn accepts_put(&mut self, behind: u64, node: NodeId, key: &str) -> bool {
        self.ask_at(behind, Some(node), key, write(key, Mutation::put("1"), &Bytes::new())).is_some()
    }

    fn until_sealed(&mut self) {
        let is_sealed = |scene: &Self| {
            scene.world.nodes[&scene.replica(0)].replicas.leaderless(PARENT).unwrap().sealed_plan().is_some()
        };
        self.until("the first replica seals", is_sealed);
    }
}

#[test]
fn a_seal_stops_only_the_keys_of_the_child_and_an_abort_ends_it() {
    let mut scene = Scene::new(4);
    let [given, kept] = scene.keys_of_halves();
    scene.put(&given, "before");
    scene.world.store_returns_ms = u64::MAX;
    scene.plan(PARENT);
    scene.until_sealed();
    for node in [0, 1, 2].map(|index| scene.replica(index)) {
        assert!(!scene.accepts_put(0, node, &given));
        assert!(scene.accepts_put(0, node, &kept));
    }
    scene.abort();
    assert_eq!(scene.values(&given), ["before"]);
    scene.settle();
}

#[test]
fn every_fork_has_a_write_that_its_replica_had_missed() {
    let mut scene = Scene::new(0);
    let ([key, _], lagging) = (scene.keys_of_halves(), scene.replica(2));
    scene.world.drops = Box::new(move |to, body| to == lagging && matches!(body, Body::Leaderless { .. }));
    scene.put(&key, "missed");
    let child = scene.plan(PARENT);
    scene.until_sealed();
    scene.pass(100);
    assert!(scene.world.map().is_planned(child));

    scene.world.drops = Box::new(|_, _| false);
    scene.pass(40);
    assert_eq!(scene.world.nodes[&lagging].objects(child).unwrap().unwrap().len(), 1);
}

#[test]
fn a_write_that_inquires_during_the_seal_is_not_applied_to_the_parent() {
    let options = KeyspaceOptions { conflicts: Conflicts::LastWriterWins, ..KeyspaceOptions::of(Mode::Leaderless, 3) };
    let mut scene = Scene::with(options);
    let ([key, _], node) = (scene.keys_of_halves(), scene.replica(0));
    scene.world.drops = Box::new(|_, body| matches!(body, Body::Leaderless { .. }));
    let put = WriteRequest::new(Some(idempotency(1)), vec![WriteOp::new(key, Mutation::put("1"))]);
    let id = scene.world.request(&scene.world.map(), PARENT, node, Operation::Write(vec![put]));
    scene.split(PARENT);
    scene.world.drops = Box::new(|_, _| false);
    scene.pass(400);
    assert_eq!(scene.world.replies[&id].as_ref().err(), Some(&RequestError::SlotMoving));
}

#[test]
#[ignore = "slow"]
fn a_late_fork_does_not_make_the_other_replicas_copy_all_data() {
    // One of these waits contains a round of repair.
    for pause_ms in [0, 250, 500, 750] {
        let mut scene = Scene::new(8);
        scene.pass(pause_ms);
        let late = scene.replica(2);
        scene.world.drops = Box::new(move |to, body| to == late && matches!(body, Body::Split(_)));
        let child = scene.plan(PARENT);
        scene.until_sealed();
        scene.pass(450);
        scene.world.drops = Box::new(|_, _| false);
        assert!(scene.finish(child));

        scene.settle();
        let statuses = scene.world.nodes.values().filter_map(|node| node.leaderless_status(child, at(scene.world.ms)));
        assert_eq!(statuses.map(|status| status.counts.full_copies).sum::<u64>(), 0);
    }
}

#[test]
fn a_child_serves_as_soon_as_a_quorum_has_the_map() {
    let options = KeyspaceOptions { write_quorum: 3, ..KeyspaceOptions::of(Mode::Leaderless, 3) };
    let mut scene = Scene::with(options);
    let ([key, _], late) = (scene.keys_of_halves(), scene.replica(2));
    let (child, planned_ms) = (scene.plan(PARENT), scene.world.ms);
    scene.world.uninformed = Some(late);
    assert!(scene.finish(child));
    scene.world.send_map(late, 30, scene.world.map());
    assert!(scene.accepts_put(0, scene.replica(0), &key));
    assert!(scene.world.ms - planned_ms <= 80, "the split took {} ms", scene.world.ms - planned_ms);
}

#[test]
fn values_expire_on_time_in_a_child_on_a_node_with_a_wrong_clock() {
    let mut scene = Scene::new(0);
    let [key, _] = scene.keys_of_halves();
    scene.world.fast_clock = Some(scene.replica(0));
    let put = Mutation::Put { value: "1".into(), ttl: Some(Duration::from_secs(2)) };
    scene.write(&key, put, &Bytes::new());
    scene.world.drops = Box::new(|_, body| matches!(body, Body::Leaderless { .. }));
    let child = scene.split(PARENT);
    let local_get = Operation::Read(ReadRequest::new(Level::Eventual, Query::get(vec![key.clone().into()])));
    assert_eq!(Found::of(scene.ask(&key, &local_get)).values.len(), 1);

    scene.world.drops = Box::new(|_, _| false);
    for group in [PARENT, child] {
        let is_empty =
            |node: &crate::node::Node| node.leaderless_records(group).unwrap().is_none_or(|counts| counts == (0, 0));
        scene.until("all records are collected", |scene| scene.world.nodes.values().all(is_empty));
    }
    assert_eq!(scene.values(&key), [""; 0]);
}

#[test]
fn retries_and_contexts_work_after_two_splits() {
    let mut scene = Scene::new(0);
    let key = scene.key_in(scene.half_of(PARENT).iter().take(1).collect());
    let put = WriteRequest::new(Some(idempotency(1)), vec![WriteOp::new(key.clone(), Mutation::put("replaced"))]);
    let put = Operation::Write(vec![put]);
    scene.ask(&key, &put);
    let context = scene.read(&key).context;
    scene.write(&key, Mutation::put("seen"), &context);
    let context = scene.read(&key).context;
    scene.put(&key, "unseen");

    let child = scene.split(PARENT);
    scene.put(&key, "later");
    scene.split(child);
    scene.settle();
    scene.ask(&key, &put);
    scene.write(&key, Mutation::Delete, &context);
    assert_eq!(scene.values(&key), ["unseen", "later"]);
}

#[test]
fn a_replica_that_restarts_with_an_old_map_accepts_no_write_for_the_child() {
    for (loses_disk, behind) in [(false, 1), (false, 2), (true, 1), (true, 2)] {
        let mut scene = Scene::new(0);
        let ([key, _], node) = (scene.keys_of_halves(), scene.replica(1));
        let child = scene.plan(PARENT);
        scene.world.uninformed = Some(node);
        assert!(scene.finish(child));
        scene.world.crash(node, loses_disk);
        scene.world.start(node, behind);
        let informed_ms = scene.world.ms + 500;
        while scene.world.ms < informed_ms {
            assert!(!scene.accepts_put(behind, node, &key));
        }
        scene.settle();
    }
}

#[test]
fn scans_between_replicas_with_different_maps_neither_restore_nor_delete_keys() {
    let mut scene = Scene::new(0);
    let (keys, late) = (scene.keys_of_halves(), scene.replica(2));
    keys.iter().for_each(|key| scene.put(key, "1"));
    scene.settle();
    let child = scene.plan(PARENT);
    scene.world.uninformed = Some(late);
    assert!(scene.finish(child));

    let scan = ScanQuery {
        range: KeyRange::new("", ""),
        direction: Direction::Forward,
        limit: 0,
        max_bytes: 0,
        keys_only: false,
        has_hard_limit: false,
    };
    let slots = Some(Box::new(scene.world.keyspace().slots.set_of(PARENT)));
    let request = ReadRequest { quorum: 3, slots, ..ReadRequest::new(Level::Session, Query::Scan(scan)) };
    for node in [scene.replica(0), late] {
        let answer = scene.ask_at(1, Some(node), &keys[1], Operation::Read(request.clone()));
        assert!(matches!(&answer, Some(Answer::ObjectRows { rows, .. }) if rows.len() == 1), "{answer:?}");
    }
    scene.world.send_map(late, 0, scene.world.map());
    scene.settle();
    keys.iter().for_each(|key| assert_eq!(scene.values(key), ["1"]));
}

#[test]
fn new_members_copy_only_their_half_and_can_split_it() {
    let mut scene = Scene::new(8);
    scene.pass(2_000);
    for group in [PARENT, scene.split(PARENT)] {
        let mut replicas = scene.world.map().replicas(group).to_vec();
        let spare = (1..=NODES).map(NodeId).find(|node| !replicas.contains(node)).unwrap();
        replicas.insert(0, spare);
        scene.world.change_map(|map| map.set_replicas(group, replicas.clone()));
        scene.until("the new replica has the data", Scene::is_whole);
        replicas.pop();
        scene.world.change_map(|map| map.set_replicas(group, replicas));
        scene.split(group);
    }
    scene.settle();
}

#[test]
fn a_split_waits_for_the_writes_of_a_removed_replica() {
    let mut scene = Scene::new(0);
    let mut replicas = scene.world.map().replicas(PARENT).to_vec();
    replicas.insert(0, (1..=NODES).map(NodeId).find(|node| !replicas.contains(node)).unwrap());
    scene.world.change_map(|map| map.set_replicas(PARENT, replicas.clone()));
    scene.until("the new replica has the data", Scene::is_whole);

    let removed = replicas.pop().unwrap();
    scene.world.drops = Box::new(move |to, _| to == removed);
    scene.world.change_map(|map| map.set_replicas(PARENT, replicas));
    let child = scene.plan(PARENT);
    assert!(!scene.finish(child));

    scene.world.drops = Box::new(|_, _| false);
    scene.split(PARENT);
}

#[cfg(planted)]
#[test]
fn each_planted_bug_of_leaderless_splits_fails_a_scenario() {
    let scenarios: [(&str, fn()); 4] = [
        ("ForkWithoutExchange", every_fork_has_a_write_that_its_replica_had_missed),
        ("IgnoreSealOfPeers", a_replica_that_restarts_with_an_old_map_accepts_no_write_for_the_child),
        ("RaiseFloorWhileForking", a_late_fork_does_not_make_the_other_replicas_copy_all_data),
        ("ForgetContextsOfParent", retries_and_contexts_work_after_two_splits),
    ];
    for (bug, scenario) in scenarios {
        let _active = fulcrum_types::planted::activate(bug);
        assert!(std::panic::catch_unwind(scenario).is_err(), "the scenario must find {bug}");
    }
}

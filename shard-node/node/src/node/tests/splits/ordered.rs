//! The first moments of a child with a log.

use super::*;
use crate::event::{Event, Observation};
use std::time::Duration;

#[test]
fn the_first_primary_of_a_child_reports_a_planned_takeover() {
    for mode in [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos] {
        let mut scene = Scene::with(KeyspaceOptions::of(mode, 3));
        let child = scene.split(PARENT);
        scene.pass(500);
        let is_planned = scene.world.observed.iter().find_map(|(_, observation)| match observation {
            Observation::TookOver { group, phases, .. } if *group == child => Some(phases.is_planned),
            _ => None,
        });
        assert_eq!(is_planned, Some(true), "{mode}");
    }
}

#[test]
#[ignore = "slow"]
fn a_disk_that_fills_ends_a_split_at_once_and_writes_continue() {
    for mode in [Mode::Sync, Mode::Raft, Mode::Leaderless] {
        for (position, after_ms) in [(0, 0), (1, 20), (2, 60), (0, 120)] {
            let mut scene = Scene::with(KeyspaceOptions::of(mode, 3));
            let key = scene.key_in(scene.half_of(PARENT));
            let full = scene.world.map().replicas(PARENT)[position];
            let child = scene.plan(PARENT);
            scene.pass(after_ms);
            scene.world.disks[&full].set_fullness(fulcrum_storage::Fullness::Exhausted);
            scene.pass(2_000);

            let map = scene.world.map();
            assert!(!map.is_planned(child), "{mode} after {after_ms} ms");
            assert!(after_ms > 0 || !map.groups().contains_key(&child), "{mode} has split on a full disk");
            let put = write(&key, Mutation::put("1"), &Bytes::new());
            let accepts = |node: &NodeId| scene.ask_at(0, Some(*node), &key, put.clone()).is_some();
            assert!(map.replicas(PARENT).iter().any(accepts), "{mode} after {after_ms} ms");
        }
    }
}

#[test]
fn a_split_expires_no_value_after_the_only_wall_clock_has_stepped_ahead() {
    let mut scene = Scene::with(KeyspaceOptions::of(Mode::Sync, 1));
    let key = scene.key_in(scene.half_of(PARENT));
    scene.write(&key, Mutation::Put { value: "1".into(), ttl: Some(Duration::from_secs(600)) }, &Bytes::new());
    scene.world.clock_step_ms = 86_400_000;
    scene.pass(500);
    assert_eq!(scene.values(&key), ["1"]);

    scene.split(PARENT);
    scene.pass(500);
    assert_eq!(scene.values(&key), ["1"]);
}

#[test]
fn a_replica_of_a_child_that_has_lost_its_fork_serves_no_read() {
    let mut scene = Scene::with(KeyspaceOptions::of(Mode::Sync, 3));
    let key = scene.key_in(scene.half_of(PARENT));
    scene.put(&key, "1");
    let child = scene.split(PARENT);
    let node = scene.world.map().replicas(child)[2];
    scene.world.drops = Box::new(move |to, _| to == node);
    scene.world.restore(node, fulcrum_storage::MemoryDisk::new(), 0);
    scene.pass(500);

    let get = ReadRequest::new(Level::Eventual, Query::get(vec![key.clone().into()]));
    assert!(scene.ask_at(0, Some(node), &key, Operation::Read(get)).is_none(), "an empty replica has answered");
}

#[test]
fn the_children_of_one_group_get_different_primaries() {
    let mut scene = Scene::with(KeyspaceOptions::of(Mode::Raft, 3));
    let children = [(); 3].map(|()| scene.split(PARENT));
    scene.pass(500);
    let node = &scene.world.nodes[&scene.world.map().replicas(PARENT)[0]];
    let primaries = children.map(|child| node.group_status(child, at(scene.world.ms)).unwrap().primary.unwrap());
    assert_eq!(std::collections::BTreeSet::from(primaries).len(), 3);
}

/// Sends the request of a session that has seen a position of the first group, as a router would.
fn ask_in_session(
    scene: &mut Scene,
    key: &str,
    seen: LogPosition,
    mut operation: Operation,
) -> Result<LogPosition, RequestError> {
    let keyspace = scene.world.keyspace();
    let group = keyspace.group_of(key.as_bytes());
    let seen = keyspace.scaling.session_position(group, &[(PARENT, seen)].into());
    match &mut operation {
        Operation::Read(read) => read.seen = seen,
        Operation::Write(writes) => writes[0].seen = seen,
        _ => unreachable!(),
    }

    let primary = scene.world.configurations[&group].primary.unwrap();
    let id = scene.world.request(&scene.world.map(), group, primary, operation);
    scene.until("the node responds", |scene| scene.world.replies.contains_key(&id));
    scene.world.replies.remove(&id).unwrap().map(|answered| answered.receipt.position())
}

#[test]
fn descendants_report_lost_history_only_to_sessions_whose_writes_the_parent_has_lost() {
    let put = |key: &str| write(key, Mutation::put("1"), &Bytes::new());
    let mut scene = Scene::with(KeyspaceOptions::of(Mode::Async, 3));
    let key = scene.key_in(SlotSet::ALL - scene.half_of(PARENT));
    let kept = ask_in_session(&mut scene, &key, LogPosition::default(), put(&key)).unwrap();
    scene.pass(100);

    let primary = scene.world.configurations[&PARENT].primary.unwrap();
    scene.world.drops = Box::new(|_, _| true);
    let lost = ask_in_session(&mut scene, &key, kept, put(&key)).unwrap();
    scene.world.crash(primary, true);
    scene.world.drops = Box::new(|_, _| false);
    scene.until("the failover", |scene| scene.world.configurations[&PARENT].epoch > lost.epoch);
    scene.world.start(primary, 0);
    scene.pass(2_000);

    let child = scene.split(PARENT);
    let grandchild = scene.split(child);
    scene.pass(500);
    let after_seal = ask_in_session(&mut scene, &key, kept, put(&key)).unwrap();

    for group in [PARENT, child, grandchild] {
        let key = scene.key_in(scene.half_of(group));
        let get = |level| Operation::Read(ReadRequest::new(level, Query::get(vec![key.clone().into()])));
        for operation in [get(Level::Session), get(Level::Eventual), put(&key)] {
            let mut error_after = |seen| ask_in_session(&mut scene, &key, seen, operation.clone()).err();
            assert_eq!(error_after(lost), Some(RequestError::HistoryLost { group: PARENT, seen: lost }), "{group}");
            assert_eq!([kept, after_seal].map(error_after), [None, None], "{group}");
        }
    }
}

#[test]
fn a_child_keeps_its_changes_for_a_snapshot_of_its_parent() {
    let mut scene = Scene::with(KeyspaceOptions::of(Mode::Sync, 3));
    let key = scene.key_in(scene.half_of(PARENT));
    let pause = CutPause { is_limited: true, ..CutPause::of_backup(CutId(1), Duration::from_millis(100)) };
    scene.ask(&key, &Operation::Cut(CutOperation::Step(CutStep::Pause(pause))));
    scene.pass(500);
    let child = scene.split(PARENT);

    scene.world.nodes.values_mut().for_each(|node| node.context.settings.log_bytes = 32 * 1024);
    for _ in 0..40 {
        scene.write(&key, Mutation::put(vec![7_u8; 8 * 1024]), &Bytes::new());
        scene.pass(20);
    }
    scene.pass(500);

    for node in scene.world.map().replicas(child) {
        let mut statuses = scene.world.nodes[node].group_statuses(at(scene.world.ms));
        let history = statuses.find(|status| status.group == child).unwrap().history;
        assert!(history.bytes > 30 * 8 * 1024, "{node} keeps {} bytes", history.bytes);
    }
}

#[test]
fn a_stopping_node_hands_over_a_child_that_it_learns_of_later() {
    for mode in [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos] {
        let mut scene = Scene::with(KeyspaceOptions::of(mode, 3));
        scene.pass(1_500);
        let child = scene.plan(PARENT);
        let stopping = scene.world.map().replicas(PARENT)[child.first_candidate(3)];
        scene.world.uninformed = Some(stopping);
        assert!(scene.finish(child));
        assert_eq!(scene.world.configurations[&child].primary, Some(stopping));

        scene.world.iterate(stopping, Event::Drain);
        assert!(scene.world.nodes[&stopping].status().has_undecided_fork);
        scene.world.send_map(stopping, 50, scene.world.map());
        scene.pass(500);
        let primary = scene.world.configurations[&child].primary.unwrap();
        assert!(primary != stopping && scene.world.nodes[&primary].leads(child, at(scene.world.ms)), "{mode}");
    }
}

#[test]
fn a_stopping_node_aborts_new_splits() {
    let mut scene = Scene::with(KeyspaceOptions::of(Mode::Raft, 3));
    let stopping = scene.world.map().replicas(PARENT)[2];
    scene.world.iterate(stopping, Event::Drain);
    let child = scene.plan(PARENT);
    assert!(!scene.finish(child));
}

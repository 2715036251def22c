//! The first moments of a child with a log.

use super::*;
use crate::event::Observation;
use std::time::Duration;

#[test]
fn the_first_primary_of_a_child_reports_a_planned_takeover() {
    for mode in [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos] {
        let mut scene = Scene::with(0, KeyspaceOptions::of(mode, 3), 0);
        let child = scene.split(PARENT);
        scene.pass(500);
        let is_planned = scene.world.observations.iter().find_map(|observation| match observation {
            Observation::TookOver { group, phases, .. } if *group == child => Some(phases.is_planned),
            _ => None,
        });
        assert_eq!(is_planned, Some(true), "{mode}");
    }
}

#[test]
fn a_split_expires_no_value_after_the_only_wall_clock_has_stepped_ahead() {
    let mut scene = Scene::with(0, KeyspaceOptions::of(Mode::Sync, 1), 0);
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
    let mut scene = Scene::with(0, KeyspaceOptions::of(Mode::Sync, 3), 0);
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
    let mut scene = Scene::with(0, KeyspaceOptions::of(Mode::Raft, 3), 0);
    let children = [(); 3].map(|()| scene.split(PARENT));
    scene.pass(500);
    let node = &scene.world.nodes[&scene.world.map().replicas(PARENT)[0]];
    let primaries = children.map(|child| node.group_status(child, at(scene.world.ms)).unwrap().primary.unwrap());
    assert_eq!(std::collections::BTreeSet::from(primaries).len(), 3);
}

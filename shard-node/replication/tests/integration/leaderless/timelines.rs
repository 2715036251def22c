//! Scenarios in which too many members of a group lose their data.

use super::script::{A, B, BLIND, C, D, MAJORITIES, get, group, started};
use super::world::{World, options};
use bytes::Bytes;
use fulcrum_replication::leaderless::MemoryStore;
use fulcrum_types::{Conflicts, Epoch, Level, Mutation, NodeId, ReadRequest, RequestError};

const ALONE: (usize, usize, usize) = (1, 1, 1);

impl World {
    /// Gives the nodes empty disks at the same time, and waits until they serve.
    fn wipe(&mut self, nodes: &[NodeId]) {
        nodes.iter().for_each(|node| self.swap_disk(*node, MemoryStore::default()));
        nodes.iter().for_each(|node| self.start(*node));
        assert!(self.run_until(|world| nodes.iter().all(|node| world.core(*node).unwrap().is_ready())));
    }

    /// Lets A write and retire actors while its wall clock is a minute ahead. Returns the last context.
    fn write_in_a_later_era(&mut self) -> Bytes {
        self.node(A).wall_offset_ms = 60_000;
        self.restart(A);
        self.settle();
        self.put(A, "old", BLIND);
        self.node(A).wall_offset_ms = 0;
        self.settle();
        self.get(A).context
    }
}

#[test]
fn group_stops_exactly_if_a_write_quorum_or_all_members_lose_their_data() {
    let cases: [(_, &[NodeId], _); 5] = [
        (MAJORITIES, &[A], false),
        (MAJORITIES, &[A, B], true),
        (MAJORITIES, &[A, B, C], true),
        ((3, 1, 1), &[A, B], false),
        ((3, 1, 1), &[A, B, C], true),
    ];
    for (quorums, lost, stops) in cases {
        let mut world = group(Conflicts::Siblings, quorums);
        world.has_operator = false;
        world.put(A, "saved", BLIND);
        world.settle();
        for node in lost {
            let disk = world.node(*node).disk.clone();
            world.swap_disk(*node, disk);
        }
        lost.iter().for_each(|node| world.start(*node));
        let before = world.configuration.clone();
        world.add_replica(D);
        world.run(5000);

        assert_eq!(world.configuration.in_sync == before.in_sync, stops, "{quorums:?} {lost:?}");
        for node in [A, B, C, D] {
            let error = world.ask(node, get(Level::Eventual)).err();
            assert_eq!(error, stops.then_some(RequestError::NoDataLeft), "{quorums:?} {lost:?} at {node}");
        }
        world.has_operator = true;
        world.assert_settles_on(&["saved"]);
    }
}

#[test]
fn stopped_group_takes_the_writes_of_disks_that_return() {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    world.has_operator = false;
    world.isolate(C);
    world.put(A, "saved", BLIND);
    let disks = [A, B].map(|node| (node, world.node(node).disk.clone()));
    [A, B].into_iter().for_each(|node| world.swap_disk(node, MemoryStore::default()));
    world.cuts.clear();
    [A, B].into_iter().for_each(|node| world.start(node));
    world.run(10_000);

    disks.into_iter().for_each(|(node, disk)| world.swap_disk(node, disk));
    [A, B].into_iter().for_each(|node| world.start(node));
    world.has_operator = true;
    world.assert_settles_on(&["saved"]);
}

#[test]
fn forced_start_does_not_cover_a_later_loss() {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    world.wipe(&[A, B]);
    world.settle();
    world.has_operator = false;
    [A, B].into_iter().for_each(|node| world.swap_disk(node, MemoryStore::default()));
    [A, B].into_iter().for_each(|node| world.start(node));
    world.run(5000);
    assert!([A, B, C].iter().all(|node| world.core(*node).unwrap().needs_forced_start()));
}

#[test]
fn replica_with_data_from_before_the_loss_cannot_remove_later_writes() {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    world.add_replica(D);
    world.write_in_a_later_era();
    world.crash(D);
    world.remove_replica(D);
    world.wipe(&[A, B, C]);
    world.reconfigure(|configuration| configuration.replicas.push(D));
    world.put(A, "new", BLIND);
    world.start(D);
    world.assert_settles_on(&["new"]);
}

#[test]
fn learner_is_not_admitted_to_a_new_timeline_with_reports_from_before_it() {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    world.write_in_a_later_era();
    let store = NodeId(0);
    world.cuts.insert((D, store));
    world.add_replica(D);
    world.run(2000);
    world.cuts.extend([A, B, C].map(|node| (node, store)));
    [A, B, C].into_iter().for_each(|node| world.swap_disk(node, MemoryStore::default()));
    [A, B, C].into_iter().for_each(|node| world.start(node));
    world.run(1000);
    world.cuts.clear();
    world.isolate(D);
    assert!(world.run_until(|world| world.core(A).unwrap().is_ready()));
    world.run(1000);
    world.put(A, "new", BLIND);
    world.cuts.retain(|(from, to)| ![*from, *to].contains(&store));
    world.run(3000);
    world.assert_settles_on(&["new"]);
}

#[test]
fn context_from_before_the_loss_replaces_no_later_write() {
    let mut world = group(Conflicts::Siblings, ALONE);
    let context = world.write_in_a_later_era();
    world.wipe(&[A]);
    world.put(A, "new", BLIND);
    // The new timeline reaches the eras that the context calls retired.
    world.node(A).wall_offset_ms = 120_000;
    world.restart(A);
    world.settle();
    world.put(A, "unaware", context);
    world.assert_settles_on(&["new", "unaware"]);
    let context = world.get(A).context;
    world.apply(A, Mutation::Delete, context);
    assert!(world.run_until(World::is_empty));
}

#[test]
fn session_from_before_the_loss_reads_again() {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    world.write_in_a_later_era();
    let request =
        ReadRequest { seen_clock: world.ask(A, get(Level::Session)).unwrap().quorum.clock, ..get(Level::Session) };
    world.wipe(&[A, B, C]);
    assert!(world.ask(A, request.clone()).is_err());
    world.run(5000);
    assert!(world.ask(A, request).is_ok());
}

#[test]
fn members_keep_their_data_and_contexts_if_only_their_data_ids_change() {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    let context = world.put(A, "first", BLIND);
    world.settle();
    for node in [A, B, C] {
        let disk = world.node(node).disk.clone();
        world.swap_disk(node, disk);
    }
    [A, B, C].into_iter().for_each(|node| world.start(node));
    world.assert_settles_on(&["first"]);
    assert!(world.configuration.epoch > Epoch::ZERO);
    assert!([A, B, C].iter().all(|node| world.core(*node).unwrap().counts().full_copies == 0));
    world.put(B, "second", context);
    world.assert_settles_on(&["second"]);
}

#[test]
fn second_power_failure_loses_no_data_if_only_an_empty_member_has_stored_its_admission() {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    world.put(A, "saved", BLIND);
    world.settle();
    let disks = [A, B].map(|node| (node, world.node(node).disk.clone()));
    disks.iter().for_each(|(node, disk)| world.swap_disk(*node, disk.clone()));
    world.swap_disk(C, MemoryStore::default());
    [A, B, C].into_iter().for_each(|node| world.start(node));
    assert!(world.run_until(|world| world.configuration.epoch > Epoch::ZERO));
    disks.into_iter().for_each(|(node, disk)| world.swap_disk(node, disk));
    world.run(1000);
    [A, B].into_iter().for_each(|node| world.start(node));
    world.assert_settles_on(&["saved"]);
}

#[test]
fn disks_of_an_earlier_timeline_can_be_restored_to_all_members() {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    world.put(A, "saved", BLIND);
    world.settle();
    let disks = [A, B, C].map(|node| (node, world.node(node).disk.clone()));
    world.wipe(&[A, B, C]);
    disks.into_iter().for_each(|(node, disk)| world.swap_disk(node, disk));
    [A, B, C].into_iter().for_each(|node| world.start(node));
    world.assert_settles_on(&["saved"]);
}

#[test]
fn partial_copies_are_merged_if_their_only_source_loses_its_data() {
    let mut options = options(Conflicts::Siblings, MAJORITIES);
    options.page_bytes = 2048;
    let mut world = started(World::new(1, options));
    world.fill(A, 0..100, &Mutation::put(vec![1; 1000]));
    world.settle();
    for (node, keys) in [(B, 30), (C, 10)] {
        world.swap_disk(node, MemoryStore::default());
        world.start(node);
        world.cuts.extend([(B, C), (C, B)]);
        assert!(world.run_until(|world| world.contents(node).len() > keys));
        world.cuts.insert((A, node));
    }
    world.swap_disk(A, MemoryStore::default());
    world.run(100);
    let remaining = world.contents(B);
    assert!(world.contents(C).len() < remaining.len() && remaining.len() < 100);
    world.start(A);
    world.settle();
    assert!([A, B, C].iter().all(|node| world.contents(*node) == remaining));
}

#[test]
fn members_on_older_disks_do_not_discard_their_data_for_a_removed_replica() {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    world.add_replica(D);
    world.settle();
    world.put(A, "saved", BLIND);
    world.settle();
    let disks = [A, B, C].map(|node| (node, world.node(node).disk.clone()));
    world.restart(A);
    world.run(3000);
    world.remove_replica(D);
    world.run(100);
    disks.into_iter().for_each(|(node, disk)| world.swap_disk(node, disk));
    // The members hear from D, but cannot copy its data.
    world.cuts.extend([A, B, C].map(|node| (node, D)));
    [A, B, C].into_iter().for_each(|node| world.start(node));
    world.run(3000);
    world.assert_settles_on(&["saved"]);
}

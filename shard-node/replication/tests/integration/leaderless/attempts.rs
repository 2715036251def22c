//! All attempts of a write are the same write.

use super::script::{A, B, BLIND, C, MAJORITIES, ONE, group};
use super::world::World;
use bytes::Bytes;
use fulcrum_replication::leaderless::{MemoryStore, RequestId, Slots, Table};
use fulcrum_types::{
    ClientId, Conflicts, IdempotencyKey, Mutation, NodeId, RequestError, Sequence, SlotSet, WriteOp, WriteOutcome,
    WriteRequest,
};
use std::time::Duration;

const KEEPING_VALUES: [Conflicts; 2] = [Conflicts::Siblings, Conflicts::LastWriterWins];

fn request(sequence: u64, ops: Vec<WriteOp>) -> WriteRequest {
    let key =
        IdempotencyKey { client: ClientId(1), sequence: Sequence(sequence), issued_at_ms: 0, low_water: Sequence(0) };
    WriteRequest::new(Some(key), ops)
}

fn put(sequence: u64, value: &'static str, context: Bytes) -> WriteRequest {
    request(sequence, vec![WriteOp::new("k", Mutation::put(value)).with_context(context)])
}

fn expiring(sequence: u64) -> WriteRequest {
    let (value, ttl) = ("value".into(), Some(Duration::from_secs(5)));
    request(sequence, vec![WriteOp::new("k", Mutation::Put { value, ttl })])
}

fn increment(sequence: u64, by: i64) -> WriteRequest {
    request(sequence, vec![WriteOp::new("k", Mutation::increment(by))])
}

fn delete(sequence: u64, context: Bytes) -> WriteRequest {
    request(sequence, vec![WriteOp::new("k", Mutation::Delete).with_context(context)])
}

impl World {
    /// Sends an attempt, and returns the context of its last write.
    fn attempt(&mut self, node: NodeId, request: &WriteRequest) -> Bytes {
        let id = self.write(node, request.clone());
        match self.wait(id).unwrap().answer.written().unwrap().last() {
            Some(WriteOutcome::Stored { context, .. }) => context.clone(),
            _ => BLIND,
        }
    }

    fn shown(&mut self, node: NodeId) -> Vec<Bytes> {
        self.get(node).values.into_iter().map(|one| one.value).collect()
    }

    /// Sends an attempt to a replica that has missed everything, and then ends the partition.
    fn attempt_late(&mut self, node: NodeId, request: &WriteRequest) -> RequestId {
        let id = self.write(node, request.clone());
        self.step();
        self.cuts.clear();
        id
    }
}

#[test]
fn attempts_at_several_replicas_are_one_sibling() {
    let (mut world, once) = (group(Conflicts::Siblings, ONE), put(1, "once", BLIND));
    world.isolate(C);
    let [_, _, context] = [A, A, C].map(|node| world.attempt(node, &once));
    world.assert_settles_on(&["once"]);
    world.put(B, "next", context);
    world.assert_settles_on(&["next"]);
}

#[test]
fn another_request_under_a_used_key_is_a_write_of_its_own() {
    let puts = [put(1, "one", BLIND), put(1, "two", BLIND)];
    let cases = [
        (Conflicts::Siblings, puts.clone(), &["one", "two"][..]),
        (Conflicts::LastWriterWins, puts, &["two"]),
        (Conflicts::Counter, [increment(1, 1), increment(1, 2)], &["3"]),
    ];
    for (conflicts, [first, other], expected) in cases {
        let mut world = group(conflicts, MAJORITIES);
        for (node, request) in [(A, &first), (A, &other), (B, &other), (C, &first)] {
            world.attempt(node, request);
        }
        world.assert_settles_on(expected);
    }
}

#[test]
fn copies_of_retries_do_not_count_against_the_limit_of_a_restore() {
    let mut world = group(Conflicts::Siblings, ONE);
    world.keeps_disks = false;
    let restore = |sequence: u8| {
        let put = WriteOp::new("k", Mutation::put(vec![sequence; 1 << 20]));
        let context = WriteOp::restore_context(fulcrum_types::Version(0));
        request(sequence.into(), vec![put.with_context(context)])
    };
    world.isolate(C);
    for sequence in 1..=8 {
        world.attempt(A, &restore(sequence));
        world.attempt(C, &restore(sequence));
    }
    world.settle();
    world.attempt(A, &restore(9));
    assert_eq!(world.shown(A).len(), 9);
}

#[test]
fn late_attempt_at_a_replica_that_missed_the_overwrites_never_shows() {
    for (conflicts, quorums) in KEEPING_VALUES.into_iter().flat_map(|one| [(one, MAJORITIES), (one, ONE)]) {
        let (mut world, old) = (group(conflicts, quorums), put(1, "old", BLIND));
        world.isolate(A);
        let context = world.attempt(B, &old);
        let context = world.attempt(B, &put(2, "newer", context));
        world.attempt(B, &put(3, "newest", context));
        world.attempt_late(A, &old);
        if quorums == MAJORITIES {
            assert_eq!(world.shown(A), ["newest"], "{conflicts}");
        }
        world.run(500);
        world.assert_settles_on(&["newest"]);
    }
}

#[test]
fn retry_after_the_tombstone_was_collected_changes_nothing_even_at_a_new_replica() {
    for conflicts in KEEPING_VALUES {
        let (mut world, old) = (group(conflicts, MAJORITIES), put(1, "old", BLIND));
        let context = world.attempt(A, &old);
        world.attempt(B, &delete(2, context));
        assert!(world.run_until(World::is_empty));
        for node in [A, B, C] {
            world.swap_disk(node, MemoryStore::default());
            world.start(node);
            world.settle();
        }
        world.attempt(C, &old);
        world.assert_settles_on(&[]);
    }
}

#[test]
fn copy_of_a_removed_replica_does_not_revive_a_collected_key() {
    for conflicts in KEEPING_VALUES {
        let (mut world, old) = (group(conflicts, ONE), put(1, "old", BLIND));
        world.isolate(A);
        world.attempt(A, &old);
        let context = world.attempt(B, &old);
        world.attempt(B, &delete(2, context));
        world.remove_replica(A);
        assert!(world.run_until(World::is_empty));
        world.cuts.clear();
        world.run(1500);
        world.assert_settles_on(&[]);
    }
}

#[test]
fn late_copy_of_a_removed_replica_does_not_revive_an_expired_value() {
    for conflicts in KEEPING_VALUES {
        let (mut world, old) = (group(conflicts, ONE), expiring(1));
        world.isolate(A);
        world.attempt(B, &old);
        world.run(5000);
        world.attempt(A, &old);
        world.remove_replica(A);
        assert!(world.run_until(World::is_empty));
        world.cuts.clear();
        world.run(1000);
        assert_eq!(world.values(B, b"k"), [], "{conflicts}");
    }
}

#[test]
fn retry_does_not_revive_an_expired_value() {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    world.attempt(A, &expiring(1));
    assert!(world.run_until(World::is_empty));
    world.attempt(B, &expiring(1));
    world.assert_settles_on(&[]);
}

#[test]
fn late_delete_spares_later_writes() {
    for (conflicts, later) in
        [(Conflicts::LastWriterWins, Mutation::put("7")), (Conflicts::Counter, Mutation::increment(7))]
    {
        let (mut world, old) = (group(conflicts, MAJORITIES), delete(1, BLIND));
        world.isolate(A);
        world.attempt(B, &old);
        world.cuts.clear();
        world.apply(A, later, BLIND);
        world.attempt(A, &old);
        world.assert_settles_on(&["7"]);
    }
}

#[test]
fn repeated_increments_count_once() {
    let mut world = group(Conflicts::Counter, MAJORITIES);
    let both = [1, 10].map(|by| WriteOp::new("k", Mutation::increment(by)));
    let increments = request(1, both.into());
    world.isolate(A);
    world.attempt(B, &increments);
    let late = world.attempt_late(A, &increments);
    world.wait(late).unwrap();
    world.attempt(C, &increments);
    world.assert_settles_on(&["11"]);
}

#[test]
fn increment_that_missed_its_quorum_and_its_retry_count_once() {
    let mut world = group(Conflicts::Counter, MAJORITIES);
    let lost = world.write(A, increment(1, 5));
    world.step();
    world.step();
    world.isolate(A);
    assert!(matches!(world.wait(lost), Err(RequestError::Unknown { .. })));
    assert_eq!((world.values(A, b"k").len(), world.values(B, b"k").len()), (1, 0));
    world.attempt(B, &increment(1, 5));
    world.assert_settles_on(&["5"]);
}

#[test]
fn increments_that_all_sides_of_a_partition_accept_count_once_and_leave_no_garbage() {
    let mut world = group(Conflicts::Counter, ONE);
    [A, B].into_iter().for_each(|node| world.isolate(node));
    for (sequence, node) in (1..=100).flat_map(|sequence| [A, B, C].map(|node| (sequence, node))) {
        world.attempt(node, &increment(sequence, 1));
    }
    world.assert_settles_on(&["100"]);
    world.run(3000);
    world.add(A, 1);
    world.run(3000);
    world.assert_settles_on(&["101"]);
    assert!(world.core(B).unwrap().totals().bytes < 200);
}

#[test]
fn delete_of_one_copy_of_an_increment_removes_the_other() {
    for (deleting, other) in [(A, B), (B, A)] {
        let mut world = group(Conflicts::Counter, ONE);
        world.isolate(A);
        world.attempt(other, &increment(1, 5));
        world.attempt(deleting, &increment(1, 5));
        world.attempt(deleting, &delete(2, BLIND));
        world.assert_settles_on(&[]);
        assert!(world.run_until(World::is_empty));
    }
}

#[test]
fn part_of_a_batch_is_the_same_write() {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    let ops = ["other", "k"].map(|key| WriteOp::new(key, Mutation::put("old")));
    let batch = request(1, ops.to_vec());
    let context = world.attempt(A, &batch);
    world.put(A, "new", context);
    // A router gives each part the fingerprint of the whole batch.
    world.attempt(B, &WriteRequest { ops: ops[1..].to_vec(), ..batch });
    world.assert_settles_on(&["new"]);
}

#[test]
fn batch_whose_contexts_name_too_many_requests_is_rejected() {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    world.attempt(A, &request(1, vec![WriteOp::new("k", Mutation::put("v")); 64]));
    let op = WriteOp::new("k", Mutation::Delete).with_context(world.get(A).context);
    let id = world.write(A, request(2, vec![op; 1025]));
    assert!(matches!(world.wait(id), Err(RequestError::Invalid { .. })));
}

#[test]
fn attempt_for_a_sealed_slot_is_not_applied() {
    let mut world = group(Conflicts::LastWriterWins, MAJORITIES);
    let id = world.write(A, put(1, "sealed", BLIND));
    world.node(A).core.as_mut().unwrap().set_slots(Slots { served: SlotSet::default(), ..Slots::default() });
    assert_eq!(world.wait(id), Err(RequestError::SlotMoving));
    world.assert_settles_on(&[]);
}

#[test]
#[ignore = "slow"]
fn removal_of_marks_keeps_up_with_large_batches() {
    let mut world = group(Conflicts::LastWriterWins, (1, 1, 1));
    (world.options.remember_for, world.keeps_disks) = (Duration::from_millis(50), false);
    world.restart(A);
    world.node(A).core.as_mut().unwrap().share_thread(1000);
    for sequence in 0..60 {
        world.attempt(A, &request(sequence, vec![WriteOp::new("k", Mutation::put("v")); 500]));
    }
    let marks = world.node(A).store.table(Table::Marks).len();
    assert!(marks < 15_000, "{marks} of 30,000 marks are left");
}

#[test]
fn marks_are_removed_after_their_time_unless_a_replica_is_away() {
    let mut world = group(Conflicts::Siblings, MAJORITIES);
    world.options.remember_for = Duration::from_secs(2);
    [A, B, C].into_iter().for_each(|node| world.restart(node));
    world.settle();
    let old = put(1, "old", BLIND);
    world.isolate(A);
    world.write(A, old.clone());
    let context = world.attempt(B, &old);
    world.attempt(B, &delete(2, context));
    world.run(10_000);
    assert_eq!(world.node(B).store.table(Table::Marks).len(), 1);
    world.assert_settles_on(&[]);
    assert!(world.run_until(|world| { world.nodes.values().all(|node| node.store.table(Table::Marks).is_empty()) }));
}

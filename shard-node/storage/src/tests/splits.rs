//! Forks and kept slots, as a node sees them.

use crate::*;
use bytes::Bytes;
use fulcrum_cluster::{Partitioning, slot_of};
use fulcrum_types::{GroupId, SlotSet};
use std::sync::Arc;

const PARENT: GroupId = GroupId(1);
const CHILD: GroupId = GroupId(2);
const GENERATION: Generation = Generation(3);

fn open(disk: &MemoryDisk) -> Store {
    Store::new(Box::new(disk.open(Arc::new(|_| {})).0))
}

/// Stages five records for each of the partitions `a` and `b`. Four of the five belong to a slot.
fn load(store: &mut Store) {
    for user_key in ["a/1", "b/1"] {
        for kind in [StateKind::Value, StateKind::LargeValue, StateKind::Object, StateKind::Due, StateKind::Client] {
            let suffix = if kind == StateKind::Due { format!("12345678{user_key}") } else { user_key.to_owned() };
            store.put(Space::State, state_key(PARENT, GENERATION, kind, suffix.as_bytes()), Bytes::new());
        }
    }
}

/// Counts the records of the partitions `a` and `b`.
fn count(reader: &impl Reader, group: GroupId, generation: Generation) -> [usize; 2] {
    let range = generation_range(group, generation);
    let keys = Vec::from_iter(reader.range(Space::State, &range.start, &range.end).map(|record| record.unwrap().0));
    [b"a/1", b"b/1"].map(|user_key| keys.iter().filter(|key| key.ends_with(user_key)).count())
}

#[test]
fn only_later_reads_hide_orphaned_keys() {
    let disk = MemoryDisk::new();
    let mut store = open(&disk);
    store.deferring(load);
    let earlier = store.snapshot_of(PARENT);

    let partitioning = Partitioning::Delimiter(b'/');
    let kept = KeptSlots { partitioning, slots: SlotSet::from_iter([slot_of(b"a", partitioning)]) };
    store.deferring(|store| store.retain_slots(PARENT, GENERATION, kept));
    assert_eq!(count(&earlier, PARENT, GENERATION), [5, 5]);
    assert_eq!(count(&store, PARENT, GENERATION), [5, 1]);
    assert_eq!(count(&store.snapshot_of(PARENT), PARENT, GENERATION), [5, 1]);
    assert!(store.has_orphaned_keys(PARENT));

    store.fork(PARENT, GENERATION, CHILD);
    store.close_iteration();
    store.persisted(disk.complete().unwrap().id);
    assert_eq!(store.fork_progress(CHILD), ForkProgress::Durable);
    assert!(!store.has_orphaned_keys(PARENT));

    disk.crash(0);
    assert_eq!(count(&open(&disk), CHILD, Generation(0)), [5, 1]);
}

#[test]
fn a_crash_loses_a_pending_fork() {
    let disk = MemoryDisk::new();
    let mut store = open(&disk);
    load(&mut store);
    store.fork(PARENT, GENERATION, CHILD);
    store.close_iteration();
    assert_eq!(store.fork_progress(CHILD), ForkProgress::Pending);

    disk.crash(1);
    let store = open(&disk);
    assert_eq!(count(&store, PARENT, GENERATION), [5, 5]);
    assert_eq!(count(&store, CHILD, Generation(0)), [0, 0]);
}

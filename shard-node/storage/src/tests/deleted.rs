//! Deleted records: no step reads many of them, and no walk reads them again.

use super::mirror::{live, open_with};
use crate::{
    Durability, Generation, MemoryDisk, Reader, SnapshotSource, Space, StateKind, Store, state_key, state_range,
};
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_types::{Direction, GroupId};
use std::collections::BTreeSet;
use std::sync::Arc;

const GROUP: GroupId = GroupId(1);
const KEYS: u32 = 6_000;

fn key(number: u32) -> Bytes {
    state_key(GROUP, Generation(0), StateKind::Value, &number.to_be_bytes())
}

fn in_memory() -> Store {
    Store::new(Box::new(MemoryDisk::new().open(Arc::new(|_| {})).0))
}

/// Returns the keys with a value, and the number of records that the walk has read.
fn walk(reader: &impl Reader, from: u32) -> (Vec<Bytes>, usize) {
    let (_, end) = state_range(GROUP, Generation(0), StateKind::Value);
    let records: Vec<_> = reader.records(Space::State, &key(from), &end).map(Result::unwrap).collect();
    let present = records.iter().filter(|record| record.value.is_some());
    (present.map(|record| record.key.clone()).collect(), records.len())
}

#[test]
fn tombstones_in_the_tables_are_read_once() {
    let directory = tempfile::tempdir().unwrap();
    let open = || Store::new(Box::new(open_with(directory.path(), 1 << 20).unwrap().0));
    let mut store = open();
    (0..KEYS).for_each(|number| store.delete(Space::State, key(number)));
    store.put(Space::State, key(KEYS), "last".into());
    store.require(Durability::Synced);
    store.close().unwrap();
    // Opening moves the journal into a table.
    let store = open();
    assert_eq!(walk(&store, 0), (vec![key(KEYS)], KEYS as usize + 1));
    let (found, read) = walk(&store, 0);
    assert!(found == [key(KEYS)] && read <= 512, "the second walk read {read} records");
    drop(store);
    let store = open();
    let [first, second] = [(); 2].map(|()| store.walk(Space::State, &key(0), &key(KEYS), Direction::Reverse).count());
    assert!(first == KEYS as usize && second <= 512, "the reverse walks read {first} and {second} records");
}

#[test]
fn walks_find_every_key_that_is_put_among_deleted_ones() {
    let (mut store, mut random, mut model) = (in_memory(), Rng::with_seed(3), BTreeSet::new());
    (0..KEYS).for_each(|number| store.delete(Space::State, key(2 * number)));
    for _ in 0..300 {
        let number = random.u32(..2 * KEYS);
        store.put(Space::State, key(number), "value".into());
        model.insert(number);
        let from = random.u32(..KEYS);
        if random.bool() {
            assert_eq!(walk(&store, from).0, Vec::from_iter(model.range(from..).copied().map(key)));
        } else {
            let found = live(store.walk(Space::State, &key(0), &key(KEYS + from), Direction::Reverse));
            assert!(found.map(|(key, _)| key).eq(model.range(..KEYS + from).rev().copied().map(key)));
        }
        if model.len() > 3 {
            std::mem::take(&mut model).into_iter().for_each(|number| store.delete(Space::State, key(number)));
        }
    }
}

#[test]
#[ignore = "slow"]
fn steps_count_the_large_values_that_deletes_hide() {
    const LARGE: u32 = 40;
    let directory = tempfile::tempdir().unwrap();
    let open = || Store::new(Box::new(open_with(directory.path(), 1 << 30).unwrap().0));
    let check = |store: &Store| {
        // A part also ends at a block that is not in memory.
        walk(&store.snapshot_of(GROUP), 0);
        let mut snapshot = SnapshotSource::new(store, GROUP, Generation(0));
        let parts = std::iter::from_fn(|| snapshot.next_part().unwrap()).filter(|part| part.offer.is_none()).count();
        assert_eq!(parts, 3, "a part reads about 8 MiB");
        assert_eq!([(); 2].map(|()| walk(store, 0).1), [LARGE as usize, 1]);
    };
    let mut store = open();
    (0..LARGE).for_each(|number| store.put(Space::State, key(number), vec![1; 1 << 19].into()));
    store.close().unwrap();
    let mut store = open();
    (0..LARGE).for_each(|number| store.delete(Space::State, key(number)));
    check(&store);
    store.close().unwrap();
    // The tombstones are now in a table of their own. Two tables start no merge.
    check(&open());
}

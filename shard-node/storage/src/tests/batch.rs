//! Tests how a batch absorbs later batches. Removing a key must leave a tombstone if the tables may hold an older
//! record of that key.

use crate::{Batch, Space};
use bytes::Bytes;

/// Both keys begin with the same 8 bytes, so they belong to one group.
const KEY: &[u8] = b"group001key";
const NEIGHBOUR: &[u8] = b"group001neighbour";

#[derive(Clone, Copy, Debug)]
enum Operation {
    PutNew,
    Put,
    Delete,
}

/// Absorbs one batch per operation on [`KEY`], and asserts the resulting change. Each value is the position of its
/// operation. A batch takes over the changes of a new group as a whole, so the check runs with and without a neighbour.
fn assert_absorbed(operations: &[Operation], expected: Option<Option<u8>>) {
    let expected = expected.map(|value| value.map(|position| Bytes::from(vec![position])));
    for has_neighbour in [false, true] {
        let mut all = Batch::default();
        if has_neighbour {
            all.set(Space::State, Bytes::from_static(NEIGHBOUR), Some(Bytes::new()));
        }
        for (position, operation) in (0u8..).zip(operations) {
            let (key, value) = (Bytes::from_static(KEY), Bytes::from(vec![position]));
            let mut later = Batch::default();
            match operation {
                Operation::PutNew => later.set_new(Space::State, key, value),
                Operation::Put => later.set(Space::State, key, Some(value)),
                Operation::Delete => later.set(Space::State, key, None),
            }
            all.absorb(later);
        }
        assert_eq!(all.change(Space::State, KEY), expected, "{operations:?}");
        assert_eq!(all.change(Space::State, NEIGHBOUR).is_some(), has_neighbour);
        let mut bytes = 0;
        for (_, key, value) in all.changes() {
            bytes += key.len() + value.map_or(0, <[u8]>::len);
        }
        assert_eq!(all.bytes(), bytes, "{operations:?}");
    }
}

#[test]
fn removing_a_fresh_key_in_a_later_batch_leaves_no_tombstone() {
    use Operation::{Delete, Put, PutNew};
    assert_absorbed(&[PutNew, Delete], None);
    assert_absorbed(&[PutNew, Put, Delete], None);
    assert_absorbed(&[PutNew, Delete, PutNew, Delete], None);
}

#[test]
fn removing_a_key_that_the_tables_may_hold_leaves_a_tombstone() {
    use Operation::{Delete, Put, PutNew};
    assert_absorbed(&[Delete], Some(None));
    assert_absorbed(&[Put, Delete], Some(None));
    assert_absorbed(&[Delete, PutNew, Delete], Some(None));
    assert_absorbed(&[Put, Delete, PutNew, Delete], Some(None));
}

#[test]
fn the_value_of_the_last_batch_wins() {
    use Operation::{Delete, Put, PutNew};
    assert_absorbed(&[PutNew, Put], Some(Some(1)));
    assert_absorbed(&[Delete, PutNew], Some(Some(1)));
    assert_absorbed(&[PutNew, Delete, PutNew], Some(Some(2)));
}

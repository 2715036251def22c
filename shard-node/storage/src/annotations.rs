//! Annotations of log entries. They record effects of an entry that its command does not show.
//!
//! The state machine writes an annotation together with the entry's state changes, and only if there is an
//! effect to record. Watches read the annotation together with the entry. Deleting the entry also deletes its
//! annotation. Annotations are not part of the replicated state, because replicas retain different parts of the log.

use super::error::StorageError;
use super::keys::annotation_key;
use super::reader::Reader;
use super::record::{add_checksum, strip_checksum};
use super::space::Space;
use super::store::Store;
use bytes::{Buf, Bytes};
use fulcrum_types::codec::Malformed;
use fulcrum_types::{GroupId, Index, KeyRange};
use std::collections::BTreeMap;

/// Stages the annotation of an entry.
pub fn put_annotation(store: &mut Store, group: GroupId, index: Index, content: &[u8]) {
    store.put(Space::Meta, annotation_key(group, index), add_checksum(content));
}

/// Returns the annotations of the entries from `first` through `last`.
pub fn annotations(
    reader: &impl Reader,
    group: GroupId,
    first: Index,
    last: Index,
) -> Result<BTreeMap<Index, Bytes>, StorageError> {
    let start = annotation_key(group, first);
    let end = annotation_key(group, last.next());

    let mut by_index = BTreeMap::new();
    for record in reader.range(Space::Meta, &start, &end) {
        let (key, value) = record?;
        let index = index_of(&key, start.len()).map_err(|error| corrupt(group, first, error))?;
        let content = strip_checksum(&value).map_err(|error| corrupt(group, index, error))?;
        by_index.insert(index, content);
    }
    Ok(by_index)
}

/// Removes the annotations of the entries from `first` through `last`.
pub(super) fn forget(store: &mut Store, group: GroupId, first: Index, last: Index) {
    if first <= last {
        store.clear(Space::Meta, KeyRange::new(annotation_key(group, first), annotation_key(group, last.next())));
    }
}

/// Returns the index at the end of an annotation's key, which must have `length` bytes.
fn index_of(key: &Bytes, length: usize) -> Result<Index, Malformed> {
    if key.len() != length {
        return Err(Malformed::TooLong);
    }
    let mut index = key.slice(length - size_of::<u64>()..);
    Ok(Index(index.get_u64()))
}

fn corrupt(group: GroupId, index: Index, reason: Malformed) -> StorageError {
    StorageError::Corrupt { group, index, reason: format!("annotation: {reason}") }
}

//! Annotations of log entries. They record effects of an entry that its command does not show.
//!
//! The state machine writes an annotation together with the entry's state changes, and only if there is an
//! effect to record. Watches read the annotation together with the entry. Deleting the entry also deletes its
//! annotation. Annotations are not part of the replicated state, because replicas retain different parts of the log.

use super::error::StorageError;
use super::keys::{index_of, log_key, log_range};
use super::reader::{Reader, Record};
use super::record::{add_checksum, strip_checksum};
use super::space::Space;
use super::store::Store;
use bytes::Bytes;
use fulcrum_types::codec::Malformed;
use fulcrum_types::{Direction, GroupId, Index};

/// Stages the annotation of an entry.
pub fn put_annotation(store: &mut Store, group: GroupId, index: Index, content: &[u8]) {
    store.put_annotation(log_key(group, index), add_checksum(content));
}

/// Returns the annotations of the entries from `first` through `last`. Reads them as the iterator advances.
pub fn annotations(
    store: &Store,
    group: GroupId,
    first: Index,
    last: Index,
    direction: Direction,
) -> impl Iterator<Item = Result<(Index, Bytes), StorageError>> {
    let decode = move |Record { key, value, .. }| {
        let Some(value) = value else { return Ok(None) };
        let index = index_of(&key).ok_or_else(|| corrupt(group, first, Malformed::TooShort))?;
        Ok(Some((index, strip_checksum(&value).map_err(|error| corrupt(group, index, error))?)))
    };
    let keys = log_range(group, first, last);
    let records = store.walk(Space::Annotations, &keys.start, &keys.end, direction);
    records.filter_map(move |record| record.and_then(decode).transpose())
}

/// Removes the annotations of the entries from `first` through `last`.
pub(super) fn forget(store: &mut Store, group: GroupId, first: Index, last: Index) {
    if first <= last {
        store.clear(Space::Annotations, log_range(group, first, last));
    }
}

fn corrupt(group: GroupId, index: Index, reason: Malformed) -> StorageError {
    StorageError::Corrupt { group, index, reason: format!("annotation: {reason}") }
}

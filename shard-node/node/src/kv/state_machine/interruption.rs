//! Marks a state that holds only a part of an entry, because a damaged record has interrupted the entry.
//!
//! A replay would apply that entry to its own changes. It could then take another path, succeed, and diverge from the
//! other replicas. A marked state therefore never opens again, and only a snapshot can replace it.

use super::place::Place;
use bytes::Bytes;
use fulcrum_storage::{Reader, Space, StateKind, StorageError, Store, state_key};

fn key(place: Place) -> Bytes {
    state_key(place.group, place.generation, StateKind::Applied, b"interrupted")
}

/// Stages the mark. It reaches the disk together with the changes of the entry.
pub(super) fn record(store: &mut Store, place: Place) {
    store.deferring(|store| store.put(Space::State, key(place), Bytes::from_static(&[1])));
}

/// Fails if the state is marked.
pub(super) fn check(store: &Store, place: Place) -> Result<(), StorageError> {
    if store.get(Space::State, &key(place))?.is_none() {
        return Ok(());
    }
    let reason = "it has interrupted a log entry before the restart".to_owned();
    Err(StorageError::Unreadable { group: place.group, file: "a table".to_owned(), reason })
}

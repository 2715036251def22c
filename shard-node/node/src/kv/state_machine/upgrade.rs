//! The cluster version of a group.
//!
//! Replicas receive cluster maps at different times, so the version in the map must not influence the effect of an
//! entry. Each group therefore has its own version, which only [`Command::Upgrade`] raises. It begins as the version in
//! which the keyspace was created. It is part of the state, so snapshots and the children of splits inherit it.
//!
//! [`Command::Upgrade`]: super::Command::Upgrade

use super::place::Place;
use super::read_decoded;
use fulcrum_storage::{Space, StateKind, StorageError, Store};
use fulcrum_types::{ClusterVersion, Release, codec};

/// Reads the version of a state. Call it before any other read: a newer record would not decode, and the node would
/// rebuild the replica in vain.
pub(super) fn load(store: &Store, place: Place, initial: ClusterVersion) -> Result<ClusterVersion, StorageError> {
    let stored = read_decoded(store, &place.key(StateKind::ClusterVersion, &[]), "cluster version")?;
    supported(stored.unwrap_or(initial))
}

/// Rejects a version that is too new. An older one is valid, because a log can begin in any earlier version.
pub(super) fn supported(version: ClusterVersion) -> Result<ClusterVersion, StorageError> {
    let release = Release::current();
    release.check(version.max(release.oldest))?;
    Ok(version)
}

/// Raises the version of a state from `current` to `wanted`, unless it is higher already. Returns the new version.
pub(super) fn raise(
    store: &mut Store,
    place: Place,
    current: ClusterVersion,
    wanted: ClusterVersion,
) -> Result<ClusterVersion, StorageError> {
    if wanted <= current {
        return Ok(current);
    }
    let version = supported(wanted)?;
    store.put(Space::State, place.key(StateKind::ClusterVersion, &[]), codec::encode(&version));
    Ok(version)
}

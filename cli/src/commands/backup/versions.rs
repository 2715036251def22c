//! Raises the versions of a keyspace before a restore writes to it.
//!
//! Clients use versions as fencing tokens, and the source may have issued more of them after the backup. A restore
//! therefore starts above every version that the source can have reached by now.

use crate::backup::manifest::KeyspaceEntry;
use bytes::Bytes;
use fulcrum_client::{Error, Keyspace};
use fulcrum_cluster::{Partitioning, slot_of};
use fulcrum_types::{Condition, Mutation, SLOTS, Version, WriteOp};
use std::collections::BTreeMap;

/// Returns a version that the source has not reached at the cluster's time `now_ms`.
pub(super) fn floor(entry: &KeyspaceEntry, now_ms: u64) -> Version {
    // The saved versions are above the bound of the time if the source's clocks were ahead of this cluster's.
    let saved = entry.groups.iter().map(|group| group.highest_version).max();
    let cut_ms = entry.groups.iter().map(|group| group.time_ms).max().unwrap_or(now_ms);
    let since = Version::bound_at(now_ms.saturating_sub(cut_ms));
    Version::bound_at(now_ms.max(cut_ms)).max(Version(saved.unwrap_or(0).saturating_add(since.0)))
}

/// Gives all later writes of an ordered keyspace versions above `floor`, even in groups without a restored key.
pub(super) async fn raise(keyspace: &Keyspace, partitioning: Partitioning, floor: Version) -> Result<(), Error> {
    let context = WriteOp::restore_context(floor);
    // No value has version 0, so these deletes change no key.
    let delete = |key| WriteOp {
        condition: Condition::VersionIs(Version(0)),
        ..WriteOp::new(key, Mutation::Delete).with_context(context.clone())
    };
    let written = keyspace.batch_write(key_of_each_slot(partitioning).map(delete)).await?;
    let failure = written.items.into_iter().find_map(Result::err);
    failure.map_or(Ok(()), |error| Err(Error::Request(error)))
}

fn key_of_each_slot(partitioning: Partitioning) -> impl Iterator<Item = Bytes> {
    let mut keys = BTreeMap::new();
    for number in 0_u32.. {
        // Bytes above 127 are never a delimiter or a part of a hash tag.
        let key = number.to_be_bytes().map(|byte| byte | 0x80);
        keys.insert(slot_of(&key, partitioning), key);
        if keys.len() == usize::from(SLOTS) {
            break;
        }
    }
    keys.into_values().map(|key| Bytes::copy_from_slice(&key))
}

//! Raises the versions of a keyspace before a restore writes to it.
//!
//! Clients use versions as fencing tokens, and the source may have issued more of them after the backup. A restore
//! therefore starts above every version that the source can have reached by now.
//!
//! That version is the **floor**. It follows from the time, because a group issues less than one version per
//! microsecond ([`Version::bound_at`]). A write with a **restore context** makes its group continue above the floor.
//! One such write to each slot reaches all groups.

use crate::backup::manifest::KeyspaceEntry;
use bytes::Bytes;
use fulcrum_client::{Error, Keyspace};
use fulcrum_cluster::restore_progress::reserved_key;
use fulcrum_cluster::{Partitioning, slot_of};
use fulcrum_types::{Mutation, SLOTS, Version, WriteOp, WriteOutcome};
use std::collections::BTreeMap;

/// Returns a version that the source has not reached at the cluster's time `now_ms`.
pub(super) fn floor(entry: &KeyspaceEntry, now_ms: u64) -> Version {
    let cut_ms = entry.groups.iter().map(|group| group.time_ms).max().unwrap_or(now_ms);
    let bound_by_time = Version::bound_at(now_ms.max(cut_ms));

    // The saved versions are above the bound of the time if the source's clocks were ahead of this cluster's.
    let highest_saved = entry.groups.iter().map(|group| group.highest_version).max().unwrap_or(0);
    let growth_since_cut = Version::bound_at(now_ms.saturating_sub(cut_ms)).0;
    bound_by_time.max(Version(highest_saved.saturating_add(growth_since_cut)))
}

/// Gives all later writes of an ordered keyspace versions above `floor`, even in groups without a restored key. Returns
/// a version that no earlier write exceeds, and every later one does.
pub(super) async fn raise(keyspace: &Keyspace, partitioning: Partitioning, floor: Version) -> Result<Version, Error> {
    // An earlier restore can have raised the versions beyond `floor`.
    let current = write_to_each_slot(keyspace, partitioning, Version(0)).await?;
    let floor = floor.max(current);
    write_to_each_slot(keyspace, partitioning, floor).await?;
    Ok(floor)
}

/// Deletes a reserved key in each slot, with the restore context `floor`. Returns the highest version of these writes.
async fn write_to_each_slot(keyspace: &Keyspace, partitioning: Partitioning, floor: Version) -> Result<Version, Error> {
    let context = WriteOp::restore_context(floor);
    let delete = |key| WriteOp::new(key, Mutation::Delete).with_context(context.clone());

    let mut highest = Version(0);
    for outcome in keyspace.batch_write(key_of_each_slot(partitioning).map(delete)).outcomes().await?.items {
        if let WriteOutcome::Applied { version, .. } = outcome.map_err(Error::Request)? {
            highest = highest.max(version);
        }
    }
    Ok(highest)
}

/// Tries reserved keys until each slot has one.
fn key_of_each_slot(partitioning: Partitioning) -> impl Iterator<Item = Bytes> {
    let mut keys = BTreeMap::new();
    for number in 0_u32.. {
        // Bytes above 127 are never a delimiter or a part of a hash tag.
        let key = reserved_key(&number.to_be_bytes().map(|byte| byte | 0x80));
        keys.insert(slot_of(&key, partitioning), key);
        if keys.len() == usize::from(SLOTS) {
            break;
        }
    }
    keys.into_values()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::manifest::GroupEntry;

    #[test]
    fn the_floor_is_above_the_time_and_above_all_that_the_source_can_have_issued() {
        let floor_at = |highest_version, now_ms| {
            let group = GroupEntry {
                id: 1,
                epoch: 1,
                index: 1,
                time_ms: 5_000,
                keys: 0,
                bytes: 0,
                highest_version,
                files: vec![],
            };
            let settings = Default::default();
            let entry = KeyspaceEntry {
                name: "a".into(),
                id: 1,
                receipt: "".into(),
                settings,
                keys: 0,
                bytes: 0,
                groups: vec![group],
            };
            floor(&entry, now_ms).0
        };
        assert_eq!(
            [floor_at(7, 6_000), floor_at(7, 1_000), floor_at(90_000_000, 6_000)],
            [6_000_000, 5_000_000, 91_000_000]
        );
    }
}

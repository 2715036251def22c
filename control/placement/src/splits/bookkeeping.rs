//! Keeps splits from multiplying the *bookkeeping* of a group: its records of recent retries and transactions.
//!
//! These records belong to no slot, so both halves of a split keep all of them until they expire. Six quick doublings
//! would store them 64 times. The bookkeeping of a group therefore counts as *copied* from the plan of its split until
//! the inherited records have expired. A split waits if it would exceed one of these limits:
//!
//! | copied bookkeeping | limit | applies to |
//! | --- | --- | --- |
//! | on a disk | a quarter of its spare space | every split |
//! | of a keyspace | 64 MiB, or a quarter of its data | a group that still has inherited records |
//!
//! The second limit ends with time, so a busy keyspace can double its groups once in each such period. A new
//! placement leader restarts that period. Splits for size are exempt, because the data bounds their number.

use crate::cluster_state::{ClusterState, KeyspaceEntry};
use crate::effect::{SplitObstacle, SplitReason};
use fulcrum_types::{GroupId, KeyspaceId};
use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;
use std::time::Duration;

/// A group with less bookkeeping never waits. Merges can leave that much garbage behind.
const NEGLIGIBLE_BYTES: u64 = 32 * 1024;
/// The copies may take the spare space of a disk, or the size of a keyspace, divided by this number. Their removal needs
/// about as much again for tombstones.
const SHARE_DIVISOR: u64 = 4;
/// The lowest limit of a keyspace.
const KEYSPACE_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// Covers the lowest retention of a group, and the delays of its sweeps and merges.
const REMOVED_WITHIN: Duration = Duration::from_secs(4 * 60);

/// How long the halves of a split keep inherited outcomes. An outcome stays for up to two retention periods.
pub(super) fn inherited_for(keyspace: &KeyspaceEntry) -> Duration {
    keyspace.idempotency_retention.saturating_mul(2).saturating_add(REMOVED_WITHIN)
}

/// The copied bookkeeping of a cluster.
pub(super) struct CopiedBookkeeping<'a> {
    cluster_state: &'a ClusterState,
    /// The groups that still have inherited records.
    recently_split: BTreeSet<GroupId>,
    /// Bytes by the id of the disk.
    on_disk: BTreeMap<&'a str, u64>,
    keyspaces: BTreeMap<KeyspaceId, KeyspaceBytes>,
}

#[derive(Default)]
struct KeyspaceBytes {
    data: u64,
    copied: u64,
}

impl<'a> CopiedBookkeeping<'a> {
    pub(super) fn new(cluster_state: &'a ClusterState, recently_split: BTreeSet<GroupId>) -> Self {
        let mut copied = Self { cluster_state, recently_split, on_disk: BTreeMap::new(), keyspaces: BTreeMap::new() };
        for (id, group) in &cluster_state.groups {
            let data_bytes = cluster_state.measured.contents.get(id).map_or(0, |contents| contents.bytes);
            let keyspace = copied.keyspaces.entry(group.keyspace).or_default();
            keyspace.data = keyspace.data.saturating_add(data_bytes);

            if copied.recently_split.contains(id) {
                copied.add_copy(*id);
            }
            if group.planned_child.is_some() {
                copied.add_copy(*id);
            }
        }
        copied
    }

    /// Counts one more copy of a group's bookkeeping.
    pub(super) fn add_copy(&mut self, id: GroupId) {
        let cluster_state = self.cluster_state;
        let group = &cluster_state.groups[&id];
        let bytes = self.bytes_of(id);
        let keyspace = self.keyspaces.entry(group.keyspace).or_default();
        keyspace.copied = keyspace.copied.saturating_add(bytes);
        for disk in group.placed.iter().filter_map(|node| cluster_state.measured.disks.get(node)) {
            let copied = self.on_disk.entry(&disk.id).or_default();
            *copied = copied.saturating_add(bytes);
        }
    }

    /// Returns the limit that a split of the group would exceed.
    pub(super) fn obstacle(&self, id: GroupId, reason: SplitReason) -> Option<SplitObstacle> {
        let group = &self.cluster_state.groups[&id];
        let bytes = self.bytes_of(id);
        if bytes <= NEGLIGIBLE_BYTES {
            return None;
        }

        for node in &group.placed {
            let Some(disk) = self.cluster_state.measured.disks.get(node) else { continue };
            let copied = self.on_disk.get(disk.id.as_str()).copied().unwrap_or(0);
            if copied.saturating_add(bytes) > disk.spare_bytes / SHARE_DIVISOR {
                return Some(SplitObstacle::NoRoomForRecords(id, *node));
            }
        }

        if reason == SplitReason::Size {
            return None;
        }
        let keyspace = &self.keyspaces[&group.keyspace];
        let is_excessive =
            keyspace.copied.saturating_add(bytes) > KEYSPACE_BYTES_MIN.max(keyspace.data / SHARE_DIVISOR);
        (is_excessive && self.recently_split.contains(&id)).then_some(SplitObstacle::InheritedRecords(id))
    }

    /// A group without a measurement has the bookkeeping of its nearest measured ancestor.
    fn bytes_of(&self, id: GroupId) -> u64 {
        let ClusterState { groups, measured, .. } = self.cluster_state;
        // The limit ends a cycle in a damaged map.
        let mut lineage = successors(Some(id), |id| groups.get(id)?.parent).take(groups.len());
        lineage.find_map(|id| measured.contents.get(&id)).map_or(0, |contents| contents.bookkeeping_bytes)
    }
}

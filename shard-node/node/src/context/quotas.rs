//! What a node knows about the sizes of keyspaces with a quota, and the writes that these sizes allow.
//!
//! Each replica reports its size to all nodes of its keyspace (`node/quotas.rs`). A group whose replicas are all silent
//! keeps its last size.

use super::NodeContext;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_types::{Epoch, GroupId, Index, KeyspaceId, Mono, Mutation, NodeId, RequestError};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A report ends when another replica of its group reports this much later.
const SUPERSEDED_AFTER: Duration = Duration::from_secs(3);

/// The size of one replica. Reports of a group sort by their positions, and then by their sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ReplicaSize {
    pub(crate) group: GroupId,
    /// The applied position. It is zero in a leaderless group.
    pub(crate) position: (Epoch, Index),
    /// Size of the keys and values.
    pub(crate) bytes: u64,
    /// The number of slots that `bytes` covers.
    pub(crate) slots: usize,
    /// Size of the change history.
    pub(crate) history_bytes: u64,
}

#[derive(Default)]
pub(crate) struct KeyspaceSizes {
    reports: BTreeMap<GroupId, BTreeMap<NodeId, (Mono, ReplicaSize)>>,
    totals: BTreeMap<KeyspaceId, Totals>,
}

/// The size of one copy of a keyspace.
#[derive(Default)]
struct Totals {
    bytes: u64,
    history_bytes: u64,
}

impl KeyspaceSizes {
    pub(crate) fn note(&mut self, now: Mono, from: NodeId, size: ReplicaSize) {
        let reports = self.reports.entry(size.group).or_default();
        reports.retain(|_, (at, _)| now.since(*at) < SUPERSEDED_AFTER);
        reports.insert(from, (now, size));
    }

    /// Adds up the reports for these keyspaces, and forgets all others.
    pub(crate) fn add_up(&mut self, map: &ClusterMap, keyspaces: &BTreeSet<KeyspaceId>) {
        self.reports.retain(|group, _| map.keyspace_of(*group).is_some_and(|of| keyspaces.contains(&of.id)));

        let keyspaces = keyspaces.iter().filter_map(|id| map.keyspace(*id));
        self.totals = keyspaces.map(|keyspace| (keyspace.id, self.sum(keyspace))).collect();
    }

    fn sum(&self, keyspace: &Keyspace) -> Totals {
        let mut totals = Totals::default();
        let mut counted = BTreeSet::new();

        // Parents have lower ids, so they come first.
        for (&group, slots) in keyspace.slots.sets() {
            let Some(size) = self.size_of(group).filter(|_| !counted.contains(&group)) else { continue };
            totals.bytes = totals.bytes.saturating_add(size.bytes);
            totals.history_bytes = totals.history_bytes.saturating_add(size.history_bytes);
            if size.slots > slots.len() {
                counted.extend(newest_descendants(keyspace, group, size.slots - slots.len()));
            }
        }
        totals
    }

    /// Returns the median of the most advanced replicas, so that a lagging one decides nothing.
    fn size_of(&self, group: GroupId) -> Option<ReplicaSize> {
        let mut sizes = Vec::from_iter(self.reports.get(&group)?.values().map(|(_, size)| *size));
        sizes.sort_unstable();

        let newest = sizes.chunk_by(|a, b| a.position == b.position).next_back()?;
        Some(newest[newest.len() / 2])
    }
}

/// Returns the groups that have taken the last so many slots from `parent`. An older report of it includes them.
fn newest_descendants(keyspace: &Keyspace, parent: GroupId, mut slots: usize) -> Vec<GroupId> {
    let mut descendants = Vec::new();
    let mut children = keyspace.scaling.parents.iter().filter(|(_, of)| **of == parent);
    while slots > 0
        && let Some((child, _)) = children.next_back()
    {
        for (&group, owned) in keyspace.slots.sets() {
            if keyspace.scaling.lineage(group).any(|ancestor| ancestor == *child) {
                descendants.push(group);
                slots = slots.saturating_sub(owned.len());
            }
        }
    }
    descendants
}

impl NodeContext {
    /// The size and the limit of each keyspace with a quota and a replica here.
    pub(crate) fn quotas(&self) -> BTreeMap<String, (u64, u64)> {
        let describe = |(id, totals): (&KeyspaceId, &Totals)| {
            let keyspace = self.map.as_ref()?.keyspace(*id)?;
            Some((keyspace.name.clone(), (totals.bytes, keyspace.options.quota()?)))
        };
        self.keyspace_sizes.totals.iter().filter_map(describe).collect()
    }

    /// Returns the quota of a keyspace while its change history exceeds it.
    pub(crate) fn exceeded_history_quota(&self, keyspace: &Keyspace) -> Option<u64> {
        let quota = keyspace.options.quota()?;
        (self.keyspace_sizes.totals.get(&keyspace.id)?.history_bytes > quota).then_some(quota)
    }

    /// Returns the size of a keyspace while it exceeds the quota.
    pub(crate) fn size_above_quota(&self, keyspace: &Keyspace) -> Option<u64> {
        let quota = keyspace.options.quota()?;
        Some(self.keyspace_sizes.totals.get(&keyspace.id)?.bytes).filter(|bytes| *bytes > quota)
    }

    /// Rejects puts and increments while a keyspace is above its quota.
    pub(crate) fn check_quota<'a>(
        &self,
        keyspace: &Keyspace,
        mut mutations: impl Iterator<Item = &'a Mutation>,
    ) -> Result<(), RequestError> {
        let Some(used_bytes) = self.size_above_quota(keyspace) else { return Ok(()) };
        if mutations.all(|mutation| matches!(mutation, Mutation::Delete | Mutation::Renew { .. })) {
            return Ok(());
        }

        let max_bytes = keyspace.options.max_bytes;
        Err(RequestError::QuotaExceeded { keyspace: keyspace.name.clone(), used_bytes, max_bytes })
    }
}

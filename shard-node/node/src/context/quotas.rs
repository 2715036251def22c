//! What a node knows about the sizes of keyspaces with a quota, and the writes that these sizes allow.
//!
//! Each replica reports its size to all nodes of its keyspace (`node/quotas.rs`). A group whose replicas are all silent
//! keeps its last size.
//!
//! A quota limits two sizes. The *retained bytes* are what writes leave behind for some time: tombstones, stored
//! outcomes, and the protected history beyond its limits. None of these may be dropped early, so their limit applies to
//! the writes.
//!
//! | above its limit | the node rejects | and slows |
//! | --- | --- | --- |
//! | data | requests that grow the data | nothing |
//! | retained bytes | also the others, unless they [clean up](RequestEffect::cleans_up) | all but deletes of existing keys |
//!
//! Locks are no data. Above the quota, they have an allowance of their own at each node.

mod admissions;
mod effect;
#[cfg(test)]
mod tests;

pub(crate) use effect::{Certainty, RequestEffect, writes_of};

use super::NodeContext;
use admissions::Admissions;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_types::{Epoch, GroupId, Index, KeyspaceId, Mono, Mutation, NodeId, Operation, RequestError};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A report ends when another replica of its group reports this much later.
const SUPERSEDED_AFTER: Duration = Duration::from_secs(3);
/// The retained bytes may be this multiple of the quota. The tombstones of all keys of a full keyspace then fit.
const RETAINED_FACTOR: u64 = 2;
/// The lowest limit of the retained bytes. Even a small keyspace can have many writes.
const RETAINED_LIMIT_MIN: u64 = 8_000_000;

/// What the tombstone of a key counts. Like the size of the data, it omits most of the storage overhead.
pub(crate) fn tombstone_bytes(key: &[u8]) -> u64 {
    key.len() as u64 + 16
}

fn retained_limit(quota: u64) -> u64 {
    quota.saturating_mul(RETAINED_FACTOR).max(RETAINED_LIMIT_MIN)
}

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
    /// Size of the tombstones, the stored outcomes, and the history beyond its limits.
    pub(crate) retained_bytes: u64,
}

#[derive(Default)]
pub(crate) struct KeyspaceSizes {
    reports: BTreeMap<GroupId, BTreeMap<NodeId, (Mono, ReplicaSize)>>,
    totals: BTreeMap<KeyspaceId, Totals>,
    admissions: BTreeMap<KeyspaceId, Admissions>,
}

/// The size of one copy of a keyspace.
#[derive(Default)]
struct Totals {
    bytes: u64,
    history_bytes: u64,
    retained_bytes: u64,
}

impl Totals {
    /// The size of the data. If the retained bytes use a larger share of their limit, that share of the quota.
    fn used_bytes(&self, quota: u64) -> u64 {
        let scaled = (u128::from(self.retained_bytes) * u128::from(quota)).div_ceil(retained_limit(quota).into());
        self.bytes.max(u64::try_from(scaled).unwrap_or(u64::MAX))
    }
}

impl KeyspaceSizes {
    pub(crate) fn note(&mut self, now: Mono, from: NodeId, size: ReplicaSize) {
        let reports = self.reports.entry(size.group).or_default();
        reports.retain(|_, (at, _)| now.since(*at) < SUPERSEDED_AFTER);
        reports.insert(from, (now, size));
    }

    /// Adds up the reports for these keyspaces, and forgets all others.
    pub(crate) fn add_up(&mut self, now: Mono, map: &ClusterMap, keyspaces: &BTreeSet<KeyspaceId>) {
        self.reports.retain(|group, _| map.keyspace_of(*group).is_some_and(|of| keyspaces.contains(&of.id)));
        self.admissions.retain(|keyspace, _| keyspaces.contains(keyspace));
        self.admissions.values_mut().for_each(|admissions| admissions.expire(now));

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
            totals.retained_bytes = totals.retained_bytes.saturating_add(size.retained_bytes);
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
    /// The usage and the limit of each keyspace with a quota and a replica here.
    pub(crate) fn quotas(&self) -> BTreeMap<String, (u64, u64)> {
        let describe = |(id, totals): (&KeyspaceId, &Totals)| {
            let keyspace = self.map.as_ref()?.keyspace(*id)?;
            let quota = keyspace.options.quota()?;
            Some((keyspace.name.clone(), (totals.used_bytes(quota), quota)))
        };
        self.keyspace_sizes.totals.iter().filter_map(describe).collect()
    }

    /// Returns the quota of a keyspace while its change history exceeds it.
    pub(crate) fn exceeded_history_quota(&self, keyspace: &Keyspace) -> Option<u64> {
        let quota = keyspace.options.quota()?;
        (self.keyspace_sizes.totals.get(&keyspace.id)?.history_bytes > quota).then_some(quota)
    }

    /// Whether the writes of a keyspace need [`Self::check_quota`].
    pub(crate) fn is_above_quota(&self, keyspace: &Keyspace) -> bool {
        let Some(quota) = keyspace.options.quota() else { return false };
        self.keyspace_sizes.totals.get(&keyspace.id).is_some_and(|totals| totals.used_bytes(quota) > quota)
    }

    /// Counts the tombstones of a request until the next reports. A flood would exceed the limit long before those.
    pub(crate) fn expect_tombstones(&mut self, keyspace: &Keyspace, operation: &Operation) {
        if keyspace.options.quota().is_some()
            && let Some(totals) = self.keyspace_sizes.totals.get_mut(&keyspace.id)
        {
            let deletes = writes_of(operation).filter(|(_, mutation)| **mutation == Mutation::Delete);
            totals.retained_bytes =
                deletes.map(|(key, _)| tombstone_bytes(key)).fold(totals.retained_bytes, u64::saturating_add);
        }
    }

    /// Decides about the requests of one operation in a keyspace that is above its quota. They end at `deadline`.
    pub(crate) fn check_quota(
        &mut self,
        keyspace: &Keyspace,
        effects: &[RequestEffect<'_>],
        now: Mono,
        deadline: Mono,
    ) -> Result<(), RequestError> {
        let KeyspaceSizes { totals, admissions, .. } = &mut self.keyspace_sizes;
        let (Some(quota), Some(totals)) = (keyspace.options.quota(), totals.get(&keyspace.id)) else { return Ok(()) };
        let used_bytes = totals.used_bytes(quota);
        let exceeded = || RequestError::QuotaExceeded { keyspace: keyspace.name.clone(), used_bytes, max_bytes: quota };
        let retains_too_much = totals.retained_bytes > retained_limit(quota);
        if effects.iter().any(|effect| effect.grows_data() || (retains_too_much && !effect.cleans_up())) {
            return Err(exceeded());
        }

        let admissions = admissions.entry(keyspace.id).or_default();
        let retention = keyspace.options.tombstone_retention.max(keyspace.options.idempotency_retention);
        for effect in effects {
            let must_wait = admissions.has_reserved_key(effect, now)
                || (retains_too_much && !admissions.take_rate(effect, now, retained_limit(quota), retention));
            if must_wait {
                // After the error of the quota, a router sends coalesced writes singly, so that only this one waits.
                return Err(if effects.len() > 1 { exceeded() } else { RequestError::Overloaded });
            }
            if !admissions.count_lock(effect, now) {
                return Err(exceeded());
            }
            admissions.reserve_freed_keys(effect, deadline);
        }
        Ok(())
    }
}

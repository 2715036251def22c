//! Stores scales, and the plans, decisions and aborts of splits, in the cluster map.
//!
//! [`ClusterMap`] has the rules. Each method applies them through a compare-and-swap of the map, and takes several
//! splits at once, because concurrent changes of the map must be repeated.

use super::format::encode;
use super::{ClusterStore, Leader, Op, StoreError};
use crate::cluster_store::{MAP_ATTEMPTS, map_is_busy};
use fulcrum_cluster::map::{ClusterMap, MapError};
use fulcrum_os::entropy::random_u64;
use fulcrum_placement::{SplitProposal, SplitReason};
use fulcrum_types::{GroupConfiguration, GroupId};
use std::sync::Arc;

/// The decision or the abort of a planned split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitEnd {
    /// The group that splits.
    pub parent: GroupId,
    /// The new group.
    pub child: GroupId,
    /// The first configuration of the child, or `None` to abort the split.
    pub configuration: Option<GroupConfiguration>,
}

impl ClusterStore {
    /// Returns a random number for the next ids, if the store can be restored from a snapshot. It could then reuse the
    /// id of a later group. That would be unsafe, because replicas store their data under the group id.
    pub(super) fn id_randomness(&self) -> Option<u32> {
        self.metadata.needs_random_ids().then(|| (random_u64() >> 32) as u32)
    }

    /// Returns the operation that stores the configuration of a new group.
    pub(super) fn put_configuration(&self, group: GroupId, first: &GroupConfiguration) -> Result<Op, StoreError> {
        let key = self.configuration_key(group);
        let value = encode(&key, first)?;
        Ok(Op::put(key, value))
    }

    /// Begins, amends or cancels the scale of a keyspace ([`ClusterMap::begin_scale`]). Returns the new map.
    pub async fn begin_scale(&self, name: &str, groups: u32) -> Result<Arc<ClusterMap>, StoreError> {
        let change = |map: &mut ClusterMap, _: &mut Vec<Op>| {
            let id = map.keyspace_by_name(name).ok_or_else(|| MapError::NoSuchKeyspace(name.to_owned()))?.id;
            Ok(map.begin_scale(id, groups)?.then_some(()))
        };
        Ok(self.change_map(change).await?.map)
    }

    /// Plans the splits that the map still allows, while `leader` leads placement. Returns those that it has planned.
    pub async fn plan_splits(
        &self,
        leader: Leader,
        proposals: &[SplitProposal],
    ) -> Result<Vec<SplitProposal>, StoreError> {
        for _ in 0..MAP_ATTEMPTS {
            let before = self.load_map().await?;
            let mut map = ClusterMap::clone(&before);
            if let Some(random) = self.id_randomness() {
                map.randomize_group_ids(random);
            }

            let mut planned = proposals.to_vec();
            planned.retain(|split| is_wanted(&map, split) && map.plan_split(split.parent, split.slots).is_some());
            if planned.is_empty() || self.replace_map_as(leader, &before, &map).await? {
                return Ok(planned);
            }
            if self.placement_leader().await? != Some(leader) {
                return Ok(Vec::new());
            }
        }
        Err(map_is_busy())
    }

    /// Decides or aborts splits in one transaction, and skips those that are no longer planned. Returns the stored map.
    /// A watch reports that map before the configurations of the children.
    ///
    /// If `known` is the stored map, this takes one request to the store. Clients of the sealed slots wait for it.
    pub async fn end_splits(&self, known: &ClusterMap, ends: &[SplitEnd]) -> Result<Arc<ClusterMap>, StoreError> {
        let change = |map: &mut ClusterMap, ops: &mut Vec<Op>| -> Result<Option<()>, StoreError> {
            let mut has_aborted = false;
            for SplitEnd { parent, child, configuration } in ends {
                match configuration {
                    Some(first) if map.decide_split(*parent, *child, first.epoch) => {
                        ops.push(self.put_configuration(*child, first)?)
                    }
                    Some(_) => {}
                    None => has_aborted |= map.abort_split(*parent, *child),
                }
            }
            Ok((has_aborted || !ops.is_empty()).then_some(()))
        };

        let mut changed = known.clone();
        let mut ops = Vec::new();
        if change(&mut changed, &mut ops)?.is_some()
            && let Some(stored) = self.replace_map(known, changed, ops).await?
        {
            return Ok(stored);
        }

        // `known` may be outdated, so decide again on the stored map.
        Ok(self.change_map(change).await?.map)
    }
}

/// An operator can cancel a scale after placement has read its target.
fn is_wanted(map: &ClusterMap, split: &SplitProposal) -> bool {
    let keyspace = map.keyspace_of(split.parent);
    let lacks_groups =
        keyspace.is_some_and(|keyspace| keyspace.planned_groups() < keyspace.scaling.target.unwrap_or(0));
    lacks_groups || split.reason != SplitReason::Scale
}

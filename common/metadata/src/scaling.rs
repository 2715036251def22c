//! Stores new groups and the steps of `fulcrum keyspace scale` in the cluster map.
//!
//! A scale changes the number of a keyspace's groups by **moves** of slots. The **driver** of a move records its
//! progress here. [`ClusterMap`] has the rules. Each method applies one of them through `change_map`, which retries the
//! compare-and-swap, and stores nothing if the closure returns `None`.

use super::format::encode;
use super::{ClusterStore, Op, StoreError};
use fulcrum_cluster::map::{ClusterMap, MapError, NodeSurvey, ScaleRequest};
use fulcrum_os::entropy::random_u64;
use fulcrum_types::{GroupId, KeyspaceId, MoveChange, MoveId, Traffic};
use std::sync::Arc;

impl ClusterStore {
    /// Gives the next groups random ids. Otherwise, a store restored from a snapshot could reuse the id of a group that
    /// was created after the snapshot. That would be unsafe, because replicas store their data under the group id.
    pub(super) fn randomize_ids(&self, map: &mut ClusterMap) {
        if self.metadata.needs_random_ids() {
            map.randomize_ids(u32::try_from(random_u64() >> 32).unwrap_or(u32::MAX));
        }
    }

    /// Returns the operation that stores the configuration of a new group.
    pub(super) fn put_first_configuration(&self, map: &ClusterMap, group: GroupId) -> Result<Op, StoreError> {
        let key = self.configuration_key(group);
        let value = encode(&key, &map.first_configuration(group))?;
        Ok(Op::put(key, value))
    }

    /// Begins to scale a keyspace ([`ClusterMap::begin_scale`]). One transaction adds the new groups with their
    /// configurations and starts the first move. Returns the new map.
    pub async fn begin_scale(
        &self,
        name: &str,
        groups: u32,
        traffic: Traffic,
        now_ms: u64,
        survey: &NodeSurvey,
    ) -> Result<Arc<ClusterMap>, StoreError> {
        let (live, drained) = self.live_and_drained().await?;
        let change = |map: &mut ClusterMap, ops: &mut Vec<Op>| {
            self.randomize_ids(map);
            let request =
                ScaleRequest { groups, unfit: map.unfit(&live, &drained, survey), traffic: traffic.clone(), now_ms };
            let id = id_of(map, name)?;

            let added = map.begin_scale(id, &request)?;
            for group in added.iter().flatten() {
                ops.push(self.put_first_configuration(map, *group)?);
            }
            Ok(added)
        };
        Ok(self.change_map(change).await?.map)
    }

    /// Cancels the scale of a keyspace, if one is in progress ([`ClusterMap::cancel_scale`]). Returns the new map.
    pub async fn cancel_scale(&self, name: &str) -> Result<Arc<ClusterMap>, StoreError> {
        let change = |map: &mut ClusterMap, _: &mut Vec<Op>| {
            let id = id_of(map, name)?;
            Ok(map.cancel_scale(id).then_some(()))
        };
        Ok(self.change_map(change).await?.map)
    }

    /// Applies a driver's change to its move ([`ClusterMap::change_move`]). Returns the stored map, whether or not the
    /// change was applied.
    ///
    /// If `known` is the stored map, this takes one request to the store. Clients of the moving slots wait for it.
    pub async fn change_move(
        &self,
        known: &ClusterMap,
        keyspace: KeyspaceId,
        id: MoveId,
        round: u64,
        change: &MoveChange,
    ) -> Result<Arc<ClusterMap>, StoreError> {
        let apply = |map: &mut ClusterMap| map.change_move(keyspace, id, round, change);
        let mut changed = known.clone();
        let is_applied = apply(&mut changed);
        if is_applied && let Some(stored) = self.replace_map(known, changed, Vec::new()).await? {
            return Ok(stored);
        }

        // `known` may be outdated, so decide again on the stored map.
        Ok(self.change_map(|map, _| Ok(apply(map).then_some(()))).await?.map)
    }

    /// Removes a retired group with its configuration ([`ClusterMap::remove_retired`]). Returns whether this call has
    /// removed it.
    pub async fn remove_retired(&self, group: GroupId) -> Result<bool, StoreError> {
        let change = |map: &mut ClusterMap, ops: &mut Vec<Op>| {
            let is_removed = map.remove_retired(group);
            if !is_removed {
                return Ok(None);
            }
            ops.push(Op::Delete { key: self.configuration_key(group) });
            Ok(Some(()))
        };
        Ok(self.change_map(change).await?.result.is_some())
    }
}

fn id_of(map: &ClusterMap, name: &str) -> Result<KeyspaceId, MapError> {
    let found = map.keyspace_by_name(name).map(|keyspace| keyspace.id);
    found.ok_or_else(|| MapError::NoSuchKeyspace(name.to_owned()))
}

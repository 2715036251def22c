//! Stores the steps of `fulcrum keyspace alter` in the cluster map.

use super::scaling::id_of;
use super::{ClusterStore, Op, StoreError};
use crate::keyspace::{Keyspace, KeyspaceSpec, Resolution};
use crate::map::{ClusterMap, MapError};
use fulcrum_types::{GroupId, KeyspaceId};
use futures::future::try_join_all;
use std::sync::Arc;

impl ClusterStore {
    /// Begins to change the options of a keyspace ([`Keyspace::begin_alter`]). Returns the new map.
    pub async fn begin_alter(&self, name: &str, spec: &KeyspaceSpec) -> Result<Arc<ClusterMap>, StoreError> {
        let (_, drained) = self.live_and_drained().await?;
        let change = |map: &mut ClusterMap, _: &mut Vec<Op>| {
            let found = map.keyspace_by_name(name);
            let before = found.ok_or_else(|| MapError::NoSuchKeyspace(name.to_owned()))?.clone();
            if before.is_converted_by(spec) {
                return Err(MapError::Altering(before.name.clone()).into());
            }
            before.check_not_scaling()?;
            let mut keyspace = Keyspace::clone(&before);
            keyspace.begin_alter(spec).map_err(MapError::from)?;
            let replication_factor = keyspace.target().replication_factor;
            let nodes = map.nodes().keys().filter(|node| !drained.contains(node)).count();
            if replication_factor > before.target().replication_factor && replication_factor as usize > nodes {
                return Err(MapError::TooFewNodes {
                    replication_factor,
                    nodes,
                }
                .into());
            }
            Ok((keyspace != *before).then(|| map.insert_keyspace(keyspace)))
        };
        Ok(self.change_map(change).await?.1)
    }

    /// Begins, amends or reverses a change between an ordered mode and `leaderless` ([`ClusterMap::begin_conversion`]).
    /// Returns the new map.
    pub async fn begin_conversion(
        &self,
        name: &str,
        spec: &KeyspaceSpec,
        resolution: Resolution,
        now_ms: u64,
    ) -> Result<Arc<ClusterMap>, StoreError> {
        let begin = |map: &mut ClusterMap, id| map.begin_conversion(id, spec, resolution);
        self.convert(name, now_ms, begin).await
    }

    /// Takes the next step of a conversion ([`ClusterMap::continue_conversion`]). Returns the new map.
    pub async fn continue_conversion(&self, name: &str, now_ms: u64) -> Result<Arc<ClusterMap>, StoreError> {
        self.convert(name, now_ms, |_, _| Ok(())).await
    }

    async fn convert(
        &self,
        name: &str,
        now_ms: u64,
        first: impl Fn(&mut ClusterMap, KeyspaceId) -> Result<(), MapError> + Send + Sync,
    ) -> Result<Arc<ClusterMap>, StoreError> {
        let (live, drained) = self.live_and_drained().await?;
        let change = |map: &mut ClusterMap, ops: &mut Vec<Op>| {
            let id = id_of(map, name)?;
            let before = map.keyspace(id).cloned();
            map.skip_ids(self.id_gap());
            first(map, id)?;
            for group in map.continue_conversion(id, map.unfit(&live, &drained), now_ms)? {
                ops.push(self.put_first_configuration(map, group)?);
            }
            Ok((map.keyspace(id) != before.as_ref()).then_some(()))
        };
        Ok(self.change_map(change).await?.1)
    }

    /// Takes the next step of a keyspace's option change if its groups are ready ([`Keyspace::continue_alter`]). Does
    /// nothing if the keyspace in the store has changed since the map `known` was read.
    pub async fn continue_alter(&self, known: &ClusterMap, id: KeyspaceId) -> Result<(), StoreError> {
        let is_affected = |group: &GroupId| known.keyspace(id).is_some_and(|found| found.states_options_of(*group));
        let groups = known.groups_of(id).filter(is_affected);
        let groups = try_join_all(groups.map(|group| self.configuration(group))).await?;
        let groups: Option<Vec<_>> = groups.into_iter().collect();
        let (Some(before), Some(groups)) = (known.keyspace(id), groups) else {
            return Ok(());
        };
        let mut keyspace = Keyspace::clone(before);
        if !keyspace.continue_alter(&groups) {
            return Ok(());
        }
        let change = |map: &mut ClusterMap, _: &mut Vec<Op>| {
            Ok((map.keyspace(id) == Some(before)).then(|| map.insert_keyspace(keyspace.clone())))
        };
        self.change_map(change).await.map(drop)
    }
}

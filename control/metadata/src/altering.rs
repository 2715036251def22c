//! Stores the steps of `fulcrum keyspace alter` in the cluster map.
//!
//! [`Keyspace`] has the rules. Each method applies one of them through `change_map`, which retries the
//! compare-and-swap, and stores nothing if the closure returns `None`.

use super::{ClusterStore, Op, StoreError};
use fulcrum_api::task;
use fulcrum_cluster::keyspace::{Keyspace, KeyspaceSpec};
use fulcrum_cluster::map::{ClusterMap, MapError};
use fulcrum_types::KeyspaceId;
use std::sync::Arc;

/// Maximum number of configurations that a step reads at a time.
const CONCURRENT_READS: usize = 128;

impl ClusterStore {
    /// Begins to change the options of a keyspace ([`Keyspace::begin_alter`]). Returns the new map.
    pub async fn begin_alter(&self, name: &str, spec: &KeyspaceSpec) -> Result<Arc<ClusterMap>, StoreError> {
        let (_, drained) = self.live_and_drained().await?;
        let change = |map: &mut ClusterMap, _: &mut Vec<Op>| {
            let found = map.keyspace_by_name(name);
            let before = found.ok_or_else(|| MapError::NoSuchKeyspace(name.to_owned()))?.clone();

            let mut keyspace = Keyspace::clone(&before);
            keyspace.begin_alter(spec).map_err(MapError::from)?;
            map.check_nodes_for(keyspace.target(), Some(before.target()), &drained)?;
            if keyspace == *before {
                return Ok(None);
            }
            map.insert_keyspace(keyspace);
            Ok(Some(()))
        };

        Ok(self.change_map(change).await?.map)
    }

    /// Takes the next step of a keyspace's option change if its groups are ready ([`Keyspace::continue_alter`]). Does
    /// nothing if the keyspace in the store has changed since the map `known` was read.
    pub async fn continue_alter(&self, known: &ClusterMap, id: KeyspaceId) -> Result<(), StoreError> {
        // The step depends on the configurations of all groups of the keyspace.
        let mut groups = Vec::new();
        for ids in Vec::from_iter(known.groups_of(id)).chunks(CONCURRENT_READS) {
            groups.extend(task::try_join_all(ids.iter().map(|group| self.configuration(*group))).await?);
        }
        let Some(groups) = groups.into_iter().collect::<Option<Vec<_>>>() else { return Ok(()) };
        let Some(before) = known.keyspace(id) else { return Ok(()) };

        let mut keyspace = Keyspace::clone(before);
        let has_advanced = keyspace.continue_alter(&groups);
        if !has_advanced {
            return Ok(());
        }

        let change = |map: &mut ClusterMap, _: &mut Vec<Op>| {
            if map.keyspace(id) != Some(before) {
                return Ok(None);
            }
            map.insert_keyspace(keyspace.clone());
            Ok(Some(()))
        };
        self.change_map(change).await.map(drop)
    }
}

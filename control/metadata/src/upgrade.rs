//! The releases of the running processes, and the change of the active cluster version.
//!
//! Every process stores its release under its lease: a shard-node in `nodes/<id>`, a router or coordinator in
//! `processes/<lease>`. [`ClusterStore::finalize_upgrade`] reads them, and then changes the map by compare-and-swap. A
//! node that joins in between changes the map too, so the check runs again.
//!
//! The check protects availability, not safety. A process that it has missed stops when it reads the new map, because
//! `stored_map` gives no process a map with an unsupported version.

use super::Op;
use super::cluster_store::{ClusterStore, MAP_ATTEMPTS, NodeLease, map_is_busy, put_process};
use super::format::{Process, decode};
use super::store_error::StoreError;
use fulcrum_cluster::map::{ClusterMap, MapError};
use fulcrum_types::{ClusterVersion, Release};
use std::sync::Arc;
use std::time::Duration;

/// An error names at most this many processes.
const REASONS_MAX: usize = 5;

impl ClusterStore {
    /// Registers a router or coordinator. It renews and ends its lease like a node.
    pub async fn register_process(&self, name: &str, ttl: Duration) -> Result<NodeLease, StoreError> {
        let lease = self.metadata.grant_lease(ttl).await?;
        let put = put_process(format!("{}processes/{}", self.prefix, lease.0), name.to_owned(), lease)?;
        self.metadata.txn(Vec::new(), vec![put]).await?;
        Ok(NodeLease { lease })
    }

    /// Returns the routers and coordinators with a valid lease.
    pub async fn processes(&self) -> Result<Vec<Process>, StoreError> {
        self.processes_in("processes").await
    }

    /// Returns the shard-nodes with a valid lease.
    pub async fn node_processes(&self) -> Result<Vec<Process>, StoreError> {
        self.processes_in("nodes").await
    }

    async fn processes_in(&self, folder: &str) -> Result<Vec<Process>, StoreError> {
        let listing = self.metadata.list(&format!("{}{folder}/", self.prefix)).await?;
        listing.entries.iter().map(|found| decode(&found.key, &found.value)).collect()
    }

    /// Activates the newest cluster version that all processes support. Returns the previous version and the new map.
    /// Changes nothing if no process supports a newer version.
    ///
    /// # Errors
    /// [`MapError::Upgrade`] if a node is down, or if a process supports no newer version although another does.
    pub async fn finalize_upgrade(&self) -> Result<(ClusterVersion, Arc<ClusterMap>), StoreError> {
        self.finalize_upgrade_as(Release::current()).await
    }

    /// Activates the newest version of this release without a check. Only a process that runs the whole cluster may
    /// call it: the store can still list the processes of its last run. Returns the previous version, if it was older.
    pub async fn finalize_upgrade_alone(&self) -> Result<Option<ClusterVersion>, StoreError> {
        let newest = Release::current().newest;
        let raise = |map: &mut ClusterMap, _: &mut Vec<Op>| {
            let previous = std::mem::replace(&mut map.cluster_version, newest);
            Ok((previous < newest).then_some(previous))
        };
        Ok(self.change_map(raise).await?.result)
    }

    pub(super) async fn finalize_upgrade_as(
        &self,
        release: Release,
    ) -> Result<(ClusterVersion, Arc<ClusterMap>), StoreError> {
        for _ in 0..MAP_ATTEMPTS {
            let before = self.load_map().await?;
            let mut processes = [self.node_processes().await?, self.processes().await?].concat();
            processes.push(Process { name: "the router of this request".to_owned(), release: release.clone() });

            let mut map = ClusterMap::clone(&before);
            map.cluster_version = common_version(&before, &processes)?;
            if map.cluster_version == before.cluster_version {
                return Ok((before.cluster_version, before));
            }
            if let Some(stored) = self.replace_map(&before, map, Vec::new()).await? {
                return Ok((before.cluster_version, stored));
            }
        }
        Err(map_is_busy())
    }
}

/// Returns the version to activate.
fn common_version(map: &ClusterMap, processes: &[Process]) -> Result<ClusterVersion, MapError> {
    let active = map.cluster_version;
    let newest = processes.iter().map(|process| process.release.newest);
    let common = newest.clone().min().unwrap_or(active);
    let version = newest.max().unwrap_or(active);
    if version <= active {
        return Ok(active);
    }

    // A newer version exists. Collect what prevents it.
    let mut reasons = Vec::new();
    for node in map.nodes().keys().map(ToString::to_string) {
        if processes.iter().all(|process| process.name != node) {
            reasons.push(format!("{node} is not running, so start or remove it"));
        }
    }
    for Process { name, release } in processes {
        if release.newest <= active {
            reasons.push(format!("{name} runs {release}, so upgrade it"));
        }
    }

    reasons.truncate(REASONS_MAX);
    if reasons.is_empty() { Ok(common) } else { Err(MapError::Upgrade { version, reasons: reasons.join("; ") }) }
}

//! Keeps an empty disk from receiving data outside the `zones` of its keyspace.
//!
//! A node that returns with an empty disk gets a new copy of each replica that is still placed on it. Placement does
//! not choose these copies, so the node itself must check the lists before it joins.

use fulcrum_cluster::ClusterMap;
use fulcrum_types::NodeId;

/// Returns why a node with an empty disk must not join in this zone, if it must not.
pub(super) fn obstacle(map: &ClusterMap, node: NodeId, zone: Option<&str>) -> Option<String> {
    let mut keyspaces = map.groups_on(node).filter_map(|group| map.keyspace_of(group));
    let keyspace = keyspaces.find(|keyspace| !keyspace.options.zones.allows(zone))?;
    Some(format!(
        "{node} has an empty data directory, and would copy the keyspace '{}' out of its zones {}; nothing was \
         changed; use one of these zones or a new --node, or start again once placement has replaced the replicas of \
         {node}",
        keyspace.name, keyspace.options.zones
    ))
}

#[cfg(test)]
mod tests {
    use super::super::OwnCluster;
    use super::*;
    use fulcrum_cluster::map::NodeInfo;
    use fulcrum_cluster::{ClusterId, KeyspaceOptions};
    use fulcrum_metadata::{ClusterStore, EmbeddedMetadata};
    use fulcrum_os::ManualClock;
    use fulcrum_types::Mode;
    use std::sync::Arc;
    use std::time::Duration;

    #[tokio::test]
    async fn only_a_disk_that_has_joined_may_return_outside_the_zones_of_its_replicas() {
        let lease = Duration::from_secs(10);
        let cluster = ClusterId::new("test").unwrap();
        let metadata = Arc::new(EmbeddedMetadata::in_memory(cluster.clone(), Arc::new(ManualClock::default())));
        let store = ClusterStore::open(metadata.clone(), cluster.clone()).await.unwrap();
        let info = NodeInfo { zone: Some("eu".to_owned()), ..NodeInfo::new("n1:1") };
        store.register_node(NodeId(1), info, lease).await.unwrap();
        let options = KeyspaceOptions { zones: "eu".parse().unwrap(), ..KeyspaceOptions::of(Mode::Sync, 1) };
        store.create_keyspace("carts", options).await.unwrap();

        let disk = tempfile::tempdir().unwrap();
        let join = async |zone: &str| {
            let zone = Some(zone.to_owned());
            let own = OwnCluster::new(metadata.clone(), cluster.clone(), NodeId(1), zone, disk.path(), lease);
            own.join_instance().await
        };
        for _ in 0..2 {
            let error = join("us").await.unwrap_err().to_string();
            assert!(error.contains("would copy the keyspace 'carts' out of its zones eu"), "{error}");
        }
        join("eu").await.unwrap();
        join("us").await.unwrap();
    }
}

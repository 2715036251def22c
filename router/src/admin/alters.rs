//! Continues the changes that `fulcrum keyspace alter` has begun. Every router does this, so a change survives the
//! crash of a router.

use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_metadata::{ClusterStore, StoreError};
use fulcrum_routing::RoutingTable;
use std::sync::Arc;
use std::time::Duration;

/// Pause before each step of a keyspace change. If the new mode does not support the old default consistency level, the
/// pause gives other routers time to stop using that level.
const STEP_PAUSE: Duration = Duration::from_millis(250);

/// Runs forever, and advances each keyspace change in progress by one step per iteration.
pub(crate) async fn follow(table: Arc<RoutingTable>, store: ClusterStore) {
    loop {
        // The steps use the map from before the pause.
        let map = table.view().map.clone();
        tokio::time::sleep(STEP_PAUSE).await;

        for keyspace in map.keyspaces().values().filter(|keyspace| !keyspace.dropping) {
            if let Err(error) = advance(&store, &map, keyspace).await {
                tracing::debug!(keyspace = keyspace.name, %error, "cannot advance a pending keyspace change; retrying");
            }
        }
    }
}

/// Takes the next step of the change of a keyspace, if one is in progress.
async fn advance(store: &ClusterStore, map: &ClusterMap, keyspace: &Keyspace) -> Result<(), StoreError> {
    if keyspace.alteration.becoming.is_none() {
        return Ok(());
    }
    store.continue_alter(map, keyspace.id).await
}

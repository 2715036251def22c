//! Continues the changes that `fulcrum keyspace alter` has begun. Every router does this, so a change survives the
//! crash of a router.

use fulcrum_common::metadata::ClusterStore;
use fulcrum_common::routing::RoutingTable;
use std::sync::Arc;
use std::time::Duration;

/// Pause before each step. It also gives other routers time to stop using a default level that the next mode lacks.
const STEP_PAUSE: Duration = Duration::from_millis(250);

/// Takes the next step of each change in progress, forever.
pub(crate) async fn follow(table: Arc<RoutingTable>, store: ClusterStore) {
    loop {
        let map = table.view().map.clone();
        tokio::time::sleep(STEP_PAUSE).await;
        for keyspace in map.keyspaces().values() {
            if keyspace.alteration.becoming.is_some()
                && !keyspace.dropping
                && let Err(error) = store.continue_alter(&map, keyspace.id).await
            {
                tracing::debug!(keyspace = keyspace.name, %error, "cannot continue the change of a keyspace; retrying");
            }
        }
    }
}

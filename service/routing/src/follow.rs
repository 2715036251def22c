//! Keeps a routing table up to date from the metadata store. While the store is down, requests still reach new
//! primaries by following redirects from shard-nodes. The receipts in the responses then update the table.

use crate::RoutingTable;
use fulcrum_cluster::ClusterMap;
use fulcrum_metadata::{ClusterEvent, ClusterStore};
use fulcrum_server::auth::Guard;
use fulcrum_types::UnsupportedVersion;
use futures::StreamExt;
use std::sync::Arc;

/// Watches the store and applies its changes to `table`. Calls `on_map` with every map before the map is used
/// for routing. Passes every change of the access tokens to `guard`.
///
/// # Errors
/// The cluster has activated a version that this release does not support.
pub async fn follow(
    store: ClusterStore,
    table: Arc<RoutingTable>,
    guard: Option<Arc<Guard>>,
    on_map: impl Fn(&ClusterMap) + Send,
) -> Result<(), UnsupportedVersion> {
    tokio::select! {
        result = apply_changes(&store, &table, guard, on_map) => result,
        never = table.stored_version.read_on_demand(&store) => match never {},
    }
}

async fn apply_changes(
    store: &ClusterStore,
    table: &RoutingTable,
    guard: Option<Arc<Guard>>,
    on_map: impl Fn(&ClusterMap) + Send,
) -> Result<(), UnsupportedVersion> {
    let mut events = store.watch();
    while let Some(event) = events.next().await {
        match event {
            ClusterEvent::Map(map) => {
                on_map(&map);
                table.set_map(map);
            }
            ClusterEvent::Unsupported(error) => return Err(error),
            ClusterEvent::Configuration(group, configuration) => table.set_configuration(group, &configuration),

            // Only a process that authenticates clients with this watch has a guard.
            ClusterEvent::Tokens { .. } | ClusterEvent::TokensUnreadable { .. } => {
                if let Some(guard) = &guard {
                    guard.follow(&event);
                }
            }
        }
    }
    Ok(())
}

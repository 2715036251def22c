//! Continues the changes that `fulcrum keyspace alter` has begun, and ends seals whose driver has stopped. Every router
//! does this, so a change survives the crash of a router.
//!
//! During a slot move in a `leaderless` keyspace, the cluster map *seals* a batch of slots: the source stops serving
//! them until the move's *driver*, a shard-node, decides their new owner. If that driver stops, the slots would stay
//! unavailable. A router then claims the move, which starts a new *round* and invalidates the seal.

use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_metadata::{ClusterStore, StoreError};
use fulcrum_server::routing::RoutingTable;
use fulcrum_types::{KeyspaceId, MoveChange, MoveId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Pause before each step of a keyspace change. If the new mode does not support the old default consistency level, the
/// pause gives other routers time to stop using that level.
const STEP_PAUSE: Duration = Duration::from_millis(250);
/// How long the cluster map may seal a batch. In a leaderless keyspace, no other driver replaces one that fails.
const SEAL_MAX: Duration = Duration::from_secs(3);
/// The id under which a router claims a move. The router does not drive the move afterwards.
const NO_DRIVER: u64 = 0;

/// Identifies the seal of one round of a slot move.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SealId {
    keyspace: KeyspaceId,
    slot_move: MoveId,
    round: u64,
}

/// When this router first saw each seal.
type Seals = BTreeMap<SealId, Instant>;

/// Runs forever, and advances each keyspace change in progress by one step per iteration.
pub(crate) async fn follow(table: Arc<RoutingTable>, store: ClusterStore) {
    let mut seals = Seals::new();
    loop {
        // The steps use the map from before the pause.
        let map = table.view().map.clone();
        tokio::time::sleep(STEP_PAUSE).await;
        seals = end_old_seals(&store, &table.view().map.clone(), &seals).await;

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

/// Starts a new round in each move whose seal is older than [`SEAL_MAX`]. Returns the seals that `map` holds.
async fn end_old_seals(store: &ClusterStore, map: &ClusterMap, known: &Seals) -> Seals {
    let mut seals = Seals::new();
    for keyspace in map.keyspaces().values() {
        let Some(record) = &keyspace.scaling.current else { continue };
        if record.sealed.is_empty() {
            continue;
        }

        let id = record.id;
        let seal = SealId { keyspace: keyspace.id, slot_move: id, round: record.round };
        let first_seen = known.get(&seal).copied().unwrap_or_else(Instant::now);
        seals.insert(seal, first_seen);
        if first_seen.elapsed() < SEAL_MAX {
            continue;
        }

        // If the claim fails and the seal remains, the next iteration tries again.
        let claimed =
            store.change_move(map, keyspace.id, id, seal.round, &MoveChange::Claim { driver: NO_DRIVER }).await;
        if claimed.is_ok() {
            tracing::warn!(keyspace = keyspace.name, %id, "ended a seal that its driver did not decide in time");
        }
    }
    seals
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::map::ClusterId;
    use fulcrum_cluster::{KeyspaceOptions, NodeInfo};
    use fulcrum_metadata::EmbeddedMetadata;
    use fulcrum_os::ManualClock;
    use fulcrum_types::{Mode, NodeId, Traffic};

    #[tokio::test(start_paused = true)]
    async fn a_seal_in_the_map_ends_if_its_driver_has_stopped() {
        let (cluster, clock) = (ClusterId::new("test").unwrap(), Arc::new(ManualClock::default()));
        let metadata = EmbeddedMetadata::in_memory(cluster.clone(), clock);
        let store = ClusterStore::open(Arc::new(metadata), cluster).await.unwrap();
        let (node, ttl) = (NodeInfo::new("127.0.0.1:1"), Duration::from_secs(60));
        store.register_node(NodeId(1), node, ttl).await.unwrap();
        let options = KeyspaceOptions::of(Mode::Leaderless, 1);
        let (id, _) = store.create_keyspace("a", options).await.unwrap();
        let map = store.begin_scale("a", 9, Traffic::default(), 0, &Default::default()).await.unwrap();
        let record = |map: &ClusterMap| map.keyspace(id).unwrap().scaling.current.clone().unwrap();
        let seal = MoveChange::Seal(Box::new(record(&map).remaining));
        let map = store.change_move(&map, id, MoveId(1), 0, &seal).await.unwrap();
        tokio::spawn(follow(Arc::new(RoutingTable::new(map)), store.clone()));
        for (wait, is_sealed) in [(SEAL_MAX, true), (Duration::from_secs(1), false)] {
            tokio::time::sleep(wait).await;
            assert_eq!(!record(&store.load_map().await.unwrap()).sealed.is_empty(), is_sealed);
        }
    }
}

//! Decides which replicas belong elsewhere, so that their data may be deleted.
//!
//! A *loss certificate* records the writes that a failover has lost. An epoch is *unverified* if its primary may lack
//! committed entries, for example after a forced start.
//!
//! **When data may be deleted.** The node's cluster map can be outdated, because the first map from the metadata store
//! after a start may be an old one. A newer map may place a group on this node although the node's map does not. The
//! node therefore removes a replica only in two cases: the map is newer than the replica's configuration, or that
//! configuration lists this node neither as a replica nor as in sync. This is safe for three reasons:
//! - Map and configuration versions are comparable, because both are revisions of the same store.
//! - Placement adds a replica to the map and to the configuration in one transaction.
//! - A replica leaves the in-sync set before it leaves the map.
//!
//! **Retained replicas.** Some replicas belong elsewhere, but their group still needs them:
//! - In `async`, a former primary may be the only replica that knows which writes a failover lost. It stays until it
//!   has queried the group's current primary and recorded the lost writes
//!   (`replication/src/ordered/backup/certificate.rs`). It is not in the in-sync set, so no read or write waits for
//!   it.
//! - In `raft` and `paxos`, a voter stays until it learns that the group has removed it. These groups change their
//!   voters themselves, and the metadata store is updated afterwards. The store can lag, especially after a restore
//!   from a backup. If nodes deleted data based on the store alone, a group could lose the majority of its voters.
//! - In every mode with a log, a member stays until it has the configuration without it. If that configuration names an
//!   unverified epoch after the end of its log, it stays until it has recorded the writes that the group lost.
//! - In `leaderless`, a removed replica can have the only copy of a write. It stays until the remaining replicas have
//!   all its writes (`leaderless/membership.rs`).
//!
//! Loss certificates stay on disk until the group itself is dropped. A map that lacks a group only because its keyspace
//! is unreadable deletes nothing.

use crate::context::NodeContext;
use crate::leaderless::LeaderlessService;
use crate::replicas::Replicas;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_cluster::map::ClusterMap;
use fulcrum_replication::HardState;
use fulcrum_storage::{GroupStore, StorageError};
use fulcrum_types::{DataId, Epoch, GroupId, Member};

/// Where a replica belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Belonging {
    /// The replica belongs on this node. The node also assumes this if its cluster map may be outdated.
    Here,
    /// The replica does not belong on this node, but its group still needs it: to report lost writes, to hand over
    /// writes, or as a voter.
    Retained,
    /// The replica does not belong on this node, and its data may be deleted.
    Elsewhere,
}

impl Belonging {
    /// Decides where a group's replica belongs, based on `map` and the replica's hard state.
    pub(super) fn of(
        node: &NodeContext,
        replicas: &Replicas,
        map: &ClusterMap,
        group: GroupId,
    ) -> Result<Self, StorageError> {
        let own = node.settings.node;
        if map.replicas(group).contains(&own) || map.may_be_unreadable(group) || map.is_planned(group) {
            return Ok(Self::Here);
        }
        let state = match replicas.get(group) {
            Some(replica) => replica.storage().last_hard_state().cloned().unwrap_or_default(),
            None => GroupStore::hard_state(&node.io.store, group)?.unwrap_or_default(),
        };

        // The map may be older than the configuration that added this replica.
        let configuration = &state.configuration;
        let is_listed = configuration.replicas.contains(&own) || configuration.is_in_sync(own);
        if is_listed && map.version().0 <= configuration.store_version().0 {
            return Ok(Self::Here);
        }

        // The replica has been removed. It stays while its group exists and needs it.
        let Some(keyspace) = map.keyspace_of(group) else {
            return Ok(Self::Elsewhere);
        };
        let is_needed = if keyspace.is_leaderless() {
            let has_handed_over = replicas.leaderless(group).is_some_and(LeaderlessService::has_handed_over);
            !has_handed_over && state.data != DataId::ZERO
        } else {
            let is_member = configuration.has_member(Member::new(own, state.data));
            is_member || may_know_lost_writes(&state, keyspace) || state.predates_unverified_epoch()
        };
        if is_needed { Ok(Self::Retained) } else { Ok(Self::Elsewhere) }
    }
}

/// Whether a former primary may hold writes that a failover has lost.
fn may_know_lost_writes(state: &HardState, keyspace: &Keyspace) -> bool {
    let has_led = state.led > Epoch::ZERO;
    // The group may have switched to `async` just before this replica failed as primary.
    let missed_mode_change = state.configuration.mode_change != keyspace.alteration.mode_change;
    has_led && (missed_mode_change || state.configuration.may_have_lost(state.led, keyspace.initial_mode()))
}

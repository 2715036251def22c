//! Decides which replicas belong elsewhere, and deletes their data.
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

use super::Node;
use crate::event::Observation;
use crate::leaderless::LeaderlessService;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_cluster::map::ClusterMap;
use fulcrum_replication::HardState;
use fulcrum_storage::{GroupStore, KeptRecords};
use fulcrum_types::{DataId, Epoch, GroupId, Member, Now};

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

impl Node {
    /// Decides where a group's replica belongs, based on `map` and the replica's hard state. Stops the node if that
    /// state cannot be read.
    pub(super) fn belonging(&mut self, map: &ClusterMap, group: GroupId) -> Belonging {
        if self.is_placed(map, group) || map.may_be_unreadable(group) || map.is_planned(group) {
            return Belonging::Here;
        }
        if self.late_forks.contains(group) || self.context.forks.is_late_source(group) {
            return Belonging::Here;
        }
        let Some(state) = self.hard_state_or_stop(group) else {
            return Belonging::Here;
        };

        // The map may be older than the configuration that added this replica.
        let own = self.context.settings.node;
        let configuration = &state.configuration;
        let is_listed = configuration.replicas.contains(&own) || configuration.is_in_sync(own);
        if is_listed && map.version().0 <= configuration.store_version().0 {
            return Belonging::Here;
        }

        // The replica has been removed. It stays while its group exists and needs it.
        let Some(keyspace) = map.keyspace_of(group) else {
            return Belonging::Elsewhere;
        };
        let is_needed = if keyspace.is_leaderless() {
            let has_handed_over = self.leaderless(group).is_some_and(LeaderlessService::has_handed_over);
            !has_handed_over && state.data != DataId::ZERO
        } else {
            let is_member = configuration.has_member(Member::new(own, state.data));
            is_member || may_know_lost_writes(&state, keyspace) || state.predates_unverified_epoch()
        };
        if is_needed { Belonging::Retained } else { Belonging::Elsewhere }
    }

    /// Removes retained replicas that their groups no longer need.
    pub(super) fn dismiss_retained(&mut self) {
        let Some(map) = self.context.map.clone() else {
            return;
        };

        for group in self.retained.clone() {
            match self.belonging(&map, group) {
                Belonging::Retained => continue,
                Belonging::Elsewhere => self.dismiss(group),
                Belonging::Here => {}
            }
            self.retained.remove(&group);
        }
    }

    /// Stops a replica that belongs elsewhere. Deletes its data, unless that becomes a spare (`late_forks`).
    pub(super) fn dismiss(&mut self, group: GroupId) {
        self.stop_replica(group, "the group is no longer placed on this node");
        self.stopped.remove(&group);
        self.delete_or_keep_as_spare(group);
        self.context.observe(Observation::ReplicaRemoved { group });
    }

    /// A replica's hard state on disk. None if the disk cannot be read; the node then stops.
    fn hard_state_or_stop(&mut self, group: GroupId) -> Option<HardState> {
        if let Some(replica) = self.replicas.get(&group) {
            return Some(replica.storage().last_hard_state().cloned().unwrap_or_default());
        }
        match GroupStore::hard_state(&self.context.io.store, group) {
            Ok(hard_state) => Some(hard_state.unwrap_or_default()),
            Err(error) => {
                self.stop_node(error.to_string());
                None
            }
        }
    }

    /// Handles the groups that were on the disk at the start and have no replica here. Starts a replica if its group
    /// still needs it, and deletes data that belongs elsewhere.
    pub(super) fn clean_up_orphans(&mut self, now: Now, map: &ClusterMap) {
        for group in self.orphans.clone() {
            // An orphan that may belong here stays untouched, until a map places it or proves otherwise.
            match (self.belonging(map, group), map.keyspace_of(group)) {
                (Belonging::Here, _) => {}
                (Belonging::Retained, Some(keyspace)) => {
                    self.retained.insert(group);
                    self.place(now, group, keyspace.clone());
                }
                (Belonging::Retained | Belonging::Elsewhere, _) => {
                    self.orphans.remove(&group);
                    self.delete_or_keep_as_spare(group);
                }
            }
        }
        self.delete_certificates_of_dropped_groups(map);
    }

    fn delete_certificates_of_dropped_groups(&mut self, map: &ClusterMap) {
        // Group ids are assigned in order and never reused. If the map contains a higher id but not this group, the
        // group was dropped.
        let newest = map.groups().keys().next_back().copied().unwrap_or_default();
        for group in self.groups_with_certificates.clone() {
            let is_dropped = group < newest && !may_exist(map, group);
            if is_dropped && !self.orphans.contains(&group) {
                self.delete_data(group);
            }
        }
    }

    /// Deletes a group's data, in one batch. The loss certificates stay while the group exists.
    pub(super) fn delete_data(&mut self, group: GroupId) {
        let exists = self.context.map.as_ref().is_some_and(|map| may_exist(map, group));
        let kept = if exists { KeptRecords::Certificates } else { KeptRecords::Nothing };
        match kept {
            KeptRecords::Certificates => self.groups_with_certificates.insert(group),
            KeptRecords::Nothing => self.groups_with_certificates.remove(&group),
        };
        GroupStore::remove(&mut self.context.io.store, group, kept);
    }
}

/// Whether a former primary may hold writes that a failover has lost.
fn may_know_lost_writes(state: &HardState, keyspace: &Keyspace) -> bool {
    let has_led = state.led > Epoch::ZERO;
    // The group may have switched to `async` just before this replica failed as primary.
    let missed_mode_change = state.configuration.mode_change != keyspace.alteration.mode_change;
    has_led && (missed_mode_change || state.configuration.may_have_lost(state.led, keyspace.initial_mode()))
}

fn may_exist(map: &ClusterMap, group: GroupId) -> bool {
    map.groups().contains_key(&group) || map.may_be_unreadable(group) || map.is_planned(group)
}

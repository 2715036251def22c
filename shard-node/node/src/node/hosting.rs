//! Starts, rebuilds and stops the replicas of this node according to the cluster map.
//!
//! A new replica is opened from the disk (`restart`), started by replaying its log, and then hosted, so that it
//! receives events. If its data is damaged, the node *rebuilds* it: an empty replica takes its place and catches up
//! from the peers. `leaving` decides when a replica may be removed.

use super::Node;
use super::hosted::HostedReplica;
use super::leaving::Belonging;
use super::restart::Opener;
use crate::event::Observation;
use crate::log::{LogLoad, ReplicaFault, StateHealth};
use bytes::Buf;
use fulcrum_cluster::keyspace::{Keyspace, KeyspaceOptions};
use fulcrum_cluster::map::ClusterMap;
use fulcrum_storage::{Reader, Space, StorageError, Store};
use fulcrum_types::{GroupId, Now, RequestError};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Memory of a replica without its log and its cache.
const REPLICA_BYTES: usize = 20 * 1024;

impl Node {
    /// Adopts a newer cluster map. Starts the replicas that the map places on this node. Removes the replicas that
    /// definitely belong on other nodes, and deletes their data.
    pub(super) fn adopt_map(&mut self, now: Now, map: Arc<ClusterMap>) {
        if self.context.map.is_some() && map.version() <= self.context.map_version() {
            return;
        }
        self.resume_changed(now, &map);
        let previous = self.context.map.replace(map.clone());
        let is_first_map = previous.is_none();
        if is_first_map {
            self.share_memory(self.orphans.len());
        }

        self.begin_late_forks(now, &map, previous.as_deref());
        self.follow_placement(now, &map);
        self.serve_leaderless_forks();
        self.deliver_early_messages(now);
        self.follow_split_plans(now.mono, &map, is_first_map);
    }

    /// Resumes the replicas that a new map concerns. Each split changes the map twice, so waking all idle groups would
    /// overload a node with many of them.
    fn resume_changed(&mut self, now: Now, map: &ClusterMap) {
        let Some(old) = self.context.map.clone() else { return };
        let changed: Vec<GroupId> = self.replicas.keys().copied().filter(|id| !is_unchanged(&old, map, *id)).collect();
        for group in changed {
            self.keep_active(now, group);
        }
    }

    /// Removes and starts replicas according to the node's map.
    pub(super) fn follow_placement(&mut self, now: Now, map: &ClusterMap) {
        // Remove replicas first, so that the remaining ones get their memory.
        self.remove_departed_replicas(now, map);
        let placed = map.groups_on(self.context.settings.node).count();
        self.share_memory(placed.max(self.replicas.len()));
        self.clean_up_orphans(now, map);

        for group in map.groups_on(self.context.settings.node) {
            let Some(keyspace) = map.keyspace_of(group).cloned() else {
                continue;
            };
            self.place(now, group, keyspace);
        }
    }

    /// Removes the replicas that `map` places on other nodes, except those that their groups still need.
    fn remove_departed_replicas(&mut self, now: Now, map: &ClusterMap) {
        let hosted: Vec<GroupId> = self.replicas.keys().chain(self.stopped.keys()).copied().collect();
        for group in hosted {
            match self.belonging(map, group) {
                Belonging::Here => {}
                // Retain only running replicas. A stopped replica can neither report lost writes nor vote.
                Belonging::Retained if self.replicas.contains_key(&group) => {
                    self.retained.insert(group);
                    // A leaderless replica takes its slots from the map, so it must not keep an old one.
                    if let Some(keyspace) = map.keyspace_of(group).filter(|found| found.is_leaderless()) {
                        self.place(now, group, keyspace.clone());
                    }
                }
                Belonging::Retained | Belonging::Elsewhere => self.dismiss(group),
            }
        }
    }

    /// Gives each of this many replicas the same share of the node's memory.
    fn share_memory(&mut self, replicas: usize) {
        self.context.cache_share = (self.context.settings.cache_bytes / replicas.max(1)).saturating_sub(REPLICA_BYTES);
        self.context.io.replicas = replicas;
        for replica in self.replicas.values_mut() {
            replica.resize_cache(self.context.cache_share);
        }
    }

    /// Measures the logs. A quiescent one holds no more than its share, and has no lagging peer.
    pub(super) fn measure_logs(&mut self) {
        let mut load = LogLoad::default();
        for service in self.quiescence.active_groups().filter_map(|group| self.service(group)) {
            service.log().add_to(&mut load);
        }
        self.context.io.logs = load;
    }

    pub(super) fn is_placed(&self, map: &ClusterMap, group: GroupId) -> bool {
        map.replicas(group).contains(&self.context.settings.node)
    }

    /// Starts a replica of a group. If the replica already exists, updates its keyspace.
    pub(super) fn place(&mut self, now: Now, id: GroupId, keyspace: Arc<Keyspace>) {
        if let Some(replica) = self.replicas.get_mut(&id) {
            replica.set_keyspace(keyspace);
            if let Some(service) = replica.ordered_mut() {
                service.change_history().apply_retention(&mut self.context, now.mono);
            }
            return;
        }
        if self.fatal.is_some() || self.stopped.contains_key(&id) || !self.late_forks.release(id) {
            return;
        }

        self.orphans.remove(&id);
        let mut opener =
            Opener { cores: &self.cores, entropy: &mut *self.entropy, clean: self.clean, disk: &self.disk_version };
        let opened = opener.open(&mut self.context, now, id, keyspace);
        self.context.observe(Observation::ReplicaAdded { group: id });
        let started = self.start(now, opened);
        self.host(now, id, started);
    }

    /// Stops the leaderless replicas and opens them from the disk. They choose their data ids only when they are
    /// opened.
    pub(super) fn reopen_leaderless(&mut self, now: Now) {
        let leaderless: Vec<_> = self.replicas.keys().copied().filter(|id| self.leaderless(*id).is_some()).collect();
        for id in leaderless {
            // The store already has the records of this iteration, but not the clock and the totals that describe them.
            self.with_active(now, id, |replica, node| match replica {
                HostedReplica::Leaderless(service) => service.flush(node, now),
                HostedReplica::Ordered(_) => Ok(()),
            });
            if let Some(keyspace) = self.stop_replica(id, "the node has started on an older copy of its disk") {
                self.place(now, id, keyspace);
            }
        }
    }

    /// Replaces a damaged replica by an empty one.
    pub(super) fn rebuild(&mut self, now: Now, id: GroupId, keyspace: Arc<Keyspace>, reason: String) {
        let mut opener =
            Opener { cores: &self.cores, entropy: &mut *self.entropy, clean: self.clean, disk: &self.disk_version };
        let opened = opener.rebuild(&mut self.context, now, id, keyspace, reason);
        let started = self.start(now, opened);
        self.host(now, id, started);
    }

    /// Replays the log of an opened replica. If its state is unreadable, the replica halts instead of failing.
    fn start(&mut self, now: Now, opened: Result<HostedReplica, ReplicaFault>) -> Result<HostedReplica, ReplicaFault> {
        let mut replica = opened?;
        if let HostedReplica::Ordered(service) = &mut replica {
            match service.start(&mut self.context, now) {
                Err(ReplicaFault::Unreadable(reason)) => service.halt(&mut self.context, now, reason)?,
                started => started?,
            }
        }
        Ok(replica)
    }

    /// Hosts a replica that has started. A replica that could not start stays stopped, and keeps its data.
    fn host(&mut self, now: Now, id: GroupId, started: Result<HostedReplica, ReplicaFault>) {
        match started {
            Ok(replica) => {
                self.replicas.insert(id, replica);
                self.quiescence.add(id, now.mono);
                self.inherit_watches(now.mono, id);
                if let Some(StateHealth::Halted(reason)) = self.state_health(id) {
                    self.note_damage(now, id, reason.clone());
                }
            }
            Err(fault) => self.on_replica_fault(now, id, fault),
        }
    }

    /// Stops a replica and fails its requests. Returns the replica's keyspace.
    pub(super) fn stop_replica(&mut self, id: GroupId, reason: &str) -> Option<Arc<Keyspace>> {
        let mut replica = self.replicas.remove(&id)?;
        self.quiescence.remove(id);
        replica.give_up(&mut self.context, &RequestError::Stopped { reason: reason.to_owned() });
        Some(replica.keyspace().clone())
    }
}

/// Whether two maps say the same about a group. The plan of a split keeps its group active by itself.
fn is_unchanged(old: &ClusterMap, new: &ClusterMap, group: GroupId) -> bool {
    let (Some(before), Some(after)) = (old.keyspace_of(group), new.keyspace_of(group)) else { return false };
    old.cluster_version == new.cluster_version
        && old.replicas(group) == new.replicas(group)
        && before.slots.set_of(group) == after.slots.set_of(group)
        && before.dropping == after.dropping
        && before.alteration == after.alteration
        && before.options == KeyspaceOptions { groups: before.options.groups, ..after.options.clone() }
}

/// The groups that have records in a space of the store.
pub(super) fn groups_on_disk(store: &Store, space: Space) -> Result<BTreeSet<GroupId>, StorageError> {
    let mut found = BTreeSet::new();
    let mut from = 0u64;

    // Each lookup jumps to the next group, so only one record of each group is read.
    while let Some(record) = store.range(space, &from.to_be_bytes(), &[]).next() {
        let group = match record {
            Err(StorageError::Unreadable { group, .. }) => Some(group.0),
            record => record?.0.try_get_u64().ok(),
        };
        let Some(group) = group.filter(|group| *group >= from) else {
            break;
        };

        found.insert(GroupId(group));
        let Some(next) = group.checked_add(1) else { break };
        from = next;
    }
    Ok(found)
}

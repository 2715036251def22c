//! Decides which replicas this node hosts, according to the cluster map.
//!
//! For each new map, [`Hosting::follow_map`]
//! 1. repeats the forks that an old disk has missed ([`LateForker`]),
//! 2. removes the replicas that belong elsewhere, unless their groups still need them ([`leaving`]),
//! 3. does the same with the data that has no replica ([`StoredGroups`]),
//! 4. starts the replicas that the map places here.
//!
//! Data that can be the last copy of a group stays until that group serves ([`Spares`]).

mod leaving;

use crate::context::NodeContext;
use crate::event::{Observation, Output};
use crate::replicas::{Replicas, Spares, StoredGroups};
use crate::splits::{LateForker, LateForks};
use fulcrum_cluster::keyspace::{Keyspace, KeyspaceOptions};
use fulcrum_cluster::map::ClusterMap;
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::{GroupId, Mono, NodeId, Now};
use leaving::Belonging;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The groups for which this node differs from the cluster map.
pub(super) struct Hosting {
    /// Groups that the map places elsewhere, but that still need their replica on this node.
    retained: BTreeSet<GroupId>,
    stored: StoredGroups,
    late_forks: LateForks,
    spares: Spares,
}

/// The interface to the node.
impl Hosting {
    /// Finds the groups on the disk. Only a cluster map tells whether they still belong here.
    pub(super) fn open(store: &Store) -> Result<Self, StorageError> {
        let stored = StoredGroups::read(store)?;
        Ok(Self { retained: BTreeSet::new(), stored, late_forks: LateForks::default(), spares: Spares::default() })
    }

    /// Makes `map` the node's cluster map, and starts and removes replicas accordingly.
    pub(super) fn follow_map(
        &mut self,
        node: &mut NodeContext,
        replicas: &mut Replicas,
        now: Now,
        map: &Arc<ClusterMap>,
    ) {
        let previous = node.map.clone();
        match &previous {
            Some(previous) => resume_changed(node, replicas, now, previous, map),
            None => replicas.share_memory(node, self.stored.orphans().len()),
        }
        node.map = Some(map.clone());

        self.late_forker(node, replicas).begin(now, map, previous.as_deref());
        self.follow_placement(node, replicas, now, map);
    }

    /// Continues the removals and starts that had to wait.
    pub(super) fn tick(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now) {
        let Some(map) = node.map.clone() else { return };
        self.dismiss_retained(node, replicas, &map);
        self.continue_late_forks(node, replicas, now, &map);

        self.spares.tick(node, now.mono, &map);
        for group in Vec::from_iter(self.spares.groups().filter(|group| map.is_removed(*group))) {
            self.delete_spare(node, replicas, group);
        }
    }

    /// Records that a group serves, so that it needs no spare. Returns whether the node had a spare or a pending fork.
    pub(super) fn note_serving(&mut self, node: &mut NodeContext, replicas: &Replicas, group: GroupId) -> bool {
        let had_spare = self.is_spare_or_pending(group);
        self.spares.remove_returned(group);
        self.delete_spare(node, replicas, group);
        had_spare
    }

    /// Records that the node `from` has a spare of a group.
    pub(super) fn note_spare(&mut self, now: Mono, from: NodeId, group: GroupId) {
        self.spares.note_announcement(now, from, group);
    }

    /// Whether a replica must receive no messages and no configurations, because a late fork needs its state.
    pub(super) fn pauses(&self, group: GroupId) -> bool {
        self.late_forks.pauses(group)
    }

    pub(super) fn is_retained(&self, group: GroupId) -> bool {
        self.retained.contains(&group)
    }

    pub(super) fn stored(&self) -> &StoredGroups {
        &self.stored
    }

    pub(super) fn stored_mut(&mut self) -> &mut StoredGroups {
        &mut self.stored
    }

    /// The groups with a complete spare or a returned replica on this node.
    pub(super) fn spares(&self) -> impl Iterator<Item = GroupId> {
        self.spares.groups().filter(|group| !self.late_forks.is_pending(*group))
    }

    /// The groups with a spare on another node, with one such node.
    pub(super) fn spares_elsewhere(&self) -> impl Iterator<Item = (GroupId, NodeId)> {
        self.spares.elsewhere()
    }
}

/// Starts of replicas.
impl Hosting {
    fn follow_placement(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now, map: &ClusterMap) {
        // Remove replicas first, so that the remaining ones get their memory.
        self.remove_departed(node, replicas, now, map);
        let placed = map.groups_on(node.settings.node).count();
        replicas.share_memory(node, placed.max(replicas.running().len()));
        self.clean_up_orphans(node, replicas, now, map);
        self.stored.delete_certificates_of_dropped_groups(node, map);

        for group in map.groups_on(node.settings.node) {
            if let Some(keyspace) = map.keyspace_of(group) {
                self.place(node, replicas, now, group, keyspace.clone());
            }
        }
    }

    /// Starts a replica, unless it waits for its late fork. If the replica already runs, updates its keyspace.
    fn place(
        &mut self,
        node: &mut NodeContext,
        replicas: &mut Replicas,
        now: Now,
        group: GroupId,
        keyspace: Arc<Keyspace>,
    ) {
        if !replicas.may_start(group) {
            return replicas.set_keyspace(node, now.mono, group, keyspace);
        }
        self.spares.remove(group);
        if !self.late_forks.is_pending(group) {
            self.stored.remove_orphan(group);
            replicas.start(node, now, group, keyspace);
        }
    }

    /// Starts the late forks that have become durable. They and their ancestors have missed configurations.
    fn continue_late_forks(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now, map: &ClusterMap) {
        let resumed = self.late_forker(node, replicas).advance();
        if resumed.is_empty() {
            return;
        }
        self.follow_placement(node, replicas, now, map);
        for group in resumed.into_iter().filter(|group| replicas.is_running(*group)) {
            node.emit(Output::ReadConfiguration { group });
        }
    }

    fn late_forker<'a>(&'a mut self, node: &'a mut NodeContext, replicas: &'a mut Replicas) -> LateForker<'a> {
        LateForker { forks: &mut self.late_forks, spares: &mut self.spares, stored: &mut self.stored, replicas, node }
    }
}

/// Removals of replicas and their data.
impl Hosting {
    /// Decides where a group's replica belongs. Stops the node if the disk cannot be read.
    fn belonging(
        &self,
        node: &mut NodeContext,
        replicas: &mut Replicas,
        map: &ClusterMap,
        group: GroupId,
    ) -> Belonging {
        if self.is_spare_or_pending(group) || node.forks.is_late_source(group) {
            return Belonging::Here;
        }
        Belonging::of(node, replicas, map, group).unwrap_or_else(|error| {
            replicas.stop_node(node, error.to_string());
            Belonging::Here
        })
    }

    fn is_spare_or_pending(&self, group: GroupId) -> bool {
        self.spares.contains(group) || self.late_forks.is_pending(group)
    }

    /// Removes the replicas that `map` places on other nodes, except those that their groups still need.
    fn remove_departed(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now, map: &ClusterMap) {
        for group in Vec::from_iter(replicas.groups()) {
            match self.belonging(node, replicas, map, group) {
                Belonging::Here => {}
                // Retain only running replicas. A stopped replica can neither report lost writes nor vote.
                Belonging::Retained if replicas.is_running(group) => {
                    self.retained.insert(group);
                    // A leaderless replica takes its slots from the map, so it must not keep an old one.
                    if let Some(keyspace) = map.keyspace_of(group).filter(|found| found.is_leaderless()) {
                        self.place(node, replicas, now, group, keyspace.clone());
                    }
                }
                Belonging::Retained | Belonging::Elsewhere => self.dismiss(node, replicas, group),
            }
        }
    }

    /// Handles the groups that were on the disk at the start and have no replica here. Starts a replica if its group
    /// still needs it, and deletes data that belongs elsewhere.
    fn clean_up_orphans(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now, map: &ClusterMap) {
        for group in self.stored.orphans().clone() {
            // An orphan that may belong here stays untouched, until a map places it or proves otherwise.
            match (self.belonging(node, replicas, map, group), map.keyspace_of(group)) {
                (Belonging::Here, _) => {}
                (Belonging::Retained, Some(keyspace)) => {
                    self.retained.insert(group);
                    self.place(node, replicas, now, group, keyspace.clone());
                }
                (Belonging::Retained | Belonging::Elsewhere, _) => {
                    self.stored.remove_orphan(group);
                    self.delete_or_keep_as_spare(node, group);
                }
            }
        }
    }

    /// Removes retained replicas that their groups no longer need.
    fn dismiss_retained(&mut self, node: &mut NodeContext, replicas: &mut Replicas, map: &ClusterMap) {
        for group in self.retained.clone() {
            match self.belonging(node, replicas, map, group) {
                Belonging::Retained => continue,
                Belonging::Elsewhere => self.dismiss(node, replicas, group),
                Belonging::Here => {}
            }
            self.retained.remove(&group);
        }
    }

    /// Removes a replica that belongs elsewhere.
    fn dismiss(&mut self, node: &mut NodeContext, replicas: &mut Replicas, group: GroupId) {
        replicas.remove(node, group, "the group is no longer placed on this node");
        self.delete_or_keep_as_spare(node, group);
        node.observe(Observation::ReplicaRemoved { group });
    }

    /// Deletes the data of a removed replica, unless it is a readable returned one. That becomes a spare.
    fn delete_or_keep_as_spare(&mut self, node: &mut NodeContext, group: GroupId) {
        assert!(!self.is_spare_or_pending(group), "this node can have the last copy of {group}");
        debug_assert!(!self.pauses(group), "a late fork still needs the data of {group}");
        if self.spares.remove_returned(group) && self.stored.keep_without_data_id(&mut node.io.store, group).is_ok() {
            self.spares.add(group);
        } else {
            self.stored.delete(node, group);
        }
    }

    /// Deletes the spare of a group, if this node has one.
    fn delete_spare(&mut self, node: &mut NodeContext, replicas: &Replicas, group: GroupId) {
        if self.spares.remove(group) {
            debug_assert!(!replicas.is_running(group), "a replica runs on the spare of {group}");
            self.late_forks.cancel(group);
            self.stored.remove_orphan(group);
            self.stored.delete(node, group);
        }
    }
}

/// Resumes the replicas that a new map concerns. Each split changes the map twice, so waking all idle groups would
/// overload a node with many of them.
fn resume_changed(node: &mut NodeContext, replicas: &mut Replicas, now: Now, old: &ClusterMap, new: &ClusterMap) {
    debug_assert!(old.version() < new.version(), "a node must adopt only newer maps");
    for group in replicas.running_groups() {
        if !is_unchanged(old, new, group) {
            replicas.keep_active(node, now, group);
        }
    }
}

/// Whether two maps say the same about a group. The plan of a split keeps its group active by itself.
fn is_unchanged(old: &ClusterMap, new: &ClusterMap, group: GroupId) -> bool {
    let Some(before) = old.keyspace_of(group) else { return false };
    let Some(after) = new.keyspace_of(group) else { return false };
    old.cluster_version == new.cluster_version
        && old.replicas(group) == new.replicas(group)
        && before.slots.set_of(group) == after.slots.set_of(group)
        && before.dropping == after.dropping
        && before.alteration == after.alteration
        && before.options == KeyspaceOptions { groups: before.options.groups, ..after.options.clone() }
}

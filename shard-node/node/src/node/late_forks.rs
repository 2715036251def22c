//! Repeats the forks of the splits that an old disk has missed.
//!
//! After a restore of all volumes, an ancestor can have the last copy of a child's keys. The node therefore makes a
//! *late fork* before that ancestor drops them. The fork has no data id, so it counts as an old disk of the child.
//! Healthy peers bring it up to date, and only a forced start makes it the child's state.
//!
//! A late fork of a child on other nodes is a *spare*. It stays until that child serves. Meanwhile the node announces
//! it to the child's replicas, which then refuse a forced start without keys. A forced start that names this
//! node makes the spare a replica.
//!
//! A replica that was relocated before the node started can be a last copy too. The node announces such a *returned*
//! replica like a spare. If `leaving` removes it before its group has answered, it loses its data id and becomes one.
//!
//! **Faults.** The hard state follows the durable fork, so a state without one is a complete fork from before a crash.
//! Until then the ancestor is paused, because its peers could replace its log or drop its keys. If the disk has no room
//! for a fork, that lasts until the child serves elsewhere.

use super::Node;
use super::damage::quorum_read;
use super::hosted::HostedReplica;
use crate::event::{Observation, Output};
use crate::kv::create_late_fork;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_cluster::map::ClusterMap;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{HardState, LogChange};
use fulcrum_storage::{
    Applied, Durability, ForkProgress, Generation, GroupStore, KeptRecords, Reader, Space, StorageError, Store,
    group_range,
};
use fulcrum_types::{DataId, Epoch, GroupId, Mono, NodeId, Now, Participant};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Interval at which a node announces a spare, and asks whether its group serves.
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// An announcement counts for this long.
const ANNOUNCEMENT_FOR: Duration = Duration::from_secs(5);

/// The late forks that are no replicas, by child.
#[derive(Default)]
pub(super) struct LateForks {
    /// The forks without a hard state, with their ancestors.
    pending: BTreeMap<GroupId, GroupId>,
    /// The pending forks that wait to be made from that of a sibling. Each fork of the ancestor itself would copy its
    /// changes in memory, and it can have hundreds of descendants.
    copies: BTreeMap<GroupId, GroupId>,
    /// The children and ancestors whose replicas have waited for a pending fork.
    postponed: BTreeSet<GroupId>,
    /// The spares on this node, with the time of the last probe.
    spares: BTreeMap<GroupId, Option<Mono>>,
    /// The returned replicas, with the time of the last probe.
    returned: BTreeMap<GroupId, Option<Mono>>,
    /// The last announcement of a spare on another node.
    announced: BTreeMap<GroupId, (NodeId, Mono)>,
}

impl LateForks {
    pub(super) fn contains(&self, child: GroupId) -> bool {
        self.pending.contains_key(&child) || self.spares.contains_key(&child)
    }

    /// Lets a replica open the data of a group. Returns false while a fork is pending.
    pub(super) fn release(&mut self, group: GroupId) -> bool {
        self.spares.remove(&group);
        !self.pending.contains_key(&group)
    }

    /// Whether a group is the ancestor of a pending fork. It then receives no messages and no configurations.
    pub(super) fn pauses(&self, group: GroupId) -> bool {
        self.pending.values().any(|ancestor| *ancestor == group)
    }

    /// Takes the postponed groups that no longer wait for a fork.
    fn take_resumed(&mut self) -> BTreeSet<GroupId> {
        let postponed = std::mem::take(&mut self.postponed).into_iter();
        let (waiting, resumed) = postponed.partition(|group| self.pending.contains_key(group) || self.pauses(*group));
        self.postponed = waiting;
        resumed
    }

    pub(super) fn note_announcement(&mut self, now: Mono, from: NodeId, child: GroupId) {
        self.announced.insert(child, (from, now));
    }

    /// Records that a group serves, so that its returned replica need not become a spare.
    pub(super) fn note_serving(&mut self, group: GroupId) {
        self.returned.remove(&group);
    }

    /// The groups with a complete spare or a returned replica on this node.
    pub(super) fn spares(&self) -> BTreeSet<GroupId> {
        let groups = self.spares.keys().chain(self.returned.keys());
        groups.copied().filter(|group| !self.pending.contains_key(group)).collect()
    }

    pub(super) fn spares_elsewhere(&self) -> BTreeMap<GroupId, NodeId> {
        self.announced.iter().map(|(child, (node, _))| (*child, *node)).collect()
    }
}

impl Node {
    /// Begins the late forks for the children that `map` adds to `previous`, and finds the spares on the disk.
    pub(super) fn begin_late_forks(&mut self, now: Now, map: &ClusterMap, previous: Option<&ClusterMap>) {
        for &group in self.orphans.iter().filter(|_| previous.is_none()) {
            let hard_state = GroupStore::hard_state(&self.context.io.store, group);
            if matches!(hard_state, Ok(Some(HardState { data: DataId::ZERO, .. }))) {
                self.late_forks.spares.insert(group, None);
            } else if map.keyspace_of(group).is_some_and(|keyspace| self.has_replica_data(keyspace, group)) {
                self.late_forks.returned.insert(group, None);
            }
        }
        let own = self.context.settings.node;
        self.late_forks.returned.retain(|group, _| !map.is_removed(*group) && !map.replicas(*group).contains(&own));

        let mut first_forks = BTreeMap::new();
        for keyspace in map.keyspaces().values() {
            let is_new = |child: &&GroupId| previous.is_none_or(|previous| !previous.groups().contains_key(child));
            for &child in keyspace.scaling.parents.keys().filter(is_new) {
                let Some((ancestor, generation)) = self.source_of_late_fork(now, keyspace, child) else { continue };
                if self.has_records(Space::Meta, child) {
                    GroupStore::remove(&mut self.context.io.store, child, KeptRecords::Certificates);
                }
                let first = *first_forks.entry(ancestor).or_insert(child);
                if first == child {
                    self.context.io.store.fork(ancestor, generation, child);
                } else {
                    self.late_forks.copies.insert(child, first);
                }
                self.late_forks.pending.insert(child, ancestor);
                self.late_forks.postponed.extend([child, ancestor]);
            }
        }
        self.finish_late_forks();
    }

    /// Returns the nearest ancestor on this disk, if the child is missing and that ancestor still has its keys.
    fn source_of_late_fork(
        &mut self,
        now: Now,
        keyspace: &Arc<Keyspace>,
        child: GroupId,
    ) -> Option<(GroupId, Generation)> {
        if self.has_replica_data(keyspace, child) {
            return None;
        }
        let lineage = || keyspace.scaling.lineage(child);
        let is_source = |group| !self.late_forks.contains(group) && self.has_replica_data(keyspace, group);
        let (branch, ancestor) = lineage().zip(lineage().skip(1)).find(|(_, ancestor)| is_source(*ancestor))?;

        // The ancestor must first replay its log.
        self.context.forks.add_late_source(ancestor);
        self.place(now, ancestor, keyspace.clone());
        if self.has_records(Space::State, child) {
            self.complete_late_fork(child, ancestor);
            return None;
        }

        let slots = keyspace.slots.set_of(child);
        let mut generation = None;
        self.with_replica(now, ancestor, |replica, node| {
            let has_keys = match replica {
                HostedReplica::Ordered(service) => service.prepare_late_fork(node, &slots),
                HostedReplica::Leaderless(service) => service.prepare_late_fork(node, now, branch, &slots)?,
            };
            generation = has_keys.then(|| replica.storage().generation());
            Ok(())
        });
        Some((ancestor, generation?))
    }

    /// A split stores the hard state of a fork before its state, so the hard state of a child proves nothing alone.
    fn has_replica_data(&self, keyspace: &Keyspace, group: GroupId) -> bool {
        if self.replicas.contains_key(&group)
            || self.stopped.contains_key(&group)
            || self.context.forks.has_begun(group)
        {
            return true;
        }
        let is_child = keyspace.scaling.parents.contains_key(&group);
        self.orphans.contains(&group)
            && self.has_records(Space::Meta, group)
            && (!is_child || self.has_records(Space::State, group))
    }

    fn has_records(&self, space: Space, group: GroupId) -> bool {
        let range = group_range(group);
        self.context.io.store.range(space, &range.start, &range.end).next().is_some()
    }

    /// Completes the forks of each ancestor and releases it, once all its forks are durable.
    fn finish_late_forks(&mut self) {
        let pending = self.late_forks.pending.clone();
        let unfinished = pending.iter().filter(|(child, _)| !self.continue_late_fork(**child));
        let paused: BTreeSet<GroupId> = unfinished.map(|(_, ancestor)| *ancestor).collect();

        for (child, ancestor) in pending.into_iter().filter(|(_, ancestor)| !paused.contains(ancestor)) {
            self.late_forks.pending.remove(&child);
            self.complete_late_fork(child, ancestor);
        }
        self.context.forks.set_late_sources(paused);
    }

    /// Returns whether a pending fork is durable. The node probes the group of a failed one, as for a spare.
    fn continue_late_fork(&mut self, child: GroupId) -> bool {
        let awaited = self.late_forks.copies.get(&child).copied().unwrap_or(child);
        match self.context.io.store.fork_progress(awaited) {
            ForkProgress::Durable if awaited == child => return true,
            ForkProgress::Durable => {
                self.late_forks.copies.remove(&child);
                self.context.io.store.fork(awaited, Generation(0), child);
            }
            ForkProgress::Failed if !self.late_forks.spares.contains_key(&child) => {
                self.late_forks.spares.insert(child, None);
                let reason = "no disk space for a late fork; if the group stays down, free space and restart".into();
                self.context.observe(Observation::SplitAbandoned { group: child, reason });
            }
            ForkProgress::Failed | ForkProgress::Pending => {}
        }
        false
    }

    /// Stores the hard state of a durable fork, which is then a spare. Removes a fork without a readable position.
    fn complete_late_fork(&mut self, child: GroupId, ancestor: GroupId) {
        let seal_epoch = self.seal_epoch(child, ancestor).unwrap_or_default();
        let store = &mut self.context.io.store;
        let Ok(applied) = Applied::read(store, child, Generation(0)) else {
            return GroupStore::remove(store, child, KeptRecords::Certificates);
        };
        let service = self.replicas.get(&ancestor).and_then(HostedReplica::ordered);
        let starts = service.map(|service| service.log().history().starts()).unwrap_or_default();
        create_late_fork(store, child, applied, starts, seal_epoch);

        if let Some(service) = service
            && let Err(fault) = service.extend_late_fork(&mut self.context, child, applied.position, seal_epoch)
        {
            let reason = format!("its late fork can lack the last writes of {ancestor}: {fault:?}");
            self.context.observe(Observation::SplitAbandoned { group: child, reason });
        }
        self.context.io.store.require(Durability::Synced);
        self.orphans.insert(child);
        self.late_forks.spares.insert(child, None);
    }

    /// The epoch in which the log of `ancestor` has sealed the slots of `child`.
    fn seal_epoch(&self, child: GroupId, ancestor: GroupId) -> Option<Epoch> {
        let keyspace = self.context.map.as_ref()?.keyspace_of(child).filter(|found| !found.is_leaderless())?;
        let branch = keyspace.scaling.lineage(child).take_while(|group| *group != ancestor).last()?;
        keyspace.scaling.seal_epochs.get(&branch).copied()
    }

    /// Hosts the late forks that have become durable, and probes the groups of the spares.
    pub(super) fn tick_late_forks(&mut self, now: Now) {
        let Some(map) = self.context.map.clone() else { return };
        if !self.late_forks.postponed.is_empty() {
            self.finish_late_forks();
        }
        let resumed = self.late_forks.take_resumed();
        if !resumed.is_empty() {
            self.follow_placement(now, &map);
            for group in resumed.into_iter().filter(|child| self.replicas.contains_key(child)) {
                self.context.emit(Output::ReadConfiguration { group });
            }
        }

        self.late_forks.announced.retain(|_, (_, received)| now.mono.since(*received) <= ANNOUNCEMENT_FOR);
        for (group, probed) in self.late_forks.spares.clone().into_iter().chain(self.late_forks.returned.clone()) {
            match map.keyspace_of(group) {
                Some(keyspace) if probed.is_none_or(|probed| now.mono.since(probed) >= PROBE_EVERY) => {
                    self.probe_for_spare(now.mono, &map, keyspace, group);
                }
                None if map.is_removed(group) => self.delete_spare(group),
                _ => {}
            }
        }
    }

    fn probe_for_spare(&mut self, now: Mono, map: &ClusterMap, keyspace: &Keyspace, group: GroupId) {
        for probes in [&mut self.late_forks.spares, &mut self.late_forks.returned] {
            probes.entry(group).and_modify(|probed| *probed = Some(now));
        }
        for &replica in map.replicas(group) {
            self.context.notify_peer(replica, group, Body::Spare);
        }
        if let Some(operation) = quorum_read(keyspace, group) {
            let call = self.context.calls.open(group);
            let to = Participant::new(keyspace.id, group);
            self.context.emit(Output::Call { call, to, operation, deadline: PROBE_EVERY });
        }
    }

    /// Deletes the data of a removed replica, unless it is a readable returned one. That becomes a spare.
    pub(super) fn delete_or_keep_as_spare(&mut self, group: GroupId) {
        let has_returned = self.late_forks.returned.remove(&group).is_some();
        if has_returned && clear_data_id(&mut self.context.io.store, group).is_ok() {
            self.orphans.insert(group);
            self.groups_with_certificates.insert(group);
            self.late_forks.spares.insert(group, None);
        } else {
            self.delete_data(group);
        }
    }

    /// Deletes the spare of a group, if this node has one.
    pub(super) fn delete_spare(&mut self, group: GroupId) {
        if self.late_forks.spares.remove(&group).is_some() {
            self.late_forks.pending.remove(&group);
            self.late_forks.copies.remove(&group);
            self.orphans.remove(&group);
            self.delete_data(group);
        }
    }
}

/// Makes a replica take a new data id when it is opened, so that it never counts as the member that it was.
fn clear_data_id(store: &mut Store, group: GroupId) -> Result<(), StorageError> {
    let mut opened = GroupStore::open(store, group)?;
    let state = HardState { data: DataId::ZERO, reverted_from: DataId::ZERO, ..opened.hard_state.unwrap_or_default() };
    opened.storage.change(store, &LogChange::HardState(state))?;
    store.require(Durability::Synced);
    Ok(())
}

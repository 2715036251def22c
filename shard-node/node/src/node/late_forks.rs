//! Repeats the forks of the splits that an old disk has missed.
//!
//! After a restore of all volumes, an ancestor can have the last copy of a child's keys. The node therefore makes a
//! *late fork* before that ancestor drops them. The fork has no data id, so it counts as an old disk of the child.
//! Healthy peers bring it up to date, and only a forced start makes it the child's state.
//!
//! A late fork of a child on other nodes is a *spare*. It stays until that child serves. Meanwhile the node announces
//! it to the child's replicas, which then refuse a forced start without keys.
//!
//! **Faults.** The hard state follows the durable fork, so a state without one is a complete fork from before a crash.
//! If the disk has no room for a fork, the ancestor keeps its keys until the child serves elsewhere.

use super::Node;
use super::damage::quorum_read;
use super::hosted::HostedReplica;
use crate::event::{Observation, Output};
use bytes::Bytes;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_cluster::map::ClusterMap;
use fulcrum_replication::HardState;
use fulcrum_replication::ordered::Body;
use fulcrum_storage::{
    Applied, Durability, ForkProgress, Generation, GroupStore, KeptRecords, LogBase, Reader, Space, group_range,
};
use fulcrum_types::{DataId, GroupId, Index, Mono, NodeId, Now, Participant};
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
    /// The forks without a hard state.
    pending: BTreeSet<GroupId>,
    /// The pending forks that wait to be made from that of a sibling. Each fork of the ancestor itself would copy its
    /// changes in memory, and it can have hundreds of descendants.
    copies: BTreeMap<GroupId, GroupId>,
    /// The children whose replicas have waited for a pending fork.
    postponed: BTreeSet<GroupId>,
    /// The spares on this node, with the time of the last probe.
    spares: BTreeMap<GroupId, Option<Mono>>,
    /// The last announcement of a spare on another node.
    announced: BTreeMap<GroupId, (NodeId, Mono)>,
}

impl LateForks {
    pub(super) fn contains(&self, child: GroupId) -> bool {
        self.pending.contains(&child) || self.spares.contains_key(&child)
    }

    /// Lets a replica open the data of a group. Returns false while a fork is pending.
    pub(super) fn release(&mut self, group: GroupId) -> bool {
        self.spares.remove(&group);
        !self.pending.contains(&group)
    }

    pub(super) fn note_announcement(&mut self, now: Mono, from: NodeId, child: GroupId) {
        self.announced.insert(child, (from, now));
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
            }
        }

        let mut first_forks = BTreeMap::new();
        for keyspace in map.keyspaces().values() {
            let is_new = |child: &&GroupId| previous.is_none_or(|previous| !previous.groups().contains_key(child));
            for &child in keyspace.scaling.parents.keys().filter(is_new) {
                let Some((ancestor, generation)) = self.source_of_late_fork(now, keyspace, child) else { continue };
                let first = *first_forks.entry(ancestor).or_insert(child);
                if first == child {
                    self.context.io.store.fork(ancestor, generation, child);
                } else {
                    self.late_forks.copies.insert(child, first);
                }
                self.late_forks.pending.insert(child);
                self.late_forks.postponed.insert(child);
            }
        }
        self.finish_late_forks();
    }

    /// Returns the nearest ancestor on this disk, if the child is missing and that state predates their split.
    fn source_of_late_fork(
        &mut self,
        now: Now,
        keyspace: &Arc<Keyspace>,
        child: GroupId,
    ) -> Option<(GroupId, Generation)> {
        let is_here = |group: GroupId| {
            let is_hosted = self.replicas.contains_key(&group) || self.stopped.contains_key(&group);
            is_hosted || (self.orphans.contains(&group) && self.has_records(Space::Meta, group))
        };
        let lineage = || keyspace.scaling.lineage(child);
        let is_source = |group| is_here(group) && !self.late_forks.contains(group);
        let nearest = lineage().zip(lineage().skip(1)).find(|(_, ancestor)| is_source(*ancestor));
        let (branch, ancestor) = nearest.filter(|_| !is_here(child))?;
        if self.has_records(Space::State, child) {
            self.complete_late_fork(child);
            return None;
        }

        // The ancestor must first replay its log.
        self.context.forks.add_late_source(ancestor);
        self.place(now, ancestor, keyspace.clone());
        let slots = keyspace.slots.set_of(child);
        let mut generation = None;
        self.with_replica(now, ancestor, |replica, node| {
            let has_keys = match replica {
                HostedReplica::Ordered(service) => service.prepare_late_fork(node, branch, &slots),
                HostedReplica::Leaderless(service) => service.prepare_late_fork(node, now, branch, &slots)?,
            };
            generation = has_keys.then(|| replica.storage().generation());
            Ok(())
        });
        Some((ancestor, generation?))
    }

    fn has_records(&self, space: Space, group: GroupId) -> bool {
        let range = group_range(group);
        self.context.io.store.range(space, &range.start, &range.end).next().is_some()
    }

    /// Completes the pending forks and releases their ancestors, once all are durable. Returns whether they were.
    fn finish_late_forks(&mut self) -> bool {
        let mut are_durable = true;
        for child in self.late_forks.pending.clone() {
            are_durable &= self.continue_late_fork(child);
        }
        if !are_durable {
            return false;
        }

        for child in std::mem::take(&mut self.late_forks.pending) {
            self.complete_late_fork(child);
        }
        self.context.forks.clear_late_sources();
        true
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
    fn complete_late_fork(&mut self, child: GroupId) {
        let store = &mut self.context.io.store;
        let Ok(Applied { position, time, .. }) = Applied::read(store, child, Generation(0)) else {
            return GroupStore::remove(store, child, KeptRecords::Certificates);
        };
        let mut hard_state = HardState::default();
        hard_state.configuration.epoch = position.epoch;
        hard_state.epoch = position.epoch;
        hard_state.epoch_starts = vec![(position.epoch, Index(1))];

        GroupStore::create(store, child, LogBase { position, time }, &hard_state);
        store.require(Durability::Synced);
        self.orphans.insert(child);
        self.late_forks.spares.insert(child, None);
    }

    /// Hosts the late forks that have become durable, and probes the groups of the spares.
    pub(super) fn tick_late_forks(&mut self, now: Now) {
        let Some(map) = self.context.map.clone() else { return };
        if !self.late_forks.postponed.is_empty() && self.finish_late_forks() {
            self.follow_placement(now, &map);
            let postponed = std::mem::take(&mut self.late_forks.postponed);
            for group in postponed.into_iter().filter(|child| self.replicas.contains_key(child)) {
                self.context.emit(Output::ReadConfiguration { group });
            }
        }

        self.late_forks.announced.retain(|_, (_, received)| now.mono.since(*received) <= ANNOUNCEMENT_FOR);
        for (child, probed) in self.late_forks.spares.clone() {
            match map.keyspace_of(child) {
                Some(keyspace) if probed.is_none_or(|probed| now.mono.since(probed) >= PROBE_EVERY) => {
                    self.probe_for_spare(now.mono, &map, keyspace, child);
                }
                None if map.is_removed(child) => self.delete_spare(child),
                _ => {}
            }
        }
    }

    fn probe_for_spare(&mut self, now: Mono, map: &ClusterMap, keyspace: &Keyspace, child: GroupId) {
        self.late_forks.spares.insert(child, Some(now));
        for &replica in map.replicas(child) {
            self.context.notify_peer(replica, child, Body::Split(Bytes::new()));
        }
        if let Some(operation) = quorum_read(keyspace, child) {
            let call = self.context.calls.open(child);
            let to = Participant::new(keyspace.id, child);
            self.context.emit(Output::Call { call, to, operation, deadline: PROBE_EVERY });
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

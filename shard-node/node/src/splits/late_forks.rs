//! Repeats the forks of the splits that an old disk has missed.
//!
//! After a restore of all volumes, an ancestor can have the last copy of a child's keys. The node therefore makes a
//! *late fork* before that ancestor drops them. The fork has no data id, so it counts as an old disk of the child.
//! Healthy peers bring it up to date, and only a forced start makes it the child's state.
//!
//! A complete late fork is a [spare](crate::replicas::Spares) until a replica opens it.
//!
//! **Faults.** The hard state follows the durable fork, so a state without one is a complete fork from before a crash.
//! Until then the ancestor is paused, because its peers could replace its log or drop its keys. If the disk has no room
//! for a fork, that lasts until the child serves elsewhere.

mod ordered;

pub(crate) use ordered::check_late_fork;

use crate::context::NodeContext;
use crate::event::Observation;
use crate::replicas::{HostedReplica, Replicas, Spares, StoredGroups};
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_cluster::map::ClusterMap;
use fulcrum_replication::HardState;
use fulcrum_storage::{
    Applied, Durability, ForkProgress, Generation, GroupStore, KeptRecords, Reader, Space, group_range,
};
use fulcrum_types::{DataId, Epoch, GroupId, Now};
use ordered::{create_late_fork, extend_late_fork};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The late forks that are not complete, by child.
#[derive(Default)]
pub(crate) struct LateForks {
    /// The forks without a hard state, with their ancestors.
    pending: BTreeMap<GroupId, GroupId>,
    /// The pending forks that wait to be made from that of a sibling. Each fork of the ancestor itself would copy its
    /// changes in memory, and it can have hundreds of descendants.
    copies: BTreeMap<GroupId, GroupId>,
    /// The children and ancestors whose replicas have waited for a pending fork.
    postponed: BTreeSet<GroupId>,
}

impl LateForks {
    pub(crate) fn is_pending(&self, child: GroupId) -> bool {
        self.pending.contains_key(&child)
    }

    pub(crate) fn cancel(&mut self, child: GroupId) {
        self.pending.remove(&child);
        self.copies.remove(&child);
    }

    /// Whether a group is the ancestor of a pending fork. It then receives no messages and no configurations.
    pub(crate) fn pauses(&self, group: GroupId) -> bool {
        self.pending.values().any(|ancestor| *ancestor == group)
    }

    /// Takes the postponed groups that no longer wait for a fork.
    fn take_resumed(&mut self) -> BTreeSet<GroupId> {
        let postponed = std::mem::take(&mut self.postponed).into_iter();
        let (waiting, resumed) = postponed.partition(|group| self.pending.contains_key(group) || self.pauses(*group));
        self.postponed = waiting;
        resumed
    }
}

/// Makes late forks. It borrows the state that they change.
pub(crate) struct LateForker<'a> {
    pub(crate) forks: &'a mut LateForks,
    pub(crate) spares: &'a mut Spares,
    pub(crate) stored: &'a mut StoredGroups,
    pub(crate) replicas: &'a mut Replicas,
    pub(crate) node: &'a mut NodeContext,
}

impl LateForker<'_> {
    /// Begins the late forks for the children that `map` adds to `previous`.
    pub(crate) fn begin(&mut self, now: Now, map: &ClusterMap, previous: Option<&ClusterMap>) {
        if previous.is_none() {
            self.find_spares(map);
        }
        self.spares.follow_map(map, self.node.settings.node);

        let mut first_forks = BTreeMap::new();
        for keyspace in map.keyspaces().values() {
            let is_new = |child: &&GroupId| previous.is_none_or(|previous| !previous.groups().contains_key(child));
            for &child in keyspace.scaling.parents.keys().filter(is_new) {
                let Some((ancestor, generation)) = self.prepare_source(now, keyspace, child) else { continue };
                if self.has_records(Space::Meta, child) {
                    GroupStore::remove(&mut self.node.io.store, child, KeptRecords::Certificates);
                }
                let first = *first_forks.entry(ancestor).or_insert(child);
                if first == child {
                    self.node.io.store.fork(ancestor, generation, child);
                } else {
                    self.forks.copies.insert(child, first);
                }
                self.forks.pending.insert(child, ancestor);
                self.forks.postponed.extend([child, ancestor]);
            }
        }
        self.complete_durable();
    }

    /// Continues the pending forks. Returns the children and ancestors that no longer wait.
    pub(crate) fn advance(&mut self) -> BTreeSet<GroupId> {
        if self.forks.postponed.is_empty() {
            debug_assert!(self.forks.pending.is_empty(), "a pending fork must postpone its replica");
            return BTreeSet::new();
        }
        self.complete_durable();
        self.forks.take_resumed()
    }

    /// Finds the spares on the disk. All other replicas count as returned, until [`Spares::follow_map`] has run.
    fn find_spares(&mut self, map: &ClusterMap) {
        debug_assert!(self.replicas.groups().next().is_none(), "no replica may start before the first map");
        for &group in self.stored.orphans() {
            let hard_state = GroupStore::hard_state(&self.node.io.store, group);
            if matches!(hard_state, Ok(Some(HardState { data: DataId::ZERO, .. }))) {
                self.spares.add(group);
            } else if map.keyspace_of(group).is_some_and(|keyspace| self.has_replica_data(keyspace, group)) {
                self.spares.add_returned(group);
            }
        }
    }

    /// Returns the nearest ancestor on this disk, if the child is missing and that ancestor still has its keys.
    fn prepare_source(&mut self, now: Now, keyspace: &Arc<Keyspace>, child: GroupId) -> Option<(GroupId, Generation)> {
        if self.has_replica_data(keyspace, child) {
            return None;
        }
        let lineage = || keyspace.scaling.lineage(child);
        let is_source = |group| {
            !self.forks.is_pending(group) && !self.spares.contains(group) && self.has_replica_data(keyspace, group)
        };
        let (branch, ancestor) = lineage().zip(lineage().skip(1)).find(|(_, ancestor)| is_source(*ancestor))?;

        // The ancestor must first replay its log.
        self.node.forks.add_late_source(ancestor);
        if self.replicas.may_start(ancestor) {
            self.stored.remove_orphan(ancestor);
            self.replicas.start(self.node, now, ancestor, keyspace.clone());
        } else {
            self.replicas.set_keyspace(self.node, now.mono, ancestor, keyspace.clone());
        }

        // A state without a hard state is a durable fork from before a crash.
        if self.has_records(Space::State, child) {
            self.complete(child, ancestor);
            return None;
        }

        let slots = keyspace.slots.set_of(child);
        let mut generation = None;
        self.replicas.with_replica(self.node, now, ancestor, |replica, node| {
            let has_keys = match replica {
                HostedReplica::Ordered(service) => ordered::prepare_source(service, node, &slots),
                HostedReplica::Leaderless(service) => service.prepare_late_fork(node, now, branch, &slots)?,
            };
            generation = has_keys.then(|| replica.storage().generation());
            Ok(())
        });
        Some((ancestor, generation?))
    }

    /// A split stores the hard state of a fork before its state, so the hard state of a child proves nothing alone.
    fn has_replica_data(&self, keyspace: &Keyspace, group: GroupId) -> bool {
        if self.replicas.contains(group) || self.node.forks.has_begun(group) {
            return true;
        }
        let is_child = keyspace.scaling.parents.contains_key(&group);
        self.stored.orphans().contains(&group)
            && self.has_records(Space::Meta, group)
            && (!is_child || self.has_records(Space::State, group))
    }

    fn has_records(&self, space: Space, group: GroupId) -> bool {
        let range = group_range(group);
        self.node.io.store.range(space, &range.start, &range.end).next().is_some()
    }

    /// Completes the forks of each ancestor and releases it, once all its forks are durable.
    fn complete_durable(&mut self) {
        let pending = self.forks.pending.clone();
        let unfinished = pending.iter().filter(|(child, _)| !self.continue_fork(**child));
        let paused: BTreeSet<GroupId> = unfinished.map(|(_, ancestor)| *ancestor).collect();

        for (child, ancestor) in pending.into_iter().filter(|(_, ancestor)| !paused.contains(ancestor)) {
            debug_assert!(!self.forks.copies.contains_key(&child), "the fork of {child} has not begun");
            self.forks.pending.remove(&child);
            self.complete(child, ancestor);
        }
        self.node.forks.set_late_sources(paused);
    }

    /// Returns whether a pending fork is durable. The node probes the group of a failed one, as for a spare.
    fn continue_fork(&mut self, child: GroupId) -> bool {
        let awaited = self.forks.copies.get(&child).copied().unwrap_or(child);
        match self.node.io.store.fork_progress(awaited) {
            ForkProgress::Durable if awaited == child => return true,
            ForkProgress::Durable => {
                self.forks.copies.remove(&child);
                self.node.io.store.fork(awaited, Generation(0), child);
            }
            ForkProgress::Failed if !self.spares.contains(child) => {
                self.spares.add(child);
                let reason = "no disk space for a late fork; if the group stays down, free space and restart".into();
                self.node.observe(Observation::SplitAbandoned { group: child, reason });
            }
            ForkProgress::Failed | ForkProgress::Pending => {}
        }
        false
    }

    /// Stores the hard state of a durable fork, which is then a spare. Removes a fork without a readable position.
    fn complete(&mut self, child: GroupId, ancestor: GroupId) {
        assert!(!self.replicas.is_running(child), "a late fork would overwrite the replica of {child}");
        debug_assert!(self.node.forks.is_late_source(ancestor), "{ancestor} must keep its log until now");
        let seal_epoch = self.seal_epoch(child, ancestor).unwrap_or_default();
        let store = &mut self.node.io.store;
        let Ok(applied) = Applied::read(store, child, Generation(0)) else {
            return GroupStore::remove(store, child, KeptRecords::Certificates);
        };
        let service = self.replicas.service(ancestor);
        let starts = service.map(|service| service.log().history().starts()).unwrap_or_default();
        create_late_fork(store, child, applied, starts, seal_epoch);

        if let Some(service) = service
            && let Err(fault) = extend_late_fork(service, self.node, child, applied.position, seal_epoch)
        {
            let reason = format!("its late fork can lack the last writes of {ancestor}: {fault}");
            self.node.observe(Observation::SplitAbandoned { group: child, reason });
        }
        self.node.io.store.require(Durability::Synced);
        self.stored.add_orphan(child);
        self.spares.add(child);
    }

    /// The epoch in which the log of `ancestor` has sealed the slots of `child`.
    fn seal_epoch(&self, child: GroupId, ancestor: GroupId) -> Option<Epoch> {
        let keyspace = self.node.map.as_ref()?.keyspace_of(child).filter(|found| !found.is_leaderless())?;
        let branch = keyspace.scaling.lineage(child).take_while(|group| *group != ancestor).last()?;
        let seal_epochs = &keyspace.scaling.seal_epochs;
        let sealed = seal_epochs.get(&branch);
        debug_assert!(sealed.is_some() && sealed <= seal_epochs.get(&child), "epochs must grow along a lineage");
        sealed.copied()
    }
}

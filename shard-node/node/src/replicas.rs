//! The replicas of a node. All other parts of the node reach a replica through [`Replicas`].
//!
//! A replica is *running* or *stopped*. A running one is active or [quiescent](quiescence). A stopped one keeps
//! its data, and receives no events. Both kinds can be [damaged](damage).
//!
//! This file finds replicas and passes work to them. [`busy`] selects those that an iteration visits.
//! [`lifecycle`] starts and stops them, and handles their faults.
//! [`stored`] and [`spares`] track the data on the disk that has no replica.

mod busy;
mod clocks;
mod damage;
mod heartbeats;
mod hosted;
pub(crate) mod inheritance;
mod lifecycle;
mod quiescence;
mod restart;
mod spares;
mod stored;

pub(crate) use damage::{ANSWER_WITHIN, Damage, Stage};
pub(crate) use heartbeats::NodeHeartbeats;
pub(crate) use hosted::HostedReplica;
pub use restart::Cores;
pub(crate) use restart::{DiskDoubts, Opener};
pub(crate) use spares::Spares;
pub(crate) use stored::StoredGroups;

use crate::context::NodeContext;
use crate::kv::KeyValueService;
use crate::leaderless::LeaderlessService;
use crate::log::{LogLoad, ReplicaFault};
use busy::BusyReplicas;
use fulcrum_replication::{Contact, Input};
use fulcrum_types::{GroupId, Now};
use quiescence::Quiescence;
use std::collections::BTreeMap;

/// Memory of a replica without its log and its cache.
const REPLICA_BYTES: usize = 20 * 1024;

/// The running and the stopped replicas of a node.
pub(crate) struct Replicas {
    running: BTreeMap<GroupId, HostedReplica>,
    /// Has exactly the running replicas.
    quiescence: Quiescence,
    busy: BusyReplicas,
    /// Replicas that must not continue, with the reason.
    stopped: BTreeMap<GroupId, String>,
    /// Replicas with an unreadable table.
    damaged: BTreeMap<GroupId, Damage>,
    fatal: Option<String>,
    /// The node is about to stop.
    is_leaving: bool,
    opener: Opener,
}

/// Lookups. None of them resumes a quiescent replica.
impl Replicas {
    pub(crate) fn new(opener: Opener) -> Self {
        Self {
            running: BTreeMap::new(),
            quiescence: Quiescence::default(),
            busy: BusyReplicas::default(),
            stopped: BTreeMap::new(),
            damaged: BTreeMap::new(),
            fatal: None,
            is_leaving: false,
            opener,
        }
    }

    pub(crate) fn running(&self) -> &BTreeMap<GroupId, HostedReplica> {
        &self.running
    }

    /// A copy of the ids, for loops in which a replica can stop.
    pub(crate) fn running_groups(&self) -> Vec<GroupId> {
        self.running.keys().copied().collect()
    }

    pub(crate) fn is_running(&self, group: GroupId) -> bool {
        self.running.contains_key(&group)
    }

    pub(crate) fn stopped(&self) -> &BTreeMap<GroupId, String> {
        &self.stopped
    }

    /// The groups of the running replicas, and then those of the stopped ones.
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.running.keys().chain(self.stopped.keys()).copied()
    }

    /// Whether a group has a running or a stopped replica.
    pub(crate) fn contains(&self, group: GroupId) -> bool {
        self.is_running(group) || self.stopped.contains_key(&group)
    }

    pub(crate) fn get(&self, group: GroupId) -> Option<&HostedReplica> {
        self.running.get(&group)
    }

    /// The replica becomes [busy], so that the end of the iteration completes the caller's work.
    pub(crate) fn get_mut(&mut self, group: GroupId) -> Option<&mut HostedReplica> {
        let replica = self.running.get_mut(&group)?;
        self.busy.insert(group);
        Some(replica)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&GroupId, &mut HostedReplica)> {
        self.running.iter_mut()
    }

    /// The running replica of a group with a log.
    pub(crate) fn service(&self, group: GroupId) -> Option<&KeyValueService> {
        self.get(group)?.ordered()
    }

    /// Use it only for work that a quiescent replica can do too. The replica does not become busy.
    pub(crate) fn service_mut(&mut self, group: GroupId) -> Option<&mut KeyValueService> {
        self.running.get_mut(&group)?.ordered_mut()
    }

    pub(crate) fn services(&self) -> impl Iterator<Item = &KeyValueService> {
        self.running.values().filter_map(HostedReplica::ordered)
    }

    pub(crate) fn services_mut(&mut self) -> impl Iterator<Item = &mut KeyValueService> {
        self.running.values_mut().filter_map(HostedReplica::ordered_mut)
    }

    pub(crate) fn leaderless(&self, group: GroupId) -> Option<&LeaderlessService> {
        self.get(group)?.leaderless()
    }

    pub(crate) fn damaged(&self) -> &BTreeMap<GroupId, Damage> {
        &self.damaged
    }

    pub(crate) fn damage_mut(&mut self, group: GroupId) -> Option<&mut Damage> {
        self.damaged.get_mut(&group)
    }

    pub(crate) fn is_isolated(&self, group: GroupId) -> bool {
        self.damaged.get(&group).is_some_and(Damage::is_isolated)
    }

    /// Why the node must stop, if it must. No replica runs then.
    pub(crate) fn fatal(&self) -> Option<&str> {
        self.fatal.as_deref()
    }

    pub(crate) fn quiescence(&self) -> &Quiescence {
        &self.quiescence
    }

    /// Returns whether any replica was active since the last call.
    pub(crate) fn take_activity(&mut self) -> bool {
        self.quiescence.take_activity()
    }

    pub(crate) fn opener_mut(&mut self) -> &mut Opener {
        &mut self.opener
    }
}

/// Work for the running replicas.
impl Replicas {
    /// Calls `work` for all active replicas in order, then handles their faults.
    pub(crate) fn for_each_active(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        work: impl FnMut(&mut HostedReplica, &mut NodeContext) -> Result<(), ReplicaFault>,
    ) {
        self.mark_active_busy();
        self.for_each_busy(node, now, work);
    }

    /// Calls `work` for one replica, which then stays active for some time.
    pub(crate) fn with_active(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: GroupId,
        work: impl FnOnce(&mut HostedReplica, &mut NodeContext) -> Result<(), ReplicaFault>,
    ) {
        self.keep_active(node, now, id);
        self.with_replica(node, now, id, work);
    }

    /// Calls `work` for one replica and handles its fault. Does not resume a quiescent replica.
    pub(crate) fn with_replica(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: GroupId,
        work: impl FnOnce(&mut HostedReplica, &mut NodeContext) -> Result<(), ReplicaFault>,
    ) {
        let Some(replica) = self.get_mut(id) else { return };
        if let Err(fault) = work(replica, node) {
            self.on_fault(node, now, id, fault);
        }
    }

    /// Like [`Self::with_active`], for a replica with a log.
    pub(crate) fn with_service(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        group: GroupId,
        work: impl FnOnce(&mut KeyValueService, &mut NodeContext) -> Result<(), ReplicaFault>,
    ) {
        self.with_active(node, now, group, |replica, node| match replica {
            HostedReplica::Ordered(service) => work(service, node),
            HostedReplica::Leaderless(_) => Ok(()),
        });
    }

    /// Passes an input from the metadata store or from an operator to a replica.
    pub(crate) fn control(&mut self, node: &mut NodeContext, now: Now, group: GroupId, input: Input) {
        self.with_active(node, now, group, |replica, node| replica.control(node, now, input));
    }

    /// Makes a quiescent replica active. Call this before the replica gets any other input.
    pub(crate) fn resume(&mut self, node: &mut NodeContext, now: Now, group: GroupId) {
        if let Some(contacts) = self.quiescence.activate(group) {
            debug_assert!(self.service(group).is_some(), "only a running replica with a log can be quiescent");
            self.pass_contacts(node, now, group, contacts);
        }
    }

    /// Resumes a replica, and keeps it active for `quiesce_after`.
    pub(crate) fn keep_active(&mut self, node: &mut NodeContext, now: Now, group: GroupId) {
        self.resume(node, now, group);
        self.quiescence.note_event(now.mono, group);
        self.busy.insert(group);
    }

    /// Gives a replica the heartbeats that the node has received on its behalf.
    pub(crate) fn pass_contacts(&mut self, node: &mut NodeContext, now: Now, group: GroupId, contacts: Vec<Contact>) {
        let input = Input::Resume { contacts };
        self.with_replica(node, now, group, |replica, node| replica.control(node, now, input));
    }

    /// Gives each of this many replicas the same share of the node's memory.
    pub(crate) fn share_memory(&mut self, node: &mut NodeContext, replicas: usize) {
        node.cache_share = (node.settings.cache_bytes / replicas.max(1)).saturating_sub(REPLICA_BYTES);
        node.io.replicas = replicas;
        for replica in self.running.values_mut() {
            replica.resize_cache(node.cache_share);
        }
    }

    /// Measures the logs and counts all transfers. A quiescent log holds no more than its share, and has no transfer.
    pub(crate) fn measure_logs(&self, node: &mut NodeContext) {
        let mut load = LogLoad::default();
        for group in self.quiescence.active_groups() {
            if let Some(service) = self.service(group) {
                service.log().add_to(&mut load);
            } else if self.leaderless(group).is_some_and(|service| service.transfer_growth().is_some()) {
                load.transfers += 1;
            }
        }
        node.io.logs = load;
    }
}

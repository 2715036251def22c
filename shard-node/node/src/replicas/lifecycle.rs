//! Starts and stops replicas, and handles their faults.
//!
//! A new replica is opened from the disk (`restart`), replays its log, and then runs. If its data is damaged, the node
//! *rebuilds* it: an empty replica takes its place and catches up from the peers.

use super::damage::Damage;
use super::hosted::HostedReplica;
use super::{Replicas, inheritance};
use crate::context::NodeContext;
use crate::event::{Observation, Output};
use crate::log::{ReplicaFault, StateHealth};
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::Input;
use fulcrum_types::{GroupId, Mono, Now, RequestError};
use std::sync::Arc;

/// The clean stop of the node.
impl Replicas {
    /// Tells all replicas to pass their duties to their peers, including the replicas that start later.
    pub(crate) fn begin_leaving(&mut self, node: &mut NodeContext, now: Now) {
        self.is_leaving = true;
        for group in self.running_groups() {
            self.control(node, now, group, Input::Leave);
        }
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// Repeats the hand-overs. A replica can become a ready primary, or find a successor, after it was told to leave.
    pub(crate) fn continue_leaving(&mut self, node: &mut NodeContext, now: Now) {
        if !self.is_leaving {
            return;
        }
        for group in self.running_groups() {
            if self.service(group).is_some_and(|service| service.log().is_primary()) {
                self.control(node, now, group, Input::HandOver { to: None });
            }
        }
    }
}

/// Starts and stops.
impl Replicas {
    /// Whether the group has no replica yet, and the node still works.
    pub(crate) fn may_start(&self, id: GroupId) -> bool {
        self.fatal.is_none() && !self.contains(id)
    }

    /// Starts a replica on the data that the disk has of its group.
    pub(crate) fn start(&mut self, node: &mut NodeContext, now: Now, id: GroupId, keyspace: Arc<Keyspace>) {
        assert!(!self.contains(id), "two replicas of {id} would share their data");
        let opened = self.opener.open(node, now, id, keyspace);
        node.observe(Observation::ReplicaAdded { group: id });
        self.run(node, now, id, opened);
    }

    /// Passes changed options and slots to the replica, if it runs.
    pub(crate) fn set_keyspace(&mut self, node: &mut NodeContext, now: Mono, id: GroupId, keyspace: Arc<Keyspace>) {
        let Some(replica) = self.get_mut(id) else { return };
        replica.set_keyspace(keyspace);
        if let Some(service) = replica.ordered_mut() {
            service.change_history().apply_retention(node, now);
        }
    }

    /// Forgets a running or stopped replica, and fails its requests. Its data stays.
    pub(crate) fn remove(&mut self, node: &mut NodeContext, id: GroupId, reason: &str) {
        self.stop(node, id, reason);
        self.stopped.remove(&id);
    }

    /// Stops the leaderless replicas and opens them from the disk. They choose their data ids only when they are
    /// opened.
    pub(crate) fn reopen_leaderless(&mut self, node: &mut NodeContext, now: Now) {
        let leaderless: Vec<_> = self.running.keys().copied().filter(|id| self.leaderless(*id).is_some()).collect();
        for id in leaderless {
            // The store already has the records of this iteration, but not the clock and the totals that describe them.
            self.with_active(node, now, id, |replica, node| match replica {
                HostedReplica::Leaderless(service) => service.flush(node, now),
                HostedReplica::Ordered(_) => Ok(()),
            });
            if let Some(keyspace) = self.stop(node, id, "the node has started on an older copy of its disk") {
                self.start(node, now, id, keyspace);
            }
        }
    }

    /// Replaces a leaderless replica by an empty one, if it has obsolete data and its peers have all its writes.
    pub(crate) fn clear_leaderless(&mut self, node: &mut NodeContext, now: Now, id: GroupId) {
        let reason = "the disk is full, and the group has deleted data that this replica still has";
        let Some(service) = self.leaderless(id) else { return };
        if service.obsolete_bytes(node) == 0 {
            return;
        }
        let Some(hard_state) = service.storage.last_hard_state().cloned() else { return };
        let cleared = service.cleared_state();
        let Some(keyspace) = self.stop(node, id, reason) else { return };

        node.observe(Observation::DataDiscarded { group: id });
        let opened = self.opener.clear_leaderless(node, now, id, keyspace, hard_state, cleared);
        self.run(node, now, id, opened);
    }

    /// Gives a new data id to each cleared replica whose writes its peers have lost. It then counts as a lost member.
    pub(crate) fn give_up_cleared_writes(&mut self, node: &mut NodeContext, now: Now) {
        let reason = "the replica removed its data from a full disk, and the other members have lost their copies";
        for group in self.running_groups() {
            if self.leaderless(group).is_some_and(|service| service.has_lost_cleared_writes())
                && let Some(keyspace) = self.stop(node, group, reason)
            {
                node.observe(Observation::NewData { group, reason });
                let opened = self.opener.open_with_new_data_id(node, now, group, keyspace);
                self.run(node, now, group, opened);
            }
        }
    }

    /// Replaces a damaged replica by an empty one.
    pub(crate) fn rebuild_damaged(&mut self, node: &mut NodeContext, now: Now, id: GroupId, keyspace: Arc<Keyspace>) {
        let Some(damage) = self.damaged.remove(&id) else {
            debug_assert!(false, "{id} is not damaged");
            return;
        };
        assert!(damage.is_isolated(), "{id} must work without this replica before its data is deleted");
        self.remove(node, id, damage.reason());
        self.rebuild(node, now, id, keyspace, damage.reason().to_owned());
    }

    fn rebuild(&mut self, node: &mut NodeContext, now: Now, id: GroupId, keyspace: Arc<Keyspace>, reason: String) {
        assert!(!self.contains(id), "the replica of {id} still uses its data");
        let opened = self.opener.rebuild(node, now, id, keyspace, reason);
        self.run(node, now, id, opened);
    }

    /// Lets an opened replica receive events. A replica that cannot start stays stopped, and keeps its data.
    fn run(&mut self, node: &mut NodeContext, now: Now, id: GroupId, opened: Result<HostedReplica, ReplicaFault>) {
        debug_assert!(self.fatal.is_none(), "no replica may start after a storage fault");
        let replica = match opened.and_then(|replica| replay_log(node, now, replica)) {
            Ok(replica) => replica,
            Err(fault) => return self.on_fault(node, now, id, fault),
        };

        self.running.insert(id, replica);
        self.quiescence.add(id, now.mono);
        self.busy.insert(id);
        inheritance::inherit_watches(node, self, now.mono, id);
        if let Some(StateHealth::Halted(reason)) = self.state_health(id) {
            self.note_damage(node, now, id, reason.clone());
        }
        if self.is_leaving {
            self.control(node, now, id, Input::Leave);
        }
    }

    /// Stops a replica and fails its requests. Returns the replica's keyspace.
    fn stop(&mut self, node: &mut NodeContext, id: GroupId, reason: &str) -> Option<Arc<Keyspace>> {
        let mut replica = self.running.remove(&id)?;
        debug_assert!(!self.stopped.contains_key(&id), "{id} was both running and stopped");
        self.quiescence.remove(id);
        replica.give_up(node, &RequestError::Stopped { reason: reason.to_owned() });
        Some(replica.keyspace().clone())
    }
}

/// Faults.
impl Replicas {
    /// Stops or rebuilds a replica that cannot continue.
    pub(crate) fn on_fault(&mut self, node: &mut NodeContext, now: Now, id: GroupId, fault: ReplicaFault) {
        // The faults range from the whole node to one snapshot.
        match fault {
            ReplicaFault::Node(reason) => self.stop_node(node, reason),
            ReplicaFault::Stopped(reason) => {
                node.observe(Observation::Damaged { group: id, reason: reason.clone() });
                self.keep_stopped(node, id, reason);
            }
            ReplicaFault::Unreadable(reason) => self.halt(node, now, id, reason),
            ReplicaFault::Damaged(reason) => {
                self.keep_stopped(node, id, reason.clone());
                self.note_damage(node, now, id, reason);
            }
            ReplicaFault::BadSnapshot(reason) => {
                let Some(keyspace) = self.stop(node, id, &reason) else {
                    return;
                };
                self.rebuild(node, now, id, keyspace, reason);
            }
        }
    }

    /// Stops a replica, and keeps its data.
    fn keep_stopped(&mut self, node: &mut NodeContext, id: GroupId, reason: String) {
        self.stop(node, id, &reason);
        self.stopped.insert(id, reason);
    }

    /// Stops serving after a storage fault: fails all pending requests and acknowledges nothing more.
    pub(crate) fn stop_node(&mut self, node: &mut NodeContext, reason: String) {
        if self.fatal.is_some() {
            return;
        }
        for id in self.running_groups() {
            self.stop(node, id, &reason);
        }
        self.fatal = Some(reason.clone());
        node.emit(Output::Fatal { reason });
    }

    /// Records that a replica has an unreadable table.
    pub(crate) fn note_damage(&mut self, node: &mut NodeContext, now: Now, group: GroupId, reason: String) {
        if self.state_health(group) == Some(&StateHealth::Intact) {
            self.with_service(node, now, group, |service, node| service.set_damaged(node, now, false));
        }
        if self.damaged.contains_key(&group) {
            return;
        }

        node.observe(Observation::Damaged { group, reason: reason.clone() });
        self.damaged.insert(group, Damage::new(now.mono, reason));
    }

    /// Forgets the damage of replicas that were repaired or removed.
    pub(crate) fn forget_ended_damage(&mut self) {
        self.damaged.retain(|group, _| match self.running.get(group) {
            Some(HostedReplica::Ordered(service)) => *service.log().state_health() != StateHealth::Intact,
            Some(HostedReplica::Leaderless(_)) => true,
            None => self.stopped.contains_key(group),
        });
    }

    /// Halts a replica that needs an unreadable record. Only the log of an ordered replica can continue.
    fn halt(&mut self, node: &mut NodeContext, now: Now, group: GroupId, reason: String) {
        if self.service(group).is_some() {
            self.with_service(node, now, group, |service, node| service.halt(node, now, reason.clone()));
        } else {
            self.keep_stopped(node, group, reason.clone());
        }
        self.note_damage(node, now, group, reason);
    }

    /// `None` unless a running replica has a log.
    fn state_health(&self, group: GroupId) -> Option<&StateHealth> {
        Some(self.service(group)?.log().state_health())
    }
}

/// Replays the log of an opened replica. If its state is unreadable, the replica halts instead of failing.
fn replay_log(node: &mut NodeContext, now: Now, mut replica: HostedReplica) -> Result<HostedReplica, ReplicaFault> {
    if let HostedReplica::Ordered(service) = &mut replica {
        match service.start(node, now) {
            Err(ReplicaFault::Unreadable(reason)) => service.halt(node, now, reason)?,
            started => started?,
        }
    }
    Ok(replica)
}

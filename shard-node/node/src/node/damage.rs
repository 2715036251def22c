//! Rebuilds a replica that has an unreadable table, once its group can spare it.
//!
//! **Guarantees.** The replica keeps its data, and serves its intact keys, until a peer has read a whole copy, and the
//! group has proved that it works without the replica. Damaged replicas therefore cannot all give up their data.
//!
//! **Protocol.**
//! 1. The replica tells its peers about the damage. A primary hands its role to a peer that has reported none.
//!    Each peer [verifies](super::verification) its data.
//! 2. The replica waits until a peer is intact, and all other members are in sync. Then the node *isolates* it: it
//!    passes no message and no request. To the group, this is a network partition.
//! 3. When its lease and its promises not to campaign have ended, the node asks the group for a read that needs a
//!    quorum.
//! 4. If the group answers, the node rebuilds the replica. Otherwise it ends the isolation, and tries again later.

mod state;

pub(super) use state::{Damage, REPORT_LIFETIME};

use super::Node;
use crate::event::{CallId, Observation, Output};
use crate::group_status::GroupStatus;
use bytes::Bytes;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Input, Message};
use fulcrum_storage::{StorageError, is_node_record};
use fulcrum_types::{
    Answered, GroupId, IdempotencyKey, Level, Mono, NodeId, Now, Operation, Participant, Query, ReadRequest,
    RequestError, Role,
};
use state::{ANSWER_WITHIN, Stage};
use std::sync::Arc;

/// The node tries this many keys to find one that a leaderless group serves.
const KEYS_TRIED: u32 = 16_384;

impl Node {
    /// Records that a replica has an unreadable table.
    pub(super) fn note_damage(&mut self, now: Mono, group: GroupId, reason: String) {
        if self.damaged.contains_key(&group) {
            return;
        }

        self.context.observe(Observation::Damaged { group, reason: reason.clone() });
        self.damaged.insert(group, Damage::new(now, reason));
    }

    pub(super) fn note_damaged_peer(&mut self, now: Mono, group: GroupId, peer: NodeId) {
        if let Some(damage) = self.damaged.get_mut(&group) {
            return damage.note_damaged_peer(now, peer);
        }

        self.verifications.request(now, group);
        if self.verifications.is_intact(group) && self.replicas.contains_key(&group) {
            self.context.notify_peer(peer, group, Body::Intact);
        }
    }

    pub(super) fn note_intact_peer(&mut self, now: Mono, group: GroupId) {
        if let Some(damage) = self.damaged.get_mut(&group) {
            damage.note_intact_peer(now);
        }
    }

    fn has_intact_peer(&self, now: Mono, group: GroupId) -> bool {
        self.damaged.get(&group).is_some_and(|damage| damage.has_intact_peer(now))
    }

    fn announce_damage(&mut self, now: Mono) {
        let own = self.context.settings.node;
        for (&group, damage) in self.damaged.iter_mut().filter(|(_, damage)| damage.is_announcement_due(now)) {
            damage.begin_announcement(now);

            let Some(map) = self.context.map.clone() else { continue };
            for &to in map.replicas(group).iter().filter(|peer| **peer != own) {
                self.context.notify_peer(to, group, Body::Damaged);
            }
        }
    }

    fn tick_verifications(&mut self, now: Mono) {
        self.verifications.remove_obsolete(now, |group| self.damaged.contains_key(&group));
        if let Err((group, error)) = self.verifications.step(&self.context.io.store) {
            self.note_damage(now, group, error.to_string());
        }
    }

    pub(super) fn is_isolated(&self, group: GroupId) -> bool {
        self.damaged.get(&group).is_some_and(Damage::is_isolated)
    }

    /// Removes the outputs through which an isolated replica could affect its group.
    pub(super) fn enforce_isolation(&mut self) {
        if self.damaged.is_empty() {
            return;
        }

        self.context.withdraw_outputs(|output| match output {
            Output::Send { message: Message { body: Body::Damaged, .. }, .. } => false,
            Output::Send { group, .. } | Output::CompareAndSwap { group, .. } => {
                self.damaged.get(group).is_some_and(Damage::is_isolated)
            }
            _ => false,
        });
    }

    /// Collects the damage that the store has found, and takes the steps that are due.
    pub(super) fn tick_damage(&mut self, now: Now) {
        for error in self.context.io.store.take_damage() {
            let StorageError::Unreadable { group, .. } = error else { continue };
            if is_node_record(group) {
                self.disk_version.repair(&mut self.context.io.store);
            } else {
                self.note_damage(now.mono, group, error.to_string());
            }
        }

        self.damaged.retain(|group, _| self.replicas.contains_key(group) || self.stopped.contains_key(group));
        self.announce_damage(now.mono);
        self.tick_verifications(now.mono);

        let due: Vec<_> =
            self.damaged.iter().filter_map(|(group, damage)| Some((*group, damage.due_stage(now.mono)?))).collect();
        for (group, stage) in due {
            let Some(keyspace) = self.keyspace_of(group) else { continue };
            match stage {
                Stage::Serving => self.try_to_isolate(now, group, &keyspace),
                Stage::Isolated => self.probe_quorum(now.mono, group, &keyspace),
                Stage::Probing(_) => self.retry_later(now.mono, group),
            }
        }
    }

    fn keyspace_of(&self, group: GroupId) -> Option<Arc<Keyspace>> {
        self.context.map.as_ref()?.keyspace_of(group).cloned()
    }

    /// Isolates the replica if its group will probably work without it. A primary first hands its role over.
    fn try_to_isolate(&mut self, now: Now, group: GroupId, keyspace: &Keyspace) {
        let Some(damage) = self.damaged.get(&group) else { return };
        let own = self.context.settings.node;

        let is_dispensable = match self.replicas.get(&group).map(|replica| replica.status(now)) {
            // The replica has stopped, so it cannot tell which writes its peers have.
            None => !keyspace.is_leaderless() || quorums_overlap(keyspace),
            Some(status) if status.core.role == Role::Primary => {
                if let Some(to) = successor(own, &status, damage) {
                    self.control(now, group, Input::HandOver { to: Some(to) });
                }
                false
            }
            Some(status) => {
                damage.is_turn_of(own)
                    && has_enough_peers(own, &status, keyspace)
                    && has_no_sole_writes(&status, keyspace)
            }
        };

        if is_dispensable && self.has_intact_peer(now.mono, group) {
            let timing = keyspace.options.timing;
            self.keep_active(now, group);
            self.update_damage(group, |damage| damage.isolate(now.mono + timing.grace + timing.lease));
        } else {
            self.update_damage(group, |damage| damage.keep_serving(now.mono));
        }
    }

    /// Asks the group of an isolated replica for a read that needs a quorum.
    fn probe_quorum(&mut self, now: Mono, group: GroupId, keyspace: &Keyspace) {
        let Some(operation) = quorum_read(keyspace, group) else { return self.retry_later(now, group) };

        let call = self.context.calls.open(group);
        let to = Participant::new(keyspace.id, group);
        self.context.emit(Output::Call { call, to, operation, deadline: ANSWER_WITHIN });
        self.update_damage(group, |damage| damage.await_probe(now, call));
    }

    pub(super) fn is_quorum_probe(&self, group: GroupId, call: CallId) -> bool {
        self.damaged.get(&group).is_some_and(|damage| damage.awaits(call))
    }

    /// Rebuilds the replica if its group has answered without it.
    pub(super) fn on_quorum_probe(&mut self, now: Now, group: GroupId, result: &Result<Answered, RequestError>) {
        let Some(keyspace) = self.keyspace_of(group) else { return self.retry_later(now.mono, group) };
        // In a group with a log, any answer proves a quorum, because the primary needs a lease for it.
        let needed = if keyspace.is_leaderless() { keyspace.options.read_quorum as usize } else { 0 };
        let has_quorum = result.as_ref().is_ok_and(|answered| answered.receipt.acknowledged_by.len() >= needed);
        if !has_quorum || !self.has_intact_peer(now.mono, group) {
            return self.retry_later(now.mono, group);
        }

        let Some(damage) = self.damaged.remove(&group) else { return };
        self.stop_replica(group, damage.reason());
        self.stopped.remove(&group);
        self.rebuild(now, group, keyspace, damage.reason().to_owned());
    }

    /// Ends the isolation.
    fn retry_later(&mut self, now: Mono, group: GroupId) {
        let random = (self.entropy)();
        self.update_damage(group, |damage| damage.retry_later(now, random));
    }

    fn update_damage(&mut self, group: GroupId, update: impl FnOnce(&mut Damage)) {
        if let Some(damage) = self.damaged.get_mut(&group) {
            update(damage);
        }
    }
}

/// Returns an in-sync peer that has reported no damage.
fn successor(own: NodeId, status: &GroupStatus, damage: &Damage) -> Option<NodeId> {
    let configuration = &status.core.configuration;
    let mut peers = configuration.replicas.iter().copied().filter(|node| *node != own);
    peers.find(|peer| configuration.is_in_sync(*peer) && !damage.is_peer_damaged(*peer))
}

/// Whether all other replicas are in sync, and can serve the group alone.
fn has_enough_peers(own: NodeId, status: &GroupStatus, keyspace: &Keyspace) -> bool {
    let configuration = &status.core.configuration;
    let needs_majority = keyspace.is_leaderless() || status.mode.is_voting();
    let needed = if needs_majority { configuration.replicas.len() / 2 + 1 } else { 1 };

    let mut peers = configuration.replicas.iter().filter(|node| **node != own);
    peers.clone().count() >= needed
        && peers.all(|peer| configuration.is_in_sync(*peer))
        && status.missing_voters.is_empty()
}

/// Whether a read quorum of the other replicas has all acknowledged writes. If the quorums of a leaderless keyspace do
/// not overlap, the peers must have confirmed all writes of this replica.
fn has_no_sole_writes(status: &GroupStatus, keyspace: &Keyspace) -> bool {
    let mut peers = status.leaderless.iter().flat_map(|status| &status.peers);
    peers.all(|peer| peer.reachable && (quorums_overlap(keyspace) || peer.backlog == 0))
}

fn quorums_overlap(keyspace: &Keyspace) -> bool {
    keyspace.options.read_quorum + keyspace.options.write_quorum > keyspace.options.replication_factor
}

/// Returns a request that only a primary with a lease answers, or a read quorum of a leaderless group.
fn quorum_read(keyspace: &Keyspace, group: GroupId) -> Option<Operation> {
    let slots = keyspace.served_slots(group);
    let mut keys = (0..KEYS_TRIED).map(|number| Bytes::from(number.to_string()));
    let key = keys.find(|key| slots.contains(keyspace.slot_of(key)))?;
    if !keyspace.is_leaderless() {
        // Only the primary answers a query for the outcome of a write. Any answer suffices, so the key is arbitrary.
        return Some(Operation::Outcome { key: IdempotencyKey::default(), slot: keyspace.slot_of(&key) });
    }
    Some(Operation::Read(ReadRequest::new(Level::Session, Query::Get { keys: vec![key], coalesced: false })))
}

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
//! 3. When all promises of the replica have ended, the node asks the group for a read that needs a quorum.
//! 4. If the group answers, the node rebuilds the replica. Otherwise it ends the isolation, and tries again later.

use super::Node;
use crate::event::{CallId, Observation, Output};
use crate::group_status::GroupStatus;
use bytes::Bytes;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Header, Input, Message};
use fulcrum_storage::{StorageError, is_node_record};
use fulcrum_types::{
    Answered, GroupId, IdempotencyKey, Level, Mono, NodeId, Now, Operation, Participant, Query, ReadRequest, Receipt,
    RequestError, Role,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Interval at which the node checks whether it can isolate a damaged replica.
pub(super) const CHECK_EVERY: Duration = Duration::from_secs(2);
/// Interval at which a damaged replica tells its peers. They count it as damaged for [`CHECK_EVERY`].
const ANNOUNCE_EVERY: Duration = Duration::from_millis(500);
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// The pause after a failed attempt is random, between this time and twice as long.
const RETRY_AFTER: Duration = Duration::from_secs(15);
/// The node tries this many keys to find one that a leaderless group serves.
const KEYS_TRIED: u32 = 16_384;

/// A replica with an unreadable table.
pub(super) struct Damage {
    /// Names the file.
    pub(super) reason: String,
    stage: Stage,
    /// When the stage has its next step.
    due: Mono,
    next_announcement: Mono,
    /// The peers that are damaged too, each with the time at which its report expires.
    peers: BTreeMap<NodeId, Mono>,
    /// When the latest report of an intact peer expires.
    intact_until: Mono,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Serving,
    Isolated,
    Asked(CallId),
}

impl Node {
    /// Records that a replica has an unreadable table.
    pub(super) fn note_damage(&mut self, now: Mono, group: GroupId, reason: String) {
        if !self.damaged.contains_key(&group) {
            self.context.observe(Observation::Damaged { group, reason: reason.clone() });
            let (stage, due, peers) = (Stage::Serving, now + CHECK_EVERY, BTreeMap::new());
            self.damaged.insert(group, Damage { reason, stage, due, next_announcement: now, peers, intact_until: now });
        }
    }

    pub(super) fn note_damaged_peer(&mut self, now: Mono, group: GroupId, peer: NodeId) {
        match self.damaged.get_mut(&group) {
            Some(damage) => drop(damage.peers.insert(peer, now + CHECK_EVERY)),
            None => self.verify_for(now, group, peer),
        }
    }

    pub(super) fn note_intact_peer(&mut self, now: Mono, group: GroupId) {
        self.damaged.entry(group).and_modify(|damage| damage.intact_until = now + CHECK_EVERY);
    }

    fn has_intact_peer(&self, now: Mono, group: GroupId) -> bool {
        self.damaged.get(&group).is_some_and(|damage| now < damage.intact_until)
    }

    fn announce_damage(&mut self, now: Mono) {
        let me = self.context.settings.node;
        for (&group, damage) in self.damaged.iter_mut().filter(|(_, damage)| damage.next_announcement <= now) {
            damage.next_announcement = now + ANNOUNCE_EVERY;
            damage.peers.retain(|_, until| *until > now);
            let message = Message { header: Header::default(), body: Body::Damaged };
            let peers = self.context.map.iter().flat_map(|map| map.replicas(group)).filter(|peer| **peer != me);
            self.context.io.out.extend(peers.map(|&to| Output::Send { to, group, message: message.clone() }));
        }
    }

    pub(super) fn is_isolated(&self, group: GroupId) -> bool {
        self.damaged.get(&group).is_some_and(|damage| damage.stage != Stage::Serving)
    }

    /// Removes the outputs through which an isolated replica could affect its group.
    pub(super) fn enforce_isolation(&mut self) {
        if self.damaged.is_empty() {
            return;
        }
        let mut outputs = std::mem::take(&mut self.context.io.out);
        outputs.retain(|output| match output {
            Output::Send { message: Message { body: Body::Damaged, .. }, .. } => true,
            Output::Send { group, .. } | Output::CompareAndSwap { group, .. } => !self.is_isolated(*group),
            _ => true,
        });
        self.context.io.out = outputs;
    }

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
        let due = self.damaged.iter().filter(|(_, damage)| damage.due <= now.mono);
        for (group, stage) in due.map(|(group, damage)| (*group, damage.stage)).collect::<Vec<_>>() {
            let Some(keyspace) = self.context.map.as_ref().and_then(|map| map.keyspace_of(group)).cloned() else {
                continue;
            };
            let timing = keyspace.options.timing;
            match stage {
                Stage::Serving if self.can_be_isolated(now, group, &keyspace) => {
                    self.keep_active(now, group);
                    self.enter(group, Stage::Isolated, now.mono + timing.grace + timing.lease);
                }
                Stage::Isolated if let Some(operation) = quorum_read(&keyspace, group) => {
                    let (call, to) = (self.context.calls.open(group), Participant::new(keyspace.id, group));
                    self.context.io.out.push(Output::Call { call, to, operation, deadline: ANSWER_WITHIN });
                    self.enter(group, Stage::Asked(call), now.mono + 2 * ANSWER_WITHIN);
                }
                Stage::Serving => self.enter(group, stage, now.mono + CHECK_EVERY),
                Stage::Isolated | Stage::Asked(_) => self.retry_later(now.mono, group),
            }
        }
    }

    /// Whether the group will probably work without this replica. Makes a primary hand its role over.
    fn can_be_isolated(&mut self, now: Now, group: GroupId, keyspace: &Keyspace) -> bool {
        let has_intact_peer = self.has_intact_peer(now.mono, group);
        let damaged: Vec<NodeId> =
            self.damaged.get(&group).iter().flat_map(|damage| damage.peers.keys().copied()).collect();
        let Some(status) = self.replicas.get(&group).map(|replica| replica.status(now)) else {
            // The replica has stopped, so it cannot tell which writes its peers have.
            return has_intact_peer && (!keyspace.is_leaderless() || quorums_overlap(keyspace));
        };
        let (me, configuration) = (self.context.settings.node, &status.core.configuration);
        let mut others = configuration.replicas.iter().filter(|node| **node != me);
        if status.core.role == Role::Primary {
            let to = others.find(|peer| configuration.is_in_sync(**peer) && !damaged.contains(peer)).copied();
            to.into_iter().for_each(|to| self.control(now, group, Input::HandOver { to: Some(to) }));
            return false;
        }
        let needs_majority = keyspace.is_leaderless() || status.mode.is_voting();
        let needed = if needs_majority { configuration.replicas.len() / 2 + 1 } else { 1 };
        // Two replicas that isolate themselves at once would stop the group, so the lower node goes first.
        let has_turn = damaged.iter().all(|peer| *peer > me);
        has_turn
            && has_intact_peer
            && others.clone().count() >= needed
            && others.all(|node| configuration.is_in_sync(*node))
            && status.missing_voters.is_empty()
            && has_no_sole_writes(&status, keyspace)
    }

    /// Handles the result of a call, if [`Node::tick_damage`] has made it. Returns whether it has.
    pub(super) fn damage_answered(
        &mut self,
        now: Now,
        (group, call): (GroupId, CallId),
        result: &Result<Answered, RequestError>,
    ) -> bool {
        if self.damaged.get(&group).is_none_or(|damage| damage.stage != Stage::Asked(call)) {
            return false;
        }
        let keyspace = self.context.map.as_ref().and_then(|map| map.keyspace_of(group)).cloned();
        let is_spared = |keyspace: &Arc<Keyspace>| {
            let needed = if keyspace.is_leaderless() { keyspace.options.read_quorum as usize } else { 0 };
            let is_quorum = |receipt: &Receipt| receipt.acknowledged_by.len() >= needed;
            result.as_ref().is_ok_and(|answered| is_quorum(&answered.receipt))
        };
        match keyspace
            .filter(is_spared)
            .filter(|_| self.has_intact_peer(now.mono, group))
            .and_then(|keyspace| Some((keyspace, self.damaged.remove(&group)?)))
        {
            Some((keyspace, Damage { reason, .. })) => {
                self.give_up(group, &reason);
                self.stopped.remove(&group);
                self.rebuild(now, group, keyspace, reason);
            }
            None => self.retry_later(now.mono, group),
        }
        true
    }

    fn retry_later(&mut self, now: Mono, group: GroupId) {
        let jitter = RETRY_AFTER * ((self.entropy)() % 1000) as u32 / 1000;
        self.enter(group, Stage::Serving, now + RETRY_AFTER + jitter);
    }

    fn enter(&mut self, group: GroupId, stage: Stage, due: Mono) {
        self.damaged.entry(group).and_modify(|damage| (damage.stage, damage.due) = (stage, due));
    }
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
        return Some(Operation::Outcome { key: IdempotencyKey::default(), slot: keyspace.slot_of(&key) });
    }
    Some(Operation::Read(ReadRequest::new(Level::Session, Query::Get { keys: vec![key], coalesced: false })))
}

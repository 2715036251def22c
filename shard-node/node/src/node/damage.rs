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

use super::Node;
use crate::event::{CallId, Observation, Output};
use crate::group_status::GroupStatus;
use bytes::Bytes;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Header, Input, Message};
use fulcrum_storage::{StorageError, is_node_record};
use fulcrum_types::{
    Answered, GroupId, IdempotencyKey, Level, Mono, NodeId, Now, Operation, Participant, Query, ReadRequest,
    RequestError, Role,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Interval at which the node checks whether it can isolate a damaged replica.
pub(super) const CHECK_EVERY: Duration = Duration::from_secs(2);
/// Interval at which a damaged replica tells its peers. They count it as damaged for [`CHECK_EVERY`].
const ANNOUNCE_EVERY: Duration = Duration::from_millis(500);
/// Timeout of the read that needs a quorum.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// The pause after a failed attempt is random, between this time and twice as long.
const RETRY_AFTER: Duration = Duration::from_secs(15);
/// The node tries this many keys to find one that a leaderless group serves.
const KEYS_TRIED: u32 = 16_384;

/// A replica with an unreadable table.
pub(super) struct Damage {
    /// Names the file.
    reason: String,
    stage: Stage,
    /// When the stage has its next step.
    due: Mono,
    next_announcement: Mono,
    /// The peers that are damaged too, each with the time at which its report expires.
    peers: BTreeMap<NodeId, Mono>,
    /// When the latest report of an intact peer expires.
    intact_until: Mono,
}

impl Damage {
    pub(super) fn reason(&self) -> &str {
        &self.reason
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The replica serves its intact keys.
    Serving,
    /// The replica is isolated, and its lease and promises run out.
    Isolated,
    /// The replica is isolated, and this call probes whether the group works without it.
    Probing(CallId),
}

impl Node {
    /// Records that a replica has an unreadable table.
    pub(super) fn note_damage(&mut self, now: Mono, group: GroupId, reason: String) {
        if self.damaged.contains_key(&group) {
            return;
        }

        self.context.observe(Observation::Damaged { group, reason: reason.clone() });
        let damage = Damage {
            reason,
            stage: Stage::Serving,
            due: now + CHECK_EVERY,
            next_announcement: now,
            peers: BTreeMap::new(),
            intact_until: now,
        };
        self.damaged.insert(group, damage);
    }

    pub(super) fn note_damaged_peer(&mut self, now: Mono, group: GroupId, peer: NodeId) {
        if let Some(damage) = self.damaged.get_mut(&group) {
            damage.peers.insert(peer, now + CHECK_EVERY);
        } else {
            self.verify_for(now, group, peer);
        }
    }

    pub(super) fn note_intact_peer(&mut self, now: Mono, group: GroupId) {
        if let Some(damage) = self.damaged.get_mut(&group) {
            damage.intact_until = now + CHECK_EVERY;
        }
    }

    fn has_intact_peer(&self, now: Mono, group: GroupId) -> bool {
        self.damaged.get(&group).is_some_and(|damage| now < damage.intact_until)
    }

    fn announce_damage(&mut self, now: Mono) {
        let own = self.context.settings.node;
        for (&group, damage) in self.damaged.iter_mut().filter(|(_, damage)| damage.next_announcement <= now) {
            damage.next_announcement = now + ANNOUNCE_EVERY;
            damage.peers.retain(|_, until| *until > now);

            let Some(map) = &self.context.map else { continue };
            for &to in map.replicas(group).iter().filter(|peer| **peer != own) {
                let message = Message { header: Header::default(), body: Body::Damaged };
                self.context.io.out.push(Output::Send { to, group, message });
            }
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

        let due: Vec<_> = self
            .damaged
            .iter()
            .filter(|(_, damage)| damage.due <= now.mono)
            .map(|(group, damage)| (*group, damage.stage))
            .collect();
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
                // Two replicas that isolate themselves at once would stop the group, so the lower node goes first.
                let has_turn = damage.peers.keys().all(|peer| *peer > own);
                has_turn && has_enough_peers(own, &status, keyspace) && has_no_sole_writes(&status, keyspace)
            }
        };

        if is_dispensable && self.has_intact_peer(now.mono, group) {
            let timing = keyspace.options.timing;
            self.keep_active(now, group);
            self.enter_stage(group, Stage::Isolated, now.mono + timing.grace + timing.lease);
        } else {
            self.enter_stage(group, Stage::Serving, now.mono + CHECK_EVERY);
        }
    }

    /// Asks the group of an isolated replica for a read that needs a quorum.
    fn probe_quorum(&mut self, now: Mono, group: GroupId, keyspace: &Keyspace) {
        let Some(operation) = quorum_read(keyspace, group) else { return self.retry_later(now, group) };

        let call = self.context.calls.open(group);
        let to = Participant::new(keyspace.id, group);
        self.context.io.out.push(Output::Call { call, to, operation, deadline: ANSWER_WITHIN });
        self.enter_stage(group, Stage::Probing(call), now + 2 * ANSWER_WITHIN);
    }

    pub(super) fn is_quorum_probe(&self, group: GroupId, call: CallId) -> bool {
        self.damaged.get(&group).is_some_and(|damage| damage.stage == Stage::Probing(call))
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

        let Some(Damage { reason, .. }) = self.damaged.remove(&group) else { return };
        self.stop_replica(group, &reason);
        self.stopped.remove(&group);
        self.rebuild(now, group, keyspace, reason);
    }

    /// Ends the isolation.
    fn retry_later(&mut self, now: Mono, group: GroupId) {
        let permille = ((self.entropy)() % 1000) as u32;
        let jitter = RETRY_AFTER * permille / 1000;
        self.enter_stage(group, Stage::Serving, now + RETRY_AFTER + jitter);
    }

    fn enter_stage(&mut self, group: GroupId, stage: Stage, due: Mono) {
        if let Some(damage) = self.damaged.get_mut(&group) {
            damage.stage = stage;
            damage.due = due;
        }
    }
}

/// Returns an in-sync peer that has reported no damage.
fn successor(own: NodeId, status: &GroupStatus, damage: &Damage) -> Option<NodeId> {
    let configuration = &status.core.configuration;
    let mut peers = configuration.replicas.iter().copied().filter(|node| *node != own);
    peers.find(|peer| configuration.is_in_sync(*peer) && !damage.peers.contains_key(peer))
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
        return Some(Operation::Outcome { key: IdempotencyKey::default(), slot: keyspace.slot_of(&key) });
    }
    Some(Operation::Read(ReadRequest::new(Level::Session, Query::Get { keys: vec![key], coalesced: false })))
}

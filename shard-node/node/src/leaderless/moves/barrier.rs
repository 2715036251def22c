//! Waits until all replicas of the group agree with the first one.
//!
//! A step of a slot move may rely on a change of the cluster map, or on a write, only when every replica has it. A
//! *clock* here is the set of writes that a replica has seen.
//!
//! The first replica sends a **probe** with its map version and its clock to every replica, including itself. A replica
//! replies when it has that map and those writes, and both are on its disk. The reply contains its own clock. The
//! barrier is passed when the first replica has the writes of all replies.
//!
//! A replica that has replied never serves with an older map. A replica with new data has not replied, and neither has
//! a removed one. The others ignore their messages until their maps are new enough, so they complete no quorum.

use super::super::LeaderlessService;
use super::WaitingStep;
use crate::context::NodeContext;
use crate::log::ReplicaFault;
use bytes::Bytes;
use fulcrum_replication::Header;
use fulcrum_replication::leaderless::Clock;
use fulcrum_replication::ordered::Body;
use fulcrum_storage::{BatchId, Durability, Reader, Space, StateKind, state_key};
use fulcrum_types::codec;
use fulcrum_types::{GroupId, MapVersion, Member, Mono, NodeId, RequestError};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// A probe without a reply is sent again after this time.
const RESEND_AFTER: Duration = Duration::from_millis(100);
/// A barrier fails this long before the driver's deadline, so that the driver learns the reason.
const REPLY_MARGIN: Duration = Duration::from_millis(200);

/// A probe, or the reply to it.
#[derive(Clone, Serialize, Deserialize)]
struct Probe {
    is_reply: bool,
    /// The sender's incarnation and a number that it uses once. A reply repeats the id of its probe.
    id: (u64, u64),
    map_version: MapVersion,
    clock: Clock,
}

/// A probe that a replica has not answered yet.
pub(super) struct PendingProbe {
    from: NodeId,
    probe: Probe,
    /// The reply, and the storage batch that it waits for.
    reply: Option<(BatchId, Probe)>,
}

/// The state of a barrier at the first replica.
pub(super) struct Barrier {
    probe: Probe,
    /// For each replica, the clock in its reply.
    replies: BTreeMap<NodeId, Option<Clock>>,
    next_send: Mono,
    deadline: Mono,
}

impl Barrier {
    pub(super) fn new(node: &mut NodeContext, group: GroupId, clock: Clock, deadline: Mono) -> Self {
        let probe = Probe {
            is_reply: false,
            id: (node.boot.0, node.next_internal_id().0),
            map_version: node.map_version(),
            clock,
        };
        let replicas = node.map.iter().flat_map(|map| map.replicas(group));
        Self {
            probe,
            replies: replicas.map(|replica| (*replica, None)).collect(),
            next_send: Mono::default(),
            deadline,
        }
    }

    /// Returns the result for a first replica with `clock`. `None` while the barrier waits.
    pub(super) fn result(&self, now: Mono, clock: &Clock) -> Option<Result<(), RequestError>> {
        let is_missing = |reply: &Option<Clock>| reply.as_ref().is_none_or(|theirs| !clock.includes(theirs));
        let Some((replica, _)) = self.replies.iter().find(|(_, reply)| is_missing(reply)) else {
            return Some(Ok(()));
        };
        if now + REPLY_MARGIN < self.deadline {
            return None;
        }

        let reason = format!(
            "a move needs all replicas of a leaderless group, but the replica on {replica} is down or behind; see \
             `fulcrum status`"
        );
        Some(Err(RequestError::Invalid { reason }))
    }
}

impl LeaderlessService {
    fn oldest_map_key(&self) -> Bytes {
        state_key(self.id, self.storage.generation(), StateKind::Slots, &[])
    }

    /// Reads the version of the oldest map with which the replica may serve.
    pub(in crate::leaderless) fn load_oldest_map(&mut self, node: &NodeContext) -> Result<(), ReplicaFault> {
        if let Some(record) = node.io.store.get(Space::State, &self.oldest_map_key())? {
            let version = codec::decode(&record);
            let damaged = |error| ReplicaFault::Damaged(format!("{}: oldest cluster map: {error}", self.id));
            self.moves.oldest_map = version.map_err(damaged)?;
        }
        Ok(())
    }

    /// Stages the promise never to serve with a map that is older than `version`.
    pub(super) fn raise_oldest_map(&mut self, node: &mut NodeContext, version: MapVersion) {
        self.moves.oldest_map = self.moves.oldest_map.max(version);
        node.io.store.put(Space::State, self.oldest_map_key(), codec::encode(&self.moves.oldest_map));
    }

    /// Whether the node has started with a map that may lack a seal which this replica has confirmed.
    pub(in crate::leaderless) fn has_outdated_map(&self, node: &NodeContext) -> bool {
        node.map_version() < self.moves.oldest_map
    }

    /// Makes a replica that joins during a scale promise its current map. It may have missed probes, and its peers
    /// answer it only if its map is at least as new as those.
    pub(in crate::leaderless) fn raise_oldest_map_if_joining(&mut self, node: &mut NodeContext) {
        let version = node.map_version();
        if !self.core.is_ready() && self.keyspace.scaling.scale.is_some() && version > self.moves.oldest_map {
            self.raise_oldest_map(node, version);
        }
    }

    /// Whether the replica may handle a message. `header.version` is the version of the sender's map.
    pub(in crate::leaderless) fn accepts_sender(&self, node: &NodeContext, from: NodeId, header: &Header) -> bool {
        if header.version.0 >= self.moves.oldest_map.0 {
            return true;
        }

        // A member has replied to the probes, and therefore serves nothing with its old map.
        let is_placed = node.map.as_ref().is_some_and(|map| map.replicas(self.id).contains(&from));
        is_placed && self.membership.configuration().has_member(Member::new(from, header.data))
    }

    /// Sends the barrier's probe to the replicas that have not replied.
    pub(super) fn send_probes(&mut self, node: &mut NodeContext, now: Mono) {
        let Some(WaitingStep { barrier, .. }) = &mut self.moves.waiting else { return };
        if now < barrier.next_send {
            return;
        }
        barrier.next_send = now + RESEND_AFTER;

        let probe = barrier.probe.clone();
        let silent: Vec<NodeId> =
            barrier.replies.iter().filter(|(_, reply)| reply.is_none()).map(|(to, _)| *to).collect();
        for to in silent {
            self.send_probe(node, to, probe.clone());
        }
    }

    fn send_probe(&mut self, node: &mut NodeContext, to: NodeId, probe: Probe) {
        if to == node.io.node {
            self.on_probe(to, probe)
        } else {
            self.send(node, to, Body::MoveProbe(codec::encode(&probe)))
        }
    }

    /// Handles an encoded probe or reply. Ignores one that it cannot decode.
    pub(in crate::leaderless) fn receive_probe(&mut self, from: NodeId, encoded: Bytes) {
        if let Ok(probe) = codec::decode(&encoded) {
            self.on_probe(from, probe);
        }
    }

    /// Handles a probe or a reply. Only the latest probe is kept for an answer.
    fn on_probe(&mut self, from: NodeId, probe: Probe) {
        if probe.is_reply {
            return self.note_probe_reply(from, probe);
        }

        // A repeated probe must not restart the wait for the disk.
        if self.moves.probe.as_ref().is_none_or(|pending| pending.probe.id != probe.id) {
            self.moves.probe = Some(PendingProbe { from, probe, reply: None });
        }
    }

    /// Records the first reply of a replica to the probe of the current barrier.
    fn note_probe_reply(&mut self, from: NodeId, probe: Probe) {
        if let Some(WaitingStep { barrier, .. }) = &mut self.moves.waiting
            && barrier.probe.id == probe.id
            && let Some(reply) = barrier.replies.get_mut(&from)
        {
            reply.get_or_insert(probe.clock);
        }
    }

    /// Starts the disk write for the reply to the pending probe, if the replica has the probe's map and writes.
    pub(super) fn prepare_probe_reply(&mut self, node: &mut NodeContext) {
        let is_ready = self.core.is_ready() && !self.has_outdated_map(node);
        let clock = self.core.clock();
        let Some(pending) = self.moves.probe.as_mut().filter(|pending| pending.reply.is_none()) else {
            return;
        };
        let map_version = pending.probe.map_version;
        if !is_ready || node.map_version() < map_version || !clock.includes(&pending.probe.clock) {
            return;
        }

        let reply = Probe { is_reply: true, id: pending.probe.id, map_version, clock: clock.clone() };
        // The other group relies on this reply, so sync even if the keyspace does not sync its writes.
        pending.reply = Some((node.io.store.require(Durability::Synced), reply));
        self.raise_oldest_map(node, map_version);
    }

    /// Sends the reply to the pending probe, if storage batch `done` completes its disk write.
    pub(in crate::leaderless) fn send_probe_reply(&mut self, node: &mut NodeContext, done: BatchId) {
        let is_durable = |pending: &mut PendingProbe| pending.reply.as_ref().is_some_and(|(batch, _)| *batch <= done);
        if let Some(PendingProbe { from, reply: Some((_, reply)), .. }) = self.moves.probe.take_if(is_durable) {
            self.send_probe(node, from, reply);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Probe;
    use fulcrum_test_support::encodings::Encodings;

    #[test]
    fn a_probe_matches_the_golden_file() {
        Encodings::default().with::<Probe>("Probe").assert_golden(env!("CARGO_MANIFEST_DIR"), "move-probe");
    }
}

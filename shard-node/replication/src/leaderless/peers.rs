//! All peers of a replica, and the messages that wait for the next flush or for the disk.
//!
//! The core *posts* encoded bodies during its steps. A flush sends all bodies for one peer under one header. A body
//! that vouches for the disk, such as an acknowledgement, first waits until a disk write is durable.
//!
//! A peer's report of its writes is *covered* once this replica has all of them.

use super::clock::Clock;
use super::contract::{Effect, Message};
use super::message::{Report, split_by_size};
use super::peer::Peer;
use super::state::State;
use crate::Room;
use bytes::Bytes;
use fulcrum_types::{Mono, NodeId, WriteId, codec};
use std::collections::{BTreeMap, VecDeque};

/// Approximate size of an encoded header without a configuration.
const HEADER_BYTES: usize = 32;

/// An encoded body that must not leave before a disk write is durable.
#[derive(Debug)]
struct DelayedBody {
    after: WriteId,
    to: NodeId,
    body: Bytes,
}

/// The other replicas of a group.
#[derive(Debug, Default)]
pub(super) struct Peers {
    /// The other nodes in the configuration, sorted.
    configured: Vec<NodeId>,
    /// The configured peers, the removed ones that may still have writes, and unknown senders that await a response.
    peers: BTreeMap<NodeId, Peer>,
    /// In the order of their disk writes.
    delayed: VecDeque<DelayedBody>,
}

/// The set of peers.
impl Peers {
    /// Follows the configuration in `state`. This replica runs on the node `own`.
    pub fn configure(&mut self, now: Mono, own: NodeId, state: &State) {
        self.configured = state.membership.nodes_except(own);
        for node in self.repair_partners(state) {
            self.entry(node).on_configured(now);
        }
    }

    /// The other nodes in the configuration.
    pub fn configured(&self) -> &[NodeId] {
        &self.configured
    }

    /// The replicas with which this replica compares its clock. They include removed ones that may still have writes.
    pub fn repair_partners(&self, state: &State) -> Vec<NodeId> {
        [&self.configured[..], &state.departed].concat()
    }

    pub fn get(&self, node: NodeId) -> Option<&Peer> {
        self.peers.get(&node)
    }

    /// The peer on a node. An unknown one is added.
    pub fn entry(&mut self, node: NodeId) -> &mut Peer {
        self.peers.entry(node).or_default()
    }

    pub fn remove(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Forgets the peers outside `nodes`, unless bodies wait to be sent to them.
    pub fn retain(&mut self, nodes: &[NodeId]) {
        self.peers.retain(|node, peer| nodes.contains(node) || peer.has_outgoing());
    }

    pub fn is_reachable(&self, node: NodeId) -> bool {
        !self.get(node).is_some_and(Peer::is_silent)
    }

    pub fn reachable(&self) -> impl Iterator<Item = (&NodeId, &Peer)> {
        self.peers.iter().filter(|(_, peer)| !peer.is_silent())
    }

    pub fn set_rooms(&mut self, room_of: impl Fn(NodeId) -> Room) {
        for (node, peer) in &mut self.peers {
            peer.set_room(room_of(*node));
        }
    }

    pub fn need_ticks(&self) -> bool {
        self.peers.values().any(Peer::needs_ticks)
    }
}

/// Reports.
impl Peers {
    pub fn latest_report(&self, node: NodeId) -> Option<&Report> {
        self.get(node)?.latest_report()
    }

    /// The newest report of a peer whose writes this replica has.
    pub fn covered_report(&self, node: NodeId) -> Option<&Report> {
        self.get(node)?.covered_report()
    }

    /// Finds the reports whose writes `clock` has. Returns whether there are new ones.
    pub fn cover_reports(&mut self, clock: &Clock) -> bool {
        let mut has_changed = false;
        for peer in self.peers.values_mut() {
            has_changed |= peer.cover_reports(clock);
        }
        has_changed
    }

    pub fn forget_reports(&mut self) {
        self.peers.values_mut().for_each(Peer::forget_reports);
    }
}

/// Outgoing messages.
impl Peers {
    /// Posts a request to all other nodes in the configuration, except the `skipped` ones.
    pub fn ask_all(&mut self, now: Mono, body: &Bytes, skipped: &[NodeId]) {
        for node in self.configured.iter().filter(|node| !skipped.contains(node)) {
            self.peers.entry(*node).or_default().ask(now, body.clone());
        }
    }

    /// Posts a body to some of the other nodes in the configuration.
    pub fn post_to(&mut self, body: &Bytes, is_recipient: impl Fn(NodeId) -> bool) {
        for node in &self.configured {
            if is_recipient(*node) {
                self.peers.entry(*node).or_default().post(body.clone());
            }
        }
    }

    /// Posts a body once the write `after` is durable. Drops it, like a lost message, if `limit` bodies wait already.
    pub fn post_after(&mut self, after: WriteId, to: NodeId, body: Bytes, limit: usize) {
        if self.delayed.len() < limit {
            self.delayed.push_back(DelayedBody { after, to, body });
        }
    }

    /// The first disk write for which a body waits.
    pub fn awaited_write(&self) -> Option<WriteId> {
        self.delayed.front().map(|delayed| delayed.after)
    }

    pub fn on_persisted(&mut self, id: WriteId) {
        while let Some(delayed) = self.delayed.pop_front_if(|delayed| delayed.after <= id) {
            self.entry(delayed.to).post(delayed.body);
        }
    }

    pub fn have_outgoing(&self) -> bool {
        self.peers.values().any(Peer::has_outgoing)
    }

    pub fn drop_outgoing(&mut self) {
        self.delayed.clear();
        for peer in self.peers.values_mut() {
            peer.take_outgoing();
        }
    }

    /// Sends the posted bodies, in one message per peer unless they are large.
    pub fn send_outgoing(&mut self, state: &State, effects: &mut Vec<Effect>) {
        for (node, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.has_outgoing()) {
            let header = state.header(peer.version());

            for bodies in split_by_size(peer.take_outgoing(), Bytes::len) {
                let body_bytes: usize = bodies.iter().map(Bytes::len).sum();
                let mut encoded = Vec::with_capacity(HEADER_BYTES + body_bytes);
                codec::put(&mut encoded, &header);
                for body in &bodies {
                    encoded.extend_from_slice(body);
                }
                effects.push(Effect::Send { to: *node, message: Message(encoded.into()) });
            }
        }
    }
}

//! What a replica knows about its peers, and the messages that wait for the next flush.

use super::contract::{Effect, Message, PeerStatus};
use super::core::{Core, Step};
use super::message::{Body, Entry, Header, Objects, Report, Responder};
use super::time::Reading;
use bytes::Bytes;
use fulcrum_types::{ConfigVersion, Mono, NodeId, codec};
use std::collections::VecDeque;
use std::time::Duration;

/// A message holds bodies up to this size, or a single larger one. The same limit applies to the objects of a body.
const MESSAGE_BYTES: usize = 1024 * 1024;

#[derive(Debug, Default)]
pub(super) struct Peer {
    /// Encoded bodies for the next flush.
    mail: Vec<Bytes>,
    pub heard: Option<Mono>,
    /// The configuration that the peer's last message named.
    pub version: ConfigVersion,
    /// The newest configuration that the peer is known to have on its disk.
    pub durable_version: ConfigVersion,
    /// When the replica sent the first request after the peer's last response.
    pub unanswered_since: Option<Mono>,
    /// That was more than `silent_after` ago.
    pub is_silent: bool,
    /// The incarnation that sent the peer's last probe.
    pub incarnation: u64,
    pub probed: Option<Mono>,
    pub reading: Option<Reading>,
    /// Reports with writes that this replica lacks, oldest first.
    pub ahead: VecDeque<Report>,
    /// The newest report whose writes this replica has.
    pub covered: Option<Report>,
    /// Since when the peer is not known to have writes that this replica had then.
    pub blocking_since: Option<Mono>,
}

impl Peer {
    pub(super) fn post(&mut self, body: Bytes) {
        self.mail.push(body);
    }

    /// Posts a body that the peer must answer.
    pub(super) fn ask(&mut self, now: Mono, body: Bytes) {
        self.unanswered_since.get_or_insert(now);
        self.post(body);
    }

    pub(super) fn answered(&mut self) {
        (self.unanswered_since, self.is_silent) = (None, false);
    }

    pub(super) fn has_mail(&self) -> bool {
        !self.mail.is_empty()
    }

    pub(super) fn drop_mail(&mut self) {
        self.mail.clear();
    }

    pub(super) fn needs_ticks(&self) -> bool {
        !self.is_silent && (self.unanswered_since.is_some() || !self.ahead.is_empty())
    }

    pub(super) fn forget_reports(&mut self) {
        self.ahead.clear();
        self.covered = None;
    }

    pub(super) fn latest(&self) -> Option<&Report> {
        self.ahead.back().or(self.covered.as_ref())
    }
}

/// Splits items into groups of at most [`MESSAGE_BYTES`]. A larger item is alone. There is at least one group.
fn split_by_size<T>(items: Vec<T>, size_of: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    if items.iter().map(&size_of).sum::<usize>() <= MESSAGE_BYTES {
        return vec![items];
    }
    let (mut groups, mut group, mut bytes) = (Vec::new(), Vec::new(), 0);
    for item in items {
        if !group.is_empty() && bytes + size_of(&item) > MESSAGE_BYTES {
            groups.push(std::mem::take(&mut group));
            bytes = 0;
        }
        bytes += size_of(&item);
        group.push(item);
    }
    groups.push(group);
    groups
}

impl Core {
    pub(super) fn peer(&mut self, node: NodeId) -> &mut Peer {
        self.peers.entry(node).or_default()
    }

    /// Asks all members, so that a dead one causes no pause.
    pub(super) fn ask_members(&mut self, now: Mono, body: &Bytes) {
        let members = self.state.membership.in_sync.iter();
        for member in members.filter(|member| member.node != self.options.node) {
            self.peers.entry(member.node).or_default().ask(now, body.clone());
        }
    }

    pub(super) fn responder(&self) -> Responder {
        Responder { version: self.state.membership.version, data: self.state.data, ready: self.state.ready }
    }

    /// Wraps entries that were read under the current floor.
    pub(super) fn objects(&self, entries: Vec<Entry>) -> Objects {
        let floor = self.state.floor.clone();
        Objects { floor, entries }
    }

    /// Like [`Core::objects`], in parts that fit into messages.
    pub(super) fn parts(&self, entries: Vec<Entry>) -> Vec<Objects> {
        let groups = split_by_size(entries, Entry::size).into_iter();
        groups.map(|entries| self.objects(entries)).collect()
    }

    /// Posts a body once everything is durable that is staged now. Returns its size.
    pub(super) fn post_when_durable(&mut self, to: NodeId, body: &Body) -> u64 {
        let (after, body) = (self.disk.barrier(), body.encode());
        let size = body.len() as u64;
        if after <= self.disk.persisted {
            self.peer(to).post(body);
        } else if self.disk.held.len() < self.options.waiting_max {
            self.disk.held.push_back((after, to, body));
        }
        size
    }

    /// Sends the posted bodies, in one message per peer unless they are large.
    pub(super) fn send_mail(&mut self, step: &mut Step<'_>) {
        let (state, clean) = (&self.state, self.state.clean());
        for (node, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.has_mail()) {
            let header = Header {
                version: state.membership.version,
                membership: (peer.version < state.membership.version).then(|| state.membership.clone()),
                era: state.era,
                sealed: state.sealed,
                clean,
                forgotten: state.clock.forgotten,
                timelines: state.timelines,
            };
            for bodies in split_by_size(std::mem::take(&mut peer.mail), Bytes::len) {
                let mut out = Vec::with_capacity(32 + bodies.iter().map(Bytes::len).sum::<usize>());
                codec::put(&mut out, &header);
                bodies.iter().for_each(|body| out.extend_from_slice(body));
                let message = Message(out.into());
                step.effects.push(Effect::Send { to: *node, message });
            }
        }
    }

    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_none_or(|peer| !peer.is_silent)
    }

    pub(super) fn peer_status(&self, now: Mono, node: NodeId) -> Option<PeerStatus> {
        let peer = self.peers.get(&node)?;
        let backlog = match peer.latest() {
            Some(report) => self.state.clock.ahead_of(&report.clock),
            None => self.unreported(),
        };
        Some(PeerStatus {
            node,
            in_sync: self.is_in_sync(node),
            reachable: !peer.is_silent,
            silent: now.since(peer.heard.unwrap_or(self.started)),
            backlog,
            blocking: peer.blocking_since.map_or(Duration::ZERO, |since| now.since(since)),
        })
    }
}

//! Replication from the primary to its peers: sends entries and heartbeats, and finds the last common entry.

use super::body::{Body, HeartbeatClocks};
use super::core::OrderedReplica;
use super::progress::{Flow, PeerProgress};
use crate::contract::{Effect, Header};
use fulcrum_types::{Entry, Index, LogPosition, Mono, NodeId, Now};
use std::time::Duration;

/// A peer with at least this round-trip time learns of a commit without waiting for the next heartbeat. Its clients
/// would otherwise have to send their `session` reads to the far primary.
const FAR: Duration = Duration::from_millis(10);
/// Minimum time between a message to a peer and such a notice. Under load, the next entries carry the commit index.
const COMMIT_NOTICE_AFTER: Duration = Duration::from_millis(5);

impl OrderedReplica {
    /// Whether the primary may send heartbeats. A primary must not ask for promises if it is unhealthy or has given up
    /// its lease.
    fn may_send_heartbeats(&self, now: Mono) -> bool {
        let released =
            self.primary.as_ref().and_then(|p| p.hand_over.as_ref()).is_some_and(|h| h.given_up_at.is_some());
        self.is_healthy(now) && !released
    }

    /// Sends the entries that the peers lack, as far as flow control allows.
    pub(super) fn replicate(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if self.may_send_heartbeats(now.mono) {
            self.each_peer(now, effects, |sender, peer, effects| sender.pump(peer, effects));
        }
    }

    /// Sends a heartbeat to every peer. If the last common entry with a peer is unknown, repeats the probe for that
    /// entry instead.
    pub(super) fn send_heartbeats(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if self.may_send_heartbeats(now.mono) {
            self.each_peer(now, effects, |sender, peer, effects| sender.send_heartbeat(peer, effects));
        }
    }

    pub(super) fn send_heartbeat_to(&mut self, now: Now, to: NodeId, effects: &mut Vec<Effect>) {
        if self.may_send_heartbeats(now.mono) {
            self.each_peer(now, effects, |sender, peer, effects| {
                if peer.node == to {
                    sender.send_heartbeat(peer, effects);
                }
            });
        }
    }

    /// Sends evicted entries that the runner has read. The peer or the log may have changed since the core asked.
    pub(super) fn on_entries(&mut self, now: Now, to: NodeId, mut entries: Vec<Entry>, effects: &mut Vec<Effect>) {
        let Some((first, last)) = entries.first().zip(entries.last()).map(|(a, b)| (a.position, b.position)) else {
            return;
        };
        if !self.log.holds(last) || !self.may_send_heartbeats(now.mono) {
            return;
        }
        let writes_wait = self.awaits_catch_up(now.mono);
        let lag = self.log.last().index.0 - last.index.0;
        self.each_peer(now, effects, |sender, peer, effects| {
            if peer.node == to && peer.next == first.index && matches!(peer.flow, Flow::Stream) {
                let bytes = entries.iter().map(Entry::size).sum();
                peer.sent(last.index, bytes);
                // A peer that loses ground to the writes would never catch up.
                peer.evicted.set_urgent(writes_wait || lag > peer.least_lag);
                peer.least_lag = peer.least_lag.min(lag);
                peer.evicted.add(now.mono, last.index.0, bytes);
                peer.reads_evicted = true;
                sender.append(peer, first.index.prev(), std::mem::take(&mut entries), effects);
                sender.pump(peer, effects);
            }
        });
    }

    fn each_peer(
        &mut self,
        now: Now,
        effects: &mut Vec<Effect>,
        mut act: impl FnMut(&Sender<'_>, &mut PeerProgress, &mut Vec<Effect>),
    ) {
        let lease = self.serving_lease(now.mono).is_some();
        let unleased = !self.asks_for_promises(now.mono);
        let held = self.held_by_all(now.mono);
        let needed_after = self.needed_after(now.mono, held);
        let round_trip = self.longest_round_trip(now.mono);
        let Some(mut primary) = self.primary.take() else { return };
        if unleased {
            primary.release_promises(now.mono);
        }
        let sender = Sender {
            core: self,
            envelope: self.envelope(now),
            now: now.mono,
            round: primary.round,
            lease,
            unleased,
            held,
            needed_after,
            round_trip,
        };
        for peer in primary.peers.values_mut() {
            act(&sender, peer, effects);
        }
        self.primary = Some(primary);
    }

    /// Returns the state of the peer that sent this acknowledgement. None if the sender is not a peer, or if the
    /// message is from an earlier incarnation of the peer (rule "stale acknowledgements"). `heartbeat_ack` shows which
    /// of two incarnations is newer: within an epoch, the newer incarnation acknowledges later heartbeats.
    fn note_response(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        heartbeat_ack: Mono,
        effects: &mut Vec<Effect>,
    ) -> Option<&mut PeerProgress> {
        let silent_after = self.options.silent_after;
        let peer = self.primary.as_mut()?.peers.get_mut(&from)?;
        if peer.boot != Some(header.boot) || peer.data != Some(header.data) {
            if peer.boot.is_some() && peer.newest_heartbeat_ack >= heartbeat_ack {
                return None;
            }
            peer.abort_transfer(effects);
            peer.reset_for_incarnation(now.mono, header.boot, header.data);
            peer.probe(peer.next);
        }
        if heartbeat_ack > peer.newest_heartbeat_ack {
            if now.mono.since(peer.heard) > silent_after {
                peer.pace.interrupt();
            }
            peer.heard = now.mono;
            peer.round_trip.record(now.mono, heartbeat_ack, &self.options);
            peer.newest_heartbeat_ack = heartbeat_ack;
        }
        peer.version = peer.version.max(header.version);
        Some(peer)
    }

    pub(super) fn on_acknowledge(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        body: &Body,
        effects: &mut Vec<Effect>,
    ) {
        let Body::Acknowledge {
            persisted,
            matched,
            applied,
            heartbeat_ack,
            promise,
            disk_time,
            round,
            own_clock,
            leaving,
            awaited_snapshot,
        } = *body
        else {
            return;
        };
        let (last, current) = (self.log.last().index, self.hard.configuration.version);
        let (newest_round, released) = self.primary.as_ref().map_or((0, None), |p| (p.round, p.released));
        if persisted > matched || matched > last || heartbeat_ack > now.mono || round > newest_round {
            return;
        }
        let (heartbeat, lease) = (self.options.heartbeat, self.options.lease_for(promise));
        let Some(peer) = self.note_response(now, from, header, heartbeat_ack, effects) else {
            return;
        };
        // If the peer sent this acknowledgement under an older configuration, it proves only that the peer is alive
        // (rule "stale acknowledgements").
        if header.version < current {
            if peer.configuration_sent.is_none_or(|configuration_sent| now.mono.since(configuration_sent) >= heartbeat)
            {
                peer.configuration_sent = Some(now.mono);
                self.send_configuration(now, from, effects);
            }
            return;
        }
        if persisted > peer.persisted {
            peer.persisted = persisted;
            peer.moved = now.mono;
            peer.pace.persisted(persisted, now.mono, Some(disk_time));
        }
        peer.applied = peer.applied.max(applied);
        peer.leaving = leaving;
        peer.awaited_snapshot = awaited_snapshot;
        if !promise.is_zero() && Some(heartbeat_ack) > released {
            peer.note_promise(heartbeat_ack, lease);
        }
        peer.round = peer.round.max(round);
        peer.own_clock = peer.own_clock.max(Some(own_clock));
        peer.arrived(now.mono, peer.persisted);
        match &peer.flow {
            Flow::Probe { .. } if matched >= peer.next.prev() => {
                peer.next = matched.next();
                peer.flow = Flow::Stream;
            }
            Flow::Snapshot(outgoing) if outgoing.is_covered_by(persisted) => {
                effects.push(outgoing.done());
                peer.probe(persisted.next());
                peer.flow = Flow::Stream;
            }
            Flow::Probe { .. } | Flow::Snapshot(_) | Flow::Stream => {}
        }
        self.advance(now, effects);
    }

    pub(super) fn on_mismatch(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        (refused, try_next, heartbeat_ack, awaited_snapshot): (LogPosition, LogPosition, Mono, Option<Index>),
        effects: &mut Vec<Effect>,
    ) {
        let holds = self.log.holds(try_next);
        let common = if holds { try_next } else { self.log.last_within(try_next.index, try_next.epoch) };
        if heartbeat_ack > now.mono {
            return;
        }
        let Some(peer) = self.note_response(now, from, header, heartbeat_ack, effects) else {
            return;
        };
        let current = match peer.flow {
            Flow::Probe { .. } => refused.index == peer.next.prev(),
            Flow::Stream => refused.index < peer.next && refused.index > peer.persisted,
            Flow::Snapshot(_) => false,
        };
        if !current || common.index >= refused.index {
            return;
        }
        peer.awaited_snapshot = awaited_snapshot;
        peer.probe(common.index.next());
        self.replicate(now, effects);
        self.tend_snapshots(now, effects);
    }
}

/// The context for sending messages while the peers are mutably borrowed.
struct Sender<'a> {
    core: &'a OrderedReplica,
    envelope: super::core::Envelope,
    now: Mono,
    round: u64,
    lease: bool,
    unleased: bool,
    held: Index,
    needed_after: Index,
    round_trip: Duration,
}

impl Sender<'_> {
    fn pump(&self, peer: &mut PeerProgress, effects: &mut Vec<Effect>) {
        match peer.flow {
            Flow::Snapshot(_) => {}
            Flow::Probe { asked: Some(_) } => {}
            Flow::Probe { asked: None } => self.probe(peer, effects),
            Flow::Stream => {
                self.stream(peer, effects);
                self.announce_commit(peer, effects);
            }
        }
    }

    fn announce_commit(&self, peer: &mut PeerProgress, effects: &mut Vec<Effect>) {
        let (sent, commit) = peer.last_append;
        let is_due = commit < self.core.commit && self.now.since(sent) >= COMMIT_NOTICE_AFTER;
        if is_due && peer.round_trip.estimate() >= FAR && matches!(peer.flow, Flow::Stream) {
            self.send_heartbeat(peer, effects);
        }
    }

    fn send_heartbeat(&self, peer: &mut PeerProgress, effects: &mut Vec<Effect>) {
        match peer.flow {
            Flow::Probe { .. } => self.probe(peer, effects),
            Flow::Stream => self.append(peer, peer.next.prev(), Vec::new(), effects),
            Flow::Snapshot(_) => self.append(peer, Index::ZERO, Vec::new(), effects),
        }
    }

    fn stream(&self, peer: &mut PeerProgress, effects: &mut Vec<Effect>) {
        let (options, log) = (&self.core.options, &self.core.log);
        let current = self.core.hard.configuration.version;
        let is_near = peer.is_near(self.now, log.last().index, current, options);
        while peer.next <= log.last().index && peer.in_flight_bytes() < options.in_flight_bytes {
            if peer.next <= log.stored_after() {
                peer.probe(peer.next);
                return;
            }
            if peer.next <= log.compacted().index {
                let read = Effect::ReadEntries { to: peer.node, first: peer.next };
                return effects.extend(peer.evicted.has_room().then_some(read));
            }
            let previous = peer.next.prev();
            let (entries, bytes) = log.batch(previous, options.append_bytes);
            let Some(last) = entries.last().map(|e| e.position.index) else {
                return;
            };
            self.append(peer, previous, entries, effects);
            peer.sent(last, bytes);
            if self.core.hard.configuration.is_in_sync(peer.node) || is_near {
                peer.pace.sent(last, self.now);
            }
        }
    }

    /// Sends one probe for the last common entry. The next one follows after an answer or with the next heartbeat.
    fn probe(&self, peer: &mut PeerProgress, effects: &mut Vec<Effect>) {
        let log = &self.core.log;
        if peer.next > log.last().index.next() {
            peer.next = log.last().index.next();
        }
        peer.flow = Flow::Probe { asked: Some(self.now) };
        if peer.next <= log.stored_after() {
            // The peer needs a snapshot. Send a heartbeat without entries, so that the peer still renews its promise
            // not to take over.
            self.append(peer, Index::ZERO, Vec::new(), effects);
            return;
        }
        let is_evicted = peer.next <= log.compacted().index;
        let entries =
            if is_evicted { Vec::new() } else { log.batch(peer.next.prev(), self.core.options.append_bytes).0 };
        self.append(peer, peer.next.prev(), entries, effects);
    }

    fn append(&self, peer: &mut PeerProgress, previous: Index, entries: Vec<Entry>, effects: &mut Vec<Effect>) {
        let heartbeat = HeartbeatClocks {
            primary_clock: self.now,
            round: self.round,
            returned_backup_clock: peer.own_clock.filter(|_| self.lease),
            returned_boot: peer.boot.unwrap_or_default(),
            time: self.core.current_time(self.now),
            round_trip: self.round_trip,
            unleased: self.unleased,
            acknowledged: peer.persisted,
            acknowledged_data: peer.data.unwrap_or_default(),
            forced: self.core.hard.forced,
            unverified: self.core.hard.configuration.unverified,
        };
        let body = Body::Append {
            previous: self.core.log.position_at(previous).unwrap_or_default(),
            entries,
            commit: self.core.commit,
            held: self.held,
            needed_after: self.needed_after,
            heartbeat,
        };
        peer.last_append = (self.now, self.core.commit);
        self.envelope.send(peer.node, body, effects);
    }
}

//! Sends entries and heartbeats to the peers. [`super::responses`] handles their answers.
//!
//! Every [`Body::Append`] also serves as a heartbeat. Its entries depend on the peer's [`Flow`]:
//!
//! | flow | entries |
//! | --- | --- |
//! | `Probe` | one batch at a time, until the peer has the entry before it |
//! | `Stream` | all that the peer lacks, up to `in_flight_bytes` |
//! | `Snapshot` | none; the message follows index 0, which every log matches |
//!
//! *Evicted* entries are only on disk. The primary asks the runner for them, and sends them in a later step.

use super::commit::Commits;
use super::hand_over::HandOver;
use super::in_flight::Batch;
use super::lease::{Lease, LeaseRenewal};
use super::peers::Peers;
use super::progress::{Flow, PeerProgress};
use super::read_leases::{ReadLeases, read_lease_length};
use crate::contract::Effect;
use crate::contract::body::{Body, HeartbeatClocks};
use crate::ordered::local::{Envelope, LocalState};
use fulcrum_types::{Entry, Epoch, Index, Mono, NodeId, Now};
use std::time::Duration;

/// Sends the log to the peers. Its messages also renew the lease and grant read leases.
pub(crate) struct Replicator<'a> {
    pub(super) peers: &'a mut Peers,
    pub(super) renewal: &'a mut LeaseRenewal,
    pub(super) read_leases: &'a mut ReadLeases,
    pub(super) commits: &'a Commits,
    pub(super) hand_over: &'a HandOver,
    /// The newest confirming round of linearizable reads.
    pub(super) round: u64,
}

impl Replicator<'_> {
    /// Sends the entries that the peers lack, as far as flow control allows.
    pub(super) fn replicate(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        let Some(sender) = self.begin_sending(local, now) else { return };
        for peer in self.peers.iter_mut() {
            sender.send_pending(peer, effects);
        }
    }

    /// Sends a heartbeat to every peer. If the last common entry with a peer is unknown, repeats the probe for that
    /// entry instead.
    pub(super) fn send_heartbeats(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        let Some(sender) = self.begin_sending(local, now) else { return };
        for peer in self.peers.iter_mut() {
            sender.send_heartbeat(peer, effects);
        }
    }

    /// Tells a replica that has sent a [`Body::Canvass`] that the group has a primary.
    pub(crate) fn announce_to(&mut self, local: &LocalState, now: Now, to: NodeId, effects: &mut Vec<Effect>) {
        local.send_configuration(now, to, effects);
        if let Some(sender) = self.begin_sending(local, now)
            && let Some(peer) = self.peers.get_mut(to)
        {
            sender.send_heartbeat(peer, effects);
        }
        self.send_history(local, now, to, effects);
    }

    /// Sends the committed history to a removed replica. That replica may be a former primary with losses to report.
    fn send_history(&self, local: &LocalState, now: Now, to: NodeId, effects: &mut Vec<Effect>) {
        // Only `async` failovers and unverified epochs leave anything to report. The history is final only once the
        // primary is ready.
        let may_have_lost = local.may_have_lost(Epoch::ZERO) || local.configuration().unverified > Epoch::ZERO;
        if !may_have_lost || !self.commits.is_ready() || self.peers.get(to).is_some() {
            return;
        }

        let body = Body::History {
            committed: local.log().position_at(local.commit()).unwrap_or_default(),
            epoch_starts: local.log().starts_through(local.commit()),
        };
        local.envelope(now).send(to, body, effects);
    }

    /// Sends evicted entries that the runner has read. The peer or the log may have changed since the core asked.
    pub(crate) fn on_entries(
        &mut self,
        local: &LocalState,
        now: Now,
        to: NodeId,
        entries: Vec<Entry>,
        effects: &mut Vec<Effect>,
    ) {
        // Drop entries that the log has replaced since the request.
        let Some(last) = entries.last().map(|entry| entry.position) else { return };
        let first = entries[0].position.index;
        if !local.log().holds(last) {
            return;
        }

        // Drop them also if the peer no longer streams from the first of them.
        let writes_wait = self.peers.awaits_catch_up(local, now.mono);
        let Some(sender) = self.begin_sending(local, now) else { return };
        let Some(peer) = self.peers.get_mut(to) else { return };
        if peer.next != first || !matches!(peer.flow, Flow::Stream) || peer.is_suspended(local) {
            return;
        }

        // Evicted entries have their own window, which depends on the peer's lag and on whether writes wait for it.
        let batch = Batch { last: last.index, bytes: entries.iter().map(Entry::size).sum() };
        let lag = local.log().last().index.0 - last.index.0;
        peer.in_flight.add_evicted(now.mono, batch, lag, writes_wait);
        peer.next = last.index.next();
        peer.note_evicted_read();

        sender.send_append(peer, first.prev(), entries, effects);
        sender.send_pending(peer, effects);
    }

    /// Computes what the messages to all peers have in common, and gives up the backups' promises if these messages
    /// release them. None if the primary must stay silent.
    fn begin_sending<'a>(&mut self, local: &'a LocalState, now: Now) -> Option<Sender<'a>> {
        let lease = Lease { peers: self.peers, commits: self.commits, hand_over: self.hand_over };
        if !lease.may_hold_lease(local, now.mono) {
            return None;
        }

        let held = self.peers.held_by_all(local, now.mono);
        let serving_lease = lease.serving_lease(local, now.mono);
        let sender = Sender {
            local,
            envelope: local.envelope(now),
            now: now.mono,
            round: self.round,
            has_lease: serving_lease.is_some(),
            read_leases_end: self.read_leases.grant_read_leases(serving_lease, *self.hand_over, local, now.mono),
            releases_promises: !self.renewal.asks_for_promises(lease, self.read_leases, local, now.mono),
            held,
            needed_after: self.peers.needed_after(local, now.mono, held),
            // The promises must outlast a delayed heartbeat, and the stalls that it meets.
            round_trip: self.peers.longest_round_trip(local, now.mono) + local.options().stalls.heartbeat_delay * 2,
        };

        // The primary must stop counting the promises before a message releases them.
        if sender.releases_promises {
            self.renewal.release_promises(self.peers, now.mono);
        }
        Some(sender)
    }
}

/// Sends the [`Body::Append`] messages of one moment. Its fields are the same for all peers.
struct Sender<'a> {
    local: &'a LocalState,
    envelope: Envelope,
    now: Mono,
    /// The newest confirming round of linearizable reads.
    round: u64,
    has_lease: bool,
    /// Set if the messages grant read leases.
    read_leases_end: Option<Mono>,
    releases_promises: bool,
    /// Every member has the entries through this index on disk.
    held: Index,
    /// Learners and absent peers need the entries after this index.
    needed_after: Index,
    round_trip: Duration,
}

impl Sender<'_> {
    /// Sends what need not wait for an answer or for the next heartbeat.
    fn send_pending(&self, peer: &mut PeerProgress, effects: &mut Vec<Effect>) {
        match peer.flow {
            Flow::Snapshot(_) | Flow::Probe { sent_at: Some(_) } => {}
            Flow::Probe { sent_at: None } => self.send_probe(peer, effects),
            Flow::Stream if peer.is_suspended(self.local) => {}
            Flow::Stream => {
                self.stream(peer, effects);
                self.announce_commit(peer, effects);
            }
        }
    }

    /// Tells a peer about a commit index that no append has carried.
    fn announce_commit(&self, peer: &mut PeerProgress, effects: &mut Vec<Effect>) {
        let commit = self.local.commit();
        if peer.announced_commit < commit {
            peer.announced_commit = commit;
            self.envelope.announce_commit(peer.node, commit, effects);
        }
    }

    fn send_heartbeat(&self, peer: &mut PeerProgress, effects: &mut Vec<Effect>) {
        match peer.flow {
            Flow::Probe { .. } => self.send_probe(peer, effects),
            Flow::Stream => self.send_append(peer, peer.next.prev(), Vec::new(), effects),
            Flow::Snapshot(_) => self.send_append(peer, Index::ZERO, Vec::new(), effects),
        }
    }

    /// Sends batches of entries until the peer has all of them, or too many bytes are in flight.
    fn stream(&self, peer: &mut PeerProgress, effects: &mut Vec<Effect>) {
        let options = self.local.options();
        let log = self.local.log();
        // The delay of a learner that is far behind says nothing about its disk.
        let measures_pace =
            self.local.configuration().is_in_sync(peer.node) || peer.is_almost_caught_up(self.local, self.now);

        while peer.next <= log.last().index && peer.in_flight.bytes() < options.in_flight_bytes {
            // Entries that are gone need a snapshot, which starts from a probe.
            if peer.next <= log.stored_after() {
                return peer.restart_probe(peer.next);
            }

            // The runner reads evicted entries from the disk, and passes them to `on_entries`.
            if peer.next <= log.compacted().index {
                if peer.in_flight.has_room_for_evicted() {
                    effects.push(Effect::ReadEntries { to: peer.node, first: peer.next });
                }
                return;
            }

            // Send the next batch from memory.
            let previous = peer.next.prev();
            let entries = log.batch(previous, options.append_bytes);
            let Some(last) = entries.last().map(|entry| entry.position.index) else { return };
            peer.in_flight.add(Batch { last, bytes: entries.iter().map(Entry::size).sum() });
            peer.next = last.next();
            if measures_pace {
                peer.pace.start_sample(last, self.now);
            }
            self.send_append(peer, previous, entries, effects);
        }
    }

    /// Sends one probe for the last common entry. The next one follows after an answer or with the next heartbeat.
    fn send_probe(&self, peer: &mut PeerProgress, effects: &mut Vec<Effect>) {
        let log = self.local.log();
        peer.next = peer.next.min(log.last().index.next());
        peer.flow = Flow::Probe { sent_at: Some(self.now) };

        if peer.next <= log.stored_after() {
            // The peer needs a snapshot. Send a heartbeat without entries, so that the peer still renews its promise
            // not to take over.
            return self.send_append(peer, Index::ZERO, Vec::new(), effects);
        }

        let previous = peer.next.prev();
        let is_evicted = peer.next <= log.compacted().index;
        let entries = if is_evicted || peer.is_suspended(self.local) {
            Vec::new()
        } else {
            log.batch(previous, self.local.options().append_bytes)
        };
        self.send_append(peer, previous, entries, effects);
    }

    fn send_append(&self, peer: &mut PeerProgress, previous: Index, entries: Vec<Entry>, effects: &mut Vec<Effect>) {
        let body = Body::Append {
            previous: self.local.log().position_at(previous).unwrap_or_default(),
            entries,
            commit: self.local.commit(),
            held: self.held,
            needed_after: self.needed_after,
            heartbeat: self.heartbeat_for(peer),
        };
        self.envelope.send(peer.node, body, effects);
        peer.announced_commit = self.local.commit();
    }

    fn heartbeat_for(&self, peer: &PeerProgress) -> HeartbeatClocks {
        HeartbeatClocks {
            primary_clock: self.now,
            round: self.round,
            returned_backup_clock: if self.has_lease { peer.own_clock } else { None },
            returned_boot: peer.boot.unwrap_or_default(),
            read_lease: read_lease_length(self.local, peer, self.read_leases_end).unwrap_or_default(),
            time: self.local.current_time(self.now),
            round_trip: self.round_trip,
            unleased: self.releases_promises,
            acknowledged: peer.persisted,
            acknowledged_data: peer.data.unwrap_or_default(),
            forced: self.local.hard_state().forced,
            unverified: self.local.configuration().unverified,
        }
    }
}

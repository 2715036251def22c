//! The primary role. It orders, commits and acknowledges entries, and changes the members within its epoch.
//!
//! Most events only update what the primary knows, and then call [`Primary::advance`], which derives the consequences.
//!
//! Each `tend_` method checks one duty, and takes its next step if one is due. It is safe to call at any time.
//!
//! A new primary first appends a no-op. It is *ready* to serve clients once that entry is committed.

mod commit;
mod full_disks;
mod hand_over;
mod idle;
mod in_flight;
mod invariants;
mod lease;
mod membership;
mod progress;
mod proposals;
mod quorum;
mod read_leases;
mod reads;
mod replicate;
mod responses;
mod retention;
mod round_trip;
mod silences;
mod slow_disks;
mod snapshots;
mod time;
mod to_sync;
mod voters;

pub(super) use proposals::reject_proposals;

use super::local::LocalState;
use crate::contract::{Effect, PeerStatus};
use fulcrum_types::{GroupConfiguration, Index, Mode, Mono, NodeId, Now, Payload};
use hand_over::HandOver;
use lease::LeaseState;
use progress::{Flow, PeerProgress};
use proposals::PendingProposals;
use read_leases::ReadLeases;
use reads::PendingReads;
use slow_disks::OwnDisk;
use std::collections::BTreeMap;
use time::next_entry;
use to_sync::ChangeToSync;

/// State of the primary role. It exists only while this replica leads.
#[derive(Clone, Debug)]
pub(crate) struct Primary {
    peers: BTreeMap<NodeId, PeerProgress>,
    /// When this replica began to lead.
    since: Mono,
    next_heartbeat: Mono,
    /// Earliest time at which this primary asks the metadata store again whether it was deposed.
    next_read: Mono,
    /// Earliest time at which this primary hands over because its disk is full.
    next_full_hand_over: Mono,
    /// Until when this primary tries to hand over because its own node keeps lapsing.
    yield_before: Option<Mono>,

    /// Index of this epoch's no-op. Once it is committed, all inherited entries are committed as well (rule
    /// "new epoch").
    noop: Index,
    /// Whether the no-op is committed, so that the primary may serve clients.
    is_ready: bool,
    /// An index that must be replicated before the primary proceeds. In `raft` and `paxos`, it is the no-op after the
    /// last change of the voters, and the next change waits until it is committed. In `async`, it is the last index
    /// that every member must hold (rule "protected entries").
    barrier: Index,
    /// Whether this primary has raised `barrier` to protect entries in `async`.
    has_protected_entries: bool,

    proposals: PendingProposals,
    reads: PendingReads,
    lease: LeaseState,
    read_leases: ReadLeases,
    own_disk: OwnDisk,
    hand_over: Option<HandOver>,
    to_sync: ChangeToSync,
}

impl Primary {
    /// Starts to lead the current epoch. The configuration must name this replica, and this incarnation must have
    /// recorded the epoch as led. `silent_predecessor` is the primary whose silence has caused the election.
    pub(super) fn lead(
        local: &mut LocalState,
        now: Now,
        silent_predecessor: Option<NodeId>,
        effects: &mut Vec<Effect>,
    ) -> Self {
        assert!(local.is_member(), "a replica outside the in-sync set must not lead");
        debug_assert!(local.is_elected() && local.has_claimed_epoch(), "a primary must have won and claimed its epoch");
        debug_assert!(local.disk().is_hard_state_durable(), "the claim must be durable before the first entry");
        local.confirm_log(effects);

        // Each peer starts with a probe at the no-op, because the primary does not know its log yet.
        let noop = local.log().last().index.next();
        let mut primary = Self {
            peers: local.peers().map(|node| (node, PeerProgress::new(node, noop, now.mono))).collect(),
            since: now.mono,
            next_heartbeat: now.mono + local.options().heartbeat,
            next_read: now.mono,
            next_full_hand_over: now.mono,
            yield_before: None,
            noop,
            is_ready: false,
            barrier: noop,
            has_protected_entries: false,
            proposals: PendingProposals::new(noop),
            reads: PendingReads::default(),
            lease: LeaseState::new(now.mono, local.options()),
            read_leases: ReadLeases::new(local),
            own_disk: OwnDisk::default(),
            hand_over: None,
            to_sync: ChangeToSync::default(),
        };

        // The predecessor can still be a member. Waiting for its silence again would prolong the failover, so it counts
        // as disconnected until it acknowledges any heartbeat.
        if let Some(peer) = silent_predecessor.and_then(|node| primary.peers.get_mut(&node)) {
            peer.note_disconnected(Mono::default());
        }

        primary.tend_full_peers(local, now.mono, effects);

        // Append the no-op, and announce the new epoch.
        primary.tend_time(local, now);
        let entry = next_entry(local, now, Payload::Noop);
        local.append(vec![entry], effects);
        primary.send_heartbeats(local, now, effects);
        primary.advance(local, now, effects);
        primary
    }

    /// Stops leading. Answers UNKNOWN to all proposals that were not acknowledged, and rejects the waiting reads.
    pub(super) fn resign(self, local: &mut LocalState, reason: &'static str, effects: &mut Vec<Effect>) {
        local.remember_grants(self.read_leases.granted_until());
        self.proposals.abandon_all(local, reason, effects);
        self.reads.reject_all(effects);
        for peer in self.peers.into_values() {
            if let Flow::Snapshot(outgoing) = peer.flow {
                local.transfers.keep_if_under_way(*outgoing, effects);
            }
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// Updates commit index, answers, membership, replication and reads. Called after every event that can affect them.
    fn advance(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        if !local.time.is_anchored() {
            self.tend_time(local, now);
        }

        self.advance_commit(local, now, effects);
        self.answer_proposals(local, now, effects);
        self.tend_membership(local, now, effects);
        self.tend_hand_over(local, now, effects);
        self.tend_snapshots(local, now, effects);
        self.replicate(local, now, effects);
        self.tend_reads(local, now, effects);
    }

    pub(super) fn tick(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        self.report_configuration(local, now, effects);
        self.tend_lease(local, now.mono);

        // An unhealthy primary sends no heartbeats, so it must not treat its peers as silent.
        if !local.is_healthy(now.mono) {
            self.reset_peer_timers(now.mono);
        }

        self.tend_full_peers(local, now.mono, effects);
        if now.mono >= self.next_heartbeat {
            self.next_heartbeat = now.mono + self.read_leases.heartbeat_interval(now.mono, local.options());
            self.send_heartbeats(local, now, effects);
            self.check_if_deposed(local, now, effects);
        }

        self.tend_own_room(local, now, effects);
        self.tend_own_lapses(local, now, effects);
        self.tend_pace(local, now, effects);
        self.advance(local, now, effects);
    }

    /// Without contact, only the metadata store can tell that another replica has taken over. A primary can lack
    /// members for hours, so it then asks less often.
    fn check_if_deposed(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        if self.has_contact(local, now.mono) || now.mono < self.next_read {
            return;
        }
        if !self.missing_members(local, now.mono).is_empty() {
            self.next_read = now.mono + local.options().grace;
        }
        local.read_configuration(now, effects);
    }

    fn reset_peer_timers(&mut self, now: Mono) {
        for peer in self.peers.values_mut() {
            peer.reset_timers(now);
        }
    }

    pub(super) fn on_persisted(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        self.own_disk.pace.finish_sample(local.disk().persisted(), now.mono, None);
        self.advance(local, now, effects);
    }

    /// Removes a disconnected member from the in-sync set at once, if enough remain (rule "closed connections").
    pub(super) fn on_disconnected(
        &mut self,
        local: &mut LocalState,
        now: Now,
        node: NodeId,
        effects: &mut Vec<Effect>,
    ) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.note_disconnected(now.mono);
            self.tend_membership(local, now, effects);
        }
    }

    /// Applies a new configuration of the current epoch: adds and removes peers, informs them, and updates the commit
    /// index.
    pub(super) fn reconfigure(
        &mut self,
        local: &mut LocalState,
        now: Now,
        next: GroupConfiguration,
        effects: &mut Vec<Effect>,
    ) {
        // Entries that were proposed in `sync` keep its guarantee (rule "protected entries").
        if !local.is_async() && local.mode_of(&next) == Mode::Async {
            self.protect_log(local);
        }
        local.install_configuration(now.mono, next, effects);

        // Drop the peers that have left the group.
        let nodes: Vec<NodeId> = local.peers().collect();
        for (_, removed) in self.peers.extract_if(.., |node, _| !nodes.contains(node)) {
            removed.release_snapshot(effects);
        }

        // Add the new peers, and send the configuration to all.
        let next_index = local.log().last().index.next();
        for node in nodes {
            let peer = self.peers.entry(node).or_insert_with(|| PeerProgress::new(node, next_index, now.mono));
            peer.send_configuration(local, now, effects);
        }
        self.advance(local, now, effects);
    }

    pub(super) fn suspended_peers(&self, local: &LocalState) -> Vec<NodeId> {
        self.peers.values().filter(|peer| peer.is_suspended(local)).map(|peer| peer.node).collect()
    }

    pub(super) fn peer_status(&self, local: &LocalState, now: Mono) -> Vec<PeerStatus> {
        self.peers.values().map(|peer| peer.status(local, now)).collect()
    }
}

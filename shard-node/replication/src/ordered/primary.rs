//! The primary role. It orders, commits and acknowledges entries, and changes the members within its epoch.
//!
//! Most events only update what the primary knows, and then call [`Primary::advance`], which derives the consequences.
//!
//! [`Primary`] only receives the events, and calls the jobs in order. Each job owns its state, or borrows the parts
//! that it needs ([`parts`]), so its signature shows what it can read and change.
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
mod parts;
mod peers;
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
use crate::contract::{Effect, Proposal, ReadAnswer, ReadError, ReadId};
use commit::Commits;
use fulcrum_types::{GroupConfiguration, Mode, Mono, NodeId, Now, Payload};
use full_disks::OwnRoom;
use hand_over::{HandOver, choose_successor};
use lease::{Lease, LeaseRenewal};
use peers::Peers;
use progress::Flow;
use proposals::PendingProposals;
use read_leases::ReadLeases;
use reads::PendingReads;
use silences::Silences;
use slow_disks::OwnDisk;
use time::{inherit_time, next_entry};
use to_sync::ChangeToSync;
use voters::changed_voters;

/// State of the primary role. It exists only while this replica leads.
#[derive(Clone, Debug)]
pub(crate) struct Primary {
    /// When this replica began to lead.
    since: Mono,
    /// Earliest time at which this primary asks the metadata store again whether it was deposed.
    next_read: Mono,

    pub(super) peers: Peers,
    commits: Commits,
    proposals: PendingProposals,
    reads: PendingReads,
    renewal: LeaseRenewal,
    read_leases: ReadLeases,
    hand_over: HandOver,
    pub(super) to_sync: ChangeToSync,

    // The three reasons to hand over without a request.
    own_room: OwnRoom,
    silences: Silences,
    own_disk: OwnDisk,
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

        let noop = local.log().last().index.next();
        let mut primary = Self {
            since: now.mono,
            next_read: now.mono,
            peers: Peers::new(local, now.mono),
            commits: Commits::new(noop),
            proposals: PendingProposals::new(noop),
            reads: PendingReads::default(),
            renewal: LeaseRenewal::new(now.mono, local.options()),
            read_leases: ReadLeases::new(local),
            hand_over: HandOver::None,
            to_sync: ChangeToSync::default(),
            own_room: OwnRoom::new(now.mono),
            silences: Silences::default(),
            own_disk: OwnDisk::default(),
        };

        // The predecessor can still be a member. Waiting for its silence again would prolong the failover, so it counts
        // as disconnected until it acknowledges any heartbeat.
        if let Some(peer) = silent_predecessor.and_then(|node| primary.peers.get_mut(node)) {
            peer.note_disconnected(Mono::default());
        }

        primary.peers.tend_full_peers(local, now.mono, effects);

        // Append the no-op, and announce the new epoch.
        inherit_time(local, now);
        primary.tend_time(local, now);
        let entry = next_entry(local, now, Payload::Noop);
        local.append(vec![entry], effects);
        primary.replicator().send_heartbeats(local, now, effects);
        primary.advance(local, now, effects);
        primary
    }

    /// Stops leading. Answers UNKNOWN to all proposals that were not acknowledged, and rejects the waiting reads.
    pub(super) fn resign(self, local: &mut LocalState, reason: &'static str, effects: &mut Vec<Effect>) {
        local.remember_grants(self.read_leases.granted_until());
        self.proposals.abandon_all(local, reason, effects);
        self.reads.reject_all(effects);
        for peer in self.peers.into_progress() {
            if let Flow::Snapshot(outgoing) = peer.flow {
                local.transfers.keep_if_under_way(*outgoing, effects);
            }
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.commits.is_ready()
    }

    /// Updates commit index, answers, membership, replication and reads. Called after every event that can affect them.
    fn advance(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        if !local.time.is_anchored() {
            self.tend_time(local, now);
        }

        self.commits.advance_commit(&self.peers, local, now, effects);
        self.write_path().answer_proposals(local, now, effects);
        self.tend_membership(local, now, effects);
        if self.hand_over.is_active() {
            self.tend_hand_over(local, now, effects);
        }
        self.peers.tend_snapshots(local, now, effects);
        self.replicator().replicate(local, now, effects);
        self.tend_reads(local, now, effects);
    }

    pub(super) fn tick(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        self.voters().report_configuration(local, now, effects);
        let lease = Lease { peers: &self.peers, commits: &self.commits, hand_over: &self.hand_over };
        self.renewal.tend_lease(lease, &self.read_leases, local, now.mono);

        // An unhealthy primary sends no heartbeats, so it must not treat its peers as silent.
        if !local.is_healthy(now.mono) {
            self.peers.reset_timers(now.mono);
        }

        self.peers.tend_full_peers(local, now.mono, effects);
        if now.mono >= self.renewal.next_heartbeat {
            self.renewal.next_heartbeat = now.mono + self.read_leases.heartbeat_interval(now.mono, local.options());
            self.replicator().send_heartbeats(local, now, effects);
            self.check_if_deposed(local, now, effects);
        }

        self.tend_own_health(local, now, effects);
        self.advance(local, now, effects);
    }

    /// Without contact, only the metadata store can tell that another replica has taken over. A primary can lack
    /// members for hours, so it then asks less often.
    fn check_if_deposed(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        if self.lease().has_contact(local, now.mono) || now.mono < self.next_read {
            return;
        }
        if !self.peers.missing_members(local, now.mono).is_empty() {
            self.next_read = now.mono + local.options().grace;
        }
        local.metadata.read_configuration(now, effects);
    }

    /// Whether no majority of the voters has answered this primary for `grace`.
    pub(super) fn has_lost_majority(&self, local: &LocalState, now: Mono) -> bool {
        // The primary stops its heartbeats when it gives up its lease for a successor. Silent peers are then expected.
        if !local.is_voting() || self.hand_over.has_given_up_lease() {
            return false;
        }

        let last_heard = self.peers.quorum_value(local, now, self.since, |peer| peer.last_heard());
        now.since(last_heard) > local.options().grace + local.options().stalls.margin
    }

    pub(super) fn on_persisted(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        self.own_disk.pace.finish_sample(local.disk().persisted(), now.mono, None);
        self.advance(local, now, effects);
    }

    // ---- clients ----

    /// Appends the admitted proposals and rejects the others.
    pub(super) fn on_propose(
        &mut self,
        local: &mut LocalState,
        now: Now,
        proposals: Vec<Proposal>,
        effects: &mut Vec<Effect>,
    ) {
        let entries = self.write_path().append_proposals(local, now, proposals, effects);
        if entries.is_empty() {
            return;
        }

        // The batch shares one write, which runs in parallel with the replication.
        local.write_appended(entries, effects);
        self.own_disk.pace.start_sample(local.log().last().index, now.mono);
        self.replicator().replicate(local, now, effects);
    }

    /// Permits a read by the lease, or lets it wait.
    pub(super) fn read_linearizable(&mut self, local: &LocalState, now: Now, id: ReadId, effects: &mut Vec<Effect>) {
        if let Some(permit) = self.lease().permit_by_lease(local, now.mono) {
            effects.push(Effect::AnswerRead { id, answer: ReadAnswer::Permit(permit) });
        } else if self.reads.is_full(local) {
            effects.push(Effect::AnswerRead { id, answer: ReadAnswer::Rejected(ReadError::Overloaded) });
        } else {
            self.reads.push(local, now.mono, id);
            self.tend_reads(local, now, effects);
        }
    }

    /// Answers the waiting reads, and begins one confirming round for those that arrived during the last one.
    fn tend_reads(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        if self.reads.is_empty() {
            return;
        }

        let lease = Lease { peers: &self.peers, commits: &self.commits, hand_over: &self.hand_over };
        self.reads.answer_reads(lease, local, now.mono, effects);
        if self.reads.needs_round(lease) {
            self.reads.begin_round(local.commit());
            self.replicator().send_heartbeats(local, now, effects);
            // A primary without other members confirms the round alone.
            if self.reads.is_round_confirmed(&self.peers, local) {
                self.tend_reads(local, now, effects);
            }
        }
    }

    // ---- the configuration ----

    /// Updates the lag of each peer, and changes the members or the mode if that is due.
    pub(super) fn tend_membership(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        self.membership().track_lag(local, now.mono);
        if !local.is_voting() {
            self.membership().tend_in_sync(local, now, effects);
        } else if let Some(next) = self.voters().tend_voters(local, now, effects) {
            self.change_voters(local, now, next, effects);
        }
    }

    /// Adopts a new configuration and appends its barrier no-op.
    fn change_voters(&mut self, local: &mut LocalState, now: Now, next: GroupConfiguration, effects: &mut Vec<Effect>) {
        debug_assert!(local.is_voting() && local.mode_of(&next).is_voting(), "other modes need a compare-and-swap");
        debug_assert!(changed_voters(local.configuration(), &next) <= 1, "old and new majorities must overlap");
        debug_assert!(
            next.in_sync == local.configuration().in_sync || local.commit() >= self.commits.barrier(),
            "a change of the voters must wait for the last barrier"
        );

        // Set the barrier first, so that no other change can begin while the replica adopts this configuration.
        self.commits.set_barrier_at_next_entry(local);
        local.review_forced_start(&next);
        self.reconfigure(local, now, next, effects);

        let barrier = next_entry(local, now, Payload::Noop);
        local.append(vec![barrier], effects);
        self.replicator().replicate(local, now, effects);
    }

    /// Removes a disconnected member from the in-sync set at once, if enough remain (rule "closed connections").
    pub(super) fn on_disconnected(
        &mut self,
        local: &mut LocalState,
        now: Now,
        node: NodeId,
        effects: &mut Vec<Effect>,
    ) {
        if let Some(peer) = self.peers.get_mut(node) {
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
            self.commits.protect_log(local);
        }
        local.install_configuration(now.mono, next, effects);
        self.peers.reconfigure(local, now, effects);
        self.advance(local, now, effects);
    }

    // ---- hand-overs ----

    /// Hands over if this node's disk is full, if the node keeps lapsing, or if its disk is slow.
    fn tend_own_health(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        if self.may_hand_over()
            && let Some(successor) = self.own_room.successor(&self.peers, local, now, effects)
        {
            self.begin_hand_over(local, now, Some(successor), effects);
            if self.hand_over.is_active() {
                self.own_room.note_hand_over(now.mono, local.options());
            }
        }
        if let Some(successor) = self.silences.successor(&self.peers, self.hand_over, local, now, effects) {
            self.begin_hand_over(local, now, Some(successor), effects);
        }
        if let Some(successor) = self.own_disk.tend_pace(&mut self.peers, self.hand_over, local, now, effects) {
            self.begin_hand_over(local, now, Some(successor), effects);
        }
    }

    fn may_hand_over(&self) -> bool {
        self.commits.is_ready() && !self.hand_over.is_active()
    }

    /// Begins a hand-over to the requested node, or to the best one. Does nothing without a suitable successor.
    pub(super) fn begin_hand_over(
        &mut self,
        local: &mut LocalState,
        now: Now,
        requested: Option<NodeId>,
        effects: &mut Vec<Effect>,
    ) {
        if self.may_hand_over()
            && let Some(successor) = choose_successor(&self.peers, local, now.mono, requested)
        {
            self.hand_over = HandOver::AwaitingReadLeases { successor };
            self.advance(local, now, effects);
        }
    }

    /// Takes all steps of the hand-over that are due.
    fn tend_hand_over(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        if self.hand_over.is_overdue(now.mono, local.options()) {
            return self.resume_leading(local, now, effects);
        }

        self.hand_over.await_read_leases(self.read_leases.have_expired(now.mono), &self.peers, local, now.mono);
        if self.hand_over.drain(self.proposals.answered(), &self.peers, local, now.mono) {
            debug_assert!(self.commits.is_ready(), "a primary must be ready before it yields");
            self.renewal.release_promises(&mut self.peers, now.mono);
            self.reads.end_round();
        }
        self.hand_over.tend_take_over(local, now, effects);
    }

    /// Cancels a hand-over whose successor has not taken over.
    fn resume_leading(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        debug_assert!(self.hand_over.has_given_up_lease(), "only a primary that has yielded can resume");
        self.hand_over = HandOver::None;
        self.peers.reset_timers(now.mono);
        self.renewal.resume_asking(now.mono);
        self.replicator().send_heartbeats(local, now, effects);
    }
}

//! What a replica does while it does not lead, in every mode. The replica reports the extent of its log to peers that
//! have no primary. It starts to lead after an election, a planned hand-over or a forced start.
//!
//! How a replica wins an epoch depends on the mode: by compare-and-swap (`in_sync::election`) or by votes
//! (`voting::election`).

use super::body::{Body, LogExtent};
use super::core::OrderedReplica;
use super::voting::election::Election;
use crate::contract::{Effect, Header, ProbedReplica};
use fulcrum_types::{ConfigVersion, DataId, Epoch, GroupConfiguration, LogPosition, Member, Mono, NodeId, Now};
use std::collections::{BTreeMap, BTreeSet};

/// Number of epochs by which a forced start advances a `raft` or `paxos` group.
const FORCED_EPOCHS: u64 = 1000;

/// State of an election campaign.
#[derive(Clone, Debug, Default)]
pub(super) struct Campaign {
    /// When the primary gave up its lease to hand over to this replica, on the primary's clock.
    pub(super) given_up_at: Option<Mono>,
    /// The election in which this replica is a candidate. `raft` and `paxos` only.
    pub(super) election: Option<Election>,
    /// Set if an operator has requested a forced start on this replica. This flag is not persisted.
    pub(super) forced: bool,
    pub(super) probing: Option<Probing>,
    pub(super) deferrals: u32,
    /// Set only if too few peers answered the probe. Contains the peers that did answer and reported a working disk.
    pub(super) reached: Option<BTreeSet<NodeId>>,
    /// Set if a peer with a shorter log has sent a probe. This replica then campaigns at once, without the delay that
    /// its candidate rank imposes.
    pub(super) triggered_by_peer: bool,
    /// What other nodes have reported since the last heartbeat of a primary.
    pub(super) seen: BTreeMap<NodeId, PeerReport>,
    pub(super) next_search: Mono,
}

/// What a peer has reported about itself in a probe, or in the answer to one.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerReport {
    pub(super) data: DataId,
    /// The newest configuration that the peer knows.
    pub(super) version: ConfigVersion,
    pub(super) extent: LogExtent,
    received: Mono,
}

/// A round of probes sent to the other members, with the answers received so far.
#[derive(Clone, Debug)]
pub(super) struct Probing {
    pub(super) since: Mono,
    /// When to repeat the probe to peers that have not answered.
    pub(super) next_ask: Mono,
    /// The newest epoch of the peers that have answered.
    pub(super) newest_epoch: Epoch,
    pub(super) replies: BTreeMap<NodeId, Reply>,
}

/// A peer's answer to a probe.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reply {
    pub(super) extent: LogExtent,
    pub(super) eligible: bool,
    pub(super) healthy: bool,
}

impl Campaign {
    /// Whether this campaign is part of a planned hand-over from the primary to this replica.
    pub(super) fn is_planned(&self) -> bool {
        self.given_up_at.is_some()
    }

    fn note_report(&mut self, now: Mono, from: NodeId, header: Header, extent: LogExtent) {
        let report = PeerReport { data: header.data, version: header.version, extent, received: now };
        self.seen.insert(from, report);
    }

    /// Resets the campaign, because a primary sent a heartbeat or a new epoch began.
    pub(super) fn reset(&mut self) {
        self.given_up_at = None;
        self.election = None;
        self.forced = false;
        self.probing = None;
        self.deferrals = 0;
        self.reached = None;
        self.triggered_by_peer = false;
        self.seen.clear();
    }
}

/// Orders log positions by epoch first, then by index.
pub(super) fn log_order(position: LogPosition) -> (Epoch, fulcrum_types::Index) {
    (position.epoch, position.index)
}

impl OrderedReplica {
    fn promise_is_over(&self, now: Mono) -> bool {
        now >= self.backup.start_grace_until && now >= self.backup.promise_until
    }

    /// Whether this replica suspects the primary, and all its promises have ended.
    pub(super) fn may_replace_primary(&self, now: Mono) -> bool {
        now >= self.backup.trusts_until && self.promise_is_over(now)
    }

    pub(super) fn tick_backup(&mut self, now: Now, effects: &mut Vec<Effect>) {
        self.try_to_lead(now, effects);
        self.campaign(now, effects);
        self.repeat_refused_pre_vote(now, effects);
        self.search(now, effects);
    }

    /// Starts to lead if the configuration names this replica as primary and all its promises have ended (rule
    /// "lasting promises").
    pub(super) fn try_to_lead(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let configuration = &self.hard.configuration;
        let elected = configuration.epoch == self.hard.epoch && configuration.primary == Some(self.me.node);
        if !elected || self.primary.is_some() || !self.is_member() || !self.is_healthy(now.mono) {
            return;
        }
        if !self.promise_is_over(now.mono) || self.is_doubtful_win() {
            return;
        }
        if self.claimed_epoch != self.hard.epoch && self.hard.led < self.hard.epoch {
            self.mark_as_led(effects);
        }
        if self.claimed_epoch == self.hard.epoch && self.disk.after_hard_state().is_none() {
            self.lead(now, effects);
        }
    }

    /// Whether this replica won the current epoch but must not lead it. This applies if its disk may be an older copy
    /// and this incarnation did not see the compare-and-swap succeed. An earlier incarnation may already have led the
    /// epoch, so the replica needs a new one (rule "new epoch").
    pub(super) fn is_doubtful_win(&self) -> bool {
        !self.confirmed && self.won_epoch < self.hard.epoch && self.claimed_epoch != self.hard.epoch
    }

    /// Records on disk that this replica leads the current epoch. A later incarnation then knows that it needs a new
    /// epoch (rule "new epoch").
    fn mark_as_led(&mut self, effects: &mut Vec<Effect>) {
        self.report_own_losses(effects);
        self.claimed_epoch = self.hard.epoch;
        self.hard.led = self.hard.epoch;
        self.persist_hard_state(effects);
    }

    pub(super) fn may_campaign(&self, now: Mono) -> bool {
        self.may_replace_primary(now) && self.is_healthy(now)
    }

    // ---- exchange of log extents and data ids while there is no primary ----

    /// Reports this replica's log extent and data id to its peers while there is no primary. From these reports, the
    /// peers detect that the group has lost all its data, or that the configured primary has lost its data and cannot
    /// lead again. A configured primary that lost its data reports without waiting for a timeout.
    fn search(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let silent = now.mono >= self.backup.election_timeout_until + self.options.grace;
        let lost_own = self.hard.configuration.primary == Some(self.me.node) && !self.is_member();
        if !(silent || lost_own) || self.primary.is_some() || now.mono < self.backup.campaign.next_search {
            return;
        }
        self.read_configuration(now, effects);
        self.start_after_reversion(now, effects);
        self.ask_for_extents(now, effects);
    }

    /// Reports the extent of this log to all peers, and asks for theirs.
    pub(super) fn ask_for_extents(&mut self, now: Now, effects: &mut Vec<Effect>) {
        self.backup.campaign.next_search = now.mono + self.options.grace;
        let extent = self.extent();
        for to in self.peers() {
            self.envelope(now).send(to, Body::Probe { extent }, effects);
        }
    }

    pub(super) fn on_probe(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        theirs: LogExtent,
        effects: &mut Vec<Effect>,
    ) {
        self.backup.campaign.note_report(now.mono, from, header, theirs);
        let healthy = self.is_healthy(now.mono);
        if self.primary.is_some() {
            self.send_configuration(now, from, effects);
            self.send_heartbeat_to(now, from, effects);
            self.send_history(now, from, effects);
            return self.reply_to_probe(now, from, header, (false, healthy), effects);
        }
        if self.is_voting() {
            return self.answer_candidate(now, from, header, theirs, effects);
        }
        self.compare_extent(from, header, theirs, effects);
        let able = healthy && !self.wall_is_suspect(now);
        let eligible = self.is_member() && self.hard.epoch == self.hard.configuration.epoch && able;
        self.reply_to_probe(now, from, header, (eligible, healthy), effects);
        if eligible && log_order(self.log.last()) > log_order(theirs.last) {
            self.backup.campaign.triggered_by_peer = true;
            self.note_deposed(from, header);
        }
    }

    pub(super) fn reply_to_probe(
        &self,
        now: Now,
        to: NodeId,
        probe: Header,
        (eligible, healthy): (bool, bool),
        effects: &mut Vec<Effect>,
    ) {
        let body = Body::ProbeReply { extent: LogExtent { asked_by: probe.boot, ..self.extent() }, eligible, healthy };
        self.envelope(now).send(to, body, effects);
    }

    pub(super) fn on_probe_reply(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        reply: Reply,
        effects: &mut Vec<Effect>,
    ) {
        self.backup.campaign.note_report(now.mono, from, header, reply.extent);
        self.note_answer(from, header, reply.extent);
        if self.is_voting() && header.version < self.hard.configuration.version {
            // The peer may be a new voter that does not have the newest configuration yet.
            self.send_configuration(now, from, effects);
        }
        self.compare_extent(from, header, reply.extent, effects);
        if let Some(probing) = &mut self.backup.campaign.probing {
            probing.newest_epoch = probing.newest_epoch.max(header.epoch);
            probing.replies.insert(from, reply);
            self.campaign(now, effects);
        }
    }

    /// Log positions that other replicas have reported within the last two `grace` periods. Empty while there is a
    /// primary.
    ///
    /// While there is no primary, each replica reports once per `grace`, so a window of two periods tolerates one lost
    /// report. Older reports are ignored because they may be outdated: their sender may have stayed connected to the
    /// primary longer than this replica and received more entries.
    pub(super) fn probed(&self, now: Mono) -> Vec<ProbedReplica> {
        if self.primary.is_some() || now < self.backup.election_timeout_until {
            return Vec::new();
        }
        let seen = self.backup.campaign.seen.iter();
        let recent = seen.filter(|(_, report)| now.since(report.received) <= self.options.grace * 2);
        let probed = recent.map(|(node, report)| ProbedReplica {
            member: Member { node: *node, data: report.data },
            last: report.extent.last,
            waits: report.extent.waits,
        });
        probed.collect()
    }

    /// Whether the group needs a forced start by an operator. It does if too few members of the in-sync set still have
    /// their data, and no replica can [start it](Self::starter_after_reversion) automatically.
    pub(super) fn needs_forced_start(&self, now: Mono) -> bool {
        let c = &self.hard.configuration;
        let left = c.in_sync.iter().filter(|m| !self.lost_its_data(m)).count();
        let lost = !c.in_sync.is_empty() && !self.can_elect(left);
        self.primary.is_none() && lost && !self.awaits_start_after_reversion(now)
    }

    /// Whether the configured primary is alive but has lost its data. It can never lead this epoch again.
    pub(super) fn primary_lost_its_data(&self) -> bool {
        let c = &self.hard.configuration;
        let primary = c.in_sync.iter().find(|m| Some(m.node) == c.primary);
        primary.is_some_and(|m| self.lost_its_data(m))
    }

    /// Whether the member's node is known to have a different data id than the configuration lists.
    fn lost_its_data(&self, member: &Member) -> bool {
        match self.backup.campaign.seen.get(&member.node) {
            _ if member.node == self.me.node => member.data != self.me.data,
            Some(report) => report.data != member.data,
            None => false,
        }
    }

    // ---- forced start and planned hand-over ----

    /// Prepares a forced start by persisting its epoch. The replica campaigns once that write is durable.
    pub(super) fn on_force(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let c = &self.hard.configuration;
        // In `sync` and `async`, a member of the in-sync set needs no forced start, unless it waits for another
        // member after a restart. In `raft` and `paxos`, even a voter needs a forced start if the majority is lost.
        let (settled, needless) = if self.is_voting() {
            (true, false)
        } else {
            (c.epoch == self.hard.epoch, self.is_member() && !self.must_wait(self.log.last()))
        };
        let known = settled && c.epoch > Epoch::ZERO && c.replicas.contains(&self.me.node);
        if !known || self.primary.is_some() || needless || !self.may_replace_primary(now.mono) {
            return;
        }
        self.hard.forced = self.next_forced_epoch();
        self.backup.campaign.forced = true;
        self.persist_hard_state(effects);
    }

    /// Updates a pending forced start for the configuration `next`, and cancels it if it is obsolete. Call this before
    /// adopting `next`.
    ///
    /// A forced start abandons the data of the in-sync set as it was when the start was decided. It must not apply to a
    /// different in-sync set, whose members may still have their data.
    pub(super) fn review_forced_start(&mut self, next: &GroupConfiguration) {
        let current = &self.hard.configuration;
        self.backup.campaign.forced &= next.in_sync == current.in_sync;
        let is_won = next.primary == Some(self.me.node);
        if is_won && self.is_voting() && (self.hard.epoch.next()..self.hard.forced).contains(&next.epoch) {
            // The compare-and-swap of an earlier forced start has succeeded late. Mark its epoch as forced, so that
            // this epoch gets a loss certificate too.
            self.hard.forced = next.epoch;
        }
        // Clear `forced` if another replica won the epoch that this replica wanted to force. If the winner also used a
        // forced start, its next heartbeat sets `forced` again.
        let began = (current.epoch.next()..=next.epoch).contains(&self.hard.forced);
        let is_lost = began && !is_won;
        // Never cancel the forced start in `raft` and `paxos`. These groups change their configuration without the
        // metadata store, so the forced start's compare-and-swap can still succeed in the store.
        let is_cancelled = self.hard.forced > next.epoch && !self.backup.campaign.forced && !self.is_voting();
        if is_lost || is_cancelled {
            self.hard.forced = Epoch::ZERO;
        }
    }

    /// The epoch that a forced start begins.
    ///
    /// A voting group can also begin epochs without the metadata store. Voters that are still running must not begin an
    /// epoch with the same number, so a forced start advances the epoch by [`FORCED_EPOCHS`].
    pub(super) fn next_forced_epoch(&self) -> Epoch {
        if self.is_voting() { Epoch(self.hard.epoch.0 + FORCED_EPOCHS) } else { self.hard.configuration.epoch.next() }
    }

    /// Takes over from a primary that has given up its lease, if this replica has the whole log on disk.
    pub(super) fn on_take_over(
        &mut self,
        now: Now,
        from: NodeId,
        last: LogPosition,
        given_up_at: Mono,
        effects: &mut Vec<Effect>,
    ) {
        let c = &self.hard.configuration;
        let by_primary = c.epoch == self.hard.epoch && c.primary == Some(from) && self.primary.is_none();
        let complete =
            self.log.last() == last && self.backup.matched == last.index && self.disk.persisted() == last.index;
        // If this replica acknowledged a heartbeat sent after `given_up_at`, the primary has cancelled the hand-over.
        // The promise for that heartbeat remains valid.
        let promised_later = self.backup.heartbeat_ack.is_none_or(|heartbeat_ack| heartbeat_ack > given_up_at);
        // If this replica's wall clock seems wrong, it does not take over. The old primary then keeps leading.
        let may_take_over = self.is_member() && !self.wall_is_suspect(now);
        if !by_primary || !complete || promised_later || !may_take_over {
            return;
        }
        self.backup.release_promises(now.mono, given_up_at);
        self.backup.campaign.given_up_at = Some(given_up_at);
        self.campaign(now, effects);
    }
}

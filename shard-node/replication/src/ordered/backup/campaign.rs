//! The parts of a campaign that all modes share: its reason, the order of the candidates, and the canvasses with which
//! replicas compare their logs.
//!
//! How a replica wins an epoch depends on the mode: by compare-and-swap ([`super::in_sync`]) or by votes
//! ([`super::votes`]).
//!
//! Candidates campaign in the order of their *ranks*, so that they rarely compete. A *canvass* carries the *extent* of
//! the sender's log: its last entry and its commit index. A candidate canvasses its peers to learn whether it should
//! lead. Every replica without a primary also canvasses them once per `grace`, so that the group notices lost data.

use super::promises::Promises;
use super::reports::PeerReports;
use crate::contract::body::{Body, LogExtent};
use crate::contract::{Effect, Header};
use crate::ordered::local::LocalState;
use crate::ordered::log::log_order;
use fulcrum_types::{BootId, Epoch, Index, LogPosition, Member, Mono, NodeId, Now};
use std::collections::{BTreeMap, BTreeSet};

/// State of an election campaign.
#[derive(Clone, Debug, Default)]
pub(super) struct Campaign {
    /// When the primary gave up its lease to hand over to this replica, on the primary's clock.
    pub(super) given_up_at: Option<Mono>,
    /// The election in which this replica is a candidate. `raft` and `paxos` only.
    pub(super) election: Option<Election>,
    /// The state of a failover in `sync` and `async`.
    pub(super) failover: Failover,
    pub(super) canvass: Option<CanvassRound>,
    /// Set if a peer with a shorter log has sent a canvass. This replica then campaigns at once, without the delay that
    /// its candidate rank imposes.
    pub(super) is_triggered_by_peer: bool,
    pub(super) reports: PeerReports,
    /// Earliest time at which this replica reports its log to all peers again.
    next_report: Mono,
}

/// An election in which this replica is a candidate.
#[derive(Clone, Debug)]
pub(super) struct Election {
    pub(super) epoch: Epoch,
    /// The time at which the old primary gave up its lease. Set only in a planned hand-over.
    pub(super) given_up_at: Option<Mono>,
    /// The votes of the other voters, in the order of their arrival.
    pub(super) votes: Vec<Vote>,
    /// When to ask the other voters again.
    pub(super) next_request: Mono,
}

/// A vote for this replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct Vote {
    pub(super) voter: Member,
    /// End of the voter's log.
    pub(super) last: LogPosition,
}

/// What a candidate remembers between its rounds of canvasses.
#[derive(Clone, Debug, Default)]
pub(super) struct Failover {
    /// How often the candidate has let other members campaign first.
    pub(super) deferrals: u32,
    /// Set in a new group, and if too few peers answered the canvass. Contains those that answered with a working disk.
    pub(super) reached: Option<BTreeSet<NodeId>>,
    /// A primary that is known to be gone, with its epoch. A primary is gone if it has restarted or if its node has no
    /// lease at the metadata store.
    pub(super) gone_primary: Option<(Epoch, NodeId)>,
    /// The epoch that this replica last proposed because a primary was silent, and that primary.
    pub(super) silent_primary: Option<(Epoch, NodeId)>,
    /// Earliest time at which the candidate asks for the lease of the primary's node again.
    pub(super) next_lease_read: Mono,
}

/// Whether a message has brought a replica closer to leading.
#[must_use]
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CampaignProgress {
    /// The next step of the campaign may be possible now.
    Advanced,
    /// The message is outdated, refused or redundant.
    Unchanged,
}

/// Why a replica wants to become primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CampaignReason {
    /// The group starts for the first time.
    NewGroup,
    /// A restarted primary needs a new epoch (rule "new epoch").
    Restarted,
    /// The primary hands over to this replica (rule "hand-over").
    Planned,
    /// Too few members still have their data (rule "data id").
    Forced,
    /// No heartbeats arrive.
    PrimarySilent,
}

/// A round of canvasses sent to the other members, with the answers received so far.
#[derive(Clone, Debug)]
pub(super) struct CanvassRound {
    pub(super) since: Mono,
    /// When to repeat the canvass to peers that have not answered.
    pub(super) next_send: Mono,
    /// The newest epoch of the peers that have answered.
    pub(super) newest_epoch: Epoch,
    pub(super) answers: BTreeMap<NodeId, CanvassAnswer>,
}

impl CanvassRound {
    /// The peers that have answered, and reported a working disk.
    pub(super) fn healthy_peers(&self) -> BTreeSet<NodeId> {
        self.answers.iter().filter(|(_, answer)| answer.healthy).map(|(node, _)| *node).collect()
    }
}

/// The content of a [`Body::CanvassReply`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct CanvassAnswer {
    pub(crate) extent: LogExtent,
    /// Whether the peer can campaign. In `raft` and `paxos`: whether it would vote for this replica.
    pub(crate) eligible: bool,
    /// Whether the peer's disk works.
    pub(crate) healthy: bool,
}

impl Campaign {
    /// Whether this campaign is part of a planned hand-over from the primary to this replica.
    pub(super) fn is_planned(&self) -> bool {
        self.given_up_at.is_some()
    }

    /// Resets the campaign, because a primary sent a heartbeat or a new epoch began.
    pub(super) fn reset(&mut self) {
        self.given_up_at = None;
        self.election = None;
        self.failover.deferrals = 0;
        self.failover.reached = None;
        self.canvass = None;
        self.is_triggered_by_peer = false;
        self.reports = PeerReports::default();
    }
}

/// This replica's position in the order of candidates, starting at 0.
pub(super) fn rank(local: &LocalState) -> u32 {
    let members = local.configuration().in_sync.iter();
    let ahead = match local.configuration().primary {
        Some(primary) => members.filter(|member| member.node != primary && member.node < local.me().node).count(),
        None => rank_in_new_group(local),
    };
    // The fallback leaves room for the multiplications of the callers.
    u32::try_from(ahead).unwrap_or(u32::MAX / 4)
}

/// Rank for the first start of a group. The first candidate depends on the group id, so that one node does not lead
/// all new groups. The creator of a group can choose its first primary by the order of `replicas`.
fn rank_in_new_group(local: &LocalState) -> usize {
    let replicas = &local.configuration().replicas;
    let size = replicas.len().max(1);
    let first = local.options().group.first_candidate(size);
    let own = replicas.iter().position(|node| *node == local.me().node).unwrap_or(size);
    (own + size - first) % size
}

/// Campaigns, and answers the canvasses of other candidates. It cannot change what the backup knows of the primary's
/// log.
pub(crate) struct Campaigner<'a> {
    pub(super) campaign: &'a mut Campaign,
    pub(super) promises: &'a mut Promises,
    /// See [`super::Backup::matched`].
    pub(super) matched: Index,
    /// See [`super::Backup::leader_commit`].
    pub(super) leader_commit: Index,
}

impl Campaigner<'_> {
    /// Why this replica should campaign now. None if it has no reason, or must not campaign.
    pub(crate) fn campaign_reason(&self, local: &LocalState, now: Mono) -> Option<CampaignReason> {
        let configuration = local.configuration();
        let has_missed_change = !local.is_voting() && !local.has_current_configuration();
        if has_missed_change || !self.promises.may_replace_primary(now) || !local.is_healthy(now) {
            return None;
        }

        // Only a forced start and the first start need no membership.
        if local.claims.is_forcing_start() {
            let is_current = local.hard_state().forced == local.next_forced_epoch();
            return is_current.then_some(CampaignReason::Forced);
        }
        let Some(primary) = configuration.primary else {
            let is_new = configuration.epoch == Epoch::ZERO && configuration.in_sync.is_empty();
            let may_start = is_new && configuration.replicas.contains(&local.me().node);
            return may_start.then_some(CampaignReason::NewGroup);
        };
        if !local.is_member() {
            return None;
        }

        // The configured primary campaigns only to replace an epoch of its earlier incarnation.
        if primary == local.me().node && !local.is_voting() {
            let led_before_restart = local.hard_state().led == local.epoch() && !local.has_claimed_epoch();
            let needs_new_epoch = led_before_restart || local.may_have_led_before_restart();
            return needs_new_epoch.then_some(CampaignReason::Restarted);
        }
        Some(if self.campaign.is_planned() { CampaignReason::Planned } else { CampaignReason::PrimarySilent })
    }

    /// Prepares a forced start, unless this replica needs none or still trusts a primary.
    pub(crate) fn force_start(&self, local: &mut LocalState, now: Mono, effects: &mut Vec<Effect>) {
        let configuration = local.configuration();
        let is_replica = configuration.epoch > Epoch::ZERO && configuration.replicas.contains(&local.me().node);
        if !is_replica || !self.promises.may_replace_primary(now) {
            return;
        }

        // In `sync` and `async`, a member of the in-sync set needs no forced start, unless it waits for another
        // member after a restart. In `raft` and `paxos`, even a voter needs a forced start if the majority is lost.
        let can_campaign = local.is_member() && !local.verification().must_wait(local.log().last());
        if local.is_voting() || (local.has_current_configuration() && !can_campaign) {
            local.prepare_forced_start(effects);
        }
    }

    /// Accepts a hand-over if this replica has the primary's whole log on disk.
    pub(crate) fn accept_hand_over(
        &mut self,
        local: &LocalState,
        now: Now,
        from: NodeId,
        last: LogPosition,
        given_up_at: Mono,
    ) -> CampaignProgress {
        // The successor must be able to continue where the primary stops, without breaking a promise.
        let is_from_primary = local.has_current_configuration() && local.configuration().primary == Some(from);
        let has_whole_log =
            local.log().last() == last && self.matched == last.index && local.disk().persisted() == last.index;
        // If this replica's wall clock seems wrong, it does not take over. The old primary then keeps leading.
        let may_lead = local.is_member() && !local.wall_clocks.is_own_suspect(now);
        if !is_from_primary || !has_whole_log || !may_lead || !self.promises.are_released_by(given_up_at) {
            return CampaignProgress::Unchanged;
        }

        self.promises.release_through(now.mono, given_up_at);
        self.campaign.given_up_at = Some(given_up_at);
        CampaignProgress::Advanced
    }

    // ---- reports while there is no primary ----

    pub(crate) fn note_report(&mut self, now: Mono, from: NodeId, header: Header, extent: LogExtent) {
        self.campaign.reports.insert(now, from, header, extent);
    }

    /// Reports this replica's log extent and data id to its peers while there is no primary. From these reports, the
    /// peers detect that the group has lost all its data, or that the configured primary has lost its data and cannot
    /// lead again. A configured primary that lost its data reports without waiting for a timeout, and so does a replica
    /// of a new group.
    pub(crate) fn report_without_primary(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        let is_primary_silent = now.mono >= self.promises.election_timeout() + local.options().grace;
        let is_lost_primary = local.configuration().primary == Some(local.me().node) && !local.is_member();
        if !self.is_report_due(now.mono) {
            return;
        }

        if is_primary_silent || is_lost_primary {
            local.metadata.read_configuration(now, effects);
            self.exchange_extents(local, now, effects);
        } else if local.epoch() == Epoch::ZERO && local.peers().next().is_some() {
            self.exchange_extents(local, now, effects);
        }
    }

    pub(super) fn is_report_due(&self, now: Mono) -> bool {
        now >= self.campaign.next_report
    }

    /// Reports the extent of this log to all peers, and asks for theirs.
    pub(super) fn exchange_extents(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        // The reports so far may show that too many disks have reverted, and that this log is the best one left.
        if self.campaign.reports.starter_after_reversion(local) == Some(local.me().node) {
            self.force_start(local, now.mono, effects);
        }

        self.campaign.next_report = now.mono + local.options().grace;
        let extent = self.extent(local);
        for peer in local.peers() {
            local.envelope(now).send(peer, Body::Canvass { extent }, effects);
        }
    }

    fn extent(&self, local: &LocalState) -> LogExtent {
        LogExtent {
            last: local.log().last(),
            committed: local.log().position_at(local.commit()).unwrap_or_default(),
            leader_commit: self.leader_commit,
            reverted_from: local.hard_state().reverted_from,
            has_dropped_tail: local.has_dropped_tail(),
            is_confirmed: local.restart.is_log_confirmed(),
            waits: local.verification().must_wait(local.log().last()),
            asked_by: BootId::ZERO,
        }
    }

    // ---- canvasses of a candidate ----

    /// Asks all peers for the extent of their logs. The responses also show which peers this replica could reach as
    /// primary.
    pub(super) fn canvass_peers(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        self.campaign.canvass = Some(CanvassRound {
            since: now.mono,
            next_send: now.mono,
            newest_epoch: local.epoch(),
            answers: BTreeMap::new(),
        });
        self.send_canvasses(local, now, effects);
    }

    /// Sends the canvass to the peers that have not answered it yet, at most once per `retry_after`.
    pub(super) fn send_canvasses(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        let extent = self.extent(local);
        let Some(canvass) = &mut self.campaign.canvass else { return };
        if now.mono < canvass.next_send {
            return;
        }

        canvass.next_send = now.mono + local.options().retry_after;
        for peer in local.peers().filter(|peer| !canvass.answers.contains_key(peer)) {
            local.envelope(now).send(peer, Body::Canvass { extent }, effects);
        }
    }

    /// Repeats the canvass of a new group to a peer that has just sent one itself. The peer probably did not have its
    /// replica yet when the first canvass arrived.
    pub(crate) fn canvass_founder(&self, local: &LocalState, now: Now, peer: NodeId, effects: &mut Vec<Effect>) {
        let is_awaited = self.campaign.canvass.as_ref().is_some_and(|canvass| !canvass.answers.contains_key(&peer));
        if is_awaited && local.epoch() == Epoch::ZERO {
            local.envelope(now).send(peer, Body::Canvass { extent: self.extent(local) }, effects);
        }
    }

    /// Answers a canvass that had this header. See [`Body::CanvassReply`] for `eligible`.
    pub(crate) fn reply_to_canvass(
        &self,
        local: &LocalState,
        now: Now,
        to: NodeId,
        canvass: Header,
        eligible: bool,
        effects: &mut Vec<Effect>,
    ) {
        let extent = LogExtent { asked_by: canvass.boot, ..self.extent(local) };
        let healthy = local.is_healthy(now.mono);
        local.envelope(now).send(to, Body::CanvassReply { extent, eligible, healthy }, effects);
    }

    /// Adds an answer to the current round of canvasses, if there is one.
    pub(crate) fn note_canvass_answer(
        &mut self,
        local: &LocalState,
        from: NodeId,
        header: Header,
        answer: CanvassAnswer,
    ) -> CampaignProgress {
        let Some(canvass) = &mut self.campaign.canvass else { return CampaignProgress::Unchanged };
        canvass.newest_epoch = canvass.newest_epoch.max(header.epoch);

        // A restarted replica defers to a longer log. An unhealthy peer never campaigns, so it counts as silent.
        let is_longer = log_order(answer.extent.last) > log_order(local.log().last());
        let would_defer = is_longer && !local.restart.is_log_confirmed() && !local.is_voting();
        if would_defer && !answer.healthy {
            return CampaignProgress::Unchanged;
        }

        canvass.answers.insert(from, answer);
        CampaignProgress::Advanced
    }
}

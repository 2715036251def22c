//! Primary election. A candidate waits until its promises have ended and then proposes itself by compare-and-swap,
//! which decides every race.
//!
//! A member of the in-sync set campaigns when it has received no heartbeat for its election timeout. Members with a
//! higher rank wait longer. Before it campaigns, a candidate asks the other members for the extent of their logs. In
//! `async`, the candidate defers to any reachable, eligible member with a more advanced log.
//!
//! `raft` and `paxos` use this election only to [found](super::founding) a group and for a forced start.

use super::campaign::{CampaignReason, Campaigner, CanvassRound, Failover, rank};
use super::reverted::compare_extent;
use crate::contract::body::LogExtent;
use crate::contract::{Effect, Header};
use crate::ordered::local::LocalState;
use crate::ordered::log::log_order;
use crate::ordered::timers::{RESTART_ANSWER_GRACES, TURN_RETRIES};
use fulcrum_types::{ConfigVersion, Epoch, GroupConfiguration, Member, Mono, NodeId, Now};
use std::collections::BTreeSet;
use std::time::Duration;

/// Maximum number of times a candidate lets other members campaign first. The candidate defers if another member has a
/// longer log or a better clock, or if the candidate reaches too few peers. At this limit it campaigns anyway, because
/// the other members seem unable to take over.
const MAX_DEFERRALS: u32 = 3;

impl Failover {
    /// Whether the node stays in the in-sync set after the election. If too few members answered the canvass, the
    /// silent members are removed, because commits would wait for them. If enough members answered, the silent members
    /// stay, because they may return soon.
    pub(super) fn was_reached(&self, node: NodeId) -> bool {
        self.reached.as_ref().is_none_or(|reached| reached.contains(&node))
    }
}

/// What a candidate does next. `reached` lists the healthy peers that answered the canvass, if they were too few.
pub(super) enum CampaignStep {
    /// It is not this replica's turn yet.
    Wait,
    /// Ask the peers for the extent of their logs.
    Canvass,
    /// Wait for more answers, and ask the silent peers again.
    RepeatCanvass,
    /// Propose this replica as primary. No canvass is needed.
    Propose,
    /// End the canvass, and propose this replica as primary.
    ProposeAfterCanvass { reached: Option<BTreeSet<NodeId>> },
    /// End the canvass, and let another member campaign first.
    Defer { reached: Option<BTreeSet<NodeId>>, deferrals: u32 },
}

impl Campaigner<'_> {
    /// Takes the next step of a campaign that a compare-and-swap decides.
    pub(crate) fn campaign_by_compare_and_swap(
        &mut self,
        local: &mut LocalState,
        now: Now,
        reason: CampaignReason,
        effects: &mut Vec<Effect>,
    ) {
        // Propose this replica as primary only when the hard state is durable, so that a crash cannot lose what the
        // proposal depends on: the data id, any forced start, and the identity of the deposed primary.
        if !local.metadata.changes().may_try(now.mono) || !local.disk().is_hard_state_durable() {
            return;
        }
        if reason == CampaignReason::PrimarySilent && self.must_pause(local, now.mono) {
            return self.read_lease_of_primary(local, now.mono, effects);
        }

        // A proposal that removes members needs a recent response of the store. A candidate that has found too few
        // peers can wait for hours, so it reads only when it would propose.
        let step = self.next_step(local, now, reason);
        let proposes = matches!(step, CampaignStep::Propose | CampaignStep::ProposeAfterCanvass { .. });
        let is_stuck =
            self.campaign.failover.deferrals > MAX_DEFERRALS || local.verification().must_wait(local.log().last());
        let keeps_members = matches!(reason, CampaignReason::Restarted | CampaignReason::Planned);
        // A restarted replica leads only if it hears of its win. Each further blind win would delay the other members.
        let has_unused_win = reason == CampaignReason::Restarted && local.hard_state().led < local.epoch();
        if (!keeps_members || has_unused_win) && (proposes || !is_stuck) && !local.metadata.hears_store(now.mono) {
            return local.metadata.read_configuration(now, effects);
        }

        match step {
            CampaignStep::Wait => {}
            CampaignStep::Canvass => self.canvass_peers(local, now, effects),
            CampaignStep::RepeatCanvass => self.send_canvasses(local, now, effects),
            CampaignStep::Propose => self.propose_self(local, now, reason, effects),
            CampaignStep::ProposeAfterCanvass { reached } => {
                self.end_canvass(reached);
                self.propose_self(local, now, reason, effects);
            }
            CampaignStep::Defer { reached, deferrals } => {
                if reached.is_some() && deferrals > 0 && !self.may_replace_primary_alone(local) {
                    self.read_lease_of_primary(local, now.mono, effects);
                }
                self.end_canvass(reached);
                self.campaign.failover.deferrals = deferrals;
                self.campaign.is_triggered_by_peer = false;
                self.promises.set_election_timeout(now.mono + local.options().retry_after * TURN_RETRIES);
            }
        }
    }

    fn next_step(&self, local: &LocalState, now: Now, reason: CampaignReason) -> CampaignStep {
        match reason {
            CampaignReason::NewGroup => self.next_step_of_founding(local, now),
            CampaignReason::Forced | CampaignReason::Planned => CampaignStep::Propose,
            CampaignReason::PrimarySilent | CampaignReason::Restarted => self.next_step_of_failover(local, now, reason),
        }
    }

    /// A candidate waits for its turn, canvasses the other members for the extent of their logs, and then proposes
    /// itself or defers.
    fn next_step_of_failover(&self, local: &LocalState, now: Now, reason: CampaignReason) -> CampaignStep {
        let has_restarted = reason == CampaignReason::Restarted;
        let rank = if has_restarted { 0 } else { rank(local) };
        let turn = self.promises.election_timeout() + local.options().retry_after * rank;
        if now.mono < turn && !self.campaign.is_triggered_by_peer {
            return CampaignStep::Wait;
        }

        let rivals = rivals(local);
        if rivals.is_empty() && (has_restarted || self.may_replace_primary_alone(local)) {
            return CampaignStep::Propose;
        }
        match &self.campaign.canvass {
            Some(canvass) => self.evaluate_canvass(local, now, reason, &rivals, canvass),
            None => CampaignStep::Canvass,
        }
    }

    /// Decides from the answers so far whether the candidate keeps waiting, defers to a rival, or proposes itself.
    fn evaluate_canvass(
        &self,
        local: &LocalState,
        now: Now,
        reason: CampaignReason,
        rivals: &[NodeId],
        canvass: &CanvassRound,
    ) -> CampaignStep {
        // A restarted primary may campaign even if few peers or none answered. It does not know yet which peers are
        // reachable, and its proposal keeps all members in the in-sync set.
        let healthy_peers = canvass.healthy_peers();
        let is_restarted_primary = reason == CampaignReason::Restarted;
        let reaches_enough = is_restarted_primary || 1 + healthy_peers.len() >= local.options().enough_members();
        let has_enough_answers = reaches_enough && rivals.iter().all(|rival| canvass.answers.contains_key(rival));
        if !has_enough_answers && now.mono.since(canvass.since) < self.answer_timeout(local) {
            return CampaignStep::RepeatCanvass;
        }
        let reached = if reaches_enough { None } else { Some(healthy_peers) };

        if self.may_lack_acknowledged(local, canvass) || local.verification().must_wait(local.log().last()) {
            // Reset `deferrals`, so that the next canvass waits the longest time for answers. The member with the
            // longer log may be restarting and slow to answer.
            return CampaignStep::Defer { reached, deferrals: 0 };
        }

        // This replica could lead safely, but another one may lead better.
        let has_other_backups = rivals.iter().any(|rival| Some(*rival) != local.configuration().primary);
        let should_defer = (!reaches_enough && has_other_backups) || other_is_better(local, now, canvass);
        let deferrals = self.campaign.failover.deferrals;
        if should_defer && deferrals < MAX_DEFERRALS {
            return CampaignStep::Defer { reached, deferrals: deferrals + 1 };
        }

        if !reaches_enough && !self.may_replace_primary_alone(local) {
            return CampaignStep::Defer { reached, deferrals: deferrals.saturating_add(1) };
        }
        CampaignStep::ProposeAfterCanvass { reached }
    }

    /// Whether this replica may take over although it reaches too few peers. It could then serve nothing, but it would
    /// tell clients why, and bring new replicas up to date.
    ///
    /// The old primary must be gone. Otherwise this replica may be the isolated one, and two members that cannot reach
    /// each other would depose each other forever.
    fn may_replace_primary_alone(&self, local: &LocalState) -> bool {
        local.in_sync_floor() == 1 || self.is_primary_gone(local)
    }

    fn end_canvass(&mut self, reached: Option<BTreeSet<NodeId>>) {
        self.campaign.failover.reached = reached;
        self.campaign.canvass = None;
    }

    /// How long to wait for answers to a canvass. A replica that has just restarted waits longer, because the other
    /// members may be restarting too.
    fn answer_timeout(&self, local: &LocalState) -> Duration {
        let options = local.options();
        if local.restart.is_log_confirmed() || self.campaign.failover.deferrals > 0 {
            options.retry_after + self.promises.round_trip().min(options.retry_after)
        } else {
            options.grace * RESTART_ANSWER_GRACES
        }
    }

    /// Whether a member of the in-sync set has a longer log than this replica, and this replica's log has not been
    /// confirmed since the restart. The missing entries may have been acknowledged, so the replica must not campaign.
    fn may_lack_acknowledged(&self, local: &LocalState, canvass: &CanvassRound) -> bool {
        let own = log_order(local.log().last());
        let is_behind = canvass.answers.iter().any(|(node, answer)| {
            log_order(answer.extent.last) > own && self.campaign.reports.is_intact_member(local, *node)
        });
        is_behind && !local.restart.is_log_confirmed()
    }

    /// Proposes a new epoch with this replica as its primary.
    fn propose_self(&mut self, local: &mut LocalState, now: Now, reason: CampaignReason, effects: &mut Vec<Effect>) {
        let current = local.configuration();
        let epoch = if reason == CampaignReason::Forced { local.hard_state().forced } else { current.epoch.next() };
        if reason == CampaignReason::PrimarySilent {
            self.campaign.failover.silent_primary = current.primary.map(|primary| (epoch, primary));
        }

        // An epoch is unverified if its primary may lack committed entries.
        let is_verified = match reason {
            CampaignReason::NewGroup | CampaignReason::Planned => true,
            CampaignReason::Forced => false,
            CampaignReason::Restarted | CampaignReason::PrimarySilent => local.is_async() || is_log_verified(local),
        };

        let proposal = GroupConfiguration {
            version: if local.is_voting() { ConfigVersion::first_of(epoch) } else { current.version },
            unverified: if is_verified { current.unverified } else { epoch },
            epoch,
            primary: Some(local.me().node),
            in_sync: self.first_members(local, reason),
            leaving_votes: false,
            ..current.clone()
        };
        local.compare_and_swap(now, proposal, effects);
    }

    /// The in-sync set with which the new epoch begins.
    fn first_members(&self, local: &LocalState, reason: CampaignReason) -> Vec<Member> {
        let me = local.me();
        let mut members = match reason {
            CampaignReason::NewGroup => self.founders(local),
            CampaignReason::Forced => Vec::new(),
            // The old primary holds all entries as well, so it stays in the set.
            CampaignReason::Restarted | CampaignReason::Planned => local.configuration().in_sync.clone(),
            CampaignReason::PrimarySilent => self.members_after_failover(local),
        };

        // The candidate joins with its current data id, which replaces any older one.
        if !members.contains(&me) {
            members.retain(|member| member.node != me.node);
            members.push(me);
            members.sort_unstable();
        }
        members
    }

    /// The members without the old primary and the unreachable ones. If too few would remain, all members stay that
    /// still have their data (rule "minimum in sync"). The new primary then replaces them by learners.
    fn members_after_failover(&self, local: &LocalState) -> Vec<Member> {
        let current = local.configuration();
        let is_me = |member: &Member| member.node == local.me().node;
        let mut members = current.in_sync.clone();
        members.retain(|member| Some(member.node) != current.primary);
        members.retain(|member| is_me(member) || self.campaign.failover.was_reached(member.node));

        // A member with an unconfirmed log could not take over without this replica.
        let confirmed =
            members.iter().filter(|member| is_me(member) || self.campaign.reports.is_log_confirmed(member.node));
        if confirmed.count() < local.in_sync_floor() {
            members = current.in_sync.clone();
            members.retain(|member| !self.campaign.reports.lost_its_data(local, *member));
        }
        members
    }

    /// The primary whose silence has made this replica propose `epoch`.
    pub(crate) fn silent_predecessor(&self, epoch: Epoch) -> Option<NodeId> {
        let (proposed, primary) = self.campaign.failover.silent_primary?;
        (proposed == epoch).then_some(primary)
    }

    /// Answers the canvass of another candidate. If this log is longer, this replica campaigns without awaiting its
    /// turn.
    pub(crate) fn answer_rival(
        &mut self,
        local: &mut LocalState,
        now: Now,
        from: NodeId,
        header: Header,
        theirs: LogExtent,
        effects: &mut Vec<Effect>,
    ) {
        compare_extent(local, from, header, theirs, effects);
        let is_fit = local.is_healthy(now.mono) && !local.wall_clocks.is_own_suspect(now);
        let eligible = is_fit && local.is_member() && local.has_current_configuration();
        self.reply_to_canvass(local, now, from, header, eligible, effects);

        if eligible && log_order(local.log().last()) > log_order(theirs.last) {
            self.campaign.is_triggered_by_peer = true;
            // An acting primary sends no canvasses. If the sender was the primary of this epoch, it has restarted.
            if header.epoch == local.configuration().epoch {
                self.note_gone(local, from);
            }
        }
    }

    // ---- the pause between failovers ----

    /// Records that a node has restarted or has lost its lease at the metadata store.
    pub(crate) fn note_gone(&mut self, local: &LocalState, node: NodeId) {
        if local.configuration().primary == Some(node) {
            self.campaign.failover.gone_primary = Some((local.configuration().epoch, node));
        }
    }

    fn is_primary_gone(&self, local: &LocalState) -> bool {
        let current = local.configuration();
        let gone = self.campaign.failover.gone_primary;
        gone.is_some_and(|(epoch, node)| epoch == current.epoch && Some(node) == current.primary)
    }

    /// Whether the last failover is too recent for another one, and the primary may be merely slow.
    fn must_pause(&self, local: &LocalState, now: Mono) -> bool {
        let current = local.configuration();
        let is_gone = self.is_primary_gone(local);
        let has_lost_data =
            current.listed_primary().is_some_and(|primary| self.campaign.reports.lost_its_data(local, primary));
        let is_disconnected = self.promises.disconnected_at().is_some();

        now < local.failover_backoff.pause_end() && !is_gone && !has_lost_data && !is_disconnected
    }

    /// Asks the metadata store whether the node of the silent primary is alive, at most once per `retry_after`.
    fn read_lease_of_primary(&mut self, local: &LocalState, now: Mono, effects: &mut Vec<Effect>) {
        let failover = &mut self.campaign.failover;
        let is_due = now >= self.promises.election_timeout() && now >= failover.next_lease_read;
        if is_due && let Some(node) = local.configuration().primary {
            failover.next_lease_read = now + local.options().retry_after;
            effects.push(Effect::ReadLease { node });
        }
    }
}

/// Returns the other members of the in-sync set that can campaign. The configured primary counts only if this
/// replica has restarted, because the primary may have restarted too. A restarted replica compares its log with the
/// logs of these members to detect whether its own disk is an older copy.
fn rivals(local: &LocalState) -> Vec<NodeId> {
    let ignored_primary = if local.restart.is_log_confirmed() { local.configuration().primary } else { None };
    let nodes = local.configuration().in_sync.iter().map(|member| member.node);
    nodes.filter(|node| *node != local.me().node && Some(*node) != ignored_primary).collect()
}

/// Whether another eligible member should campaign first. That is the case if this replica's wall clock seems wrong
/// or, in `async`, if that member's log is more advanced.
fn other_is_better(local: &LocalState, now: Now, canvass: &CanvassRound) -> bool {
    let mut eligible = canvass.answers.values().filter(|answer| answer.eligible);
    if local.wall_clocks.is_own_suspect(now) {
        return eligible.next().is_some();
    }
    local.is_async() && eligible.any(|answer| log_order(answer.extent.last) > log_order(local.log().last()))
}

/// Whether this `sync` candidate is known to hold every committed entry. The only member of an in-sync set has no
/// log to compare with, although former members can hold entries that its disk has lost.
fn is_log_verified(local: &LocalState) -> bool {
    let is_last_member =
        !local.restart.is_log_confirmed() && rivals(local).is_empty() && local.peers().next().is_some();
    !is_last_member && local.verification().is_verified(local.log().last())
}

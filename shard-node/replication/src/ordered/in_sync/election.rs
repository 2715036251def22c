//! Primary election. A candidate waits until its promises have ended and then proposes itself by compare-and-swap,
//! which decides every race.
//!
//! A member of the in-sync set campaigns when it has received no heartbeat for its election timeout. Members with a
//! higher rank wait longer. Before it campaigns, a candidate asks the other members for the extent of their logs. In
//! `async`, the candidate defers to any reachable, eligible member with a more advanced log.
//!
//! A replica also campaigns in these cases:
//!
//! - A new group starts for the first time.
//! - A restarted primary needs a new epoch (rule "new epoch").
//! - The primary hands over to it (rule "hand-over").
//! - An operator forces it to start the group (rule "data id").

use crate::contract::Effect;
use crate::ordered::body::Body;
use crate::ordered::campaign::{Probing, Reply, log_order};
use crate::ordered::core::OrderedReplica;
use fulcrum_types::{ConfigVersion, Epoch, GroupConfiguration, Member, Mono, NodeId, Now};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of times a candidate lets other members campaign first. The candidate defers if another member has a
/// longer log or a better clock, or if the candidate reaches too few peers. At this limit it campaigns anyway, because
/// the other members seem unable to take over.
const MAX_DEFERRALS: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CampaignReason {
    NewGroup,
    Restarted,
    Planned,
    Forced,
    PrimarySilent,
}

/// What a candidate does next. `reached` lists the healthy peers that answered the probe, if they were too few.
enum CampaignStep {
    Wait,
    Probe,
    RepeatProbe,
    Propose,
    ProposeAfterProbe { reached: Option<BTreeSet<NodeId>> },
    Defer { reached: Option<BTreeSet<NodeId>>, deferrals: u32 },
}

impl OrderedReplica {
    fn campaign_reason(&self) -> Option<CampaignReason> {
        let c = &self.hard.configuration;
        if self.backup.campaign.forced {
            return (self.hard.forced == self.next_forced_epoch()).then_some(CampaignReason::Forced);
        }
        let Some(primary) = c.primary else {
            let new = c.epoch == Epoch::ZERO && c.in_sync.is_empty() && c.replicas.contains(&self.me.node);
            return new.then_some(CampaignReason::NewGroup);
        };
        if !self.is_member() {
            return None;
        }
        if primary == self.me.node && !self.is_voting() {
            let led_before = self.hard.led == c.epoch && self.claimed_epoch != c.epoch;
            return (led_before || self.is_doubtful_win()).then_some(CampaignReason::Restarted);
        }
        Some(if self.backup.campaign.is_planned() { CampaignReason::Planned } else { CampaignReason::PrimarySilent })
    }

    /// Starts or continues a campaign to become primary, if `campaign_reason` gives a reason and the replica may
    /// campaign now.
    pub(in crate::ordered) fn campaign(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let settled = self.hard.epoch == self.hard.configuration.epoch || self.is_voting();
        if self.primary.is_some() || !settled || !self.may_campaign(now.mono) {
            return;
        }
        let Some(reason) = self.campaign_reason() else { return };
        if self.is_voting() && !matches!(reason, CampaignReason::NewGroup | CampaignReason::Forced) {
            return self.campaign_for_votes(now, effects);
        }
        // Propose this replica as primary only when the hard state is durable, so that a crash cannot lose what the
        // proposal depends on: the data id, any forced start, and the identity of the deposed primary.
        if !self.changes.may_try(now.mono) || self.disk.after_hard_state().is_some() {
            return;
        }
        if reason == CampaignReason::PrimarySilent && !self.pause_is_over(now, effects) {
            return;
        }
        match self.next_step(now, reason) {
            CampaignStep::Wait => {}
            CampaignStep::Probe => self.probe_peers(now, effects),
            CampaignStep::RepeatProbe => self.ask_again(now, effects),
            CampaignStep::Propose => self.propose_self(now, reason, effects),
            CampaignStep::ProposeAfterProbe { reached } => {
                self.end_probe(reached);
                self.propose_self(now, reason, effects);
            }
            CampaignStep::Defer { reached, deferrals } => {
                self.end_probe(reached);
                self.backup.campaign.deferrals = deferrals;
                self.backup.campaign.triggered_by_peer = false;
                self.backup.election_timeout_until = now.mono + self.options.retry_after * 2;
            }
        }
    }

    fn next_step(&self, now: Now, reason: CampaignReason) -> CampaignStep {
        match reason {
            CampaignReason::NewGroup if now.mono < self.turn_in_new_group(now) => CampaignStep::Wait,
            CampaignReason::NewGroup | CampaignReason::Forced | CampaignReason::Planned => CampaignStep::Propose,
            CampaignReason::PrimarySilent | CampaignReason::Restarted => self.next_step_of_failover(now, reason),
        }
    }

    /// Returns the earliest time at which this replica may campaign to be the first primary of a new group. A replica
    /// whose wall clock seems wrong waits longer than all others.
    fn turn_in_new_group(&self, now: Now) -> Mono {
        let turn = self.backup.election_timeout_until + self.options.retry_after * (2 * self.rank());
        if self.wall_is_suspect(now) { turn + self.options.grace * 4 } else { turn }
    }

    /// This replica's position in the order of candidates, starting at 0.
    pub(in crate::ordered) fn rank(&self) -> u32 {
        let c = &self.hard.configuration;
        let before = match c.primary {
            None => self.rank_in_new_group(&c.replicas),
            Some(old) => c.in_sync.iter().filter(|m| m.node != old && m.node < self.me.node).count(),
        };
        u32::try_from(before).unwrap_or(u32::MAX / 4)
    }

    /// Rank for the first start of a group. The first candidate depends on the group id, so that one node does not lead
    /// all new groups. The creator of a group can choose its first primary by the order of `replicas`.
    fn rank_in_new_group(&self, replicas: &[NodeId]) -> usize {
        let size = replicas.len().max(1);
        let first = usize::try_from(self.options.group.prev().0 % size as u64).unwrap_or(0);
        let place = replicas.iter().position(|n| *n == self.me.node).unwrap_or(size);
        (place + size - first) % size
    }

    /// A candidate waits for its turn, probes the other members for the extent of their logs, and then proposes itself
    /// or defers.
    fn next_step_of_failover(&self, now: Now, reason: CampaignReason) -> CampaignStep {
        let restarted = reason == CampaignReason::Restarted;
        let campaign = &self.backup.campaign;
        let rank = if restarted { 0 } else { self.rank() };
        let turn = self.backup.election_timeout_until + self.options.retry_after * rank;
        if now.mono < turn && !campaign.triggered_by_peer {
            return CampaignStep::Wait;
        }
        let rivals = self.rivals();
        if rivals.is_empty() {
            return CampaignStep::Propose;
        }
        let Some(probing) = &campaign.probing else { return CampaignStep::Probe };
        let followers = probing.replies.iter().filter(|(_, reply)| reply.healthy);
        // A restarted primary may campaign even if few peers or none answered. It does not know yet which peers are
        // reachable, and its proposal keeps all members in the in-sync set.
        let in_reach = restarted || 1 + followers.clone().count() >= self.enough_members();
        let all_answered = in_reach && rivals.iter().all(|n| probing.replies.contains_key(n));
        if !all_answered && now.mono.since(probing.since) < self.answer_timeout() {
            return CampaignStep::RepeatProbe;
        }
        let reached = (!in_reach).then(|| followers.map(|(node, _)| *node).collect());
        if self.may_lack_acknowledged(probing) || self.must_wait(self.log.last()) {
            // Reset `deferrals`, so that the next probe waits the longest time for answers. The member with the longer
            // log may be restarting and slow to answer.
            return CampaignStep::Defer { reached, deferrals: 0 };
        }
        let other_backups = rivals.iter().any(|n| Some(*n) != self.hard.configuration.primary);
        let should_defer = (!in_reach && other_backups) || self.other_is_better(now, probing);
        if should_defer && campaign.deferrals < MAX_DEFERRALS {
            return CampaignStep::Defer { reached, deferrals: campaign.deferrals + 1 };
        }
        CampaignStep::ProposeAfterProbe { reached }
    }

    fn end_probe(&mut self, reached: Option<BTreeSet<NodeId>>) {
        self.backup.campaign.reached = reached;
        self.backup.campaign.probing = None;
    }

    /// How long to wait for answers to a probe. A replica that has just restarted waits longer, because the other
    /// members may be restarting too.
    fn answer_timeout(&self) -> Duration {
        if self.confirmed || self.backup.campaign.deferrals > 0 {
            self.options.retry_after + self.backup.round_trip.min(self.options.retry_after)
        } else {
            self.options.grace * 2
        }
    }

    /// Whether a member of the in-sync set has a longer log than this replica, and this replica's log has not been
    /// `confirmed` since the restart. The missing entries may have been acknowledged, so the replica must not campaign.
    fn may_lack_acknowledged(&self, probing: &Probing) -> bool {
        let own = log_order(self.log.last());
        let is_listed = |node: NodeId| {
            let data = self.backup.campaign.seen.get(&node).map(|report| report.data);
            data.is_some_and(|data| self.hard.configuration.has_member(Member { node, data }))
        };
        let mut replies = probing.replies.iter();
        let ahead = replies.any(|(node, reply)| log_order(reply.extent.last) > own && is_listed(*node));
        ahead && !self.confirmed
    }

    /// Whether this `sync` candidate is known to hold every committed entry. The only member of an in-sync set has no
    /// log to compare with, although former members can hold entries that its disk has lost.
    fn is_log_verified(&self) -> bool {
        let is_last_member = !self.confirmed && self.rivals().is_empty() && self.peers().next().is_some();
        !is_last_member && self.is_verified(self.log.last())
    }

    /// Whether another eligible member should campaign first. That is the case if this replica's wall clock seems wrong
    /// or, in `async`, if that member's log is more advanced.
    fn other_is_better(&self, now: Now, probing: &Probing) -> bool {
        let own = log_order(self.log.last());
        let suspect = self.wall_is_suspect(now);
        let is_better = |reply: &Reply| suspect || (self.is_async() && log_order(reply.extent.last) > own);
        let mut replies = probing.replies.values();
        replies.any(|reply| reply.eligible && is_better(reply))
    }

    /// Asks all peers for the extent of their logs. The responses also show which peers this replica could reach as
    /// primary.
    pub(in crate::ordered) fn probe_peers(&mut self, now: Now, effects: &mut Vec<Effect>) {
        self.backup.campaign.probing = Some(Probing {
            since: now.mono,
            next_ask: now.mono,
            newest_epoch: self.hard.epoch,
            replies: BTreeMap::new(),
        });
        self.ask_again(now, effects);
    }

    /// Sends the probe to the peers that have not answered it yet, at most once per `retry_after`.
    pub(in crate::ordered) fn ask_again(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let (extent, envelope) = (self.extent(), self.envelope(now));
        let peers: Vec<NodeId> = self.peers().collect();
        let Some(probing) = &mut self.backup.campaign.probing else {
            return;
        };
        if now.mono < probing.next_ask {
            return;
        }
        probing.next_ask = now.mono + self.options.retry_after;
        for to in peers.iter().filter(|n| !probing.replies.contains_key(n)) {
            envelope.send(*to, Body::Probe { extent }, effects);
        }
    }

    /// Returns the other members of the in-sync set that can campaign. The configured primary counts only if this
    /// replica has restarted, because the primary may have restarted too. A restarted replica compares its log with the
    /// logs of these members to detect whether its own disk is an older copy.
    fn rivals(&self) -> Vec<NodeId> {
        let c = &self.hard.configuration;
        let others = c.in_sync.iter().map(|m| m.node).filter(|n| *n != self.me.node);
        others.filter(|n| !self.confirmed || Some(*n) != c.primary).collect()
    }

    fn propose_self(&mut self, now: Now, reason: CampaignReason, effects: &mut Vec<Effect>) {
        let c = &self.hard.configuration;
        let mut in_sync: Vec<Member> = match reason {
            CampaignReason::NewGroup | CampaignReason::Forced => vec![self.me],
            // The old primary holds all entries as well, so it stays in the set.
            CampaignReason::Restarted | CampaignReason::Planned => c.in_sync.clone(),
            CampaignReason::PrimarySilent => {
                c.in_sync.iter().copied().filter(|m| Some(m.node) != c.primary && self.was_reached(m.node)).collect()
            }
        };
        if !in_sync.contains(&self.me) {
            in_sync.retain(|m| m.node != self.me.node);
            in_sync.push(self.me);
            in_sync.sort_unstable();
        }
        let epoch = match reason {
            CampaignReason::Forced => self.hard.forced,
            _ => c.epoch.next(),
        };
        let version = if self.is_voting() { ConfigVersion::first_of(epoch) } else { c.version };
        let is_verified = match reason {
            CampaignReason::NewGroup | CampaignReason::Planned => true,
            CampaignReason::Forced => false,
            CampaignReason::Restarted | CampaignReason::PrimarySilent => self.is_async() || self.is_log_verified(),
        };
        let proposal = GroupConfiguration {
            version,
            unverified: if is_verified { c.unverified } else { epoch },
            epoch,
            primary: Some(self.me.node),
            in_sync,
            leaving_votes: false,
            ..c.clone()
        };
        self.compare_and_swap(now, proposal, effects);
    }

    /// Whether the node stays in the in-sync set after the election. If too few members answered the probe, the silent
    /// members are removed, because commits would wait for them. If enough members answered, the silent members stay,
    /// because they may return soon.
    fn was_reached(&self, node: NodeId) -> bool {
        let reached = &self.backup.campaign.reached;
        node == self.me.node || reached.as_ref().is_none_or(|reached| reached.contains(&node))
    }
}

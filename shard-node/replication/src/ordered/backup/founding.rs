//! The first election of a group (rule "founding"). A compare-and-swap decides it in all modes.
//!
//! The candidate canvasses the other replicas, and founds the group with those that answer. A group that began with one
//! member would depend on that node, and a node that its peers cannot reach could take groups that it cannot serve.

use super::campaign::{Campaigner, CanvassRound, rank};
use super::in_sync::CampaignStep;
use crate::ordered::limits::majority_of;
use crate::ordered::local::LocalState;
use crate::ordered::timers::{SUSPECT_CLOCK_GRACES, TURN_RETRIES};
use fulcrum_types::{Member, Mono, NodeId, Now};

impl Campaigner<'_> {
    /// A candidate waits for its turn, canvasses the other replicas, and proposes itself if enough of them answer.
    pub(super) fn next_step_of_founding(&self, local: &LocalState, now: Now) -> CampaignStep {
        if now.mono < self.turn_in_new_group(local, now) {
            return CampaignStep::Wait;
        }
        if local.peers().next().is_none() {
            return CampaignStep::Propose;
        }
        match &self.campaign.canvass {
            Some(canvass) => self.evaluate_founders(local, now.mono, canvass),
            None => CampaignStep::Canvass,
        }
    }

    /// Returns the earliest time at which this replica may campaign. A replica whose wall clock seems wrong waits
    /// longer than all others.
    fn turn_in_new_group(&self, local: &LocalState, now: Now) -> Mono {
        let options = local.options();
        let turn = self.promises.election_timeout() + options.retry_after * (TURN_RETRIES * rank(local));
        if local.wall_clocks.is_own_suspect(now) { turn + options.grace * SUSPECT_CLOCK_GRACES } else { turn }
    }

    /// Waits briefly for all replicas, and then proposes if a majority has answered.
    fn evaluate_founders(&self, local: &LocalState, now: Mono, canvass: &CanvassRound) -> CampaignStep {
        let options = local.options();
        let replicas = local.configuration().replicas.len();
        let reached = canvass.healthy_peers();
        let founders = 1 + reached.len();
        if founders >= replicas {
            return CampaignStep::ProposeAfterCanvass { reached: Some(reached) };
        }

        // A late answer still counts, so a candidate without a majority keeps its canvass open for longer.
        let has_majority = founders >= majority_of(replicas).max(local.in_sync_floor());
        let timeout = if has_majority { options.retry_after } else { options.grace };
        if now.since(canvass.since) < timeout {
            return CampaignStep::RepeatCanvass;
        }

        // A group that accepts writes with one replica also begins with one, after the others have had their turns.
        let deferrals = self.campaign.failover.deferrals;
        let may_begin_alone = !local.is_voting() && local.in_sync_floor() == 1 && deferrals > 0;
        if has_majority || may_begin_alone {
            return CampaignStep::ProposeAfterCanvass { reached: Some(reached) };
        }
        CampaignStep::Defer { reached: None, deferrals: deferrals.saturating_add(1) }
    }

    /// The first members: this replica and the peers that have answered. In `raft` and `paxos`, the other replicas
    /// become placeholders.
    pub(super) fn founders(&self, local: &LocalState) -> Vec<Member> {
        let founder = |node: NodeId| {
            if self.campaign.failover.was_reached(node)
                && let Some(member) = self.campaign.reports.member(node)
            {
                return Some(member);
            }
            local.is_voting().then_some(Member::placeholder(node))
        };
        local.peers().filter_map(founder).collect()
    }
}

//! The work of a candidate in `raft` and `paxos` within one epoch: it asks for pre-votes and votes, and counts them.
//!
//! `replica::voting` describes the election, and begins its epochs.
//!
//! A *pre-vote* is a round of canvasses that asks the voters whether they would vote. It begins no epoch, so a voter
//! that is cut off cannot depose a working primary. The voters take turns by their rank, instead of Raft's random
//! timeouts.

use super::campaign::{Campaign, CampaignProgress, Campaigner, Election, Vote, rank};
use crate::contract::body::Body;
use crate::contract::{Effect, Header};
use crate::ordered::limits::majority_of;
use crate::ordered::local::LocalState;
use crate::ordered::log::log_order;
use fulcrum_types::{Epoch, LogPosition, Member, Mono, NodeId, Now};
use std::time::Duration;

/// Number of epochs by which a voter advances its epoch if its disk may have reverted to an older copy.
pub(crate) const FORGOTTEN_EPOCHS: u64 = 100;
/// How often the time for an election can double.
const MAX_DOUBLINGS: u64 = 3;

impl Election {
    fn has_voted(&self, voter: Member) -> bool {
        self.votes.iter().any(|vote| vote.voter == voter)
    }
}

impl Campaign {
    /// Whether this replica is a candidate, and the sender of this header has voted for it.
    pub(super) fn has_vote_of(&self, node: NodeId, header: Header) -> bool {
        let Some(election) = &self.election else { return false };
        election.epoch == header.epoch && election.votes.iter().any(|vote| vote.voter.node == node)
    }
}

impl Campaigner<'_> {
    // ---- the pre-vote ----

    /// Asks the other voters whether they would vote for this replica. Once a majority agrees, returns the newest epoch
    /// that the voters know.
    pub(crate) fn pre_vote(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) -> Option<Epoch> {
        if !self.is_turn_of_voter(local, now) {
            return None;
        }

        // Begin a round of canvasses, or a new one if the last round has timed out.
        match &self.campaign.canvass {
            None => self.canvass_peers(local, now, effects),
            Some(canvass) if now.mono.since(canvass.since) >= election_duration(local) => {
                // A peer's canvass triggers only one round.
                self.campaign.is_triggered_by_peer = false;
                self.canvass_peers(local, now, effects);
            }
            Some(_) => {}
        }
        if local.verification().must_withhold_vote(now.mono, local.log().last()) {
            return None;
        }

        // Count the voters that have agreed so far.
        let canvass = self.campaign.canvass.as_ref()?;
        let would_vote = |voter: Member| canvass.answers.get(&voter.node).is_some_and(|answer| answer.eligible);
        if wins_with(local, would_vote) { Some(canvass.newest_epoch) } else { None }
    }

    /// Whether this voter has waited long enough for the candidates before it.
    fn is_turn_of_voter(&self, local: &LocalState, now: Now) -> bool {
        let turn = self.promises.election_timeout() + election_duration(local) * rank_of_voter(local);

        // A voter whose wall clock seems wrong waits one extra `grace`, so that other voters campaign first.
        if local.wall_clocks.is_own_suspect(now) {
            return now.mono >= turn + local.options().grace;
        }

        // So does a voter with a full disk. It would have to hand over, and in `paxos` to fetch entries first.
        if local.rooms.of(local.me().node).is_full() {
            return now.mono >= turn + local.options().grace;
        }

        // After a failed election, only the rank counts. One canvass can trigger two candidates, which would split the
        // vote again each time if their messages are slow.
        now.mono >= turn || (self.campaign.is_triggered_by_peer && self.campaign.election.is_none())
    }

    /// Repeats the pre-vote with the voters that have refused it, during one `grace` after the connection has closed.
    /// Their promises can end a few milliseconds after the candidate's, and the next pre-vote is `retry_after` away.
    pub(crate) fn repeat_refused_pre_vote(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        let Some(disconnected_at) = self.promises.disconnected_at() else { return };
        let Some(canvass) = &mut self.campaign.canvass else { return };
        if !local.is_voting() || now.mono.since(disconnected_at) >= local.options().grace {
            return;
        }

        if canvass.answers.values().any(|answer| !answer.eligible) {
            canvass.answers.retain(|_, answer| answer.eligible);
            canvass.next_send = now.mono;
            self.send_canvasses(local, now, effects);
        }
    }

    /// Reacts to the pre-vote of another candidate, whose log ends at `last`.
    pub(crate) fn note_candidate(
        &mut self,
        local: &mut LocalState,
        now: Now,
        last: LogPosition,
        effects: &mut Vec<Effect>,
    ) {
        let could_lead = local.is_healthy(now.mono) && local.is_member();
        if could_lead && log_order(local.log().last()) > log_order(last) {
            self.campaign.is_triggered_by_peer = true;
        }

        // A restarted voter needs the extents of the other logs before it can vote.
        if !local.restart.is_log_confirmed() && self.is_report_due(now.mono) {
            self.exchange_extents(local, now, effects);
        }
    }

    // ---- the vote ----

    /// When the primary gave up its lease for this replica. None unless the campaign is part of a hand-over.
    pub(crate) fn handed_over_at(&self) -> Option<Mono> {
        self.campaign.given_up_at
    }

    /// Whether this replica is a candidate whose election has not timed out.
    pub(crate) fn awaits_votes(&self, now: Mono) -> bool {
        self.campaign.election.is_some() && now < self.promises.election_timeout()
    }

    /// Becomes a candidate in the current epoch.
    pub(crate) fn become_candidate(&mut self, local: &LocalState, now: Mono, given_up_at: Option<Mono>) {
        debug_assert!(
            local.hard_state().voted == Some((local.epoch(), local.me().node)),
            "a candidate must vote first"
        );
        self.promises.set_election_timeout(now + election_duration(local) * 2);
        self.campaign.election =
            Some(Election { epoch: local.epoch(), given_up_at, votes: Vec::new(), next_request: now });
    }

    /// Requests a vote from each voter that has not voted yet, at most once per heartbeat interval. The request is sent
    /// only when this replica's own vote and its log are durable, because the other votes depend on both.
    pub(crate) fn request_votes(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        debug_assert!(self.campaign.election.is_some(), "only a candidate may request votes");
        let Some(election) = &mut self.campaign.election else { return };
        if now.mono < election.next_request {
            return;
        }
        election.next_request = now.mono + local.options().heartbeat;

        let envelope = local.envelope_after_appends(now);
        for &voter in &local.configuration().in_sync {
            if voter != local.me() && !election.has_voted(voter) {
                let body = Body::RequestVote { last: local.log().last(), given_up_at: election.given_up_at };
                envelope.send(voter.node, body, effects);
            }
        }
    }

    /// Records a vote if it belongs to the current election.
    pub(crate) fn note_vote(
        &mut self,
        local: &LocalState,
        from: NodeId,
        header: Header,
        last: LogPosition,
    ) -> CampaignProgress {
        let Some(election) = &mut self.campaign.election else { return CampaignProgress::Unchanged };
        // A vote from before a change to `sync` can name an epoch that the group uses again (rule "failed epochs").
        if header.epoch != election.epoch || header.mode_change != local.mode_change_number() {
            return CampaignProgress::Unchanged;
        }

        let voter = Member { node: from, data: header.data };
        election.votes.retain(|vote| vote.voter != voter);
        election.votes.push(Vote { voter, last });
        CampaignProgress::Advanced
    }

    /// Whether a majority has voted for this replica in the current epoch. Its own vote and its log must be durable.
    pub(crate) fn has_won_votes(&self, local: &LocalState) -> bool {
        let Some(election) = &self.campaign.election else { return false };
        let has_own_vote =
            election.epoch == local.epoch() && local.is_member() && local.disk().after_appends().is_none();
        has_own_vote && wins_with(local, |voter| election.has_voted(voter))
    }
}

/// Whether this replica and its supporters are a majority of the voters.
fn wins_with(local: &LocalState, is_supporter: impl Fn(Member) -> bool) -> bool {
    let voters = &local.configuration().in_sync;
    let votes = voters.iter().filter(|&&voter| voter == local.me() || is_supporter(voter)).count();
    votes >= majority_of(voters.len())
}

/// How long an election may take before another candidate begins the next one. The timeout doubles with each epoch
/// that has begun without a known primary, up to 8 times `retry_after`. Without this backoff, candidates with slow
/// links or disks would interrupt each other forever. Epochs that `skip_forgotten_epochs` skipped do not double the
/// timeout.
fn election_duration(local: &LocalState) -> Duration {
    let failed_elections = local.epoch().0.saturating_sub(local.configuration().epoch.0) % FORGOTTEN_EPOCHS;
    local.options().retry_after * (1 << failed_elections.min(MAX_DOUBLINGS))
}

/// This voter's position in the order of candidates. The old primary comes last, because it has just failed.
fn rank_of_voter(local: &LocalState) -> u32 {
    let last_rank = u32::try_from(local.configuration().in_sync.len()).unwrap_or(1).saturating_sub(1);
    if local.configuration().primary == Some(local.me().node) { last_rank } else { rank(local) }
}

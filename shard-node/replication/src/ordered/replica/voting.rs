//! Primary election by votes, based on Raft (Ongaro's thesis, sections 3.4, 6.4.1 and 9.6).
//!
//! 1. *Pre-vote.* A voter that has received no heartbeat for its election timeout asks the other voters whether they
//!    would vote for it ([`Body::Canvass`]). A pre-vote begins no epoch and casts no vote.
//! 2. *Vote.* If a majority grants the pre-vote, the candidate votes for itself in a new epoch and asks for votes
//!    ([`Body::RequestVote`]).
//! 3. *Election.* With the votes of a majority, the candidate writes a new configuration with itself as primary. It
//!    leads once that configuration is durable.
//!
//! A voter that acknowledged a heartbeat has promised not to vote for some time. Each majority that could elect a new
//! primary therefore includes a voter whose promise protects the old primary's lease.
//!
//! Three cases go beyond Raft:
//!
//! - In a *hand-over*, the primary gives up its lease at `given_up_at`, which releases the voters from their promises.
//! - A voter is *frozen* while its group changes to `sync`. It neither votes nor campaigns.
//! - A restarted voter may run on an older copy of its disk. It skips the epochs in which it may have voted.

use super::OrderedReplica;
use crate::contract::body::Body;
use crate::contract::{Effect, Header};
use crate::ordered::backup::FORGOTTEN_EPOCHS;
use crate::ordered::log::log_order;
use fulcrum_types::{ConfigVersion, Epoch, GroupConfiguration, LogPosition, Mono, NodeId, Now};

impl OrderedReplica {
    // ---- candidates ----

    /// Advances the campaign of this voter by one step: pre-vote, request for votes, or repeated request.
    pub(super) fn campaign_for_votes(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if self.local.is_elected() && self.local.has_claimed_epoch() {
            // This replica has won the election and leads once the new configuration is durable. A late answer to a
            // canvass must not start another election.
            return;
        }
        if self.local.is_frozen() {
            return self.cancel_change_to_sync(now, effects);
        }

        // Begin an election, unless one is running.
        if !self.backup.campaigner().awaits_votes(now.mono) {
            // A hand-over needs no pre-vote, because the primary has asked for the election.
            let newest_epoch = match self.backup.campaigner().handed_over_at() {
                Some(_) => Some(self.local.epoch()),
                None => self.backup.campaigner().pre_vote(&self.local, now, effects),
            };
            let Some(newest_epoch) = newest_epoch else { return };
            self.begin_election(now, newest_epoch, effects);
        }

        self.backup.campaigner().request_votes(&self.local, now, effects);
        self.count_votes(now, effects);
    }

    /// Tries to cancel the change, because this frozen voter hears no primary (rule "cancellation").
    fn cancel_change_to_sync(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if now.mono >= self.backup.promises.election_timeout() && self.local.metadata.changes().may_try(now.mono) {
            self.local.compare_and_swap(now, self.local.configuration().clone(), effects);
        }
    }

    /// Casts this replica's own vote in the epoch after `newest`.
    fn begin_election(&mut self, now: Now, newest: Epoch, effects: &mut Vec<Effect>) {
        debug_assert!(!self.is_primary(), "a primary must not campaign");
        debug_assert!(self.local.is_member() && !self.local.is_frozen(), "a candidate must be able to vote");

        // A new epoch resets the campaign, so this comes first.
        let given_up_at = self.backup.campaigner().handed_over_at();
        self.skip_forgotten_epochs(now, self.local.epoch(), self.local.log().last(), effects);

        let epoch = newest.max(self.local.epoch()).next();
        self.cast_vote(now, epoch, self.local.me().node, effects);
        self.backup.campaigner().become_candidate(&self.local, now.mono, given_up_at);
    }

    /// Writes a configuration with this replica as primary if a majority of the voters has voted for it. In `paxos`,
    /// first fetches the entries that this replica lacks.
    pub(super) fn count_votes(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let Self { local, backup, primary: None, .. } = self else { return };
        if !backup.campaigner().has_won_votes(local) {
            return;
        }

        // In `paxos`, the winner first needs the most advanced log among its voters (rule "log recovery").
        if let Some(voter) = backup.voter_to_fetch_from(local) {
            let body = Body::Fetch { last: local.log().last(), epoch_starts: local.log().starts().to_vec() };
            return local.envelope(now).send(voter, body, effects);
        }

        let epoch = local.epoch();
        debug_assert!(local.hard_state().voted == Some((epoch, local.me().node)), "a winner must have its own vote");
        debug_assert!(local.disk().is_hard_state_durable(), "the vote of a winner must be durable");
        let current = local.configuration();
        // A gap of this size shows that a voter has skipped epochs, because it could not verify its log.
        let is_verified = epoch.0 - current.epoch.0 < FORGOTTEN_EPOCHS;
        let next = GroupConfiguration {
            unverified: if is_verified { current.unverified } else { epoch },
            version: ConfigVersion::first_of(epoch),
            epoch,
            primary: Some(local.me().node),
            leaving_votes: false,
            ..current.clone()
        };
        local.claims.note_win(epoch);
        self.adopt(now, next, effects);
    }

    // ---- voters ----

    /// Answers a [`Body::Canvass`]: whether this replica would vote for the sender now.
    pub(super) fn answer_candidate(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        last: LogPosition,
        effects: &mut Vec<Effect>,
    ) {
        if header.version < self.local.configuration().version {
            self.local.send_configuration(now, from, effects);
        }

        let eligible = self.may_vote(now.mono, header, last, None);
        if eligible {
            self.skip_forgotten_epochs(now, header.epoch, last, effects);
        }
        self.backup.campaigner().reply_to_canvass(&self.local, now, from, header, eligible, effects);
        self.backup.campaigner().note_candidate(&mut self.local, now, last, effects);
    }

    pub(super) fn on_request_vote(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        last: LogPosition,
        given_up_at: Option<Mono>,
        effects: &mut Vec<Effect>,
    ) {
        if !self.local.is_voting() {
            return;
        }

        // A candidate with an older epoch or configuration gets the current one instead of a vote.
        if header.epoch < self.local.epoch() || header.version < self.local.configuration().version {
            return self.local.send_configuration(now, from, effects);
        }

        // A repeated request gets the same vote again, without further checks.
        let last_vote = self.local.hard_state().voted;
        if last_vote != Some((header.epoch, from)) {
            let has_voted = last_vote.is_some_and(|(epoch, _)| epoch >= header.epoch);
            if has_voted || !self.may_vote(now.mono, header, last, given_up_at) {
                return;
            }

            // A restarted replica may have voted in this epoch without remembering it.
            self.skip_forgotten_epochs(now, header.epoch.prev(), last, effects);
            if header.epoch < self.local.epoch() || header.epoch <= self.local.restart.forgettable_epoch() {
                return;
            }
            self.cast_vote(now, header.epoch, from, effects);
        }

        // The vote gives the candidate one `grace` to lead, before this replica campaigns itself.
        self.backup.promises.set_election_timeout(now.mono + self.local.options().grace);
        self.local.envelope(now).send(from, Body::Vote { last: self.local.log().last() }, effects);
    }

    /// Persists a vote and its epoch in one write.
    fn cast_vote(&mut self, now: Now, epoch: Epoch, candidate: NodeId, effects: &mut Vec<Effect>) {
        debug_assert!(self.local.is_voting(), "only raft and paxos have votes");
        debug_assert!(epoch >= self.local.epoch(), "a vote must not be for an ended epoch");
        debug_assert!(
            candidate == self.local.me().node || self.local.hard_state().voted.is_none_or(|(last, _)| last < epoch),
            "a replica must vote only once in an epoch"
        );
        self.local.set_vote(Some((epoch, candidate)));
        if epoch > self.local.epoch() {
            self.observe_epoch(now, epoch, effects);
        } else {
            self.local.persist_hard_state(effects);
        }
    }

    /// Whether this replica may vote for a candidate with this header and log (rule "one vote"). Does not check whether
    /// it has voted already.
    fn may_vote(&self, now: Mono, header: Header, last: LogPosition, given_up_at: Option<Mono>) -> bool {
        let Self { local, backup, primary, .. } = self;
        let is_voter = local.is_member() && local.is_healthy(now) && !local.is_frozen();

        // In a planned hand-over, the old primary has released the promises for its heartbeats up to `given_up_at`.
        let is_released = header.epoch == local.epoch().next()
            && given_up_at.is_some_and(|at| backup.promises.are_released_by(at))
            && backup.promises.is_start_grace_over(now);
        let is_leading = primary.as_ref().is_some_and(|primary| primary.lease().has_contact(local, now));
        let may_replace_primary = !is_leading && (backup.promises.may_replace_primary(now) || is_released);

        let is_behind = log_order(last) < log_order(local.log().last()) && !backup.can_supply(local, now, last);
        is_voter && may_replace_primary && !is_behind && !local.verification().must_withhold_vote(now, last)
    }

    /// Before a restarted replica takes part in an election, advances its epoch past those that it may have forgotten.
    /// `known` is the newest epoch of the candidate, and `candidate` is the end of its log.
    ///
    /// The replica may have voted or acknowledged entries in the forgotten epochs. If an election reused one of them,
    /// two different entries could have the same position, and no replica would notice. If too few voters have reported
    /// their epochs, the replica skips `FORGOTTEN_EPOCHS`. The winner then marks its epoch as unverified.
    fn skip_forgotten_epochs(&mut self, now: Now, known: Epoch, candidate: LogPosition, effects: &mut Vec<Effect>) {
        self.observe_epoch(now, self.local.restart.forgettable_epoch(), effects);
        if !self.local.verification().is_verified(candidate) {
            self.local.confirm_log(effects);
            let newest = self.local.epoch().max(known);
            self.observe_epoch(now, Epoch(newest.0.saturating_add(FORGOTTEN_EPOCHS)), effects);
        }
    }
}

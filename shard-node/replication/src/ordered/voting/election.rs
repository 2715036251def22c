//! Primary election by votes, based on Raft (Ongaro's thesis, sections 3.4, 6.4.1 and 9.6).
//!
//! 1. *Pre-vote.* A voter that has received no heartbeat for its election timeout asks the other voters whether they
//!    would vote for it ([`Body::Probe`]). A pre-vote begins no epoch and casts no vote.
//! 2. *Vote.* If a majority grants the pre-vote, the candidate votes for itself in a new epoch and asks for votes
//!    ([`Body::RequestVote`]).
//! 3. *Election.* With the votes of a majority, the candidate writes a new configuration with itself as primary. It
//!    leads once that configuration is durable.
//!
//! A voter that acknowledged a heartbeat has promised not to vote for some time. Each majority that could elect a new
//! primary therefore includes a voter whose promise protects the old primary's lease.

use crate::contract::{Effect, Header, Message};
use crate::ordered::body::{Body, LogExtent};
use crate::ordered::campaign::log_order;
use crate::ordered::core::OrderedReplica;
use fulcrum_types::{ConfigVersion, Epoch, GroupConfiguration, LogPosition, Member, Mono, NodeId, Now};
use std::time::Duration;

/// Number of epochs by which a voter advances its epoch if its disk may have reverted to an older copy. See
/// [`OrderedReplica::skip_forgotten_epochs`].
const FORGOTTEN_EPOCHS: u64 = 100;

/// An election in which this replica is a candidate.
#[derive(Clone, Debug)]
pub(in crate::ordered) struct Election {
    pub(super) epoch: Epoch,
    /// The time at which the old primary gave up its lease. Set only in a planned hand-over.
    given_up_at: Option<Mono>,
    /// The voters that have voted for this replica, and the ends of their logs. Does not include this replica.
    pub(super) votes: Vec<(Member, LogPosition)>,
    /// When to ask the other voters again.
    next_ask: Mono,
}

impl OrderedReplica {
    /// Processes election messages. They are accepted in any epoch and do not start a new epoch by themselves (rule
    /// "pre-vote"). Returns whether `message` was an election message.
    pub(in crate::ordered) fn receive_election(
        &mut self,
        now: Now,
        from: NodeId,
        message: &Message,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let header = message.header;
        match &message.body {
            Body::Probe { extent } => self.on_probe(now, from, header, *extent, effects),
            Body::ProbeReply { extent, eligible, healthy } => {
                let reply = crate::ordered::campaign::Reply { extent: *extent, eligible: *eligible, healthy: *healthy };
                self.on_probe_reply(now, from, header, reply, effects);
            }
            Body::RequestVote { last, given_up_at } => {
                self.on_request_vote(now, from, header, *last, *given_up_at, effects);
            }
            Body::Stale { configuration } => {
                self.observe_epoch(now, header.epoch, effects);
                self.adopt(now, configuration.clone(), effects);
            }
            _ => return false,
        }
        true
    }

    // ---- candidates ----

    /// Advances the campaign of this voter by one step: pre-vote, request for votes, or repeated request.
    pub(in crate::ordered) fn campaign_for_votes(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let c = &self.hard.configuration;
        if c.primary == Some(self.me.node) && c.epoch == self.hard.epoch && self.claimed_epoch == c.epoch {
            // This replica has won the election and leads once the new configuration is durable. A late answer to a
            // probe must not start another election.
            return;
        }
        if self.is_frozen() {
            return self.cancel_change_to_sync(now, effects);
        }
        let waits = now.mono < self.backup.election_timeout_until;
        if self.backup.campaign.election.is_some() && waits {
            self.request_votes(now, effects);
            return self.count_votes(now, effects);
        }
        if self.backup.campaign.is_planned() {
            return self.begin_election(now, self.hard.epoch, effects);
        }
        if let Some(newest_epoch) = self.pre_vote(now, effects) {
            self.begin_election(now, newest_epoch, effects);
        }
    }

    /// Asks the other voters whether they would vote for this replica. Once a majority agrees, returns the newest epoch
    /// that the voters know.
    fn pre_vote(&mut self, now: Now, effects: &mut Vec<Effect>) -> Option<Epoch> {
        // A voter whose wall clock seems wrong waits one extra `grace`, so that other voters campaign first.
        let suspect = self.wall_is_suspect(now);
        let delay = if suspect { self.options.grace } else { Duration::ZERO };
        let turn = self.backup.election_timeout_until + self.election_time() * self.rank_of_voter() + delay;
        // After a failed election, only the rank counts. One probe can trigger two candidates, which would split the
        // vote again each time if their messages are slow.
        let is_triggered =
            self.backup.campaign.triggered_by_peer && !suspect && self.backup.campaign.election.is_none();
        if now.mono < turn && !is_triggered {
            return None;
        }
        let probing = self.backup.campaign.probing.as_ref();
        if probing.is_none_or(|probing| now.mono.since(probing.since) >= self.election_time()) {
            self.backup.campaign.triggered_by_peer &= probing.is_none();
            self.probe_peers(now, effects);
        }
        if self.may_have_reverted(now.mono, self.log.last()) {
            return None;
        }
        let voters = &self.hard.configuration.in_sync;
        let probing = self.backup.campaign.probing.as_ref()?;
        let would_vote = |m: &&Member| **m == self.me || probing.replies.get(&m.node).is_some_and(|r| r.eligible);
        let wins = voters.iter().filter(would_vote).count() * 2 > voters.len();
        wins.then_some(probing.newest_epoch)
    }

    /// How long an election may take before another candidate begins the next one. The timeout doubles with each epoch
    /// that has begun without a known primary, up to 8 times `retry_after`. Without this backoff, candidates with slow
    /// links or disks would interrupt each other forever. Epochs that `skip_forgotten_epochs` skipped do not double the
    /// timeout.
    fn election_time(&self) -> Duration {
        let failed = self.hard.epoch.0.saturating_sub(self.hard.configuration.epoch.0);
        self.options.retry_after * (1 << (failed % FORGOTTEN_EPOCHS).min(3))
    }

    /// This voter's position in the order of candidates. The old primary comes last, because it has just failed.
    fn rank_of_voter(&self) -> u32 {
        let c = &self.hard.configuration;
        let last = u32::try_from(c.in_sync.len()).unwrap_or(1).saturating_sub(1);
        if c.primary == Some(self.me.node) { last } else { self.rank() }
    }

    /// Casts this replica's own vote in the epoch after `newest`, and asks the other voters for their votes.
    fn begin_election(&mut self, now: Now, newest: Epoch, effects: &mut Vec<Effect>) {
        let given_up_at = self.backup.campaign.given_up_at;
        self.skip_forgotten_epochs(now, self.hard.epoch, self.log.last(), effects);
        let epoch = newest.max(self.hard.epoch).next();
        self.hard.voted = Some((epoch, self.me.node));
        self.observe_epoch(now, epoch, effects);
        self.backup.election_timeout_until = now.mono + self.election_time() * 2;
        self.backup.campaign.election = Some(Election { epoch, given_up_at, votes: Vec::new(), next_ask: now.mono });
        self.request_votes(now, effects);
        self.count_votes(now, effects);
    }

    /// Requests a vote from each voter that has not voted yet, at most once per heartbeat interval. The request is sent
    /// only when this replica's own vote and its log are durable, because the other votes depend on both.
    fn request_votes(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let envelope = self.envelope_after_appends(now);
        let last = self.log.last();
        let Some(election) = &mut self.backup.campaign.election else {
            return;
        };
        if now.mono < election.next_ask {
            return;
        }
        election.next_ask = now.mono + self.options.heartbeat;
        let given_up_at = election.given_up_at;
        for voter in self.hard.configuration.in_sync.iter().filter(|m| **m != self.me) {
            if !election.votes.iter().any(|(member, _)| member == voter) {
                envelope.send(voter.node, Body::RequestVote { last, given_up_at }, effects);
            }
        }
    }

    pub(in crate::ordered) fn on_vote(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        last: LogPosition,
        effects: &mut Vec<Effect>,
    ) {
        let voter = Member { node: from, data: header.data };
        // A vote from before a change to `sync` can name an epoch that the group uses again (rule "failed epochs").
        let is_current = header.mode_change == self.mode_change_number();
        let Some(election) = &mut self.backup.campaign.election else {
            return;
        };
        if election.epoch != header.epoch || !is_current {
            return;
        }
        election.votes.retain(|(member, _)| *member != voter);
        election.votes.push((voter, last));
        self.count_votes(now, effects);
    }

    /// Writes a configuration with this replica as primary if a majority of the voters has voted for it. In `paxos`,
    /// first fetches the entries that this replica lacks.
    pub(in crate::ordered) fn count_votes(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let (c, epoch) = (&self.hard.configuration, self.hard.epoch);
        let Some(election) = self.backup.campaign.election.as_ref().filter(|e| e.epoch == epoch) else {
            return;
        };
        let voted = |m: &&Member| **m == self.me || election.votes.iter().any(|(voter, _)| voter == *m);
        let wins = c.in_sync.iter().filter(voted).count() * 2 > c.in_sync.len();
        let is_durable = self.disk.after_appends().is_none();
        if !wins || !is_durable || !self.is_member() || self.primary.is_some() {
            return;
        }
        if self.fetch_missing(now, effects) {
            return;
        }
        // A gap of this size shows that a voter has skipped epochs, because it could not verify its log.
        let is_verified = epoch.0 - self.hard.configuration.epoch.0 < FORGOTTEN_EPOCHS;
        let won = GroupConfiguration {
            unverified: if is_verified { self.hard.configuration.unverified } else { epoch },
            version: ConfigVersion::first_of(epoch),
            epoch,
            primary: Some(self.me.node),
            leaving_votes: false,
            ..self.hard.configuration.clone()
        };
        self.won_epoch = epoch;
        self.adopt(now, won, effects);
    }

    // ---- voters ----

    /// Answers a [`Body::Probe`]: whether this replica would vote for the sender now.
    pub(in crate::ordered) fn answer_candidate(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        theirs: LogExtent,
        effects: &mut Vec<Effect>,
    ) {
        if header.version < self.hard.configuration.version {
            self.send_configuration(now, from, effects);
        }
        let healthy = self.is_healthy(now.mono);
        let eligible = self.may_vote(now, header, theirs.last, None);
        if eligible {
            self.skip_forgotten_epochs(now, header.epoch, theirs.last, effects);
        }
        self.reply_to_probe(now, from, header, (eligible, healthy), effects);
        let able = healthy && self.is_member();
        if able && log_order(self.log.last()) > log_order(theirs.last) {
            self.backup.campaign.triggered_by_peer = true;
        }
        if !self.confirmed && now.mono >= self.backup.campaign.next_search {
            // If too many disks have reverted to older copies, try to start the group now. `search` normally makes this
            // attempt, but the call to `ask_for_extents` below postpones the next `search`.
            self.start_after_reversion(now, effects);
            self.ask_for_extents(now, effects);
        }
    }

    fn on_request_vote(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        last: LogPosition,
        given_up_at: Option<Mono>,
        effects: &mut Vec<Effect>,
    ) {
        if header.epoch < self.hard.epoch || header.version < self.hard.configuration.version {
            return self.send_configuration(now, from, effects);
        }
        let vote = Some((header.epoch, from));
        if self.hard.voted != vote {
            let has_voted = self.hard.voted.is_some_and(|(epoch, _)| epoch >= header.epoch);
            if has_voted || !self.may_vote(now, header, last, given_up_at) {
                return;
            }
            self.skip_forgotten_epochs(now, header.epoch.prev(), last, effects);
            if header.epoch < self.hard.epoch || header.epoch <= self.forgettable_epoch() {
                return;
            }
            self.hard.voted = vote;
            if header.epoch > self.hard.epoch {
                self.observe_epoch(now, header.epoch, effects)
            } else {
                self.persist_hard_state(effects)
            }
        }
        self.backup.election_timeout_until = now.mono + self.options.grace;
        let last = self.log.last();
        self.envelope(now).send(from, Body::Vote { last }, effects);
    }

    /// Whether this replica may vote for a candidate with this header and log (rule "one vote"). Does not check whether
    /// it has voted already.
    fn may_vote(&self, now: Now, header: Header, last: LogPosition, given_up_at: Option<Mono>) -> bool {
        // In a planned hand-over, the old primary has released the promises for its heartbeats up to `given_up_at`.
        let acknowledged = self.backup.heartbeat_ack;
        let released = header.epoch == self.hard.epoch.next()
            && given_up_at.is_some_and(|at| acknowledged.is_some_and(|ack| ack <= at))
            && now.mono >= self.backup.start_grace_until;
        let leads = self.has_contact(now.mono);
        let is_free = !leads && (self.may_replace_primary(now.mono) || released);
        let behind = log_order(last) < log_order(self.log.last()) && !self.can_supply(now.mono, last);
        self.is_member()
            && self.is_healthy(now.mono)
            && !self.is_frozen()
            && is_free
            && !behind
            && !self.may_have_reverted(now.mono, last)
    }

    /// Before a restarted replica takes part in an election, advances its epoch past those that it may have forgotten.
    /// `known` is the newest epoch of the candidate, and `candidate` is the end of its log.
    ///
    /// The replica may have voted or acknowledged entries in the forgotten epochs. If an election reused one of them,
    /// two different entries could have the same position, and no replica would notice. If too few voters have reported
    /// their epochs, the replica skips `FORGOTTEN_EPOCHS`. The winner then marks its epoch as unverified.
    fn skip_forgotten_epochs(&mut self, now: Now, known: Epoch, candidate: LogPosition, effects: &mut Vec<Effect>) {
        self.observe_epoch(now, self.forgettable_epoch(), effects);
        if !self.is_verified(candidate) {
            self.confirm_log(effects);
            let newest = self.hard.epoch.max(known);
            self.observe_epoch(now, Epoch(newest.0.saturating_add(FORGOTTEN_EPOCHS)), effects);
        }
    }

    // ---- the end of an epoch ----

    /// Whether no majority of the voters has answered this primary for `grace`.
    pub(in crate::ordered) fn has_lost_majority(&self, now: Mono) -> bool {
        let Some(primary) = self.primary.as_ref().filter(|_| self.is_voting()) else {
            return false;
        };
        // The primary stops its heartbeats when it gives up its lease for a successor. Silent peers are then expected.
        let hands_over = primary.hand_over.as_ref().is_some_and(|h| h.given_up_at.is_some());
        !hands_over && now.since(self.reached(now, primary.since, |peer| peer.heard)) > self.options.grace
    }

    /// Steps down, because this primary cannot commit anything (rule "check quorum").
    pub(in crate::ordered) fn give_up_epoch(&mut self, now: Now, effects: &mut Vec<Effect>) {
        self.step_down("the primary lost the majority", effects);
        self.claimed_epoch = Epoch::ZERO;
        // Store what this primary has acknowledged, so that its last entries cause no loss certificate after a crash.
        self.persist_hard_state(effects);
        self.backup.election_timeout_until = now.mono + self.options.retry_after;
    }
}

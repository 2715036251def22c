//! Fetching entries after an election in `paxos`.
//!
//! A voter also votes for a candidate with a shorter log, if it can supply what the candidate lacks. In Paxos terms,
//! [`Body::RequestVote`] is the prepare and [`Body::Vote`] is the promise, which names the end of the voter's log.
//! Before the winner leads, it fetches and persists the most advanced log among its voters (rule "log recovery").
//!
//! If the voter has compacted the missing entries, it sends a snapshot first. A snapshot takes much longer than an
//! election. The voter therefore supports such a candidate only after the group has had no primary for three `grace`
//! periods.
//!
//! Choosing the log with the highest `(epoch, index)` is safe, although fetched entries keep their original epoch. Take
//! a committed entry of epoch *e*. A majority holds it, so one of the winner's voters holds it. If the chosen log also
//! ends in epoch *e*, both logs are prefixes of the same primary's log, so the chosen log contains the entry. If the
//! chosen log ends in a later epoch, the primary of that epoch already held the entry when it appended its no-op.

use crate::contract::{Effect, Header};
use crate::ordered::backup::is_well_formed;
use crate::ordered::body::Body;
use crate::ordered::campaign::log_order;
use crate::ordered::core::OrderedReplica;
use crate::ordered::snapshot::{FROM_VOTER, Incoming, Outgoing};
use fulcrum_types::{Entry, Epoch, Index, LogPosition, Mode, Mono, NodeId, Now};

/// Number of `grace` periods that a voter waits before it votes for a candidate that needs a snapshot. The wait starts
/// when the voter begins to suspect the primary.
const GRACES_BEFORE_SNAPSHOT: u32 = 2;

impl OrderedReplica {
    /// Whether this replica can send a candidate the entries that its log lacks. Always false in `raft`.
    pub(super) fn can_supply(&self, now: Mono, candidate: LogPosition) -> bool {
        let common = self.log.last_within(candidate.index, candidate.epoch).index;
        let free_since = self.backup.trusts_until.max(self.backup.start_grace_until);
        let is_last_resort = now > free_since + self.options.grace * GRACES_BEFORE_SNAPSHOT;
        self.mode() == Mode::Paxos && (common >= self.log.compacted().index || is_last_resort)
    }

    /// Whether this replica is a candidate, and the sender of this header has voted for it.
    pub(in crate::ordered) fn has_vote_of(&self, voter: NodeId, header: Header) -> bool {
        let election = self.backup.campaign.election.as_ref().filter(|_| self.primary.is_none());
        election.is_some_and(|e| e.epoch == header.epoch && e.votes.iter().any(|(m, _)| m.node == voter))
    }

    /// Starts or continues the transfer of a snapshot to the winner of this epoch's election.
    fn supply_snapshot(&mut self, now: Now, winner: NodeId, effects: &mut Vec<Effect>) {
        let envelope = self.envelope(now);
        match &mut self.backup.supplied {
            Some(outgoing) => outgoing.resend(now.mono, self.options.heartbeat, envelope, effects),
            // Ignore a request that arrives after the election has ended.
            None if self.hard.configuration.epoch == self.hard.epoch => {}
            None => {
                let outgoing = Outgoing::begin(now.mono, winner, FROM_VOTER, self.applied, effects);
                self.backup.supplied = Some(outgoing);
            }
        }
    }

    /// Releases the snapshot that this voter was sending to the election winner, because the election is over.
    pub(in crate::ordered) fn stop_supplying(&mut self, effects: &mut Vec<Effect>) {
        if let Some(outgoing) = self.backup.supplied.take() {
            effects.push(outgoing.done());
        }
    }

    /// Asks the voter with the most advanced log for the entries that this replica lacks. Returns whether any are
    /// missing.
    pub(super) fn fetch_missing(&mut self, now: Now, effects: &mut Vec<Effect>) -> bool {
        let Some(election) = &self.backup.campaign.election else {
            return false;
        };
        let own = self.log.last();
        let ahead = election.votes.iter().filter(|(_, last)| log_order(*last) > log_order(own));
        // Prefer a voter that is already sending a snapshot to this replica, because that voter resends lost chunks
        // only on request. The preference must end with the transfer. Otherwise this replica could switch between two
        // voters forever, each time overwriting the entries of one with those of the other.
        let sending = self.backup.incoming.as_ref().and_then(Incoming::sending_voter);
        let Some((voter, _)) = ahead.max_by_key(|(voter, last)| (Some(voter.node) == sending, log_order(*last))) else {
            return false;
        };
        if self.mode() != Mode::Paxos {
            return false;
        }
        let body = Body::Fetch { last: own, epoch_starts: self.log.starts().to_vec() };
        self.envelope(now).send(voter.node, body, effects);
        true
    }

    /// Sends the winner of an election the entries after the last position that both logs share.
    pub(in crate::ordered) fn on_fetch(
        &mut self,
        now: Now,
        from: NodeId,
        last: LogPosition,
        epoch_starts: &[(Epoch, Index)],
        effects: &mut Vec<Effect>,
    ) {
        let voted_for_sender = self.hard.voted == Some((self.hard.epoch, from)) && self.primary.is_none();
        let Some(first) = self.first_outside(last, epoch_starts).filter(|_| voted_for_sender) else {
            return;
        };
        if first <= self.log.compacted().index {
            return self.supply_snapshot(now, from, effects);
        }
        let before = first.prev();
        let body = Body::Fetched {
            previous: self.log.position_at(before).unwrap_or_default(),
            entries: self.log.batch(before, self.options.append_bytes).0,
        };
        self.envelope(now).send(from, body, effects);
    }

    /// Appends fetched entries. Each batch extends the election timeout.
    pub(in crate::ordered) fn on_fetched(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        previous: LogPosition,
        entries: &[Entry],
        effects: &mut Vec<Effect>,
    ) {
        if !self.has_vote_of(from, header) || !is_well_formed(header, previous, entries) || !self.log.holds(previous) {
            return;
        }
        let known = entries.iter().take_while(|e| self.log.holds(e.position)).count();
        let fresh = &entries[known..];
        let Some(first) = fresh.first().map(|e| e.position) else {
            return;
        };
        if first.index <= self.log.last().index && !self.yield_to(first, effects) {
            return;
        }
        self.append(fresh.to_vec(), effects);
        self.backup.election_timeout_until = now.mono + self.options.retry_after * 2;
        self.count_votes(now, effects);
    }
}

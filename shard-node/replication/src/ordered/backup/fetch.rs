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

use super::Backup;
use super::append::is_well_formed;
use super::campaign::CampaignProgress;
use crate::contract::body::Body;
use crate::contract::{Effect, Header};
use crate::ordered::local::LocalState;
use crate::ordered::log::log_order;
use crate::ordered::snapshot::{FROM_VOTER, Incoming, Outgoing};
use crate::ordered::timers::{BATCH_TIMEOUT_RETRIES, GRACES_BEFORE_SNAPSHOT};
use fulcrum_types::{Entry, Epoch, Index, LogPosition, Mode, Mono, NodeId, Now};

impl Backup {
    // ---- the winner ----

    /// The voter from which the winner must fetch entries before it leads. None if it lacks nothing.
    pub(crate) fn voter_to_fetch_from(&self, local: &LocalState) -> Option<NodeId> {
        if local.mode() != Mode::Paxos {
            return None;
        }
        let election = self.campaign.election.as_ref()?;

        // Prefer a voter that is already sending a snapshot to this replica, because that voter resends lost chunks
        // only on request. The preference must end with the transfer. Otherwise this replica could switch between two
        // voters forever, each time overwriting the entries of one with those of the other.
        let sender = self.incoming.as_ref().and_then(Incoming::sending_voter);
        let best = election
            .votes
            .iter()
            .filter(|vote| log_order(vote.last) > log_order(local.log().last()))
            .max_by_key(|vote| (Some(vote.voter.node) == sender, log_order(vote.last)))?;
        Some(best.voter.node)
    }

    /// Appends the entries of a [`Body::Fetched`], which follow the position `previous`.
    pub(crate) fn append_fetched(
        &mut self,
        local: &mut LocalState,
        now: Now,
        from: NodeId,
        header: Header,
        (previous, entries): (LogPosition, &[Entry]),
        effects: &mut Vec<Effect>,
    ) -> CampaignProgress {
        // Accept entries only from a voter of this election, and only if they continue this log.
        let continues_log = is_well_formed(header, previous, entries) && local.log().holds(previous);
        if !continues_log || !self.campaign.has_vote_of(from, header) {
            return CampaignProgress::Unchanged;
        }

        // The voter's log is more advanced, so its entries replace those that conflict.
        let missing = local.log().missing_of(entries);
        let Some(first) = missing.first().map(|entry| entry.position) else { return CampaignProgress::Unchanged };
        if first.index <= local.log().last().index {
            let is_log_usable = self.remove_conflicting(local, first, effects);
            if !is_log_usable {
                return CampaignProgress::Unchanged;
            }
        }

        // Each batch postpones the next election, which would end the fetch.
        local.append(missing.to_vec(), effects);
        self.promises.set_election_timeout(now.mono + local.options().retry_after * BATCH_TIMEOUT_RETRIES);
        CampaignProgress::Advanced
    }

    // ---- its voters ----

    /// Whether this replica can send a candidate the entries that its log lacks. Always false in `raft`.
    pub(crate) fn can_supply(&self, local: &LocalState, now: Mono, candidate: LogPosition) -> bool {
        let common = local.log().last_within(candidate.index, candidate.epoch).index;
        let has_entries = common >= local.log().compacted().index;
        let is_last_resort = now > self.promises.suspects_from() + local.options().grace * GRACES_BEFORE_SNAPSHOT;
        local.mode() == Mode::Paxos && (has_entries || is_last_resort)
    }

    /// Sends the winner of an election the entries after the last position that both logs share.
    pub(crate) fn on_fetch(
        &mut self,
        local: &LocalState,
        now: Now,
        from: NodeId,
        last: LogPosition,
        epoch_starts: &[(Epoch, Index)],
        effects: &mut Vec<Effect>,
    ) {
        // Answer only the candidate for which this replica has voted in this epoch.
        if local.hard_state().voted != Some((local.epoch(), from)) {
            return;
        }

        // Find the first entry that the winner lacks. If it is compacted, only a snapshot can supply it.
        let log = local.log();
        let Some(first) = log.first_outside(last, epoch_starts) else { return };
        if first <= log.compacted().index {
            return self.supply_snapshot(local, now, from, effects);
        }

        let body = Body::Fetched {
            previous: log.position_at(first.prev()).unwrap_or_default(),
            entries: log.batch(first.prev(), local.options().append_bytes),
        };
        local.envelope(now).send(from, body, effects);
    }

    /// Starts or continues the transfer of a snapshot to the winner of this epoch's election.
    fn supply_snapshot(&mut self, local: &LocalState, now: Now, winner: NodeId, effects: &mut Vec<Effect>) {
        match &mut self.supplied_snapshot {
            Some(outgoing) => outgoing.resend(now.mono, local.options().heartbeat, local.envelope(now), effects),
            // Ignore a request that arrives after the election has ended.
            None if local.has_current_configuration() => {}
            None => {
                self.supplied_snapshot = Some(Outgoing::begin(now.mono, winner, FROM_VOTER, local.applied(), effects));
            }
        }
    }

    pub(crate) fn supplied_snapshot(&self) -> Option<&Outgoing> {
        self.supplied_snapshot.as_ref()
    }

    pub(crate) fn supplied_snapshot_mut(&mut self) -> Option<&mut Outgoing> {
        self.supplied_snapshot.as_mut()
    }

    /// Releases the snapshot that this voter was sending to the election winner, because the election is over.
    pub(crate) fn stop_supplying(&mut self, effects: &mut Vec<Effect>) {
        if let Some(outgoing) = self.supplied_snapshot.take() {
            effects.push(outgoing.release());
        }
    }
}

//! Linearizable reads, by lease or by confirming round.
//!
//! The primary serves linearizable and bounded reads while it has a lease. The runner checks the lease again after it
//! has evaluated the read. Without a lease, the primary needs a confirming round: a quorum answers a message that was
//! sent after the read arrived. The answers prove that no other replica had taken over by then, so no other primary had
//! acknowledged a newer write.
//!
//! One round is in flight at a time. Reads that arrive meanwhile share the next one.

use super::lease::Lease;
use super::peers::Peers;
use crate::contract::{Effect, ReadAnswer, ReadError, ReadId, ReadPermit};
use crate::ordered::local::LocalState;
use fulcrum_types::{Index, Mono, StalenessBasis};
use std::collections::VecDeque;

/// A linearizable or bounded read that waits at a primary without a lease.
#[derive(Clone, Debug)]
struct PendingRead {
    id: ReadId,
    arrived: Mono,
    /// The index at which the read is served: the commit index when the read arrived, updated when its confirming round
    /// begins.
    read_index: Index,
    /// The round that confirms the read. None if that round has not begun.
    round: Option<u64>,
}

impl PendingRead {
    fn permit_by_round(&self) -> ReadPermit {
        ReadPermit {
            at: self.read_index,
            recheck_before: None,
            fresh_as_of: Some(self.arrived),
            drift_ppm: 0,
            basis: StalenessBasis::ConfirmingRound,
            rounds: 1,
        }
    }
}

/// The waiting reads and their confirming rounds.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingReads {
    queue: VecDeque<PendingRead>,
    /// Number of the newest confirming round.
    round: u64,
    is_round_in_flight: bool,
}

impl PendingReads {
    pub(super) fn newest_round(&self) -> u64 {
        self.round
    }

    /// Lets the next round begin.
    pub(super) fn end_round(&mut self) {
        self.is_round_in_flight = false;
    }

    /// Whether a read waits for a round that may begin now.
    pub(super) fn needs_round(&self, lease: Lease) -> bool {
        let may_begin = lease.commits.is_ready() && !lease.hand_over.has_given_up_lease() && !self.is_round_in_flight;
        may_begin && self.queue.iter().any(|read| read.round.is_none())
    }

    /// Begins a round for all reads that have none.
    pub(super) fn begin_round(&mut self, commit: Index) {
        self.round += 1;
        self.is_round_in_flight = true;
        for read in self.queue.iter_mut().filter(|read| read.round.is_none()) {
            read.round = Some(self.round);
            read.read_index = commit;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn is_full(&self, local: &LocalState) -> bool {
        self.queue.len() >= local.options().waiting_max
    }

    pub(super) fn push(&mut self, local: &LocalState, now: Mono, id: ReadId) {
        self.queue.push_back(PendingRead { id, arrived: now, read_index: local.commit(), round: None });
    }

    /// Answers waiting reads if there is a lease or a completed round, and rejects those that have waited too long.
    pub(super) fn answer_reads(&mut self, lease: Lease, local: &LocalState, now: Mono, effects: &mut Vec<Effect>) {
        let confirmed_round = self.confirmed_round(lease.peers, local);
        if confirmed_round >= self.round {
            self.end_round();
        }

        let is_ready = lease.commits.is_ready();
        let lease_permit = lease.permit_by_lease(local, now);
        let timeout_error = if is_ready { ReadError::Fenced } else { ReadError::NotReady };

        // A round is preferred to the lease, because its permit needs no second check.
        self.queue.retain(|read| {
            let answer = if is_ready && read.round.is_some_and(|round| round <= confirmed_round) {
                ReadAnswer::Permit(read.permit_by_round())
            } else if let Some(permit) = &lease_permit {
                ReadAnswer::Permit(permit.clone())
            } else if now.since(read.arrived) > local.options().acknowledge_within {
                ReadAnswer::Rejected(timeout_error.clone())
            } else {
                return true;
            };
            effects.push(Effect::AnswerRead { id: read.id, answer });
            false
        });
    }

    pub(super) fn is_round_confirmed(&self, peers: &Peers, local: &LocalState) -> bool {
        self.confirmed_round(peers, local) >= self.round
    }

    /// The newest confirming round that the quorum has answered: every member in `sync` and `async`, a majority in
    /// `raft` and `paxos`.
    fn confirmed_round(&self, peers: &Peers, local: &LocalState) -> u64 {
        peers.quorum_value(local, self.round, 0, |peer| peer.round)
    }

    pub(super) fn reject_all(self, effects: &mut Vec<Effect>) {
        for read in self.queue {
            effects.push(Effect::AnswerRead { id: read.id, answer: ReadAnswer::Rejected(ReadError::NotPrimary) });
        }
    }
}

impl Lease<'_> {
    pub(crate) fn permit_by_lease(&self, local: &LocalState, now: Mono) -> Option<ReadPermit> {
        let until = self.serving_lease(local, now)?;
        Some(ReadPermit {
            at: local.commit(),
            recheck_before: Some(until),
            fresh_as_of: Some(now),
            drift_ppm: 0,
            basis: StalenessBasis::Lease,
            rounds: 0,
        })
    }
}

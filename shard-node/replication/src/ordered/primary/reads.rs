//! Linearizable reads, by lease or by confirming round.
//!
//! The primary serves linearizable and bounded reads while it has a lease. The runner checks the lease again after it
//! has evaluated the read. Without a lease, the primary needs a confirming round: a quorum answers a message that was
//! sent after the read arrived. The answers prove that no other replica had taken over by then, so no other primary had
//! acknowledged a newer write.
//!
//! One round is in flight at a time. Reads that arrive meanwhile share the next one.

use super::Primary;
use crate::contract::{Effect, ReadAnswer, ReadError, ReadId, ReadPermit};
use crate::ordered::local::LocalState;
use fulcrum_types::{Index, Mono, Now, StalenessBasis};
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

    fn needs_round(&self) -> bool {
        !self.is_round_in_flight && self.queue.iter().any(|read| read.round.is_none())
    }

    /// Begins a round for all reads that have none.
    fn begin_round(&mut self, commit: Index) {
        self.round += 1;
        self.is_round_in_flight = true;
        for read in self.queue.iter_mut().filter(|read| read.round.is_none()) {
            read.round = Some(self.round);
            read.read_index = commit;
        }
    }

    pub(super) fn reject_all(self, effects: &mut Vec<Effect>) {
        for read in self.queue {
            effects.push(Effect::AnswerRead { id: read.id, answer: ReadAnswer::Rejected(ReadError::NotPrimary) });
        }
    }
}

impl Primary {
    /// Permits a read by the lease, or lets it wait.
    pub(crate) fn read_linearizable(&mut self, local: &LocalState, now: Now, id: ReadId, effects: &mut Vec<Effect>) {
        if let Some(permit) = self.permit_by_lease(local, now.mono) {
            effects.push(Effect::AnswerRead { id, answer: ReadAnswer::Permit(permit) });
        } else if self.reads.queue.len() >= local.options().waiting_max {
            effects.push(Effect::AnswerRead { id, answer: ReadAnswer::Rejected(ReadError::Overloaded) });
        } else {
            self.reads.queue.push_back(PendingRead { id, arrived: now.mono, read_index: local.commit(), round: None });
            self.tend_reads(local, now, effects);
        }
    }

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

    /// Answers waiting reads if there is a lease or a completed round. Rejects those that have waited too long, and
    /// begins the next round.
    pub(super) fn tend_reads(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        if self.reads.queue.is_empty() {
            return;
        }

        // Answer the reads that the quorum's latest round confirms.
        let confirmed = self.confirmed_round(local);
        self.answer_reads(local, now.mono, confirmed, effects);
        if confirmed >= self.reads.round {
            self.reads.end_round();
        }

        // The reads that arrived during that round share the next one.
        if self.is_ready && !self.has_given_up_lease() && self.reads.needs_round() {
            self.reads.begin_round(local.commit());
            self.send_heartbeats(local, now, effects);
            // A primary without other members confirms the round alone.
            if self.confirmed_round(local) >= self.reads.round {
                self.tend_reads(local, now, effects);
            }
        }
    }

    /// Removes the reads that can be answered from the queue, and answers them.
    fn answer_reads(&mut self, local: &LocalState, now: Mono, confirmed_round: u64, effects: &mut Vec<Effect>) {
        let lease_permit = self.permit_by_lease(local, now);
        let timeout_error = if self.is_ready { ReadError::Fenced } else { ReadError::NotReady };

        // A round is preferred to the lease, because its permit needs no second check.
        self.reads.queue.retain(|read| {
            let answer = if self.is_ready && read.round.is_some_and(|round| round <= confirmed_round) {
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

    /// Whether a read waits, or a round is unanswered.
    pub(super) fn has_reads_in_flight(&self, local: &LocalState) -> bool {
        !self.reads.queue.is_empty() || self.confirmed_round(local) < self.reads.round
    }

    /// The newest confirming round that the quorum has answered: every member in `sync` and `async`, a majority in
    /// `raft` and `paxos`.
    fn confirmed_round(&self, local: &LocalState) -> u64 {
        self.quorum_value(local, self.reads.round, 0, |peer| peer.round)
    }
}

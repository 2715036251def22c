//! Decides whether this replica may serve a read, at which index, and which staleness it can prove.
//!
//! The primary serves linearizable and bounded reads while it has a lease. The runner checks the lease again after it
//! has evaluated the read. Without a lease, the primary needs a confirming round: a quorum answers a message that was
//! sent after the read arrived. The answers prove that no other replica had taken over by then, so no other primary had
//! acknowledged a newer write.
//!
//! One round is in flight at a time. Reads that arrive meanwhile share the next one.

use super::core::OrderedReplica;
use crate::contract::{Answered, Effect, ReadError, ReadId, ReadPermit, ReadWanted};
use fulcrum_types::{Index, LogPosition, Mono, Now, StalenessBasis};
use std::time::Duration;

/// A linearizable or bounded read that waits at a primary without a lease.
#[derive(Clone, Debug)]
pub(super) struct WaitingRead {
    id: ReadId,
    arrived: Mono,
    /// The index at which the read is served: the commit index when the read arrived, updated when its confirming round
    /// begins.
    at: Index,
    /// The round that confirms the read. None if that round has not begun.
    round: Option<u64>,
}

impl WaitingRead {
    pub(super) fn refused(&self, error: ReadError) -> Effect {
        Effect::AnswerRead { id: self.id, answer: Answered::Rejected(error) }
    }
}

impl OrderedReplica {
    pub(super) fn on_read(&mut self, now: Now, id: ReadId, wanted: ReadWanted, effects: &mut Vec<Effect>) {
        let answer = match wanted {
            ReadWanted::Linearizable | ReadWanted::Session(None) => self.read_at_primary(now, id, effects),
            ReadWanted::Bounded(_) if self.primary.is_some() => self.read_at_primary(now, id, effects),
            ReadWanted::Bounded(bound) => Some(self.read_bounded(now.mono, bound)),
            ReadWanted::Eventual => Some(self.permit_without_bound(now.mono, self.applied)),
            ReadWanted::Session(Some(seen)) => Some(match self.check_session(seen) {
                Ok(()) => self.permit_without_bound(now.mono, seen.index.max(self.applied)),
                Err(error) => Answered::Rejected(error),
            }),
        };
        if let Some(answer) = answer {
            effects.push(Effect::AnswerRead { id, answer });
        }
    }

    fn read_at_primary(&mut self, now: Now, id: ReadId, effects: &mut Vec<Effect>) -> Option<Answered> {
        if self.primary.is_none() {
            return Some(Answered::Rejected(ReadError::NotPrimary));
        }
        if let Some(permit) = self.permit_by_lease(now.mono) {
            return Some(Answered::Permit(permit));
        }
        let (at, max) = (self.commit, self.options.waiting_max);
        let primary = self.primary.as_mut()?;
        if primary.reads.len() >= max {
            return Some(Answered::Rejected(ReadError::Overloaded));
        }
        primary.reads.push_back(WaitingRead { id, arrived: now.mono, at, round: None });
        self.tend_reads(now, effects);
        None
    }

    fn permit_by_lease(&self, now: Mono) -> Option<ReadPermit> {
        let until = self.serving_lease(now)?;
        Some(ReadPermit {
            at: self.commit,
            recheck_before: Some(until),
            fresh_as_of: Some(now),
            drift_ppm: 0,
            basis: StalenessBasis::Lease,
            rounds: 0,
        })
    }

    /// Answers waiting reads if there is a lease or a completed round. Rejects those that have waited too long, and
    /// begins the next round.
    pub(super) fn tend_reads(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if self.primary.as_ref().is_none_or(|p| p.reads.is_empty()) {
            return;
        }
        let lease = self.permit_by_lease(now.mono);
        let confirmed = self.confirmed_round();
        let give_up = self.options.acknowledge_within;
        let Some(primary) = &mut self.primary else { return };
        let ready = primary.ready;
        primary.reads.retain(|read| {
            let by_round = read.round.filter(|round| confirmed >= *round && ready).map(|_| read.confirmed());
            let permit = by_round.or_else(|| lease.clone());
            match permit {
                Some(permit) => effects.push(Effect::AnswerRead { id: read.id, answer: Answered::Permit(permit) }),
                None if now.mono.since(read.arrived) > give_up => {
                    let error = if ready { ReadError::Fenced } else { ReadError::NotReady };
                    effects.push(read.refused(error));
                }
                None => return true,
            }
            false
        });
        if confirmed >= primary.round {
            primary.round_open = false;
        }
        self.begin_round(now, effects);
    }

    fn begin_round(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let commit = self.commit;
        let Some(primary) = &mut self.primary else { return };
        let handing_over = primary.hand_over.as_ref().is_some_and(|h| h.given_up_at.is_some());
        let waiting = primary.reads.iter().any(|r| r.round.is_none());
        if !primary.ready || primary.round_open || handing_over || !waiting {
            return;
        }
        primary.round += 1;
        primary.round_open = true;
        let round = primary.round;
        for read in primary.reads.iter_mut().filter(|r| r.round.is_none()) {
            read.round = Some(round);
            read.at = commit;
        }
        self.send_heartbeats(now, effects);
        if self.confirmed_round() >= round {
            self.tend_reads(now, effects);
        }
    }

    fn read_bounded(&self, now: Mono, bound: Duration) -> Answered {
        let staleness = &self.backup.staleness;
        let proved = staleness.now().map(|t0| self.options.stretched(now.since(t0)));
        if proved.is_some_and(|p| p <= bound) {
            return self.permit_without_bound(now, self.applied);
        }
        let drift = u128::from(self.options.drift_ppm);
        let reach = bound.as_nanos() * 1_000_000 / (1_000_000 + drift);
        let oldest = now - Duration::from_nanos(u64::try_from(reach).unwrap_or(u64::MAX));
        match staleness.at_least(oldest) {
            Some((t0, at)) => Answered::Permit(self.permit_by_heartbeat_ack(Some(t0), at)),
            None => Answered::Rejected(ReadError::TooStale(proved)),
        }
    }

    /// Permits a read at `at` or later, with the best staleness bound that this replica can prove.
    fn permit_without_bound(&self, now: Mono, at: Index) -> Answered {
        if let Some(until) = self.serving_lease(now) {
            return Answered::Permit(ReadPermit {
                at: at.max(self.commit),
                recheck_before: Some(until),
                fresh_as_of: Some(now),
                drift_ppm: 0,
                basis: StalenessBasis::Lease,
                rounds: 0,
            });
        }
        let empty = self.applied == Index::ZERO && !self.is_member();
        if empty {
            return Answered::Rejected(ReadError::NotReady);
        }
        Answered::Permit(self.permit_by_heartbeat_ack(self.backup.staleness.now(), at))
    }

    fn permit_by_heartbeat_ack(&self, fresh_as_of: Option<Mono>, at: Index) -> ReadPermit {
        ReadPermit {
            at,
            recheck_before: None,
            fresh_as_of,
            drift_ppm: self.options.drift_ppm,
            basis: if fresh_as_of.is_some() { StalenessBasis::HeartbeatAck } else { StalenessBasis::None },
            rounds: 0,
        }
    }

    /// Checks that the committed history contains what a session has seen (rule "session history").
    fn check_session(&self, seen: LogPosition) -> Result<(), ReadError> {
        if seen.index <= self.commit && self.log.holds(seen) {
            return Ok(());
        }
        // The session's entry is lost if the committed log has an entry of a later epoch at or before `seen.index`.
        let replaced = self.log.end_of(seen.epoch).is_some_and(|end| end <= seen.index && end <= self.commit);
        Err(if replaced { ReadError::HistoryLost } else { ReadError::Behind })
    }
}

impl WaitingRead {
    fn confirmed(&self) -> ReadPermit {
        ReadPermit {
            at: self.at,
            recheck_before: None,
            fresh_as_of: Some(self.arrived),
            drift_ppm: 0,
            basis: StalenessBasis::ConfirmingRound,
            rounds: 1,
        }
    }
}

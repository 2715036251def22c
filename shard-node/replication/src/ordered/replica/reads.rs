//! Decides whether this replica may serve a read, at which index, and which staleness it can prove.
//!
//! A primary proves freshness by its lease or by a confirming round. A backup proves it by the clock readings that the
//! primary returns. After its lease, a primary serves bounded reads like a backup, and counts from the lease's end.

use super::OrderedReplica;
use crate::contract::{Effect, ReadAnswer, ReadError, ReadId, ReadPermit, ReadWanted};
use crate::ordered::local::LocalState;
use fulcrum_types::{Index, LogPosition, Mono, Now};
use std::time::Duration;

impl OrderedReplica {
    pub(super) fn on_read(&mut self, now: Now, id: ReadId, wanted: ReadWanted, effects: &mut Vec<Effect>) {
        if let ReadWanted::Bounded(limit) = wanted
            && let Some(permit) = self.permit_at_primary(now.mono, limit)
        {
            return effects.push(Effect::AnswerRead { id, answer: ReadAnswer::Permit(permit) });
        }

        let local = &self.local;
        let answer = match (wanted, &mut self.primary) {
            // Every replica serves the weak levels.
            (ReadWanted::Eventual, _) => self.permit_without_bound(now.mono, local.applied()),
            (ReadWanted::Session(Some(seen)), _) => match check_session(local, seen) {
                Ok(()) => self.permit_without_bound(now.mono, seen.index.max(local.applied())),
                Err(error) => ReadAnswer::Rejected(error),
            },

            // The primary serves all other reads as linearizable, possibly in a later step.
            (_, Some(primary)) => return primary.read_linearizable(local, now, id, effects),
            (ReadWanted::Local, None) => self.backup.read_locally(local, now, effects),
            (ReadWanted::Bounded(limit), None) => self.backup.staleness.read_bounded(local, now.mono, limit),
            (ReadWanted::Linearizable | ReadWanted::Session(None), None) => ReadAnswer::Rejected(ReadError::NotPrimary),
        };
        effects.push(Effect::AnswerRead { id, answer });
    }

    /// Turns a primary's lease into a staleness proof.
    pub(super) fn record_lease(&mut self, now: Mono) {
        if let Some(primary) = &self.primary
            && primary.is_ready()
            && let Some(fresh_as_of) = primary.lease().last_leased(&self.local, now)
        {
            self.backup.staleness.prove(fresh_as_of, self.local.commit(), self.local.applied());
        }
    }

    /// Permits a bounded read at a primary whose lease is valid, or has ended at most `limit` ago.
    fn permit_at_primary(&mut self, now: Mono, limit: Duration) -> Option<ReadPermit> {
        if let Some(permit) = self.primary.as_ref()?.lease().permit_by_lease(&self.local, now) {
            return Some(permit);
        }

        self.record_lease(now);
        match self.backup.staleness.read_bounded(&self.local, now, limit) {
            ReadAnswer::Permit(permit) => Some(permit),
            ReadAnswer::Rejected(_) => None,
        }
    }

    /// Permits a read at `at` or later, with the best staleness bound that this replica can prove.
    fn permit_without_bound(&self, now: Mono, at: Index) -> ReadAnswer {
        if let Some(primary) = &self.primary
            && let Some(permit) = primary.lease().permit_by_lease(&self.local, now)
        {
            return ReadAnswer::Permit(ReadPermit { at: at.max(permit.at), ..permit });
        }
        self.backup.staleness.read_eventual(&self.local, at)
    }
}

/// Checks that the committed history contains what a session has seen (rule "session history").
fn check_session(local: &LocalState, seen: LogPosition) -> Result<(), ReadError> {
    if seen.index <= local.commit() && local.log().holds(seen) {
        return Ok(());
    }

    // No entry of the session's epoch can follow a committed one of a later epoch.
    let is_replaced = local.log().first_index_after_epoch(seen.epoch).is_some_and(|first| first <= local.commit());
    Err(if is_replaced { ReadError::HistoryLost } else { ReadError::Behind })
}

//! Removes the old records of retries and transactions in groups with few or no writes.
//!
//! Only log entries remove records, so that all replicas remove the same ones. If a record is overdue, the primary
//! therefore proposes a [`Command::Sweep`], and further ones while overdue records remain.
//!
//! The retry table does not trust long gaps between entries, because replicated time can jump. Each replica measures
//! them on its monotonic clock, and the command carries the primary's result. A restart only delays the removal.
//!
//! **Premise.** A sweep discards the gaps that it does not confirm. [`SweepProposer::observe`] must therefore see the
//! applied state before each [`SweepProposer::tick`], or a sweep without an anchor would discard all of them. An anchor
//! is taken after its entry was applied, so it can only underestimate the time since that entry.
//!
//! A group is quiescent between its sweeps. Its node resumes it once a minute, which is soon enough.

use crate::context::NodeContext;
use crate::kv::replica::LocalReplica;
use crate::kv::requests::Writes;
use fulcrum_types::{Command, Index, Mono, Now};
use std::time::Duration;

/// A record causes a sweep this long after it is due. One sweep thus removes many, and a busy group needs none.
const OVERDUE_AFTER_MS: u64 = 5_000;
/// The primary proposes another sweep after this time, if the log has not applied the last one.
const PROPOSE_EVERY: Duration = Duration::from_secs(1);

/// Proposes the sweeps of a group.
#[derive(Default)]
pub(crate) struct SweepProposer {
    /// `None` while the retry table is empty.
    anchor: Option<Anchor>,
    /// The next proposal waits until this index is applied, or until `next_attempt`.
    awaited: Index,
    next_attempt: Mono,
}

/// A reading of the retry table's clock, from which the replica measures the time.
#[derive(Clone, Copy)]
struct Anchor {
    clock_ms: u64,
    applied: Index,
    taken: Mono,
}

impl Anchor {
    fn reached_ms(self, now: Mono) -> u64 {
        self.clock_ms.saturating_add(now.since(self.taken).as_millis() as u64)
    }
}

impl SweepProposer {
    /// Follows the retry table's clock while it has no unconfirmed gaps. Backups do so too, in case of a failover.
    pub(crate) fn observe(&mut self, replica: &LocalReplica, now: Mono) {
        let Some(clock) = replica.machine.retry_clock() else {
            self.anchor = None;
            return;
        };
        let applied = replica.applied().index;
        if self.anchor.is_none_or(|anchor| clock.is_confirmed && anchor.applied != applied) {
            self.anchor = Some(Anchor { clock_ms: clock.now_ms, applied, taken: now });
        }
    }

    /// Whether this replica is the primary, and must propose a sweep.
    pub(crate) fn is_due(&self, replica: &LocalReplica, now: Mono) -> bool {
        if !replica.log.is_primary() {
            return false;
        }

        let is_overdue = |due_ms: u64, now_ms: u64| now_ms.saturating_sub(due_ms) >= OVERDUE_AFTER_MS;
        let expiry_ms = replica.transactions().next_expiry_ms();
        if replica.log.replicated_time(now).is_some_and(|time| is_overdue(expiry_ms, time.0)) {
            return true;
        }
        let Some((anchor, clock)) = self.anchor.zip(replica.machine.retry_clock()) else { return false };
        is_overdue(clock.next_sweep_ms(anchor.clock_ms), anchor.reached_ms(now))
    }

    /// Proposes a sweep if one is due.
    pub(crate) fn tick(&mut self, replica: &LocalReplica, writes: &mut Writes, node: &mut NodeContext, now: Now) {
        debug_assert_eq!(self.anchor.is_some(), replica.machine.retry_clock().is_some(), "`observe` must run first");
        let is_waiting = replica.applied().index < self.awaited && now.mono < self.next_attempt;
        if is_waiting || !self.is_due(replica, now.mono) {
            return;
        }

        let status = replica.log.status(now);
        // Other queued commands can take this index. That only causes a needless sweep.
        self.awaited = status.last.index.next();
        self.next_attempt = now.mono + PROPOSE_EVERY;

        // A primary without a lease may have been deposed.
        if status.ready && status.lease_left.is_some() {
            let retry_clock_ms = self.anchor.map_or(0, |anchor| anchor.reached_ms(now.mono));
            writes.queue_own(node, &Command::Sweep { retry_clock_ms });
        }
    }
}

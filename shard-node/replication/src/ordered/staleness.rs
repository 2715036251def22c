//! Staleness bounds of a backup, measured on its own clock.
//!
//! 1. The backup's acknowledgement carries its clock reading `t0`.
//! 2. The primary returns the newest `t0` while it has a lease and its no-op is committed. The message also carries the
//!    commit index `i`.
//! 3. Once the backup has applied `i`, its state contains every write that was acknowledged before `t0`.
//!
//! The proof requires that the backup's state belongs to the primary's history. In `async`, the backup can be sure of
//! that only for entries that it has matched with the primary's log. A proof is valid only in the epoch in which it was
//! made (rule "staleness reset"), and only for the incarnation that sent `t0` (rule "stale acknowledgements").

use super::body::HeartbeatClocks;
use super::core::OrderedReplica;
use fulcrum_types::{Index, Mono};
use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of staleness proofs that wait until their commit index is applied. Above this limit, the oldest proof
/// is dropped.
const MAX_PENDING: usize = 64;

#[derive(Clone, Debug, Default)]
pub(super) struct Staleness {
    /// The state contains every write that was acknowledged before this moment on this node's clock.
    applied: Option<Mono>,
    pending: VecDeque<(Mono, Index)>,
}

impl Staleness {
    pub(super) fn prove(&mut self, t0: Mono, commit: Index, applied: Index) {
        if commit <= applied {
            self.applied = self.applied.max(Some(t0));
            return;
        }
        if self.pending.back().is_some_and(|(newest, _)| *newest >= t0) {
            return;
        }
        if self.pending.len() == MAX_PENDING {
            self.pending.pop_front();
        }
        self.pending.push_back((t0, commit));
    }

    pub(super) fn applied(&mut self, through: Index) {
        while let Some((t0, index)) = self.pending.front().copied() {
            if index > through {
                break;
            }
            self.applied = self.applied.max(Some(t0));
            self.pending.pop_front();
        }
    }

    /// Returns a time, on this node's clock, such that the applied state provably contains every write acknowledged
    /// before it. `None` if there is no proof.
    pub(super) fn now(&self) -> Option<Mono> {
        self.applied
    }

    /// The oldest pending proof whose clock reading is `fresh` or later, with the index that must be applied first.
    pub(super) fn at_least(&self, fresh: Mono) -> Option<(Mono, Index)> {
        self.pending.iter().copied().find(|(t0, _)| *t0 >= fresh)
    }
}

impl OrderedReplica {
    pub(super) fn note_proof(&mut self, now: Mono, commit: Index, heartbeat: HeartbeatClocks) {
        if self.applied > self.backup.matched {
            return;
        }
        let same_incarnation = heartbeat.returned_boot == self.boot;
        let t0 = heartbeat.returned_backup_clock.filter(|_| same_incarnation);
        if let Some(t0) = t0.filter(|t0| *t0 <= now) {
            self.backup.staleness.prove(t0, commit, self.applied);
        }
    }

    /// The staleness that this replica can prove for a read now.
    pub(super) fn provable_staleness(&self, now: Mono) -> Option<Duration> {
        if self.primary.is_some() {
            return self.serving_lease(now).map(|_| Duration::ZERO);
        }
        let t0 = self.backup.staleness.now()?;
        Some(self.options.stretched(now.since(t0)))
    }
}

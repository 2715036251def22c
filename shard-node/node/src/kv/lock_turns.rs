//! Leaves at least half of the time to writers, beside the read locks of callers that may not write in the keyspace.
//!
//! A *turn* lasts while any such lock is held in the group. The lifetime of each lock counts from the start of the
//! turn, so overlapping locks cannot extend it beyond 30 s. After a turn, the primary grants none for the same time.
//!
//! A transaction whose locks end too early is older in its next attempt. Its locks then have a longer lifetime.

use fulcrum_types::{Mono, TransactionId};
use std::collections::BTreeSet;
use std::time::Duration;

/// The turns of a primary's limited read locks.
#[derive(Default)]
pub(super) struct LockTurns {
    /// The locks of the current turn. Empty between two turns.
    holders: BTreeSet<TransactionId>,
    /// Start of the current turn.
    began: Mono,
    /// Earliest start of the next turn.
    pause_until: Mono,
}

impl LockTurns {
    /// Whether locks with this lifetime may begin now.
    pub(super) fn admits(&self, now: Mono, lifetime: Duration) -> bool {
        if self.holders.is_empty() { now >= self.pause_until } else { now < self.began + lifetime }
    }

    /// Counts new locks, and returns when they expire. They expire at once if the turn has ended since their admission.
    pub(super) fn grant(&mut self, now: Mono, id: TransactionId, lifetime: Duration) -> Mono {
        if !self.admits(now, lifetime) {
            return now;
        }

        if self.holders.is_empty() {
            self.began = now;
        }
        self.holders.insert(id);
        self.began + lifetime
    }

    /// Ends the turn if the locks `id` were its last ones. Ignores all other transactions.
    pub(super) fn release(&mut self, now: Mono, id: TransactionId) {
        if self.holders.remove(&id) && self.holders.is_empty() {
            self.pause_until = now + now.since(self.began);
        }
    }
}

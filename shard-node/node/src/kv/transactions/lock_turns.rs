//! Leaves at least half of the time to writers, beside the *limited* locks of callers that may not write here.
//!
//! Such a caller can claim any age, so these rules measure only time. The time in which limited locks block writers is
//! a *debt*, which shrinks at the same rate while they do not. The primary grants none while the debt is too high.
//!
//! - **Read locks** count as long as they are held. A *turn* lasts while the group has any. The lifetime of each lock
//!   counts from the start of the turn, so overlapping locks cannot extend it beyond 30 s. A transaction whose locks
//!   end too early is older in its next attempt. Its locks then have a longer lifetime.
//! - **The shared locks of commits** count only while a writer waits for them. Commits have a debt of their own, so
//!   that a long turn does not stop the commits of other readers afterwards. During a turn, all commits are admitted.

use crate::timers::{ABORT_DEBT_MAX, COMMIT_DEBT_MAX, DEBT_ALLOWED, DEBT_MAX};
use fulcrum_types::{Mono, TransactionId};
use std::collections::BTreeSet;
use std::time::Duration;

/// The time in which writers were blocked, less the time in which they were not.
#[derive(Default)]
struct Debt {
    /// The debt at the time `since`.
    amount: Duration,
    since: Mono,
    grows: bool,
}

impl Debt {
    fn at(&self, now: Mono) -> Duration {
        let passed = now.since(self.since);
        if self.grows { self.amount + passed } else { self.amount.saturating_sub(passed) }
    }

    /// Sets the direction from `now` on, and keeps the amount within the limits.
    fn update(&mut self, now: Mono, grows: bool, min: Duration, max: Duration) {
        *self = Self { amount: self.at(now).clamp(min, max), since: now, grows };
    }
}

/// The turns of a primary's limited locks.
#[derive(Default)]
pub(super) struct LockTurns {
    /// The read locks of the current turn. Empty between two turns.
    holders: BTreeSet<TransactionId>,
    /// Start of the current turn.
    began: Mono,
    /// Whether a writer waits for a limited commit.
    has_blocked_writer: bool,
    /// The limited commit that has last blocked or aborted a writer.
    last_blocker: TransactionId,
    debt: Debt,
    /// The part of `debt` that commits have caused between the turns.
    commit_debt: Debt,
}

impl LockTurns {
    /// Whether read locks with this lifetime may begin now.
    pub(super) fn admits(&self, now: Mono, lifetime: Duration) -> bool {
        if self.holders.is_empty() { self.debt.at(now) <= DEBT_ALLOWED } else { now < self.began + lifetime }
    }

    /// Returns the transaction because of which a limited commit must give way now, if any. The commit must not wait
    /// instead, because it can hold locks in other groups.
    pub(super) fn commit_gives_way_to(&self, now: Mono) -> Option<TransactionId> {
        let is_admitted = !self.holders.is_empty() || self.commit_debt.at(now) <= DEBT_ALLOWED;
        if is_admitted { None } else { Some(self.last_blocker) }
    }

    /// Counts new read locks, and returns when they expire. They expire at once if the turn has ended since their
    /// admission.
    pub(super) fn grant(&mut self, now: Mono, id: TransactionId, lifetime: Duration) -> Mono {
        if !self.admits(now, lifetime) {
            return now;
        }

        if self.holders.is_empty() {
            self.began = now;
        }
        self.holders.insert(id);
        self.update_debts(now, Duration::ZERO);
        self.began + lifetime
    }

    /// Ends the turn if the read locks `id` were its last ones. Ignores all other transactions.
    pub(super) fn release(&mut self, now: Mono, id: TransactionId) {
        if self.holders.remove(&id) {
            self.update_debts(now, Duration::ZERO);
        }
    }

    /// Records the limited commit for which a writer waits at present, if any.
    pub(super) fn set_blocker(&mut self, now: Mono, blocker: Option<TransactionId>) {
        self.last_blocker = blocker.unwrap_or(self.last_blocker);
        if self.has_blocked_writer != blocker.is_some() {
            self.has_blocked_writer = blocker.is_some();
            self.update_debts(now, Duration::ZERO);
        }
    }

    /// Records that a limited commit has aborted a writer of this age. Such a writer never waits, so it counts as
    /// blocked since its first attempt.
    pub(super) fn count_abort(&mut self, now: Mono, blocker: TransactionId, writer_age: Duration) {
        self.last_blocker = blocker;
        self.update_debts(now, writer_age.min(ABORT_DEBT_MAX));
    }

    /// Lets the debts follow the present state, and raises them to `min`.
    fn update_debts(&mut self, now: Mono, min: Duration) {
        let is_turn = !self.holders.is_empty();
        self.debt.update(now, is_turn || self.has_blocked_writer, min, DEBT_MAX);
        self.commit_debt.update(now, !is_turn && self.has_blocked_writer, min, COMMIT_DEBT_MAX);
    }
}

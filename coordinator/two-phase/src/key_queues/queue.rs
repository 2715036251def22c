//! The queue of one contended key.
//!
//! A reservation is **unused** if its transaction sends no write of the key in time. The transaction may only read the
//! key, be slow, or commit at another coordinator. Unused reservations delay other reads for no gain, so they add to a
//! debt, which shrinks with time. A queue with too much debt is **suspended**, and blocks no read.

use super::Ticket;
use fulcrum_types::{Mono, Priority};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a key stays contended after the last conflict, or after the last write under a reservation.
const CONTENDED_FOR: Duration = Duration::from_secs(1);
/// Ratio of the debt of an unused reservation to its duration. They block a key for at most a tenth of the time.
const DEBT_FACTOR: u32 = 10;
/// A larger debt suspends the queue.
const DEBT_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// The transactions that have reserved the key. Only a read that must not wait adds a second one.
    pub(super) holders: BTreeSet<Priority>,
    pub(super) waiting: BTreeSet<Ticket>,
    contended_until: Mono,
    in_debt_until: Mono,
    /// Until when the key is reserved only in this coordinator.
    pub(super) local_until: Mono,
}

impl Queue {
    pub(super) fn is_contended(&self, now: Mono) -> bool {
        now < self.contended_until
    }

    pub(super) fn is_suspended(&self, now: Mono) -> bool {
        self.in_debt_until.since(now) > DEBT_MAX
    }

    pub(super) fn is_needed(&self, now: Mono) -> bool {
        self.is_contended(now) || now < self.in_debt_until || !self.holders.is_empty() || !self.waiting.is_empty()
    }

    /// Whether the key is reserved, but not for this transaction.
    pub(super) fn blocks(&self, priority: Priority) -> bool {
        !self.holders.is_empty() && !self.holders.contains(&priority)
    }

    pub(super) fn note_contention(&mut self, now: Mono) {
        self.contended_until = now + CONTENDED_FOR;
    }

    /// Adds the debt of an unused reservation that began at `since`.
    pub(super) fn note_unused(&mut self, now: Mono, since: Mono) {
        // Shared reservations and a pause of the process must not suspend the queue for minutes.
        if !self.is_suspended(now) {
            let duration = now.since(since).min(super::RESERVATION_MAX);
            self.in_debt_until = self.in_debt_until.max(now) + duration * DEBT_FACTOR;
        }
    }
}

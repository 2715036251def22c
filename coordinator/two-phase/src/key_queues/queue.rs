//! The queue of one busy key.
//!
//! A reservation is **unused** if its transaction sends no write of the key in time. The transaction may only read the
//! key, be slow, or commit at another coordinator. Unused reservations delay other reads for no gain, so they add to a
//! debt, which shrinks with time. A queue with too much debt is **suspended**, and blocks no read.

use super::Ticket;
use crate::contract::RequestId;
use fulcrum_types::{Mono, Priority};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a key stays contended after the last conflict, or after the last write under a reservation. A key for
/// which commits have competed must rest as long.
const CONTENDED_FOR: Duration = Duration::from_secs(1);
/// Ratio of the debt of an unused reservation to its duration. They block a key for at most a tenth of the time.
const DEBT_FACTOR: u32 = 10;
/// A larger debt suspends the queue.
const DEBT_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// Whether the key is contended, or still has reservations, waiting reads or a debt.
    pub(super) orders_reads: bool,
    /// The transactions that have reserved the key. Only a read that must not wait adds a second one.
    pub(super) holders: BTreeSet<Priority>,
    pub(super) waiting: BTreeSet<Ticket>,
    contended_until: Mono,
    in_debt_until: Mono,
    /// Until when the key is reserved only in this coordinator.
    pub(super) local_until: Mono,
    /// The commits that increment the key, in the order of their arrival, each with whether it locks the key.
    pub(super) increments: Vec<(RequestId, bool)>,
    /// Until when a commit that writes the key in its home group competes with an earlier one.
    written_until: Mono,
    has_competition: bool,
}

impl Queue {
    pub(super) fn is_contended(&self, now: Mono) -> bool {
        now < self.contended_until
    }

    pub(super) fn is_suspended(&self, now: Mono) -> bool {
        self.in_debt_until.since(now) > DEBT_MAX
    }

    /// Forgets what has ended, and returns whether the key is still busy.
    pub(super) fn sweep(&mut self, now: Mono) -> bool {
        let has_reads = !self.holders.is_empty() || !self.waiting.is_empty();
        self.orders_reads = has_reads || self.is_contended(now) || now < self.in_debt_until;
        if !self.orders_reads {
            self.local_until = Mono::default();
        }
        self.orders_reads || !self.increments.is_empty() || now < self.written_until
    }

    /// Returns the increments that have their turn: the first one, or all leading ones that take no lock.
    pub(super) fn running_increments(&self) -> &[(RequestId, bool)] {
        let first_lock = self.increments.iter().position(|(_, locks)| *locks);
        &self.increments[..first_lock.map_or(self.increments.len(), |index| index.max(1))]
    }

    /// Records that a commit writes the key in its home group. Returns whether it competes with another commit.
    pub(super) fn begin_home_write(&mut self, now: Mono) -> bool {
        self.has_competition = now < self.written_until;
        self.written_until = now + CONTENDED_FOR;
        self.has_competition
    }

    pub(super) fn end_home_write(&mut self, now: Mono, has_lost_conflict: bool) {
        self.has_competition |= has_lost_conflict;
        self.written_until = if self.has_competition { now + CONTENDED_FOR } else { Mono::default() };
    }

    /// Whether the key is reserved, but not for this transaction.
    pub(super) fn blocks(&self, priority: Priority) -> bool {
        !self.holders.is_empty() && !self.holders.contains(&priority)
    }

    pub(super) fn note_contention(&mut self, now: Mono) {
        self.orders_reads = true;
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

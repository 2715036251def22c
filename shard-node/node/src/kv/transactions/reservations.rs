//! Passes contended keys between coordinators, in the memory of the primary.
//!
//! Each coordinator orders its own transactions on a contended key, and sends a [`Reservation`] with the read of the
//! first one. That read waits here until the transaction of another coordinator has ended. The oldest goes first.
//!
//! A transaction that spans groups never waits for a younger one that still reads, but takes its keys. No cycle of
//! waits can thus form. Every commit is still validated, so a lost reservation costs only an attempt.

use crate::event::RequestId;
use fulcrum_types::{Mono, Priority, Reservation, TransactionId};
use std::collections::BTreeMap;

/// Maximum numbers of reserved keys and of waiting reads in a group. Further reads reserve nothing.
const KEYS_MAX: usize = 256;
const WAITING_MAX: usize = 64;

/// The start of an attempt in milliseconds, and its transaction. Older attempts are smaller.
type Age = (u64, Priority);

#[derive(Clone, Copy)]
struct Holder {
    coordinator: u64,
    age: Age,
    expires: Mono,
    /// The id of its commit, once that has arrived.
    commit: Option<TransactionId>,
}

struct Waiter<R> {
    read: R,
    reservation: Reservation,
    until: Mono,
}

/// The reserved keys of a group, and the reads `R` that wait for them.
pub(crate) struct Reservations<R> {
    holders: BTreeMap<u64, Holder>,
    waiting: BTreeMap<(Age, RequestId), Waiter<R>>,
}

impl<R> Reservations<R> {
    pub(super) fn new() -> Self {
        Self { holders: BTreeMap::new(), waiting: BTreeMap::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.holders.is_empty() && self.waiting.is_empty()
    }

    /// Returns the read if it may start now. Otherwise [`Self::take_ready`] returns it later.
    pub(super) fn admit(
        &mut self,
        now: Mono,
        id: RequestId,
        begun_at_ms: u64,
        reservation: Reservation,
        read: R,
    ) -> Option<R> {
        let age = (begun_at_ms, reservation.holder);

        // The coordinator has ended its previous transaction on these keys, even if no commit has arrived here.
        for key in &reservation.keys {
            if self
                .holders
                .get(key)
                .is_some_and(|holder| holder.coordinator == reservation.coordinator && holder.age != age)
            {
                self.holders.remove(key);
            }
        }

        if self.waiting.is_empty() && !self.is_blocked(age, &reservation) {
            self.grant(now, age, &reservation);
            return Some(read);
        }
        if self.waiting.len() >= WAITING_MAX {
            return Some(read);
        }
        self.waiting.insert((age, id), Waiter { read, until: now + reservation.wait, reservation });
        None
    }

    /// Ends the expired reservations, and returns the oldest read that has waited enough.
    pub(crate) fn take_ready(&mut self, now: Mono) -> Option<(RequestId, R)> {
        self.holders.retain(|_, holder| now < holder.expires);

        let mut waiting = self.waiting.iter();
        let (&(age, id), _) =
            waiting.find(|((age, _), waiter)| now >= waiter.until || !self.is_blocked(*age, &waiter.reservation))?;
        let waiter = self.waiting.remove(&(age, id))?;
        self.grant(now, age, &waiter.reservation);
        Some((id, waiter.read))
    }

    /// Keeps the keys of a transaction until its commit `id` [ends](Self::end_commit).
    pub(super) fn begin_commit(&mut self, now: Mono, transaction: Priority, id: TransactionId) {
        for holder in self.holders.values_mut().filter(|holder| holder.age.1 == transaction && holder.commit.is_none())
        {
            holder.commit = Some(id);
            holder.expires = now + Reservation::LIFETIME_MAX;
        }
    }

    /// Frees the keys of a commit whose outcome reads can see.
    pub(super) fn end_commit(&mut self, id: TransactionId) {
        if !self.holders.is_empty() {
            self.holders.retain(|_, holder| holder.commit != Some(id));
        }
    }

    /// Removes a waiting read without an answer.
    pub(crate) fn forget(&mut self, id: RequestId) {
        self.waiting.retain(|(_, waiting), _| *waiting != id);
    }

    /// Ends all reservations, and returns the reads that have waited.
    pub(crate) fn take_all(&mut self) -> Vec<RequestId> {
        std::mem::replace(self, Self::new()).waiting.into_keys().map(|(_, id)| id).collect()
    }

    fn is_blocked(&self, age: Age, reservation: &Reservation) -> bool {
        let holders = reservation.keys.iter().filter_map(|key| self.holders.get(key));
        let mut rivals =
            holders.filter(|holder| holder.coordinator != reservation.coordinator && holder.age.1 != age.1);
        rivals.any(|rival| !reservation.spans_groups || rival.commit.is_some() || rival.age < age)
    }

    fn grant(&mut self, now: Mono, age: Age, reservation: &Reservation) {
        let expires = now + reservation.lifetime.min(Reservation::LIFETIME_MAX);
        let holder = Holder { coordinator: reservation.coordinator, age, expires, commit: None };
        if self.holders.len() + reservation.keys.len() <= KEYS_MAX {
            self.holders.extend(reservation.keys.iter().map(|key| (*key, holder)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn id(number: u64) -> TransactionId {
        TransactionId::new(number, 1, 1)
    }

    impl Reservations<()> {
        /// Whether the transaction with this number and start time may read the key at once.
        fn read(&mut self, number: u64, coordinator: u64, spans_groups: bool) -> bool {
            let [wait, lifetime] = [500, 100].map(Duration::from_millis);
            let reservation =
                Reservation { coordinator, holder: Priority(id(number)), keys: vec![7], spans_groups, wait, lifetime };
            self.admit(Mono(0), RequestId(number), number, reservation, ()).is_some()
        }

        fn ready_at(&mut self, ms: u64) -> Option<u64> {
            self.take_ready(Mono(ms * 1_000_000)).map(|(id, ())| id.0)
        }
    }

    #[test]
    fn the_oldest_read_follows_a_commit_an_expiry_or_the_next_read_of_the_same_coordinator() {
        let mut group = Reservations::new();
        assert!(group.read(5, 1, false) && !group.read(3, 3, false) && !group.read(2, 2, false));
        group.begin_commit(Mono(0), Priority(id(5)), id(5));
        assert_eq!(group.ready_at(200), None);
        group.end_commit(id(5));
        assert_eq!([200, 299].map(|ms| group.ready_at(ms)), [Some(2), None]);

        assert!(!group.read(6, 2, false));
        assert_eq!([299, 398, 399, 499].map(|ms| group.ready_at(ms)), [Some(3), None, Some(6), None]);
        assert!(group.is_empty());
    }

    #[test]
    fn a_read_of_several_groups_waits_only_for_an_older_or_a_committing_holder_and_not_for_long() {
        let mut group = Reservations::new();
        assert!(group.read(3, 3, true) && group.read(2, 2, true) && !group.read(4, 4, true));
        group.forget(RequestId(4));
        group.begin_commit(Mono(0), Priority(id(2)), id(2));
        assert!(!group.read(1, 1, true));
        assert_eq!([499, 500, 500].map(|ms| group.ready_at(ms)), [None, Some(1), None]);
    }
}

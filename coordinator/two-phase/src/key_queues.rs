//! Lets the transactions of one coordinator take turns on busy keys, so that they do not abort each other.
//!
//! Each busy key has one [`Queue`]. A request enters the queues of its keys under a [`Ticket`], and waits until it is
//! admitted. This file queues the reads, and [`commits`] the commits. No outcome depends on the queues: the groups
//! still lock and validate, so a request may stop waiting at any time.
//!
//! A key becomes **contended** when a commit that has read and written it loses a conflict. A read then **reserves**
//! the key for its transaction until the commit ends, and the reads of other transactions wait. A read reserves all its
//! contended keys at once, and the oldest transaction goes first. A range counts as a [`key`] too.
//!
//! A read does not tell whether a write will follow. Only clients that have lately updated a contended key therefore
//! wait and reserve.
//!
//! The read takes its reservations to the primaries, where it waits for the transactions of other coordinators.
//!
//! A client need not commit, so reservations expire. Their lifetime follows the client's recent transactions.

mod commits;
mod key;
mod queue;
#[cfg(test)]
mod tests;

pub use commits::QueuedCommit;
pub use key::HashedKey;

use crate::contract::{BrokenInvariant, PlannedRead, RequestId, ensure};
use fulcrum_types::{ClientId, GroupId, Mono, Priority, Reservation};
use queue::Queue;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Reservations expire when their transaction has had no request in flight for this time, plus twice its client's work.
const IDLE_MAX: Duration = Duration::from_millis(20);
/// Longest reservation. An unavailable group must not stop the transactions on keys of other groups.
const RESERVATION_MAX: Duration = Reservation::LIFETIME_MAX;
/// Longest wait of a read.
const WAIT_MAX: Duration = Duration::from_secs(4);
/// Longest wait of a read with ranges. A turn on a range takes two rounds of replication, and one on a key often one.
const RANGE_WAIT_MAX: Duration = Duration::from_secs(10);
/// Younger reads may take the free keys of a waiting read this often. A strict order would leave many keys idle.
const OVERTAKES_MAX: u32 = 4;
/// Maximum number of contended keys.
const CONTENDED_MAX: usize = 4_096;
/// A near group without commits is forgotten after this time, because it may have been removed.
const GROUP_KEPT_FOR: Duration = Duration::from_secs(3_600);
/// How long the reads of a client are queued after its last update of a contended key.
const WRITER_FOR: Duration = Duration::from_secs(10);
/// Maximum number of such clients.
const WRITERS_MAX: usize = 4_096;
/// How long keys are not reserved at their primaries after a transaction has reserved them in several reads.
const LOCAL_FOR: Duration = Duration::from_secs(10);
/// Maximum number of waiting reads. Further reads start without reservations.
const WAITING_MAX: usize = 1_024;
/// Maximum number of waiting reads of one transaction.
const WAITING_PER_TRANSACTION_MAX: usize = 16;
/// The search for a deadlock assumes one after this many steps.
const DEADLOCK_STEPS_MAX: usize = 64;

/// Names a read or a commit. Those of older transactions are smaller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    /// Identifies the transaction in all its attempts.
    pub priority: Priority,
    /// Unique among the requests of the coordinator.
    pub request: RequestId,
}

/// The queues of the busy keys. Each request that begins here must end with [`Self::end_request`].
#[derive(Debug, Default)]
pub struct KeyQueues {
    queues: BTreeMap<HashedKey, Queue>,
    /// The number of queues that order reads.
    contended: usize,
    writers: BTreeMap<ClientId, Writer>,
    contenders: BTreeMap<Priority, Contender>,
    waiting: BTreeMap<Ticket, WaitingRead>,
    commits: BTreeMap<RequestId, QueuedCommit>,
    admitted: Vec<RequestId>,
    /// Commits prefer `Parallel` where a round of replication takes at least this time, with the way to the primary.
    pub long_round: Duration,
    /// The near groups, each with the time of its last short round.
    near: BTreeMap<GroupId, Mono>,
}

/// A client that has lately tried to update a contended key. Its durations are maximums that decay.
#[derive(Clone, Copy, Debug, Default)]
struct Writer {
    updated: Mono,
    /// From the first response of a transaction to the start of its commit.
    work: Duration,
    /// From that response to the end of the commit.
    hold: Duration,
}

/// A transaction that has read a contended key, or waits for one.
#[derive(Debug, Default)]
struct Contender {
    /// Its keys, with the start of each reservation.
    reserved: BTreeMap<HashedKey, Mono>,
    in_flight: BTreeSet<RequestId>,
    first_response: Option<Mono>,
    last_response: Mono,
    commit_began: Mono,
    /// What its client's earlier transactions have needed.
    expected: Writer,
}

impl Contender {
    fn has_expired(&self, now: Mono) -> bool {
        let is_idle = self.in_flight.is_empty() && now.since(self.last_response) >= IDLE_MAX + 2 * self.expected.work;
        is_idle || self.reserved.values().any(|since| now.since(*since) >= RESERVATION_MAX)
    }

    /// The first read may wait at its primaries, which must not shorten its reservations.
    fn restart_reservations(&mut self, at: Mono) {
        if self.first_response.is_none() {
            self.reserved.values_mut().for_each(|since| *since = at);
        }
    }

    /// The record stays after its reservations expire, so that a late commit shows how long its client works.
    fn is_needed(&self, now: Mono) -> bool {
        !self.reserved.is_empty() || !self.in_flight.is_empty() || now.since(self.last_response) < RESERVATION_MAX
    }
}

#[derive(Debug)]
struct WaitingRead {
    keys: BTreeSet<HashedKey>,
    overtakes: u32,
}

/// Whether a read waits only for the one primary that has all its reserved keys. The reads behind it need that group
/// too, so its reservations need not expire meanwhile. A read with ranges asks its other groups after its turn begins.
fn waits_for_one_group(parts: &[PlannedRead]) -> bool {
    let has_ranges = parts.iter().any(|part| !part.ranges.is_empty());
    let mut reservations = parts.iter().filter_map(|part| part.reservation.as_ref());
    (has_ranges || parts.len() == 1) && reservations.any(|reservation| !reservation.spans_groups)
}

impl KeyQueues {
    /// Returns how long a read may wait before its caller must call [`Self::stop_waiting`].
    #[must_use]
    pub fn wait_limit(time_left: Duration) -> Duration {
        WAIT_MAX.min(time_left / 2)
    }

    /// Like [`Self::wait_limit`], for a read with ranges.
    #[must_use]
    pub fn range_wait_limit(time_left: Duration) -> Duration {
        RANGE_WAIT_MAX.min(time_left * 4 / 5)
    }

    /// Begins a read, and returns whether it may start now. Otherwise [`Self::take_admitted`] names it later.
    ///
    /// A further read that `takes_locks` shares the reservations at once, because their holders may be waiting for the
    /// locks of its transaction. The first one waits, or each lock would abort a holder, which would then lock too.
    pub fn begin_read(&mut self, now: Mono, ticket: Ticket, keys: &[HashedKey], takes_locks: bool) -> bool {
        let keys: BTreeSet<_> = keys.iter().copied().filter(|key| self.is_contended(now, *key)).collect();
        let writer = self.writers.get(&ticket.priority.0.client);
        let Some(&expected) = writer.filter(|_| !keys.is_empty() && self.has_room_for(ticket.priority)) else {
            self.begin_request(ticket);
            return true;
        };

        let contender = self.contenders.entry(ticket.priority).or_default();
        contender.in_flight.insert(ticket.request);
        contender.expected = expected;
        self.keep_sequence_local(now, ticket.priority, &keys);
        let has_locks = takes_locks && self.has_reservations(ticket.priority);
        if has_locks || !self.is_blocked(now, ticket, &keys) || self.would_deadlock(ticket.priority, &keys) {
            self.reserve(now, ticket, &keys);
            self.admit_reads_of(now, ticket.priority);
            return true;
        }

        for key in &keys {
            self.queue_mut(*key).waiting.insert(ticket);
        }
        self.waiting.insert(ticket, WaitingRead { keys, overtakes: 0 });
        false
    }

    /// Adds the reservations of a read that may start to its parts. It may `wait` this long at the primaries.
    pub fn add_reservations(
        &mut self,
        now: Mono,
        coordinator: u64,
        holder: Priority,
        wait: Duration,
        parts: &mut [PlannedRead],
    ) {
        self.keep_at_primaries(now, parts);
        let Some(contender) = self.contenders.get(&holder) else { return };
        let is_reserved = |key: &HashedKey| contender.reserved.contains_key(key) && now >= self.queues[key].local_until;
        let lifetime = IDLE_MAX + 2 * contender.expected.hold;
        let reserved = Vec::from_iter(HashedKey::with_groups(parts).filter(|(_, key)| is_reserved(key)));
        for part in &mut *parts {
            let here = reserved.iter().filter(|(group, _)| *group == part.participant);
            let keys: BTreeSet<_> = here.map(|(_, key)| key.hash()).collect();
            if !keys.is_empty() {
                let spans_groups = keys.len() < contender.reserved.len();
                let keys = Vec::from_iter(keys);
                part.reservation =
                    Some(Box::new(Reservation { coordinator, holder, keys, spans_groups, wait, lifetime }));
            }
        }
        if waits_for_one_group(parts) {
            self.contenders.entry(holder).and_modify(|contender| contender.restart_reservations(now + wait));
        }
    }

    /// Forbids the local reads of parts with a contended key, which a backup would mostly find dirty.
    pub fn keep_at_primaries(&self, now: Mono, parts: &mut [PlannedRead]) {
        for part in parts.iter_mut().filter(|part| part.may_be_local && self.contended > 0) {
            part.may_be_local =
                !part.keys.iter().any(|key| self.is_contended(now, HashedKey::new(part.participant, key)));
        }
    }

    /// Begins a request that reserves nothing. Its transaction is not idle until it ends.
    fn begin_request(&mut self, ticket: Ticket) {
        if let Some(contender) = self.contenders.get_mut(&ticket.priority) {
            contender.in_flight.insert(ticket.request);
        }
    }

    /// Removes a request from the queues in which it still waits. A read gets no reservations.
    pub fn stop_waiting(&mut self, now: Mono, ticket: Ticket) {
        self.leave_awaited_counter(ticket.request);
        let keys = self.dequeue(ticket);
        self.admit_reads_on(now, keys);
    }

    /// Records that a transaction has tried to update a contended key, and how long it took. A new client begins with
    /// the `estimate`.
    fn note_writer(&mut self, now: Mono, priority: Priority, estimate: Writer) {
        if self.writers.len() >= WRITERS_MAX && !self.writers.contains_key(&priority.0.client) {
            return;
        }
        let writer = self.writers.entry(priority.0.client).or_insert(estimate);
        writer.updated = now;
        if let Some(&Contender { first_response: Some(read_at), commit_began, .. }) = self.contenders.get(&priority) {
            writer.work = commit_began.since(read_at).max(writer.work * 7 / 8);
            writer.hold = now.since(read_at).max(writer.hold * 7 / 8);
        }
    }

    /// Ends a request that was answered or cancelled.
    pub fn end_request(&mut self, now: Mono, ticket: Ticket) {
        self.stop_waiting(now, ticket);
        self.remove_commit(ticket.request);
        if let Some(contender) = self.contenders.get_mut(&ticket.priority) {
            contender.in_flight.remove(&ticket.request);
            contender.restart_reservations(now);
            contender.first_response.get_or_insert(now);
            contender.last_response = now;
        }
    }

    /// Ends the expired reservations, and forgets the keys that are no longer busy.
    pub fn tick(&mut self, now: Mono) {
        let expired = self.contenders.iter().filter(|(_, contender)| contender.has_expired(now));
        let expired: Vec<_> = expired.map(|(priority, _)| *priority).collect();
        for priority in expired {
            self.release(now, priority, &[]);
        }

        self.contenders.retain(|_, contender| contender.is_needed(now));
        self.queues.retain(|_, queue| queue.sweep(now));
        self.contended = self.queues.values().filter(|queue| queue.orders_reads).count();
        self.near.retain(|_, short_at| now.since(*short_at) <= GROUP_KEPT_FOR);
        self.writers.retain(|_, writer| now.since(writer.updated) < WRITER_FOR);
    }

    /// Returns the requests that have waited and may start now. Call it after each other method.
    pub fn take_admitted(&mut self) -> Vec<RequestId> {
        std::mem::take(&mut self.admitted)
    }

    /// Checks that no wake-up was lost, and that each reservation can expire.
    ///
    /// # Errors
    /// The description of the broken invariant.
    pub fn check_invariants(&self, now: Mono) -> Result<(), BrokenInvariant> {
        for (ticket, read) in &self.waiting {
            ensure!(self.is_blocked(now, *ticket, &read.keys), "{ticket:?} waits for free keys");
        }
        for (key, queue) in &self.queues {
            let is_known = |holder| self.contenders.get(holder).is_some_and(|known| known.reserved.contains_key(key));
            ensure!(queue.holders.iter().all(is_known), "{key:?} is reserved for a transaction that has ended");
        }
        Ok(())
    }

    fn is_contended(&self, now: Mono, key: HashedKey) -> bool {
        self.queues.get(&key).is_some_and(|queue| queue.is_contended(now))
    }

    fn orders_reads(&self, key: HashedKey) -> bool {
        self.queues.get(&key).is_some_and(|queue| queue.orders_reads)
    }

    fn queue_mut(&mut self, key: HashedKey) -> &mut Queue {
        self.queues.get_mut(&key).expect("a queue outlives its holders and waiting requests")
    }

    fn waiting_reads_of(&self, priority: Priority) -> impl Iterator<Item = (&Ticket, &WaitingRead)> {
        let ticket = |request| Ticket { priority, request: RequestId(request) };
        self.waiting.range(ticket(0)..=ticket(u64::MAX))
    }

    fn has_room_for(&self, priority: Priority) -> bool {
        self.waiting.len() < WAITING_MAX && self.waiting_reads_of(priority).count() < WAITING_PER_TRANSACTION_MAX
    }

    fn has_reservations(&self, priority: Priority) -> bool {
        self.contenders.get(&priority).is_some_and(|contender| !contender.reserved.is_empty())
    }

    /// A transaction with several reads can hold one key at a primary while it waits here for another. Neither place
    /// could find a cycle of such waits, so these keys are reserved only here.
    fn keep_sequence_local(&mut self, now: Mono, priority: Priority, wanted: &BTreeSet<HashedKey>) {
        let waited_for = self.waiting_reads_of(priority).flat_map(|(_, read)| &read.keys);
        let earlier: BTreeSet<_> = self.contenders[&priority].reserved.keys().chain(waited_for).copied().collect();
        if earlier.is_empty() || wanted.is_subset(&earlier) {
            return;
        }
        for key in earlier.union(wanted) {
            self.queue_mut(*key).local_until = now + LOCAL_FOR;
        }
    }

    /// Whether a read must wait for a reservation, or for an older read that was overtaken too often.
    fn is_blocked(&self, now: Mono, ticket: Ticket, keys: &BTreeSet<HashedKey>) -> bool {
        let queues = || keys.iter().map(|key| &self.queues[key]).filter(|queue| !queue.is_suspended(now));
        if queues().any(|queue| queue.blocks(ticket.priority)) {
            return true;
        }

        // An older read may be waiting for the reservations of this transaction.
        if self.has_reservations(ticket.priority) {
            return false;
        }
        let mut older = queues().flat_map(|queue| queue.waiting.range(..ticket));
        older.any(|older| self.waiting[older].overtakes >= OVERTAKES_MAX)
    }

    /// Whether a holder of these keys waits for the transaction `priority`, directly or through others.
    fn would_deadlock(&self, priority: Priority, keys: &BTreeSet<HashedKey>) -> bool {
        if !self.has_reservations(priority) {
            return false;
        }

        let mut reads = vec![(priority, keys)];
        let mut steps = 0;
        while let Some((reader, keys)) = reads.pop() {
            let blocking = keys.iter().map(|key| &self.queues[key]).filter(|queue| queue.blocks(reader));
            for &holder in blocking.flat_map(|queue| &queue.holders) {
                steps += 1;
                if holder == priority || steps > DEADLOCK_STEPS_MAX {
                    return true;
                }
                reads.extend(self.waiting_reads_of(holder).map(|(_, read)| (holder, &read.keys)));
            }
        }
        false
    }

    fn reserve(&mut self, now: Mono, ticket: Ticket, keys: &BTreeSet<HashedKey>) {
        for key in keys {
            let queue = self.queue_mut(*key);
            if queue.is_suspended(now) || !queue.holders.insert(ticket.priority) {
                continue;
            }

            self.contenders.entry(ticket.priority).or_default().reserved.insert(*key, now);
            for older in self.queues[key].waiting.range(..ticket) {
                self.waiting.entry(*older).and_modify(|read| read.overtakes += 1);
            }
        }
    }

    /// Ends the reservations of a transaction. `written` is sorted.
    fn release(&mut self, now: Mono, priority: Priority, written: &[HashedKey]) {
        let Some(contender) = self.contenders.get_mut(&priority) else { return };
        let reserved = std::mem::take(&mut contender.reserved);
        for (&key, &since) in &reserved {
            let queue = self.queue_mut(key);
            queue.holders.remove(&priority);
            if written.binary_search(&key).is_ok() {
                // Even with an empty queue, the reads of other coordinators can be waiting.
                queue.note_contention(now);
            } else {
                queue.note_unused(now, since);
            }
        }
        self.admit_reads_on(now, reserved.into_keys());
    }

    /// Removes a read from its queues, and returns the keys for which it waited.
    fn dequeue(&mut self, ticket: Ticket) -> BTreeSet<HashedKey> {
        let keys = self.waiting.remove(&ticket).map(|read| read.keys).unwrap_or_default();
        for key in &keys {
            self.queue_mut(*key).waiting.remove(&ticket);
        }
        keys
    }

    /// Admits the reads in the queues of these keys that are no longer blocked, oldest first.
    fn admit_reads_on(&mut self, now: Mono, keys: impl IntoIterator<Item = HashedKey>) {
        let tickets: BTreeSet<_> = keys.into_iter().flat_map(|key| &self.queues[&key].waiting).copied().collect();
        for ticket in tickets {
            if self.waiting.get(&ticket).is_some_and(|read| !self.is_blocked(now, ticket, &read.keys)) {
                self.admit(now, ticket);
                self.admit_reads_of(now, ticket.priority);
            }
        }
    }

    /// Checks the other reads of a transaction with new reservations. These can unblock them, or close a cycle.
    fn admit_reads_of(&mut self, now: Mono, priority: Priority) {
        loop {
            let ready = self.waiting_reads_of(priority).find(|(ticket, read)| {
                !self.is_blocked(now, **ticket, &read.keys) || self.would_deadlock(priority, &read.keys)
            });
            let Some((&ticket, _)) = ready else { return };
            self.admit(now, ticket);
        }
    }

    fn admit(&mut self, now: Mono, ticket: Ticket) {
        let keys = self.dequeue(ticket);
        self.reserve(now, ticket, &keys);
        self.admitted.push(ticket.request);
    }
}

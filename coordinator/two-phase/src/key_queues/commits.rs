//! The commits in flight in the queues of their keys.
//!
//! **Counters.** A commit waits for the earlier commits that increment the same counter. It enters their queues in one
//! global order, before it takes any lock, so these waits form no cycle. The next commit starts after the decision. Its
//! prepare thus follows the resolve into the log, and can share its fsync.
//!
//! **Schedules.** `Parallel` saves a round of replication. It costs a log entry, and the home group locks its keys. A
//! commit therefore keeps `HomeLast` if rounds are short, if it is a retry, or if it competes for a key in that group.

#[cfg(test)]
mod tests;

use super::key::KEYS_MAX;
use super::{CONTENDED_MAX, HashedKey, KeyQueues, RESERVATION_MAX, Ticket, Writer};
use crate::contract::{Plan, Reply, RequestId, Schedule, Shape};
use fulcrum_types::{AbortCause, Direction, GroupId, Mono, RequestError};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A group counts as near until its rounds have been long for this time.
const NEAR_FOR: Duration = Duration::from_secs(1);
/// Maximum number of queues besides the contended ones. Commits on further keys keep `HomeLast`.
const WRITTEN_MAX: usize = 65_536;

/// A commit, as the queues know it.
#[derive(Debug, Default)]
pub struct QueuedCommit {
    /// The written keys, sorted, and the first of them that the transaction has also read. Both include the ranges
    /// that it has read and writes into.
    written: Vec<HashedKey>,
    updated: Vec<HashedKey>,
    /// The counters whose queues it has yet to enter, each with whether it will lock the counter.
    counters: BTreeMap<HashedKey, bool>,
    awaited: Option<HashedKey>,
    held: Vec<HashedKey>,
    /// For an attempt that writes into its ranges, the time from its begin to its commit.
    age: Option<Duration>,
    /// When it arrived, or got a schedule.
    began: Mono,
    /// The groups and keys that have selected its schedule.
    groups: Vec<GroupId>,
    home_keys: Vec<HashedKey>,
}

impl QueuedCommit {
    /// Hashes the keys of a plan. `now_ms` is the groups' time.
    #[must_use]
    pub fn of(plan: &Plan, now_ms: u64) -> Self {
        // Only a commit that spans groups holds locks between its log entries. One with read locks must not queue
        // behind commits that wait for them.
        let may_wait = plan.shape() == Shape::Spanning && !plan.may_hold_read_locks();
        let mut commit = Self::default();
        let mut read = Vec::new();
        let mut ranges = BTreeSet::new();
        for planned in &plan.parts {
            read.extend(planned.part.reads.iter().map(|read| HashedKey::new(planned.participant, &read.key)));
            for check in &planned.part.ranges {
                // A check does not tell the direction of its scan.
                if planned.part.writes.iter().any(|write| check.range.contains(&write.key)) {
                    let key = |direction| HashedKey::of_range(planned.participant, &check.range, direction);
                    ranges.extend([Direction::Forward, Direction::Reverse].map(key));
                }
            }
            // Appends do not compete for their prefix.
            for write in planned.part.writes.iter().filter(|write| !write.mutation.is_append()) {
                let key = HashedKey::new(planned.participant, &write.key);
                commit.written.push(key);
                if may_wait && write.mutation.is_increment() {
                    commit.counters.insert(key, planned.participant != plan.home);
                }
            }
        }
        if !ranges.is_empty() {
            commit.age = Some(Duration::from_millis(now_ms.saturating_sub(plan.id.begun_at_ms)).min(RESERVATION_MAX));
        }
        commit.written.extend(&ranges);
        commit.written.sort_unstable();
        let read = ranges.into_iter().chain(read);
        commit.updated = read.filter(|key| commit.written.binary_search(key).is_ok()).take(KEYS_MAX).collect();
        commit
    }
}

impl KeyQueues {
    /// Begins a commit, and returns whether it may start now. Otherwise [`Self::take_admitted`] names it later.
    pub fn begin_commit(&mut self, now: Mono, ticket: Ticket, commit: QueuedCommit) -> bool {
        self.contenders.entry(ticket.priority).and_modify(|contender| contender.commit_began = now);
        self.begin_request(ticket);
        self.commits.insert(ticket.request, QueuedCommit { began: now, ..commit });
        self.enter_counters(ticket.request)
    }

    /// Sets the schedule of a commit that may start, and [allows](Plan::allows_parallel) both. No group is near at first.
    pub fn schedule(&mut self, now: Mono, ticket: Ticket, plan: &mut Plan) {
        let Some(commit) = self.commits.get_mut(&ticket.request) else { return };
        commit.began = now;
        commit.groups = plan.parts.iter().map(|planned| planned.participant.group).collect();
        plan.schedule = Schedule::HomeLast;
        if commit.groups.iter().all(|group| self.near.contains_key(group)) {
            return;
        }

        let mut competes = plan.is_retry();
        let at_home = plan.parts.iter().filter(|planned| planned.participant == plan.home);
        for write in at_home.flat_map(|planned| &planned.part.writes).take(KEYS_MAX) {
            let key = HashedKey::new(plan.home, &write.key);
            let has_room = self.queues.len() < self.contended + WRITTEN_MAX || self.queues.contains_key(&key);
            competes |= !has_room || self.queues.entry(key).or_default().begin_home_write(now);
            commit.home_keys.push(key);
        }
        if !competes {
            plan.schedule = Schedule::Parallel;
        }
    }

    /// Passes the keys of a transaction to the next reads after its commit. A lost conflict makes keys contended.
    pub fn on_commit_result(&mut self, now: Mono, ticket: Ticket, result: &Result<Reply, RequestError>) {
        let Some(commit) = self.remove_commit(ticket.request) else { return };
        let has_lost = matches!(
            result,
            Err(RequestError::Aborted { cause: AbortCause::Conflict { .. } | AbortCause::ReadInvalidated { .. }, .. })
        );
        for key in commit.home_keys {
            self.queues.entry(key).and_modify(|queue| queue.end_home_write(now, has_lost));
        }
        for &key in &commit.updated {
            if has_lost && (self.contended < CONTENDED_MAX || self.orders_reads(key)) {
                self.contended += usize::from(!self.orders_reads(key));
                self.queues.entry(key).or_default().note_contention(now);
            }
        }
        if commit.updated.iter().any(|key| self.orders_reads(*key)) {
            // Without a first estimate, the first reservation of each worker of a queue would expire during its work.
            let estimate = commit.age.map(|work| Writer { updated: now, work, hold: work + now.since(commit.began) });
            self.note_writer(now, ticket.priority, estimate.unwrap_or_default());
        }
        self.release(now, ticket.priority, &commit.written);
        if !self.has_reservations(ticket.priority) {
            self.contenders.remove(&ticket.priority);
        }

        let Ok(Reply::Committed { rounds, .. }) = result else { return };
        for group in commit.groups {
            if now.since(commit.began) < self.long_round.saturating_mul(*rounds) {
                self.near.insert(group, now);
            } else if self.near.get(&group).is_some_and(|short_at| now.since(*short_at) > NEAR_FOR) {
                self.near.remove(&group);
            }
        }
    }

    /// Passes the counters of a commit that no longer waits to the next commits.
    pub(super) fn remove_commit(&mut self, request: RequestId) -> Option<QueuedCommit> {
        let commit = self.commits.remove(&request)?;
        commit.held.iter().for_each(|key| self.leave_counter(request, *key));
        Some(commit)
    }

    /// Ends the wait of a commit. It keeps the counters that it has.
    pub(super) fn leave_awaited_counter(&mut self, request: RequestId) {
        if let Some(key) = self.commits.get_mut(&request).and_then(|commit| commit.awaited.take()) {
            self.leave_counter(request, key);
        }
    }

    /// Enters the queues of a commit's next counters until it must wait. Returns whether it has them all.
    fn enter_counters(&mut self, request: RequestId) -> bool {
        let commit = self.commits.get_mut(&request).expect("a commit leaves its queues when it ends");
        commit.held.extend(commit.awaited.take());
        while let Some((key, locks)) = commit.counters.pop_first() {
            let queue = self.queues.entry(key).or_default();
            queue.increments.push((request, locks));
            if queue.running_increments().len() < queue.increments.len() {
                commit.awaited = Some(key);
                return false;
            }
            commit.held.push(key);
        }
        true
    }

    fn leave_counter(&mut self, request: RequestId, key: HashedKey) {
        let queue = self.queue_mut(key);
        let still_running = queue.running_increments().iter().filter(|(other, _)| *other != request).count();
        queue.increments.retain(|(other, _)| *other != request);
        let started = queue.running_increments()[still_running..].to_vec();
        for (next, _) in started {
            if self.enter_counters(next) {
                self.admitted.push(next);
            }
        }
    }
}

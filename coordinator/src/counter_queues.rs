//! Queues the commits of one coordinator that increment the same counter, so that they do not abort each other.
//!
//! A commit enters its queues in one global order, before it takes any lock. These waits therefore form no cycle. The
//! next commit starts after the decision, so its prepare follows the resolve into the log and can share its fsync.
//! The queues only avoid conflicts. The locks of the groups still decide, so a commit may stop waiting at any time.

use crate::timers::COUNTER_WAIT_MAX;
use fulcrum_two_phase::{Plan, Shape};
use fulcrum_types::Mutation;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Permits of a queue. A commit that will lock the counter needs all of them. A home group takes no locks, so an
/// increment there needs one.
const PERMITS: u32 = 1 << 20;

/// The queues of the counters in use, by the hash of keyspace and key.
#[derive(Default)]
pub(crate) struct CounterQueues(Mutex<BTreeMap<u64, Arc<Semaphore>>>);

/// The permits of one commit. Dropping them starts the next commits.
pub(crate) struct CounterPermits<'a> {
    queues: &'a CounterQueues,
    counters: Vec<u64>,
    permits: Vec<OwnedSemaphorePermit>,
}

impl CounterQueues {
    /// Waits for the earlier commits that increment a counter of `plan`, for at most half of the remaining time.
    pub(crate) async fn enter(&self, plan: &Plan, until: Instant) -> CounterPermits<'_> {
        let now = Instant::now();
        let until = now + COUNTER_WAIT_MAX.min(until.saturating_duration_since(now) / 2);

        let mut acquired = CounterPermits { queues: self, counters: Vec::new(), permits: Vec::new() };
        for (counter, permits) in needed_permits(plan) {
            acquired.counters.push(counter);
            let queue = self.0.lock().entry(counter).or_insert_with(|| Semaphore::new(PERMITS as usize).into()).clone();
            let Ok(Ok(permit)) = timeout_at(until, queue.acquire_many_owned(permits)).await else { break };
            acquired.permits.push(permit);
        }
        acquired
    }
}

/// Returns how many permits a commit needs of each queue, in the global order of the queues.
fn needed_permits(plan: &Plan) -> BTreeMap<u64, u32> {
    let mut needed = BTreeMap::new();
    let has_reads = plan.parts.iter().any(|planned| !planned.part.reads.is_empty() || !planned.part.ranges.is_empty());
    // A later attempt keeps the priority of the first, and may hold read locks. It must not queue behind commits that
    // wait for these locks.
    let may_hold_read_locks = has_reads && plan.priority.0 != plan.id;

    // Only a commit that spans groups holds locks between its log entries.
    if plan.shape() != Shape::Spanning || may_hold_read_locks {
        return needed;
    }

    for planned in &plan.parts {
        let permits = if planned.participant == plan.home { 1 } else { PERMITS };
        for write in planned.part.writes.iter().filter(|write| matches!(write.mutation, Mutation::Increment { .. })) {
            needed.insert(xxh3_64_with_seed(&write.key, planned.participant.keyspace.0), permits);
        }
    }
    needed
}

impl Drop for CounterPermits<'_> {
    fn drop(&mut self) {
        self.permits.clear();
        // Each waiting commit and each permit holds a reference to its queue.
        for counter in &self.counters {
            let mut queues = self.queues.0.lock();
            if queues.get(counter).is_some_and(|queue| Arc::strong_count(queue) == 1) {
                queues.remove(counter);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_two_phase::{PlannedPart, Schedule};
    use fulcrum_types::{Fingerprint, KeyWrite, Part, Participant, Priority, TransactionId};
    use futures::FutureExt;

    /// Increments one counter in each of two groups.
    fn transfer(home: u64, other: u64) -> Plan {
        let part = |group: u64| PlannedPart {
            participant: Participant::new(1, group),
            seen: None,
            part: Part { writes: vec![KeyWrite::new(group.to_string(), Mutation::increment(1))], ..Part::default() },
            is_limited: false,
            may_be_local: false,
        };
        Plan {
            id: TransactionId::default(),
            priority: Priority::default(),
            fingerprint: Fingerprint::default(),
            home: Participant::new(1, home),
            home_slot: None,
            parts: vec![part(home), part(other)],
            schedule: Schedule::HomeLast,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_commits_with_a_lock_conflict_wait_and_no_queue_remains() {
        let queues = CounterQueues::default();
        let began = Instant::now();
        let until = began + 10 * COUNTER_WAIT_MAX;
        let first = queues.enter(&transfer(1, 2), until).await;
        for (home, other, waits) in [(1, 3, false), (3, 4, false), (2, 1, true), (3, 2, true), (3, 1, true)] {
            assert_eq!(queues.enter(&transfer(home, other), until).now_or_never().is_none(), waits, "{home} {other}");
        }
        drop(queues.enter(&transfer(2, 1), until).await);
        assert_eq!(began.elapsed(), COUNTER_WAIT_MAX);
        drop(first);
        assert!(queues.0.lock().is_empty());
    }
}

//! Read locks, for a read or a transaction whose keys change faster than it can validate them.
//!
//! The locks only let the reader succeed. Its validation still proves its result, so a lock may be lost at any time.
//! Each group is the home of its own locks, and releases them by itself after 1 to 30 s.

use crate::lock_extent::LockExtent;
use crate::lock_rights::LIMITED_LOCKS_FROM;
use fulcrum_api::task;
use fulcrum_routing::{GroupCall, GroupClient};
use fulcrum_two_phase::PlannedRead;
use fulcrum_types::{Operation, Priority, RequestError, TransactionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};

/// Time limit for taking the locks, and for releasing them. Writers wait meanwhile for the locks that the read has.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Ratio of the time that a read has left to its longest wait for locks.
const DEADLINE_PER_LOCK_WAIT: u32 = 2;
/// Pause before the next request to a group that grants no locks at present.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The limited or the unlimited locks of one read, in all their groups. Dropping it releases them.
pub(crate) struct ReadLocks {
    groups: Arc<dyn GroupClient>,
    pub(crate) id: TransactionId,
    pub(crate) is_limited: bool,
    parts: Vec<PlannedRead>,
    /// One permit for each group. The calls that release the locks outlive the request, so they keep the permits.
    permits: Arc<OwnedSemaphorePermit>,
}

impl ReadLocks {
    /// Takes charge of the locks `id`, whether or not the groups have them yet. Returns `None` if `calls` has no room.
    /// The read then takes no locks, or leaves them to expire.
    pub(crate) fn admit(
        groups: Arc<dyn GroupClient>,
        calls: &Arc<Semaphore>,
        mut id: TransactionId,
        is_limited: bool,
        parts: Vec<PlannedRead>,
    ) -> Option<Self> {
        let count = u32::try_from(parts.len()).ok()?;
        let permits = Arc::new(calls.clone().try_acquire_many_owned(count).ok()?);
        if is_limited {
            id.sequence.0 |= LIMITED_LOCKS_FROM;
        }
        Some(Self { groups, id, is_limited, parts, permits })
    }

    /// Asks the groups for the locks. The read continues without the locks of a group that refuses or is too slow.
    pub(crate) async fn acquire(&self, priority: Priority, until: Instant) {
        let parts = &self.parts;
        let time_limit = CALL_TIMEOUT.min(until.saturating_duration_since(Instant::now()) / DEADLINE_PER_LOCK_WAIT);
        let until = Instant::now() + time_limit;

        // Wait for the turn of one group without any lock. Locks that are held during such a wait would lengthen the
        // turns of their groups, and these would then never have their pauses at the same time.
        if self.is_limited
            && let Some(first) = parts.iter().min_by_key(|part| part.participant)
        {
            let others = parts.iter().filter(|part| part.participant != first.participant);
            self.lock(priority, first, until).await;
            task::join_all(others.map(|part| self.lock(priority, part, until))).await;
            return;
        }
        task::join_all(parts.iter().map(|part| self.lock(priority, part, until))).await;
    }

    /// Asks one group. A failure is harmless, because a missing lock can only make the validation fail.
    async fn lock(&self, priority: Priority, read: &PlannedRead, until: Instant) {
        while Instant::now() < until {
            let time_left = until.saturating_duration_since(Instant::now());
            let operation = Operation::Transaction(read.lock(self.id, priority, self.is_limited));
            let answer = timeout_at(until, self.groups.ask(read.participant, operation, time_left)).await;
            if !matches!(answer, Ok(Err(RequestError::Overloaded))) {
                return;
            }
            sleep(RETRY_PAUSE.min(time_left)).await;
        }
    }

    /// Leaves the release to the client.
    pub(crate) fn leave_to_client(mut self) {
        self.parts.clear();
    }

    /// Releases the locks that a read has left to its client, whichever extent they have.
    pub(crate) fn release_for_client(mut self, has_ranges: bool) {
        self.release(&LockExtent::all_ids(self.id, has_ranges));
    }

    fn release(&mut self, ids: &[TransactionId]) {
        for PlannedRead { participant: to, .. } in self.parts.drain(..) {
            let operation = Operation::Transaction(PlannedRead::unlock(ids));
            let call = GroupCall { to, operation, deadline: CALL_TIMEOUT, trace: None };
            let permits = self.permits.clone();
            self.groups.clone().submit(call, Box::new(move |_| drop(permits)));
        }
    }
}

impl Drop for ReadLocks {
    fn drop(&mut self) {
        self.release(&[self.id]);
    }
}

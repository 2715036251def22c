//! Read locks, for a read or a transaction whose keys change faster than it can validate them.
//!
//! The locks only let the reader succeed. Its validation still proves its result, so a lock may be lost at any time.
//! Each group is the home of its own locks, and releases them by itself after 1 to 30 s.

use fulcrum_server::routing::{GroupCall, GroupClient};
use fulcrum_two_phase::PlannedRead;
use fulcrum_types::{Operation, Participant, Priority, TransactionId};
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

/// Time limit for taking the locks, and for releasing them. Writers wait meanwhile for the locks that the read has.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Ratio of the time that a read has left to its longest wait for locks.
pub(crate) const DEADLINE_PER_LOCK_WAIT: u32 = 2;

/// The locks of one read in all its groups. Dropping it releases them.
pub(crate) struct ReadLocks {
    groups: Arc<dyn GroupClient>,
    id: TransactionId,
    participants: Vec<Participant>,
    /// One permit for each group. The calls that release the locks outlive the request, so they keep the permits.
    permits: Arc<OwnedSemaphorePermit>,
}

impl ReadLocks {
    /// Takes charge of the locks `id`, whether or not the groups have them yet. Returns `None` if `calls` has no room.
    /// The read then takes no locks, or leaves them to expire.
    pub(crate) fn admit(
        groups: Arc<dyn GroupClient>,
        calls: &Arc<Semaphore>,
        id: TransactionId,
        parts: &[PlannedRead],
    ) -> Option<Self> {
        let count = u32::try_from(parts.len()).ok()?;
        let permits = Arc::new(calls.clone().try_acquire_many_owned(count).ok()?);
        Some(Self { groups, id, participants: parts.iter().map(|part| part.participant).collect(), permits })
    }

    /// Asks the groups for the locks. The read continues without the locks of a group that refuses or is too slow.
    pub(crate) async fn acquire(&self, priority: Priority, parts: &[PlannedRead], until: Instant) {
        let time_limit = CALL_TIMEOUT.min(until.saturating_duration_since(Instant::now()) / DEADLINE_PER_LOCK_WAIT);
        let _ = timeout(time_limit, join_all(parts.iter().map(|part| self.lock(priority, part, time_limit)))).await;
    }

    async fn lock(&self, priority: Priority, read: &PlannedRead, time_limit: Duration) {
        let operation = Operation::Transaction(read.lock(self.id, priority));
        // A missing lock can only make the validation fail.
        let _ = self.groups.ask(read.participant, operation, time_limit).await;
    }

    /// Leaves the release to the client.
    pub(crate) fn leave_to_client(mut self) {
        self.participants.clear();
    }
}

impl Drop for ReadLocks {
    fn drop(&mut self) {
        for to in self.participants.drain(..) {
            let operation = Operation::Transaction(PlannedRead::unlock(self.id));
            let call = GroupCall { to, operation, deadline: CALL_TIMEOUT, trace: None };
            let permits = self.permits.clone();
            self.groups.clone().submit(call, Box::new(move |_| drop(permits)));
        }
    }
}

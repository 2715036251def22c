//! Limits read locks in keyspaces that the caller may only read, so that it cannot block their writers indefinitely.
//!
//! The coordinator asks for *limited read locks* there. Each group grants those for at most half of the time, with any
//! number of callers and coordinators.

use crate::contents::split_read;
use crate::coordinator::Coordinator;
use fulcrum_cluster::limits::MAX_TRANSACTION_AGE;
use fulcrum_types::{
    Fingerprint, Locking, Priority, RequestError, TraceContext, TransactionId, TransactionRead, TransactionValues,
};
use tokio::time::Instant;

impl Coordinator {
    /// Executes a read that takes or releases locks.
    pub(crate) async fn read_with_rights(
        &self,
        read: TransactionRead,
        may_write: impl Fn(&str) -> bool,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<TransactionValues, RequestError> {
        let Some(read_only) = part_in(&read, |keyspace| !may_write(keyspace)) else {
            return self.read(read, until, trace).await;
        };

        // The limited locks come first, because they can wait for their turn.
        self.change_limited_locks(&read_only, until).await?;
        if let Some(writable) = part_in(&read, may_write) {
            self.read(writable, until, trace).await?;
        }

        if read.locking == Locking::Release {
            return Ok(TransactionValues::default());
        }
        self.read(TransactionRead { locking: Locking::None, ..read }, until, trace).await
    }

    /// Takes or releases limited locks, as `read` requests.
    async fn change_limited_locks(&self, read: &TransactionRead, until: Instant) -> Result<(), RequestError> {
        self.check_start_time(read.id)?;
        let map = self.map_for_session(&read.session, until).await?;
        let (parts, _) = split_read(&map, read)?;

        // Dropping the locks releases them.
        let Some(locks) = self.admit_locks(read.id, Fingerprint::LIMITED_READ_LOCKS, &parts) else { return Ok(()) };
        if read.locking == Locking::Acquire {
            locks.acquire(self.limited_priority(read), &parts, until).await;
            locks.leave_to_client();
        }
        Ok(())
    }

    /// Limits the age that the caller claims. A transaction on several groups can meet the locks in one group after
    /// the other, and breaks them once it is older.
    fn limited_priority(&self, read: &TransactionRead) -> Priority {
        let begun_at_ms = self.now_ms().saturating_sub(MAX_TRANSACTION_AGE.as_millis() as u64);
        let oldest = TransactionId { begun_at_ms, ..read.id };
        Priority(read.first_attempt.unwrap_or(read.id).max(oldest))
    }
}

/// Returns the part of a read in the selected keyspaces, or `None` if it is empty.
fn part_in(read: &TransactionRead, is_selected: impl Fn(&str) -> bool) -> Option<TransactionRead> {
    let mut part = TransactionRead { consistent: false, ..read.clone() };
    part.keys.retain(|key| is_selected(&key.keyspace));
    part.ranges.retain(|range| is_selected(&range.keyspace));
    (!part.keys.is_empty() || !part.ranges.is_empty()).then_some(part)
}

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
use std::time::Duration;
use tokio::time::Instant;

/// Longest lifetime of the locks of a caller that may write nowhere. Such a caller must not make writes fail, so this is
/// well below their default deadline.
const READER_LOCK_AGE: Duration = Duration::from_secs(2);

/// The sequence numbers from this one up name limited locks. A release aborts the id of its locks, so it must not be able
/// to name the transaction of another client.
pub(crate) const LIMITED_LOCKS_FROM: u64 = 1 << 63;

impl Coordinator {
    /// Executes a read that takes or releases locks. `is_writer` tells whether the caller may write in any keyspace.
    pub(crate) async fn read_with_rights(
        &self,
        read: TransactionRead,
        is_writer: bool,
        may_write: impl Fn(&str) -> bool,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<TransactionValues, RequestError> {
        let Some(read_only) = part_in(&read, |keyspace| !may_write(keyspace)) else {
            return self.read(read, until, trace).await;
        };

        // The limited locks come first, because they can wait for their turn.
        let age_max = if is_writer { MAX_TRANSACTION_AGE } else { READER_LOCK_AGE };
        self.change_limited_locks(&read_only, age_max, until).await?;
        if let Some(writable) = part_in(&read, may_write) {
            self.read(writable, until, trace).await?;
        }

        if read.locking == Locking::Release {
            return Ok(TransactionValues::default());
        }
        self.read(TransactionRead { locking: Locking::None, ..read }, until, trace).await
    }

    /// Takes or releases limited locks, as `read` requests.
    async fn change_limited_locks(
        &self,
        read: &TransactionRead,
        age_max: Duration,
        until: Instant,
    ) -> Result<(), RequestError> {
        self.check_start_time(read.id)?;
        let map = self.map_for_session(&read.session, until).await?;
        let (parts, _) = split_read(&map, read)?;

        // Dropping the locks releases them.
        let id = TransactionId::new(read.id.begun_at_ms, read.id.client, read.id.sequence.0 | LIMITED_LOCKS_FROM);
        let Some(locks) = self.admit_locks(id, Fingerprint::LIMITED_READ_LOCKS, &parts) else { return Ok(()) };
        if read.locking == Locking::Acquire {
            locks.acquire(self.limited_priority(read, age_max), &parts, until).await;
            locks.leave_to_client();
        }
        Ok(())
    }

    /// Limits the age that the caller claims, which is also the lifetime of the locks. A transaction on several groups
    /// can meet them in one group after the other, and breaks them once it is older.
    fn limited_priority(&self, read: &TransactionRead, age_max: Duration) -> Priority {
        let begun_at_ms = self.now_ms().max(read.id.begun_at_ms).saturating_sub(age_max.as_millis() as u64);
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

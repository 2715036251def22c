//! Limits read locks in keyspaces that the caller may only read, so that it cannot block their writers indefinitely.
//!
//! Such locks are short, and begin only at the start of each period of the replicated time. Writers thus keep half of
//! the time, with any number of callers and coordinators. A caller that may write nowhere keeps no locks, because a
//! snapshot serves all its transactions.
//!
//! | rights of the caller | read locks in the keyspace |
//! | --- | --- |
//! | may write in this keyspace | as requested |
//! | may write only in other keyspaces | short, and only granted in the first 0.5 s of every 3 s |
//! | may write nowhere | none |

use crate::coordinator::Coordinator;
use crate::read_locks::DEADLINE_PER_LOCK_WAIT;
use fulcrum_types::{Locking, RequestError, TraceContext, TransactionId, TransactionRead, TransactionValues};
use std::time::Duration;
use tokio::time::Instant;

/// Length of a period.
const PERIOD_MS: u64 = 3_000;
/// The first part of each period, in which the locks can begin.
const GRANTING_MS: u64 = 500;
/// Maximum age of the locks' priority. The groups derive the lifetime of the locks from that age.
const AGE_MAX_MS: u64 = 1_000;

impl Coordinator {
    /// Executes a read that takes or releases locks. `may_write_anywhere` tells whether the caller may write in any
    /// keyspace.
    pub(crate) async fn read_with_rights(
        &self,
        read: TransactionRead,
        may_write_anywhere: bool,
        may_write: impl Fn(&str) -> bool,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<TransactionValues, RequestError> {
        let Some(read_only) = part_in(&read, |keyspace| !may_write(keyspace)) else {
            return self.read(read, until, trace).await;
        };
        let steps = ReadSteps { coordinator: self, until, trace };
        if read.locking == Locking::Release {
            return if may_write_anywhere { steps.release(read).await } else { Ok(TransactionValues::default()) };
        }

        // Take the locks of each part separately, as the table above allows. One read then fetches all values.
        if let Some(writable) = part_in(&read, may_write) {
            steps.lock(writable).await?;
        }
        if may_write_anywhere {
            steps.lock_briefly(read_only).await;
        }
        steps.read_without_locks(read).await
    }
}

/// The separate steps of a read whose caller may not write in all of its keyspaces.
#[derive(Clone, Copy)]
struct ReadSteps<'a> {
    coordinator: &'a Coordinator,
    until: Instant,
    trace: Option<TraceContext>,
}

impl ReadSteps<'_> {
    async fn release(self, read: TransactionRead) -> Result<TransactionValues, RequestError> {
        self.coordinator.read(TransactionRead { locking: Locking::Release, ..read }, self.until, self.trace).await
    }

    async fn read_without_locks(self, read: TransactionRead) -> Result<TransactionValues, RequestError> {
        self.coordinator.read(TransactionRead { locking: Locking::None, ..read }, self.until, self.trace).await
    }

    /// Takes the locks that `read` requests, and discards the values.
    async fn lock(self, read: TransactionRead) -> Result<(), RequestError> {
        self.coordinator.read(read, self.until, self.trace).await.map(drop)
    }

    /// Takes short locks if the period allows it. A failure is harmless, because the commit validates the read.
    async fn lock_briefly(self, mut read: TransactionRead) {
        let time_left = Duration::from_millis(GRANTING_MS.saturating_sub(self.coordinator.now_ms() % PERIOD_MS));
        if time_left.is_zero() {
            return;
        }

        // An old first attempt would prolong the locks, so limit its age.
        let oldest = TransactionId { begun_at_ms: read.id.begun_at_ms.saturating_sub(AGE_MAX_MS), ..read.id };
        read.first_attempt = read.first_attempt.map(|first| first.max(oldest));
        let _ = self.with_lock_wait(time_left).lock(read).await;
    }

    /// Shortens the deadline, so that the wait for locks ends within `wait`.
    fn with_lock_wait(self, wait: Duration) -> Self {
        Self { until: self.until.min(Instant::now() + wait * DEADLINE_PER_LOCK_WAIT), ..self }
    }
}

/// Returns the part of a read in the selected keyspaces, or `None` if it is empty.
fn part_in(read: &TransactionRead, is_selected: impl Fn(&str) -> bool) -> Option<TransactionRead> {
    let mut part = TransactionRead { consistent: false, ..read.clone() };
    part.keys.retain(|key| is_selected(&key.keyspace));
    part.ranges.retain(|range| is_selected(&range.keyspace));
    (!part.keys.is_empty() || !part.ranges.is_empty()).then_some(part)
}

//! Limits the steps that watches take at the same time.
//!
//! Thousands of watches open together after the restart of a router, or need memory for the same change. Without a
//! limit, they would fill the queues that other requests need.

use fulcrum_types::KeyspaceId;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Number of queues that the keyspaces share by their ids.
const QUEUES: usize = 16;
/// Permits of one queue. A request to a group needs one.
const PERMITS: usize = 512;
/// A step returns its permits after this time and continues. Its client may not read, or its group may be down.
const HOLD_MAX: Duration = Duration::from_secs(1);

pub(super) struct StepLimiter([Semaphore; QUEUES]);

impl Default for StepLimiter {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Semaphore::new(PERMITS)))
    }
}

impl StepLimiter {
    /// Waits for permits, and runs a step. The step needs no memory while it waits.
    pub(super) async fn run<F: Future>(
        &self,
        keyspace: KeyspaceId,
        permits: usize,
        step: impl FnOnce() -> F,
    ) -> F::Output {
        let permits = self.0[keyspace.0 as usize % QUEUES].acquire_many(permits.min(PERMITS) as u32).await;
        let mut step = Box::pin(step());
        if let Ok(output) = tokio::time::timeout(HOLD_MAX, &mut step).await {
            return output;
        }
        drop(permits);
        step.await
    }
}

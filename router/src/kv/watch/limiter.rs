//! Limits the steps that watches take at the same time.
//!
//! Thousands of watches open together after the restart of a router, or need memory for the same change. Without a
//! limit, they would fill the queues that other requests need.

use fulcrum_api::task;
use fulcrum_types::KeyspaceId;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};

/// Number of queues that the keyspaces share by their ids.
const QUEUES: usize = 16;
/// Permits of one queue. A request to a group needs one.
const PERMITS: usize = 512;
/// A step returns its permits after this time and continues. Its client may not read, or its group may be down.
const HOLD_MAX: Duration = Duration::from_secs(1);

/// Lets a limited number of steps run in each queue.
pub(super) struct StepLimiter {
    queues: [Arc<Semaphore>; QUEUES],
}

impl Default for StepLimiter {
    fn default() -> Self {
        Self { queues: std::array::from_fn(|_| Arc::new(Semaphore::new(PERMITS))) }
    }
}

impl StepLimiter {
    fn queue(&self, keyspace: KeyspaceId) -> &Arc<Semaphore> {
        &self.queues[keyspace.0 as usize % QUEUES]
    }

    /// Waits for permits for a step that continues in another task. Dropping the result ends the step.
    pub(super) async fn begin(&self, keyspace: KeyspaceId, permits: usize) -> Option<oneshot::Sender<()>> {
        if permits == 0 {
            return None;
        }
        let queue = self.queue(keyspace).clone();
        let permits = queue.acquire_many_owned(permits.min(PERMITS) as u32).await;

        // A task holds the permits, so that they return in time even if the step is stuck.
        let (step, ended) = oneshot::channel();
        task::spawn(async move {
            let _permits = permits;
            tokio::time::timeout(HOLD_MAX, ended).await
        });
        Some(step)
    }

    /// Waits for permits, and runs a step. The step needs no memory while it waits.
    pub(super) async fn run<F: Future>(
        &self,
        keyspace: KeyspaceId,
        permits: usize,
        step: impl FnOnce() -> F,
    ) -> F::Output {
        let permits = self.queue(keyspace).acquire_many(permits.min(PERMITS) as u32).await;
        let mut step = Box::pin(step());
        if let Ok(output) = tokio::time::timeout(HOLD_MAX, &mut step).await {
            return output;
        }

        drop(permits);
        step.await
    }
}

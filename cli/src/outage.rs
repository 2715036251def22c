//! Lets long commands outlast failovers and restarts.
//!
//! The client library fails a request within seconds if its group lacks replicas. That suits an application, but it
//! would end an import, a backup or a restore.

use backon::{ConstantBuilder, Retryable};
use fulcrum_client::Error;
use fulcrum_types::ErrorAction;
use std::time::Duration;
use tokio::time::Instant;

/// A long command retries a request for this time.
pub(crate) const OUTAGE: Duration = Duration::from_secs(60);
/// Pause between two attempts.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The time that is left for the attempts of one request.
pub(crate) struct RetryTimer {
    until: Instant,
}

impl RetryTimer {
    pub(crate) fn start(limit: Duration) -> Self {
        Self { until: Instant::now() + limit }
    }

    /// Whether another attempt may start.
    pub(crate) fn has_time_left(&self) -> bool {
        Instant::now() < self.until
    }
}

/// Whether a later attempt can succeed. The failed one may have been applied.
pub(crate) fn is_temporary(error: &Error) -> bool {
    matches!(error.action(), ErrorAction::Retry | ErrorAction::Redirect | ErrorAction::CheckOutcome)
}

/// Retries an idempotent operation for [`OUTAGE`].
pub(crate) async fn retry<T, F: IntoFuture<Output = Result<T, Error>>>(attempt: impl Fn() -> F) -> Result<T, Error> {
    let timer = RetryTimer::start(OUTAGE);
    let pauses = ConstantBuilder::new().with_delay(RETRY_PAUSE).without_max_times();
    (|| attempt().into_future()).retry(pauses).when(|error| is_temporary(error) && timer.has_time_left()).await
}

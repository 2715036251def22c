//! Controls the attempts of a transaction: their ids, their age, the pauses between them, and when to give up.
//!
//! Every attempt has a new id, because an aborted id stays aborted forever. All attempts carry the first attempt's id
//! as their priority. A retried transaction therefore eventually becomes the oldest of the conflicting transactions and
//! wins (wait-die).

use super::TransactionOptions;
use super::answer::{ConditionFailed, PhaseTimes, TransactionResult};
use super::attempt::{Attempt, FinishedAttempt};
use super::reader::{ReadMode, Reader};
use crate::dispatch::backoff;
use crate::dispatch::history::CallHistory;
use crate::handles::client::Client;
use crate::values::error::Error;
use fulcrum_types::{CommitOutcome, Committed, Priority, RequestError, TransactionId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A transaction counts as starving after this many attempts and this much time, and then takes read locks. It does not
/// take them earlier, because they block writers.
const ATTEMPTS_WITHOUT_LOCKS: u32 = 2;
const TIME_WITHOUT_LOCKS: Duration = Duration::from_millis(100);

/// The state of one transaction over all its attempts.
pub(super) struct AttemptController {
    until: Instant,
    /// How the time so far was spent.
    took: PhaseTimes,
    started_at: Instant,
    history: Arc<CallHistory>,
    attempts_max: u32,
    /// Number of attempts that have begun.
    attempts: u32,
    /// The id of the first attempt. It is the priority of all attempts.
    first_id: Option<TransactionId>,
    last_id: TransactionId,
    /// Why the previous attempt failed.
    last_abort: Option<RequestError>,
    /// Number of retries, by the name of their cause.
    retries: BTreeMap<&'static str, u32>,
}

impl AttemptController {
    pub(super) fn new(until: Instant, attempts_max: u32) -> Self {
        Self {
            until,
            took: PhaseTimes::default(),
            started_at: Instant::now(),
            history: Arc::new(CallHistory::new()),
            attempts_max,
            attempts: 0,
            first_id: None,
            last_id: TransactionId::default(),
            last_abort: None,
            retries: BTreeMap::new(),
        }
    }

    /// Continues a call that began at `started_at`. All attempts have the age of that call.
    pub(super) async fn continuing(client: &Client, started_at: Instant, until: Instant) -> Result<Self, Error> {
        let mut first_id = client.inner.transaction_id(until).await?;
        let age_ms = u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        first_id.begun_at_ms = first_id.begun_at_ms.saturating_sub(age_ms);
        Ok(Self { first_id: Some(first_id), ..Self::new(until, u32::MAX) })
    }

    /// The deadline of all attempts together.
    pub(super) fn until(&self) -> Instant {
        self.until
    }

    pub(super) fn history(&self) -> &CallHistory {
        &self.history
    }

    pub(super) fn add_running_time(&mut self, time: Duration) {
        self.took.running += time;
    }

    pub(super) fn add_commit_time(&mut self, time: Duration) {
        self.took.committing += time;
    }

    /// Begins an attempt of a closure. `aborted` is the attempt before it.
    pub(super) async fn begin(
        &mut self,
        client: &Client,
        options: &TransactionOptions,
        aborted: Option<FinishedAttempt>,
    ) -> Result<Arc<Attempt>, Error> {
        let mut reader = self.begin_reads(client, options).await?;
        self.history.begin_transaction_attempt();

        // A starving transaction locks the keys that it reads, so that other transactions cannot invalidate them.
        let now = Instant::now();
        let is_starving = self.attempts > ATTEMPTS_WITHOUT_LOCKS && now >= self.started_at + TIME_WITHOUT_LOCKS;
        if is_starving {
            reader.enable_locks();
        }

        // The closure will probably repeat its reads. One request can lock them all, or read them as a snapshot.
        if let Some(aborted) = aborted
            && (is_starving || aborted.is_read_only())
        {
            let mode = if aborted.is_read_only() { ReadMode::Snapshot } else { ReadMode::Independent };
            Box::pin(reader.prefetch(aborted.into_read_set(), mode)).await;
        }
        Ok(Arc::new(Attempt::new(reader, now)))
    }

    /// Begins an attempt that only reads, without locks.
    pub(super) async fn begin_reads(&mut self, client: &Client, options: &TransactionOptions) -> Result<Reader, Error> {
        let id = client.inner.transaction_id(self.until).await.map_err(|error| self.explain_timeout(error))?;
        let reader =
            Reader::new(client.clone(), id, self.first_id, self.until, self.history.clone(), options.session.clone());

        self.attempts += 1;
        self.first_id.get_or_insert(id);
        self.last_id = id;
        Ok(reader)
    }

    pub(super) fn priority(&self) -> Priority {
        Priority(self.first_id.unwrap_or(self.last_id))
    }

    /// Handles a failed attempt: pauses before the next one, or gives up.
    pub(super) async fn prepare_retry(&mut self, client: &Client, error: RequestError) -> Result<(), Error> {
        let pause = backoff::pause_after(self.attempts);
        // An attempt that begins just before the deadline would turn a certain abort into an unknown outcome.
        let needed = pause + pause / 2;
        if self.attempts >= self.attempts_max || Instant::now() + needed >= self.until {
            return Err(self.gave_up(error));
        }

        // The client id may be too old, so the next attempt needs a new one.
        if error == RequestError::OutcomeExpired {
            client.inner.current_id.retire(self.last_id.client);
        }
        self.record_abort(&error);

        tokio::time::sleep(pause).await;
        self.took.pausing += pause;
        Ok(())
    }

    pub(super) fn gave_up(&self, last: RequestError) -> Error {
        Error::GaveUp { attempts: self.attempts, last }
    }

    pub(super) fn has_retried(&self) -> bool {
        self.last_abort.is_some()
    }

    fn record_abort(&mut self, error: &RequestError) {
        *self.retries.entry(cause_of(error)).or_default() += 1;
        self.last_abort = Some(error.clone());
    }

    /// If `error` is a deadline error and an earlier attempt was aborted, returns `GaveUp` with the last abort, which
    /// explains the failure better. Otherwise returns `error` unchanged.
    pub(super) fn explain_timeout(&self, error: Error) -> Error {
        match (&error, &self.last_abort) {
            (Error::Request(RequestError::DeadlineExceeded), Some(last)) => self.gave_up(last.clone()),
            _ => error,
        }
    }

    /// Builds the caller's result from the closure's value and the response to the commit.
    pub(super) fn into_result<T>(self, value: T, committed: Committed) -> TransactionResult<T> {
        let result = TransactionResult {
            outcome: Ok(value),
            versions: Vec::new(),
            appended_keys: Vec::new(),
            rounds: 0,
            id: self.last_id,
            receipts: committed.receipts,
            attempts: self.attempts,
            retries: self.retries,
            took: self.took,
        };

        match committed.outcome {
            CommitOutcome::Committed { versions, rounds, appended_keys } => {
                TransactionResult { versions, appended_keys, rounds, ..result }
            }
            CommitOutcome::ConditionFailed { key, current, is_fence } => {
                let failed = ConditionFailed { keyspace: key.keyspace, key: key.what, current, is_fence };
                TransactionResult { outcome: Err(failed), ..result }
            }
        }
    }
}

/// Returns the name of a retry's cause. `TransactionResult::retries` counts retries by this name.
fn cause_of(error: &RequestError) -> &'static str {
    match error {
        RequestError::Aborted { cause, .. } => cause.name(),
        // A read failed because the transaction was too old.
        RequestError::OutcomeExpired => fulcrum_types::AbortCause::Expired.name(),
        other => other.code(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::AbortCause;

    #[test]
    fn an_expired_deadline_reports_the_last_abort() {
        let late = || Error::Request(RequestError::DeadlineExceeded);
        let mut controller = AttemptController::new(Instant::now(), 5);
        assert_eq!(controller.explain_timeout(late()).request_error(), Some(&RequestError::DeadlineExceeded));
        let id = TransactionId::default();
        let cause = AbortCause::LockTimeout { by: id };
        let aborted = RequestError::Aborted { id, cause };
        controller.record_abort(&aborted);
        controller.record_abort(&RequestError::OutcomeExpired);
        controller.record_abort(&aborted);
        let explained = controller.explain_timeout(late());
        assert!(matches!(explained, Error::GaveUp { .. }), "{explained}");
        assert_eq!(explained.request_error(), Some(&aborted));
        let other = controller.explain_timeout(Error::Request(RequestError::Overloaded));
        assert_eq!(other.request_error(), Some(&RequestError::Overloaded));
        assert_eq!(controller.retries, [("lock_timeout", 2), ("expired", 1)].into());
    }
}

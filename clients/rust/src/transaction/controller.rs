//! Controls the attempts of a transaction: their ids, their age, the pauses between them, and when to give up.
//!
//! Every attempt has a new id, because an aborted id stays aborted forever. All attempts carry the first attempt's id
//! as their priority. A retried transaction therefore eventually becomes the oldest of the conflicting transactions and
//! wins (wait-die).

use super::TransactionOptions;
use super::answer::{ConditionFailed, PhaseTimes, TransactionResult};
use super::handle::{Attempt, FinishedAttempt};
use super::reader::Reader;
use crate::backoff;
use crate::client::Client;
use crate::error::Error;
use fulcrum_types::{CommitOutcome, Committed, Priority, RequestError, TransactionId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A transaction takes read locks after this many attempts and this much time. Writers thus keep most of the time.
const ATTEMPTS_WITHOUT_LOCKS: u32 = 2;
const TIME_WITHOUT_LOCKS: Duration = Duration::from_millis(100);

pub(super) struct AttemptController {
    pub(super) until: Instant,
    pub(super) took: PhaseTimes,
    began: Instant,
    attempts_max: u32,
    attempts: u32,
    first: Option<TransactionId>,
    last: TransactionId,
    /// Why the previous attempt failed.
    refused: Option<RequestError>,
    retries: BTreeMap<&'static str, u32>,
}

impl AttemptController {
    pub(super) fn new(until: Instant, attempts_max: u32) -> Self {
        Self {
            until,
            took: PhaseTimes::default(),
            began: Instant::now(),
            attempts_max,
            attempts: 0,
            first: None,
            last: TransactionId::default(),
            refused: None,
            retries: BTreeMap::new(),
        }
    }

    /// Begins an attempt of a closure. `aborted` is the attempt before it.
    pub(super) async fn begin(
        &mut self,
        client: &Client,
        options: &TransactionOptions,
        aborted: Option<FinishedAttempt>,
    ) -> Result<Arc<Attempt>, Error> {
        let mut reader = self.begin_reads(client, options).await?;
        let begun = Instant::now();
        reader.takes_locks = self.attempts > ATTEMPTS_WITHOUT_LOCKS && begun >= self.began + TIME_WITHOUT_LOCKS;
        if let Some(aborted) = aborted.filter(|aborted| reader.takes_locks || aborted.is_read_only()) {
            let consistent = aborted.is_read_only();
            Box::pin(reader.prefetch(aborted.into_read_set(), consistent)).await;
        }
        Ok(Arc::new(Attempt::new(reader, begun)))
    }

    /// Begins an attempt that only reads, without locks.
    pub(super) async fn begin_reads(&mut self, client: &Client, options: &TransactionOptions) -> Result<Reader, Error> {
        let id = client.inner.transaction_id(self.until).await;
        let id = id.map_err(|error| self.explained(error))?;
        self.attempts += 1;
        self.last = id;
        let first_attempt = self.first;
        self.first.get_or_insert(id);
        let session = options.session.clone();
        Ok(Reader {
            client: client.clone(),
            id,
            first_attempt,
            until: self.until,
            session,
            takes_locks: false,
            state: Default::default(),
        })
    }

    pub(super) fn priority(&self) -> Priority {
        Priority(self.first.unwrap_or(self.last))
    }

    /// Handles a failed attempt: pauses before the next one, or gives up.
    pub(super) async fn again(&mut self, client: &Client, error: RequestError) -> Result<(), Error> {
        if self.attempts >= self.attempts_max {
            return Err(self.gave_up(error));
        }
        self.pause(client, error).await
    }

    /// Pauses after an aborted commit. Returns the new id under which the same attempt repeats it.
    pub(super) async fn repeat_commit(&mut self, client: &Client, error: RequestError) -> Result<TransactionId, Error> {
        self.pause(client, error).await?;
        self.last = client.inner.transaction_id(self.until).await?;
        Ok(self.last)
    }

    async fn pause(&mut self, client: &Client, error: RequestError) -> Result<(), Error> {
        let pause = backoff::pause_after(self.retries.values().sum::<u32>() + 1);
        if Instant::now() + pause >= self.until {
            return Err(self.gave_up(error));
        }
        if error == RequestError::OutcomeExpired {
            client.inner.current_id.retire(self.last.client);
        }
        self.refuse(&error);
        tokio::time::sleep(pause).await;
        self.took.pausing += pause;
        Ok(())
    }

    pub(super) fn gave_up(&self, last: RequestError) -> Error {
        Error::GaveUp { attempts: self.attempts, last }
    }

    pub(super) fn was_refused(&self) -> bool {
        self.refused.is_some()
    }

    fn refuse(&mut self, error: &RequestError) {
        *self.retries.entry(cause_of(error)).or_default() += 1;
        self.refused = Some(error.clone());
    }

    /// If `error` is a deadline error and an earlier attempt was aborted, returns `GaveUp` with the last abort, which
    /// explains the failure better. Otherwise returns `error` unchanged.
    pub(super) fn explained(&self, error: Error) -> Error {
        match (&error, &self.refused) {
            (Error::Request(RequestError::DeadlineExceeded), Some(last)) => self.gave_up(last.clone()),
            _ => error,
        }
    }

    pub(super) fn transacted<T>(self, value: T, committed: Committed) -> Result<TransactionResult<T>, Error> {
        let (outcome, versions, rounds) = match committed.outcome {
            CommitOutcome::Committed { versions, rounds } => (Ok(value), versions, rounds),
            CommitOutcome::ConditionFailed { key, current } => {
                let failed = ConditionFailed { keyspace: key.keyspace, key: key.what, current };
                (Err(failed), Vec::new(), 0)
            }
        };
        Ok(TransactionResult {
            outcome,
            versions,
            rounds,
            id: self.last,
            receipts: committed.receipts,
            attempts: self.attempts,
            retries: self.retries,
            took: self.took,
        })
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
        assert_eq!(controller.explained(late()).request_error(), Some(&RequestError::DeadlineExceeded));
        let id = TransactionId::default();
        let cause = AbortCause::LockTimeout { by: id };
        let aborted = RequestError::Aborted { id, cause };
        controller.refuse(&aborted);
        controller.refuse(&RequestError::OutcomeExpired);
        controller.refuse(&aborted);
        let explained = controller.explained(late());
        assert!(matches!(explained, Error::GaveUp { .. }), "{explained}");
        assert_eq!(explained.request_error(), Some(&aborted));
        let other = controller.explained(Error::Request(RequestError::Overloaded));
        assert_eq!(other.request_error(), Some(&RequestError::Overloaded));
        assert_eq!(controller.retries, [("lock_timeout", 2), ("expired", 1)].into());
    }
}

//! One run of a transaction's closure: an [`Attempt`] while the closure runs, and a [`FinishedAttempt`] afterwards.

use super::commit::CommitError;
use super::contents::AttemptContents;
use super::reader::{ReadSet, Reader};
use crate::requests::outside::{SharedPlainReads, current_plain_reads, note_plain_read};
use crate::values::error::Error;
use fulcrum_cluster::limits::MAX_TRANSACTION_AGE;
use fulcrum_types::{
    AbortCause, CommitOutcome, CommitRequest, Committed, ErrorAction, NamedKey, Priority, RequestError, SessionToken,
    TransactionId,
};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use tokio::time::Instant;

/// Whether a read error means that this attempt cannot commit and must be replaced by a new one.
pub(super) fn requires_restart(error: &RequestError) -> bool {
    error.action() == ErrorAction::RestartTransaction || *error == RequestError::OutcomeExpired
}

/// An attempt whose closure is running. All its handles share it.
pub(super) struct Attempt {
    reader: Reader,
    started_at: Instant,
    contents: Mutex<AttemptContents>,
    /// Inside the closure of another client's transaction, these are the plain reads of that closure.
    plain_reads: SharedPlainReads,
}

impl Attempt {
    pub(super) fn new(reader: Reader, started_at: Instant) -> Self {
        Self { reader, started_at, contents: Mutex::default(), plain_reads: current_plain_reads().unwrap_or_default() }
    }

    pub(super) fn plain_reads(&self) -> SharedPlainReads {
        self.plain_reads.clone()
    }

    pub(super) fn reader(&self) -> &Reader {
        &self.reader
    }

    pub(super) fn contents(&self) -> MutexGuard<'_, AttemptContents> {
        self.contents.lock()
    }

    /// Reads the keys whose values the attempt does not know yet. After an error, the attempt cannot commit.
    pub(super) async fn read_keys(&self, keys: &[NamedKey]) -> Result<(), Error> {
        let unknown = self.contents().unknown_keys(keys);
        if unknown.is_empty() {
            return Ok(());
        }

        match self.reader.read(ReadSet { keys: unknown.clone(), ranges: Vec::new() }).await {
            Ok(values) => {
                self.contents().add_reads(unknown, values);
                Ok(())
            }
            Err(error) => {
                self.contents().fail(&error);
                Err(error)
            }
        }
    }

    /// Takes the reads and writes of a finished closure. The reader keeps its locks until it is dropped.
    ///
    /// # Errors
    /// A handle of the transaction outlived the closure. Later writes through that handle would be lost.
    pub(super) fn finish(self: Arc<Self>) -> Result<(FinishedAttempt, Reader), Error> {
        let Some(Self { reader, started_at, contents, plain_reads }) = Arc::into_inner(self) else {
            let reason = "the transaction was not committed: its handle outlived the closure; drop the handle before \
                          the closure returns";
            return Err(Error::Config { reason: reason.into() });
        };

        let mut contents = contents.into_inner();
        contents.fail_if_inner_call_is_incomplete();
        contents.fail_if_write_relies_on(&plain_reads.lock());
        // The commit of another client's enclosing transaction does not validate these reads.
        note_plain_read(|enclosing| contents.read_set().add_to(enclosing));
        let finished = FinishedAttempt {
            id: reader.id(),
            started_at,
            session: reader.session_token(),
            is_snapshot: reader.is_snapshot(),
            contents,
        };
        Ok((finished, reader))
    }
}

/// An attempt whose closure has returned.
pub(super) struct FinishedAttempt {
    id: TransactionId,
    started_at: Instant,
    session: SessionToken,
    /// Whether all results came from one consistent read.
    is_snapshot: bool,
    contents: AttemptContents,
}

impl FinishedAttempt {
    pub(super) fn is_read_only(&self) -> bool {
        self.contents.is_read_only()
    }

    pub(super) fn into_read_set(self) -> ReadSet {
        self.contents.read_set()
    }

    /// Returns the read error that calls for a new attempt, if there is one.
    pub(super) fn restart_cause(&self) -> Option<RequestError> {
        let error = self.contents.failure()?.request_error()?;
        requires_restart(error).then(|| error.clone())
    }

    /// Whether a read failed because the deadline had passed.
    pub(super) fn has_timed_out_read(&self) -> bool {
        self.contents.failure().and_then(Error::request_error) == Some(&RequestError::DeadlineExceeded)
    }

    /// Returns an error if the attempt is older than the maximum transaction age (30 s). No group would commit such an
    /// attempt, and a commit request would only fail with `OutcomeExpired`.
    pub(super) fn past_max_age(&self, now: Instant) -> Option<RequestError> {
        if now.saturating_duration_since(self.started_at) <= MAX_TRANSACTION_AGE {
            return None;
        }
        Some(RequestError::Aborted { id: self.id, cause: AbortCause::Expired })
    }

    /// Builds the commit request. Returns `None` if there is nothing to commit or check, or if a read failed.
    pub(super) fn commit_request(&self, priority: Priority) -> Option<CommitRequest> {
        // A read-only attempt commits only to validate that its reads belong to one moment. A snapshot or a single key
        // needs no such check. A single range does, because it may have been read in the middle of another commit.
        let is_consistent = self.is_snapshot || self.contents.has_read_at_most_one_key();
        let needs_no_commit = self.is_read_only() && is_consistent;
        if needs_no_commit || self.contents.failure().is_some() {
            return None;
        }
        Some(self.contents.commit_request(self.id, priority, self.session.clone()))
    }

    /// The result of an attempt that needs no commit request.
    pub(super) fn result_without_commit(&self) -> Result<Committed, CommitError> {
        if let Some(error) = self.contents.failure() {
            return Err(CommitError::Final(error.clone()));
        }
        Ok(Committed {
            outcome: CommitOutcome::Committed { versions: Vec::new(), rounds: 0, appended_keys: Vec::new() },
            receipts: self.contents.receipts().to_vec(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn an_attempt_past_the_maximum_age_is_not_sent() {
        let finished = FinishedAttempt {
            id: TransactionId::default(),
            started_at: Instant::now(),
            session: SessionToken::default(),
            is_snapshot: false,
            contents: AttemptContents::default(),
        };
        assert_eq!(finished.past_max_age(finished.started_at + MAX_TRANSACTION_AGE), None);
        let later = finished.started_at + MAX_TRANSACTION_AGE + Duration::from_millis(1);
        let error = finished.past_max_age(later).unwrap();
        assert_eq!(error.action(), ErrorAction::RestartTransaction, "{error}");
    }
}

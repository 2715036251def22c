//! The transaction on one key in which `update` continues after repeated conflicts.
//!
//! It is independent of the application's transactions. It joins none of them, and none of them joins it.

use super::commit::CommitError;
use super::controller::AttemptController;
use super::handle::named_key;
use super::{TransactionOptions, Transactions};
use crate::handles::keyspace::Keyspace;
use crate::values::answer::WriteResult;
use crate::values::error::Error;
use crate::values::unfinished::UnfinishedWrite;
use bytes::Bytes;
use fulcrum_api::wire::Malformed;
use fulcrum_cluster::limits::MAX_TRANSACTION_AGE;
use fulcrum_types::{
    CommitOutcome, Committed, IdempotencyKey, Mutation, NamedKey, RequestError, VersionedValue, WriteOutcome,
};
use tokio::time::Instant;

impl Keyspace {
    /// Reads a key, and commits the result of `change`. The transaction has the age of the call.
    ///
    /// Returns `None` if nothing was applied and compare-and-set must continue: the keyspace has no transactions any
    /// more, or the attempts have used up the deadline or the maximum age of a transaction.
    pub(crate) async fn rewrite_in_transaction(
        &self,
        key: &Bytes,
        started_at: Instant,
        until: Instant,
        mut change: impl FnMut(Option<VersionedValue>) -> Result<Mutation, Error>,
    ) -> Result<Option<WriteResult>, Error> {
        let key = named_key(&self.name, key);
        let options = TransactionOptions { session: self.options.session.clone(), ..TransactionOptions::default() };
        let transactions = Transactions { client: self.client.clone(), options };
        let mut controller = AttemptController::continuing(&self.client, started_at, until).await?;

        let ends_at = Instant::now() + MAX_TRANSACTION_AGE;
        while Instant::now() < ends_at {
            let abort = match transactions.rewrite_once(&mut controller, &key, &mut change).await {
                Ok(written) => return Ok(Some(written)),
                Err(CommitError::Retryable(abort)) => abort,
                Err(CommitError::Final(Error::Request(RequestError::NoTransactions { .. }))) => break,
                Err(CommitError::TooLate(_) | CommitError::Final(Error::GaveUp { .. })) => {
                    return Err(Error::Request(RequestError::DeadlineExceeded));
                }
                Err(CommitError::Final(error)) => return Err(error),
            };
            if controller.prepare_retry(&self.client, abort).await.is_err() {
                break;
            }
        }
        Ok(None)
    }
}

impl Transactions {
    /// Runs one attempt, and reports its outcome like that of a plain write.
    async fn rewrite_once(
        &self,
        controller: &mut AttemptController,
        key: &NamedKey,
        change: impl FnOnce(Option<VersionedValue>) -> Result<Mutation, Error>,
    ) -> Result<WriteResult, CommitError> {
        let attempt = controller.begin(&self.client, &self.options, None).await?;
        attempt.read_keys(std::slice::from_ref(key)).await?;
        let stored = attempt.contents().versioned_or_fail(key)?;
        let existed = stored.is_some();
        let mutation = change(stored).map_err(CommitError::Final)?;
        attempt.contents().write(key.clone(), mutation);

        // The reader holds any read lock until the commit ends.
        let (finished, _reader) = attempt.finish()?;
        match self.commit_attempt(controller, &finished).await {
            Ok(committed) => Ok(write_result(committed, existed)?),
            Err(CommitError::Final(Error::UnknownTransaction { reason, transaction })) => {
                let write = UnfinishedWrite::of_commit(key.clone(), transaction, existed);
                Err(CommitError::Final(Error::Unknown { reason, write }))
            }
            Err(error) => Err(error),
        }
    }
}

fn write_result(mut committed: Committed, existed: bool) -> Result<WriteResult, Error> {
    if let CommitOutcome::Committed { versions, .. } = committed.outcome
        && let Some(&version) = versions.first()
        && let Some(receipt) = committed.receipts.pop()
    {
        let outcome = WriteOutcome::Applied { version, existed };
        return Ok(WriteResult { outcome, expires_at_ms: 0, receipt, idempotency: IdempotencyKey::default() });
    }
    Err(Malformed::missing("version or receipt").into())
}

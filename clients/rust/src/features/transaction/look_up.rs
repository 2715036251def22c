//! Looks up the outcome of a transaction whose response was lost.

use super::handle::named_key;
use crate::handles::client::Client;
use crate::values::error::Error;
use crate::values::unfinished::UnfinishedTransaction;
use fulcrum_keys::IntoBytes;
use fulcrum_types::{KeyRange, TransactionOutcome};
use futures::future::BoxFuture;
use std::time::Duration;

/// A lookup of a transaction's outcome. Await it to send it.
///
/// ```no_run
/// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
/// if let Err(fulcrum_client::Error::UnknownTransaction { transaction, .. }) = client.commit().delete("a", "k").await {
///     let outcome = client.transaction_outcome(&transaction).settle().await?;
/// }
/// # Ok(()) }
/// ```
#[must_use = "a request is sent when awaited"]
pub struct TransactionLookUp {
    client: Client,
    transaction: UnfinishedTransaction,
    settle: bool,
    deadline: Option<Duration>,
}

impl Client {
    /// Looks up the outcome of a transaction, given its id or the `UnfinishedTransaction` in
    /// [`Error::UnknownTransaction`].
    ///
    /// If the caller supplies only the id, the lookup must query all groups. Use [`TransactionLookUp::first_written`]
    /// to avoid this.
    pub fn transaction_outcome(&self, transaction: impl Into<UnfinishedTransaction>) -> TransactionLookUp {
        TransactionLookUp { client: self.clone(), transaction: transaction.into(), settle: false, deadline: None }
    }
}

impl TransactionLookUp {
    /// Names the first key that the transaction writes. The group of this key records the decision. The lookup then
    /// queries only that group, unless [`TransactionLookUp::settle`] is also used.
    pub fn first_written(mut self, keyspace: impl Into<String>, key: impl IntoBytes) -> Self {
        self.transaction.assume_first_written(named_key(keyspace, key));
        self
    }

    /// Aborts the transaction if it is still undecided. The outcome is then final.
    pub fn settle(mut self) -> Self {
        self.settle = true;
        self
    }

    /// Sets the time limit for the lookup, including all its retries.
    pub fn within(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Sends the lookup. Same as awaiting it, but without boxing the future.
    ///
    /// # Errors
    /// [`Error::Request`] if a group that may hold the decision does not answer before the deadline. The lookup can be
    /// repeated.
    pub async fn send(self) -> Result<TransactionOutcome, Error> {
        let inner = &self.client.inner;
        let until = inner.until(self.deadline);
        let response = inner.outcome_of(self.transaction.request(self.settle), until).await?;
        // The transaction may have committed after its call had ended. The lookup does not know its keys.
        if matches!(response.outcome, TransactionOutcome::Committed(_)) {
            inner.mirrors.note_range_write(None, &KeyRange::default());
        }
        Ok(response.outcome)
    }
}

impl IntoFuture for TransactionLookUp {
    type Output = Result<TransactionOutcome, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

//! Looks up the outcome of a transaction whose response was lost.

use crate::client::Client;
use crate::error::Error;
use crate::into_bytes::IntoBytes;
use fulcrum_api::wire::v1;
use fulcrum_types::{CommitRequest, NamedKey, OutcomeRequest, TransactionId, TransactionOutcome};
use futures::future::BoxFuture;
use std::time::Duration;

/// A transaction whose outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnfinishedTransaction {
    id: TransactionId,
    first_written: Option<NamedKey>,
    /// Whether `first_written` was taken from the commit request. False if the caller supplied the key.
    is_verified: bool,
}

impl UnfinishedTransaction {
    pub(super) fn of(request: &CommitRequest) -> Self {
        let first = request
            .writes
            .first()
            .map(|write| NamedKey { keyspace: write.keyspace.clone(), what: write.what.key.clone() });
        Self { id: request.id, is_verified: first.is_some(), first_written: first }
    }

    /// The id of the transaction.
    #[must_use]
    pub fn id(&self) -> TransactionId {
        self.id
    }

    /// The first key that the transaction writes. The group of this key records the decision.
    #[must_use]
    pub fn first_written(&self) -> Option<&NamedKey> {
        self.first_written.as_ref()
    }

    /// Returns the lookup request. With `settle`, it aborts a transaction that is still undecided.
    pub(super) fn request(&self, settle: bool) -> v1::TransactionOutcomeRequest {
        let request = OutcomeRequest { id: self.id, first_written: self.first_written.clone(), settle };
        v1::TransactionOutcomeRequest { first_written_verified: self.is_verified, ..request.into() }
    }

    pub(super) fn into_error(self, reason: String) -> Error {
        Error::UnknownTransaction { reason, transaction: self }
    }
}

impl From<TransactionId> for UnfinishedTransaction {
    fn from(id: TransactionId) -> Self {
        Self { id, first_written: None, is_verified: false }
    }
}

impl From<&UnfinishedTransaction> for UnfinishedTransaction {
    fn from(transaction: &UnfinishedTransaction) -> Self {
        transaction.clone()
    }
}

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
        self.transaction.first_written = Some(super::handle::named_key(keyspace, key));
        self.transaction.is_verified = false;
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

//! One-shot transactions: atomic writes to any keyspaces, without reading first.

use super::answer::TransactionResult;
use super::handle::Transaction;
use super::{TransactionOptions, Transactions, options};
use crate::features::lock::Lock;
use crate::handles::client::Client;
use crate::values::error::Error;
use crate::values::session::Session;
use bytes::Bytes;
use fulcrum_keys::IntoBytes;
use fulcrum_types::{Condition, Mutation, Version};
use futures::future::BoxFuture;
use std::time::Duration;

/// A set of writes and conditions that is committed atomically. Await it to send it.
///
/// ```no_run
/// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
/// let done = client
///     .commit()
///     .if_absent("orders", "order:7")
///     .if_value_is("stock", "apples", "1")
///     .delete("stock", "apples")
///     .put("orders", "order:7", "apples")
///     .await?;
/// if let Err(failed) = done.outcome {
///     println!("{} has version {:?}", failed.keyspace, failed.current);
/// }
/// # Ok(()) }
/// ```
#[must_use = "a request is sent when awaited"]
pub struct Commit {
    client: Client,
    options: TransactionOptions,
    steps: Vec<CommitStep>,
}

/// A condition or a write. Each attempt adds all steps to its transaction again.
struct CommitStep {
    keyspace: String,
    key: Bytes,
    action: StepAction,
}

enum StepAction {
    Check(Condition),
    Fence(Version),
    Write(Mutation),
    PutKeepingExpiry(Bytes),
}

impl Commit {
    pub(super) fn new(client: Client) -> Self {
        Self { client, options: TransactionOptions::default(), steps: Vec::new() }
    }

    options!();

    /// Sets the value of a key. The group of the first written key records the decision. If a key is written twice, the
    /// last write wins. The value never expires, even if the key had an expiry.
    pub fn put(self, keyspace: &str, key: impl IntoBytes, value: impl IntoBytes) -> Self {
        let value = value.into_bytes();
        self.step(keyspace, key, StepAction::Write(Mutation::Put { value, ttl: None }))
    }

    /// Sets the value of a key and lets it expire after this time, measured by the group's replicated time.
    pub fn put_for(self, keyspace: &str, key: impl IntoBytes, value: impl IntoBytes, after: Duration) -> Self {
        let value = value.into_bytes();
        let ttl = Some(after);
        self.step(keyspace, key, StepAction::Write(Mutation::Put { value, ttl }))
    }

    /// Sets the value of a key, and keeps its expiry. See [`Put::keep_expiry`](super::handle::Put::keep_expiry).
    pub fn put_keeping_expiry(self, keyspace: &str, key: impl IntoBytes, value: impl IntoBytes) -> Self {
        self.step(keyspace, key, StepAction::PutKeepingExpiry(value.into_bytes()))
    }

    /// Deletes a key.
    pub fn delete(self, keyspace: &str, key: impl IntoBytes) -> Self {
        self.step(keyspace, key, StepAction::Write(Mutation::Delete))
    }

    /// Adds to a counter. See [`Transaction::increment`].
    pub fn increment(self, keyspace: &str, key: impl IntoBytes, by: i64) -> Self {
        self.step(keyspace, key, StepAction::Write(Mutation::increment(by)))
    }

    /// Adds to a counter, and commits only if the counter then has at least the value `bound`.
    pub fn increment_at_least(self, keyspace: &str, key: impl IntoBytes, by: i64, bound: i64) -> Self {
        self.step(keyspace, key, StepAction::Write(Mutation::Increment { by, ttl: None, at_least: Some(bound) }))
    }

    /// Adds to a counter, and commits only if the counter then has at most the value `bound`.
    pub fn increment_at_most(self, keyspace: &str, key: impl IntoBytes, by: i64, bound: i64) -> Self {
        let increment = Mutation::IncrementUpTo { by, ttl: None, at_least: None, at_most: bound };
        self.step(keyspace, key, StepAction::Write(increment))
    }

    /// Appends a value to a feed. See [`Transaction::append`].
    pub fn append(self, keyspace: &str, prefix: impl IntoBytes, value: impl IntoBytes) -> Self {
        self.step(keyspace, prefix, StepAction::Write(Mutation::Append { value: value.into_bytes(), ttl: None }))
    }

    /// Commits only if the key has a value. All conditions are checked against the values before the writes.
    pub fn if_exists(self, keyspace: &str, key: impl IntoBytes) -> Self {
        self.only_if(keyspace, key, Condition::Exists)
    }

    /// Commits only if the key has no value.
    pub fn if_absent(self, keyspace: &str, key: impl IntoBytes) -> Self {
        self.only_if(keyspace, key, Condition::Absent)
    }

    /// Commits only if the key has this value.
    pub fn if_value_is(self, keyspace: &str, key: impl IntoBytes, value: impl IntoBytes) -> Self {
        self.only_if(keyspace, key, Condition::ValueIs(value.into_bytes()))
    }

    /// Commits only if the key has this version.
    pub fn if_version_is(self, keyspace: &str, key: impl IntoBytes, version: Version) -> Self {
        self.only_if(keyspace, key, Condition::VersionIs(version))
    }

    /// Commits only while the lock is held, so never after the next holder has acquired it.
    pub fn fence(self, lock: &Lock) -> Self {
        self.step(&lock.keyspace, &lock.name, StepAction::Fence(lock.token()))
    }

    /// Commits only if this condition holds for the key.
    pub fn only_if(self, keyspace: &str, key: impl IntoBytes, condition: Condition) -> Self {
        self.step(keyspace, key, StepAction::Check(condition))
    }

    fn step(mut self, keyspace: &str, key: impl IntoBytes, action: StepAction) -> Self {
        self.steps.push(CommitStep { keyspace: keyspace.to_owned(), key: key.into_bytes(), action });
        self
    }

    /// Sends the commit. Same as awaiting it, but without boxing the future.
    ///
    /// # Errors
    /// See [`Transactions::run`].
    pub async fn send(self) -> Result<TransactionResult<()>, Error> {
        let Self { client, options, steps } = self;
        Transactions { client, options }
            .run(async |transaction| {
                for step in &steps {
                    step.add_to(&transaction);
                }
                Ok(())
            })
            .await
    }
}

impl CommitStep {
    fn add_to(&self, transaction: &Transaction) {
        match &self.action {
            StepAction::Check(condition) => transaction.only_if(&self.keyspace, &self.key, condition.clone()),
            StepAction::Fence(token) => transaction.fence_with_token(&self.keyspace, &self.key, *token),
            StepAction::Write(mutation) => transaction.write(&self.keyspace, &self.key, mutation.clone()),
            StepAction::PutKeepingExpiry(value) => transaction.put(&self.keyspace, &self.key, value).keep_expiry(),
        }
    }
}

impl IntoFuture for Commit {
    type Output = Result<TransactionResult<()>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

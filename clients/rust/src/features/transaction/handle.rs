//! The transaction object that a closure receives. It records the versions of all reads and buffers writes until
//! commit.

use super::attempt::Attempt;
use crate::features::lock::Lock;
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_keys::IntoBytes;
use fulcrum_types::{Condition, InKeyspace, Mutation, NamedKey, TransactionId, Version};
use std::sync::Arc;
use std::time::Duration;

/// One attempt of a transaction, as passed to the closure. Its methods can be called concurrently.
///
/// This handle must be dropped before the closure's future ends. If the handle lives longer, the transaction is not
/// committed.
pub struct Transaction {
    pub(super) attempt: Arc<Attempt>,
}

/// A buffered put. Use it to set a time to live, or to keep the key's expiry.
pub struct Put<'a> {
    attempt: &'a Attempt,
    key: NamedKey,
    /// The buffered write that this put has replaced.
    earlier: Option<Mutation>,
}

impl Transaction {
    pub(super) fn of(attempt: &Arc<Attempt>) -> Self {
        Self { attempt: attempt.clone() }
    }

    /// The id of this attempt, for logs.
    #[must_use]
    pub fn id(&self) -> TransactionId {
        self.attempt.reader().id()
    }

    /// Returns the value of a key. If this transaction has written the key, returns the written value. Repeated reads
    /// return the first result. After an increment, the call reads the counter, which the commit then validates.
    ///
    /// # Errors
    /// [`Error::Request`] if the keyspace has no transactions, or if the key cannot be read before the deadline. After
    /// a failed read, the transaction cannot commit, even if the closure ignores the error.
    pub async fn get(&self, keyspace: &str, key: impl IntoBytes) -> Result<Option<Bytes>, Error> {
        Ok(self.get_many([(keyspace, key)]).await?.pop().flatten())
    }

    /// Reads several keys in one round and returns their values in the same order.
    ///
    /// # Errors
    /// See [`Transaction::get`].
    pub async fn get_many<S: Into<String>, K: IntoBytes>(
        &self,
        keys: impl IntoIterator<Item = (S, K)>,
    ) -> Result<Vec<Option<Bytes>>, Error> {
        let keys: Vec<NamedKey> = keys.into_iter().map(|(keyspace, key)| named_key(keyspace, key)).collect();
        self.attempt.read_keys(&keys).await?;

        let mut contents = self.attempt.contents();
        keys.iter().map(|key| contents.value_or_fail(key)).collect()
    }

    /// Sets the value of a key when the transaction commits. The group of the first written key records the decision.
    ///
    /// By default, the value never expires, even if the key had an expiry. See [`Put::keep_expiry`].
    pub fn put(&self, keyspace: &str, key: impl IntoBytes, value: impl IntoBytes) -> Put<'_> {
        let key = named_key(keyspace, key);
        let value = value.into_bytes();
        let mut contents = self.attempt.contents();
        let earlier = contents.buffered_write(&key).cloned();
        contents.write(key.clone(), Mutation::Put { value, ttl: None });
        Put { attempt: &self.attempt, key, earlier }
    }

    /// Deletes a key when the transaction commits.
    pub fn delete(&self, keyspace: &str, key: impl IntoBytes) {
        self.write(keyspace, key, Mutation::Delete);
    }

    /// Adds to a counter when the transaction commits. A counter is a decimal `i64` in ASCII, and an absent key counts
    /// as 0. The increment reads nothing, so other writes of the counter do not invalidate the transaction.
    ///
    /// ```no_run
    /// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
    /// let transfer = client.transaction(async |t| -> Result<_, fulcrum_client::Error> {
    ///     t.increment("accounts", "alice", -10).at_least(0);
    ///     t.increment("accounts", "bob", 10);
    ///     Ok(())
    /// });
    /// println!("Alice had enough: {}", transfer.await?.committed());
    /// # Ok(()) }
    /// ```
    ///
    /// If the value is not a counter or would overflow, the transaction fails with [`RequestError::NotIncremented`]. To
    /// put or delete the key after an increment with a bound, first get it. Otherwise the result is [`Error::Config`].
    ///
    /// [`RequestError::NotIncremented`]: crate::RequestError::NotIncremented
    pub fn increment<'a>(&'a self, keyspace: &'a str, key: impl IntoBytes, by: i64) -> Increment<'a> {
        let options = fulcrum_types::Increment { by, ..Default::default() };
        Increment { transaction: self, keyspace, key: key.into_bytes(), options }
    }

    /// Appends a value to a feed when the transaction commits. Its reads do not see that row, and its result has the
    /// [key](super::TransactionResult::appended_keys). All its appends must have one keyspace and partition key.
    pub fn append(&self, keyspace: &str, prefix: impl IntoBytes, value: impl IntoBytes) {
        self.write(keyspace, prefix, Mutation::Append { value: value.into_bytes(), ttl: None });
    }

    /// Like [`Self::append`], and lets the value expire after this time.
    pub fn append_for(&self, keyspace: &str, prefix: impl IntoBytes, value: impl IntoBytes, after: Duration) {
        self.write(keyspace, prefix, Mutation::Append { value: value.into_bytes(), ttl: Some(after) });
    }

    pub(super) fn write(&self, keyspace: &str, key: impl IntoBytes, mutation: Mutation) {
        self.attempt.contents().write(named_key(keyspace, key), mutation);
    }

    /// Commits only if the key has a value.
    ///
    /// All conditions are checked at commit, against the values before this transaction's writes. A failed condition is
    /// not an error: it is reported in [`super::TransactionResult::outcome`].
    pub fn if_exists(&self, keyspace: &str, key: impl IntoBytes) {
        self.only_if(keyspace, key, Condition::Exists);
    }

    /// Commits only if the key has no value.
    pub fn if_absent(&self, keyspace: &str, key: impl IntoBytes) {
        self.only_if(keyspace, key, Condition::Absent);
    }

    /// Commits only if the key has this value.
    pub fn if_value_is(&self, keyspace: &str, key: impl IntoBytes, value: impl IntoBytes) {
        self.only_if(keyspace, key, Condition::ValueIs(value.into_bytes()));
    }

    /// Commits only if the key has this version.
    pub fn if_version_is(&self, keyspace: &str, key: impl IntoBytes, version: Version) {
        self.only_if(keyspace, key, Condition::VersionIs(version));
    }

    /// Commits only while the lock is held, so never after the next holder has acquired it.
    pub fn fence(&self, lock: &Lock) {
        self.fence_with_token(&lock.keyspace, &lock.name, lock.token());
    }

    /// Like [`Self::fence`], for a lock that another process holds.
    pub fn fence_with_token(&self, keyspace: &str, name: impl IntoBytes, token: Version) {
        self.attempt.contents().add_fence(named_key(keyspace, name), token);
    }

    /// Commits only if this condition holds for the key.
    pub fn only_if(&self, keyspace: &str, key: impl IntoBytes, condition: Condition) {
        self.attempt.contents().add_condition(named_key(keyspace, key), condition);
    }
}

impl Put<'_> {
    /// Lets the value expire after this time, measured by the group's replicated time.
    pub fn expires_in(self, after: Duration) {
        self.attempt.contents().set_ttl(&self.key, after);
    }

    /// Keeps the expiry that the key has after the transaction's earlier writes. If the key has no value, the new one
    /// never expires.
    ///
    /// After an increment with a time to live, first get the key. Otherwise the result is [`Error::Config`].
    pub fn keep_expiry(self) {
        self.attempt.contents().keep_expiry(&self.key, self.earlier.as_ref());
    }
}

/// An increment in a transaction, with its options. See [`Transaction::increment`].
///
/// The transaction buffers the increment when this object is dropped, normally at the end of the statement.
pub struct Increment<'a> {
    transaction: &'a Transaction,
    keyspace: &'a str,
    key: Bytes,
    options: fulcrum_types::Increment,
}

impl Increment<'_> {
    /// Commits only if the counter has at least this value after the increment. The bound is a condition, so a failure
    /// is reported in [`TransactionResult::outcome`](super::TransactionResult::outcome).
    pub fn at_least(&mut self, bound: i64) -> &mut Self {
        self.options.at_least = Some(bound);
        self
    }

    /// Like [`Self::at_least`], but the upper bound.
    pub fn at_most(&mut self, bound: i64) -> &mut Self {
        self.options.at_most = Some(bound);
        self
    }

    /// Lets the counter expire after this time, if the increment creates it. An existing counter keeps its expiry.
    pub fn expires_in(&mut self, after: Duration) -> &mut Self {
        self.options.ttl = Some(after);
        self
    }
}

impl Drop for Increment<'_> {
    fn drop(&mut self) {
        self.transaction.write(self.keyspace, &self.key, self.options.into());
    }
}

pub(super) fn named_key(keyspace: impl Into<String>, key: impl IntoBytes) -> NamedKey {
    InKeyspace { keyspace: keyspace.into(), what: key.into_bytes() }
}

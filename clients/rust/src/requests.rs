//! Layer 5: the reads and writes of keys and ranges. Each request is a builder that a [`Keyspace`] creates.

pub(crate) mod batch_write;
pub(crate) mod causal;
pub(crate) mod delete_range;
pub(crate) mod get;
pub(crate) mod outside;
pub(crate) mod pipeline;
pub(crate) mod scan;
mod sent_write;
pub(crate) mod write;

use crate::handles::keyspace::Keyspace;
use batch_write::BatchWrite;
use fulcrum_keys::IntoBytes;
use fulcrum_types::{Condition, Mutation, Version, WriteOp};
use get::{BatchGet, Get};
use scan::{Range, Scan};
use write::{ConditionalWrite, Write};

impl Keyspace {
    /// Reads a key. [`Get::siblings`] returns all values of a leaderless key.
    ///
    /// # Errors
    /// See [`Get::send`].
    pub fn get(&self, key: impl IntoBytes) -> Get<'_> {
        Get::new(self, key.into_bytes())
    }

    /// Sets the value of a key. By default, the value never expires, even if the key had an expiry. See
    /// [`Write::expires_in`] and [`Write::keep_expiry`].
    ///
    /// # Errors
    /// See [`Write::send`].
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Write<'_> {
        let value = value.into_bytes();
        self.write(key, Mutation::Put { value, ttl: None })
    }

    /// Deletes a key.
    ///
    /// # Errors
    /// See [`Write::send`].
    pub fn delete(&self, key: impl IntoBytes) -> Write<'_> {
        self.write(key, Mutation::Delete)
    }

    /// Adds to a counter: a decimal `i64` in ASCII. An absent key counts as 0.
    /// [`WriteResult::counter`](crate::WriteResult::counter) is the new value.
    ///
    /// In an ordered keyspace, the client retries the increment like any write, and it is applied once. A leaderless
    /// keyspace needs `conflicts = counter`. It cannot recognise a retry, so a lost response ends the request with
    /// [`Error::Unknown`](crate::Error::Unknown).
    ///
    /// ```no_run
    /// # async fn example(orders: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
    /// // `None` if no apple is left.
    /// let left = orders.increment("apples", -1).at_least(0).await?.counter();
    /// // The counter starts again one minute after the first call.
    /// let calls = orders.increment("calls/alice", 1).expires_in(std::time::Duration::from_secs(60)).await?.counter();
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`Write::send`]. The code is `NOT_INCREMENTED` if the value is no counter, or would overflow.
    pub fn increment(&self, key: impl IntoBytes, by: i64) -> Write<'_> {
        self.write(key, Mutation::increment(by))
    }

    /// Sets the value of a key if the key still has this version. [`WriteResult::applied`](crate::WriteResult::applied)
    /// tells whether the write was applied. [`Write::only_if`] supports other conditions.
    ///
    /// # Errors
    /// See [`Write::send`].
    pub fn compare_and_set(
        &self,
        key: impl IntoBytes,
        expected: Version,
        value: impl IntoBytes,
    ) -> ConditionalWrite<'_> {
        self.put(key, value).only_if(Condition::VersionIs(expected))
    }

    fn write(&self, key: impl IntoBytes, mutation: Mutation) -> Write<'_> {
        Write::new(self, WriteOp::new(key.into_bytes(), mutation))
    }

    /// Reads keys, with 1,024 in each request. At `linearizable`, the result shows no part of a transaction.
    ///
    /// # Errors
    /// As for [`Get::send`]. The failure of a single key is in its item.
    pub fn batch_get<K: IntoBytes>(&self, keys: impl IntoIterator<Item = K>) -> BatchGet<'_> {
        BatchGet::new(self, self.options.clone(), keys.into_iter().map(IntoBytes::into_bytes).collect())
    }

    /// Writes any number of keys. Each write has its own condition. In a batch of up to 1,024 writes and 8 MiB, all
    /// writes of one ordered group form one log entry.
    ///
    /// # Errors
    /// [`Error::Batch`](crate::Error::Batch) unless every write was applied. Otherwise as for [`Write::send`].
    pub fn batch_write(&self, ops: impl IntoIterator<Item = WriteOp>) -> BatchWrite<'_> {
        BatchWrite::new(self, ops.into_iter().collect())
    }

    /// Reads a range of keys in order. See [`Scan`].
    ///
    /// # Errors
    /// See [`Scan::pages`].
    pub fn scan(&self, range: Range) -> Scan {
        Scan::new(self.clone(), range)
    }
}

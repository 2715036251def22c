//! Typed values in transactions.

use super::handle::{Increment, Put, Transaction};
use super::scan::TransactionScan;
use crate::features::typed::{Typed, TypedKeyspace, decode, encode, forward};
use crate::requests::scan::Range;
use crate::values::codec::Codec;
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_keys::IntoBytes;
use fulcrum_types::Condition;
use futures::future::BoxFuture;

impl Transaction {
    /// Returns the calls of this transaction for a keyspace with typed values.
    ///
    /// ```no_run
    /// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
    /// let carts = client.keyspace("carts").json::<Vec<String>>();
    /// client.transaction(async |t| -> Result<_, fulcrum_client::Error> {
    ///     let mut cart = t.keyspace(&carts).get("alice").await?.unwrap_or_default();
    ///     cart.push("tea".into());
    ///     t.keyspace(&carts).put("alice", &cart);
    ///     Ok(())
    /// }).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn keyspace<'a, C: Codec>(&'a self, keyspace: &'a TypedKeyspace<C>) -> TypedTransaction<'a, C> {
        TypedTransaction { transaction: self, name: keyspace.name(), codec: &keyspace.codec }
    }
}

/// One keyspace of a transaction, with typed values. See [`Transaction::keyspace`].
pub struct TypedTransaction<'a, C> {
    transaction: &'a Transaction,
    name: &'a str,
    codec: &'a C,
}

impl<'a, C: Codec> TypedTransaction<'a, C> {
    /// See [`Transaction::get`].
    ///
    /// # Errors
    /// [`Error::Codec`], or as for [`Transaction::get`].
    pub async fn get(&self, key: impl IntoBytes) -> Result<Option<C::Value>, Error> {
        Ok(self.get_many([key]).await?.pop().flatten())
    }

    /// See [`Transaction::get_many`].
    ///
    /// # Errors
    /// [`Error::Codec`], or as for [`Transaction::get`].
    pub async fn get_many<K: IntoBytes>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<C::Value>>, Error> {
        let keys: Vec<Bytes> = keys.into_iter().map(IntoBytes::into_bytes).collect();
        let named: Vec<(String, Bytes)> = keys.iter().map(|key| (self.name.to_owned(), key.clone())).collect();
        let values = self.transaction.get_many(named).await?;
        keys.iter()
            .zip(values)
            .map(|(key, bytes)| bytes.map(|bytes| decode(self.codec, key, &bytes)).transpose())
            .collect()
    }

    /// See [`Transaction::scan`].
    ///
    /// # Errors
    /// [`Error::Codec`], or as for [`Transaction::scan`].
    pub fn scan(&self, range: Range) -> Typed<TransactionScan<'a>, C> {
        Typed::new(self.transaction.scan(self.name, range), self.codec)
    }

    /// See [`Transaction::put`]. If the value cannot be encoded, the transaction fails with [`Error::Codec`].
    pub fn put(&self, key: impl IntoBytes, value: &C::Input) -> Put<'a> {
        let key = key.into_bytes();
        self.transaction.put(self.name, &key, self.encode_or_fail(&key, value))
    }

    /// See [`Transaction::append`], and [`Self::put`] for a value that cannot be encoded.
    pub fn append(&self, prefix: impl IntoBytes, value: &C::Input) {
        let prefix = prefix.into_bytes();
        self.transaction.append(self.name, &prefix, self.encode_or_fail(&prefix, value));
    }

    fn encode_or_fail(&self, key: &Bytes, value: &C::Input) -> Bytes {
        encode(self.codec, key, value).unwrap_or_else(|error| {
            self.transaction.attempt.contents().fail(&error);
            Bytes::new()
        })
    }

    /// See [`Transaction::delete`].
    pub fn delete(&self, key: impl IntoBytes) {
        self.transaction.delete(self.name, key);
    }

    /// See [`Transaction::delete_range`].
    ///
    /// # Errors
    /// As for [`Transaction::delete_range`].
    pub async fn delete_range(&self, range: Range) -> Result<u64, Error> {
        self.transaction.delete_range(self.name, range).await
    }

    /// See [`Transaction::increment`].
    pub fn increment(&self, key: impl IntoBytes, by: i64) -> Increment<'a> {
        self.transaction.increment(self.name, key, by)
    }

    /// See [`Transaction::only_if`].
    pub fn only_if(&self, key: impl IntoBytes, condition: Condition) {
        self.transaction.only_if(self.name, key, condition);
    }
}

impl<C: Codec> Typed<TransactionScan<'_>, C> {
    forward!(request: TransactionScan, limit(rows: u32), reverse(), after_key(key: impl IntoBytes));
}

impl<'a, C: Codec> IntoFuture for Typed<TransactionScan<'a>, C> {
    type Output = Result<Vec<(Bytes, C::Value)>, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let rows = self.request.await?;
            rows.into_iter().map(|(key, bytes)| decode(&self.codec, &key, &bytes).map(|value| (key, value))).collect()
        })
    }
}

//! Typed values. A [`TypedKeyspace`] sends the requests of a [`Keyspace`], and converts their values with a codec.

mod mirror;
mod reads;
mod snapshot;

pub use mirror::TypedMirror;
pub use reads::{Typed, TypedEvent, TypedEvents, TypedPage};
pub use snapshot::TypedSnapshotKeyspace;

use crate::features::watch::Watch;
use crate::handles::keyspace::Keyspace;
use crate::requests::batch_write::BatchWrite;
use crate::requests::get::{BatchGet, Get};
use crate::requests::scan::{Range, Scan};
use crate::requests::write::{ConditionalWrite, Write};
use crate::values::answer::{BatchGetResult, GetResult, WriteResult};
use crate::values::codec::{Codec, CodecError, Json, Text};
use crate::values::error::Error;
use crate::values::session::Session;
use bytes::Bytes;
use fulcrum_keys::{IntoBytes, TupleKey};
use fulcrum_types::{Condition, Level, Mutation, Receipt, Sibling, Version, VersionedValue, WriteOp};
use std::borrow::Borrow;
use std::time::Duration;

impl Keyspace {
    /// Returns a handle whose values have the type of this codec.
    #[must_use]
    pub fn with_codec<C: Codec>(self, codec: C) -> TypedKeyspace<C> {
        TypedKeyspace { keyspace: self, codec }
    }

    /// Returns a handle whose values are strings.
    #[must_use]
    pub fn text(self) -> TypedKeyspace<Text> {
        self.with_codec(Text)
    }

    /// Returns a handle that stores values of a serde type as JSON.
    #[must_use]
    pub fn json<T>(self) -> TypedKeyspace<Json<T>>
    where
        Json<T>: Codec,
    {
        self.with_codec(Json::default())
    }
}

/// A key with its decoded value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<T> {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: T,
    /// Version of the write that set the value. 0 in a leaderless keyspace.
    pub version: Version,
    /// Expiry in milliseconds since the Unix epoch. 0 means never.
    pub expires_at_ms: u64,
}

impl<T> Entry<T> {
    /// The parts of the key. `None` if it is not a tuple key.
    #[must_use]
    pub fn parts(&self) -> Option<TupleKey> {
        TupleKey::decode(&self.key)
    }

    pub(crate) fn decode(codec: &impl Codec<Value = T>, key: Bytes, stored: &VersionedValue) -> Result<Self, Error> {
        let value = decode(codec, &key, &stored.value)?;
        Ok(Self { key, value, version: stored.version, expires_at_ms: stored.expires_at_ms })
    }

    fn decode_result(codec: &impl Codec<Value = T>, found: GetResult) -> Result<(Option<Self>, Receipt), Error> {
        let entry = found.value.map(|stored| Self::decode(codec, found.key, &stored));
        Ok((entry.transpose()?, found.receipt))
    }

    /// Fails if a key has failed.
    fn decode_batch(
        codec: &impl Codec<Value = T>,
        keys: Vec<Bytes>,
        batch: BatchGetResult,
    ) -> Result<Vec<Option<Self>>, Error> {
        let mut entries = Vec::with_capacity(keys.len());
        for (key, item) in keys.into_iter().zip(batch.items) {
            let stored = item.map_err(Error::Request)?;
            entries.push(stored.map(|stored| Self::decode(codec, key, &stored)).transpose()?);
        }
        Ok(entries)
    }
}

pub(crate) fn encode<C: Codec>(codec: &C, key: &Bytes, value: &C::Input) -> Result<Bytes, Error> {
    codec.encode(value).map_err(|error| codec_error(key, &error))
}

pub(crate) fn decode<C: Codec>(codec: &C, key: &Bytes, bytes: &[u8]) -> Result<C::Value, Error> {
    codec.decode(bytes).map_err(|error| codec_error(key, &error))
}

fn decode_all<C: Codec>(codec: &C, key: &Bytes, siblings: &[Sibling]) -> Result<Vec<C::Value>, Error> {
    siblings.iter().map(|sibling| decode(codec, key, &sibling.value)).collect()
}

fn codec_error(key: &Bytes, error: &CodecError) -> Error {
    Error::Codec { key: key.clone(), reason: error.to_string() }
}

/// A keyspace whose values have a type. Calls without values, such as `delete`, `touch` and `lock`, are those of the
/// [`Keyspace`] that it dereferences to. [`Transaction::keyspace`](crate::Transaction::keyspace) uses it in a
/// transaction.
///
/// A value that the codec rejects fails its call with [`Error::Codec`], which names the key.
///
/// ```no_run
/// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Order {
///     item: String,
/// }
///
/// let orders = client.keyspace("shop").json::<Order>();
/// orders.put(("order", 7), &Order { item: "tea".into() }).await?;
/// if let Some(order) = orders.get(("order", 7)).await? {
///     println!("{} has version {}", order.value.item, order.version.0);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct TypedKeyspace<C> {
    keyspace: Keyspace,
    pub(crate) codec: C,
}

impl<C> std::ops::Deref for TypedKeyspace<C> {
    type Target = Keyspace;

    fn deref(&self) -> &Keyspace {
        &self.keyspace
    }
}

/// Repeats the builder methods of the type in a field.
macro_rules! forward {
    ($field:ident: $type:ident, $($method:ident($($name:ident: $argument:ty)?)),*) => {
        $(#[doc = concat!("See [`", stringify!($type), "::", stringify!($method), "`].")]
        pub fn $method(self $(, $name: $argument)?) -> Self {
            Self { $field: self.$field.$method($($name)?), codec: self.codec }
        })*
    };
}
pub(crate) use forward;

impl<C: Codec> TypedKeyspace<C> {
    forward!(keyspace: Keyspace, at(level: Level), within(deadline: Duration), in_session(session: &Session));
    forward!(keyspace: Keyspace, with_read_quorum(replicas: u32), with_write_quorum(replicas: u32));

    /// See [`Keyspace::with_session`].
    ///
    /// # Errors
    /// [`RequestError::Invalid`](crate::RequestError::Invalid) if the text is not a session token.
    pub fn with_session(&self, token: &str) -> Result<Self, Error> {
        Ok(self.keyspace.with_session(token)?.with_codec(self.codec.clone()))
    }

    /// Reads a key. The result is an [`Entry`], or `None`.
    ///
    /// # Errors
    /// [`Error::Codec`], or as for [`Get::send`].
    pub fn get(&self, key: impl IntoBytes) -> Typed<Get<'_>, C> {
        Typed::new(self.keyspace.get(key), &self.codec)
    }

    /// Reads any number of keys. The result has an [`Entry`] or `None` for each.
    ///
    /// # Errors
    /// As for [`TypedKeyspace::get`]. The failure of one key fails the call.
    pub fn batch_get<K: IntoBytes>(&self, keys: impl IntoIterator<Item = K>) -> Typed<BatchGet<'_>, C> {
        Typed::new(self.keyspace.batch_get(keys), &self.codec)
    }

    /// Reads a range of keys in order.
    ///
    /// # Errors
    /// [`Error::Codec`], or as for [`Scan::pages`].
    pub fn scan(&self, range: Range) -> Typed<Scan, C> {
        Typed::new(self.keyspace.scan(range), &self.codec)
    }

    /// Streams all changes from now on.
    ///
    /// # Errors
    /// See [`TypedEvents`].
    pub fn watch(&self) -> Typed<Watch, C> {
        Typed::new(self.keyspace.watch(), &self.codec)
    }

    /// Sets the value of a key. By default, the value never expires. See [`Keyspace::put`].
    ///
    /// # Errors
    /// [`Error::Codec`], or as for [`Write::send`].
    pub fn put(&self, key: impl IntoBytes, value: &C::Input) -> Write<'_> {
        let key = key.into_bytes();
        match encode(&self.codec, &key, value) {
            Ok(value) => self.keyspace.put(key, value),
            Err(error) => self.keyspace.put(key, Bytes::new()).failing_with(error),
        }
    }

    /// Sets the value of a key if the key still has this version.
    ///
    /// # Errors
    /// As for [`TypedKeyspace::put`].
    pub fn compare_and_set(&self, key: impl IntoBytes, expected: Version, value: &C::Input) -> ConditionalWrite<'_> {
        self.put(key, value).only_if(Condition::VersionIs(expected))
    }

    /// Returns the request that sets any number of keys. The values never expire, unless
    /// [`BatchWrite::keep_expiry`] follows. [`BatchWrite::only_if`] adds conditions. See [`Keyspace::batch_write`].
    ///
    /// # Errors
    /// [`Error::Codec`] if a value cannot be encoded.
    pub fn batch_put<'v>(
        &self,
        entries: impl IntoIterator<Item = (impl IntoBytes, &'v C::Input)>,
    ) -> Result<BatchWrite<'_>, Error> {
        let mut ops = Vec::new();
        for (key, value) in entries {
            let key = key.into_bytes();
            let value = encode(&self.codec, &key, value)?;
            ops.push(WriteOp::new(key, Mutation::Put { value, ttl: None }));
        }
        Ok(self.keyspace.batch_write(ops))
    }

    /// Replaces the values of a key with the result of `merge`. See [`Keyspace::update`].
    ///
    /// # Errors
    /// [`Error::Codec`], or as for [`Keyspace::update`].
    pub async fn update(
        &self,
        key: impl IntoBytes,
        merge: impl FnMut(Vec<C::Value>) -> C::Value,
    ) -> Result<WriteResult, Error> {
        self.update_with(key.into_bytes(), None, merge).await
    }

    /// Like [`TypedKeyspace::update`], and lets the new value expire after `ttl`.
    ///
    /// # Errors
    /// As for [`TypedKeyspace::update`].
    pub async fn update_for(
        &self,
        key: impl IntoBytes,
        ttl: Duration,
        merge: impl FnMut(Vec<C::Value>) -> C::Value,
    ) -> Result<WriteResult, Error> {
        self.update_with(key.into_bytes(), Some(ttl), merge).await
    }

    async fn update_with(
        &self,
        key: Bytes,
        ttl: Option<Duration>,
        mut merge: impl FnMut(Vec<C::Value>) -> C::Value,
    ) -> Result<WriteResult, Error> {
        let merge_bytes = |siblings: &[Sibling]| {
            let merged = merge(decode_all(&self.codec, &key, siblings)?);
            encode(&self.codec, &key, merged.borrow())
        };
        self.keyspace.try_update(&key, ttl, merge_bytes).await
    }
}

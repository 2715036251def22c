//! Reads of a mirror that decode their values.

use super::{Entry, Typed, TypedKeyspace, TypedPage, forward};
use crate::features::mirror::{Mirror, MirrorScan, OpenMirror};
use crate::requests::scan::Range;
use crate::values::codec::Codec;
use crate::values::error::Error;
use fulcrum_keys::IntoBytes;
use fulcrum_types::Receipt;
use futures::future::BoxFuture;
use std::time::Duration;

impl<C: Codec> TypedKeyspace<C> {
    /// Like [`Keyspace::mirror`](crate::Keyspace::mirror). The result is a [`TypedMirror`].
    ///
    /// # Errors
    /// As for that method.
    pub fn mirror(&self, prefix: impl IntoBytes, max_stale: Duration) -> Typed<OpenMirror, C> {
        Typed::new(self.keyspace.mirror(prefix, max_stale), &self.codec)
    }
}

impl<C: Codec> Typed<OpenMirror, C> {
    forward!(request: OpenMirror, if_unreachable(age: Duration), max_bytes(bytes: usize));
}

impl<C: Codec> IntoFuture for Typed<OpenMirror, C> {
    type Output = Result<TypedMirror<C>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(TypedMirror { mirror: self.request.await?, codec: self.codec }) })
    }
}

/// A [`Mirror`] that decodes its values. Each read decodes anew, so a caller may change its result.
#[derive(Clone)]
pub struct TypedMirror<C> {
    mirror: Mirror,
    codec: C,
}

impl<C: Codec> TypedMirror<C> {
    /// Reads a key.
    ///
    /// # Errors
    /// [`Error::Codec`], or as for [`Mirror::get`].
    pub async fn get(&self, key: impl IntoBytes) -> Result<Option<Entry<C::Value>>, Error> {
        Ok(self.get_with_receipt(key).await?.0)
    }

    /// Like [`TypedMirror::get`], and also returns the receipt.
    ///
    /// # Errors
    /// As for [`TypedMirror::get`].
    pub async fn get_with_receipt(&self, key: impl IntoBytes) -> Result<(Option<Entry<C::Value>>, Receipt), Error> {
        Entry::decode_result(&self.codec, self.mirror.get(key).await?)
    }

    /// Reads any number of keys. The result has an [`Entry`] or `None` for each.
    ///
    /// # Errors
    /// As for [`TypedMirror::get`].
    pub async fn batch_get<K: IntoBytes>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Entry<C::Value>>>, Error> {
        let keys = Vec::from_iter(keys.into_iter().map(IntoBytes::into_bytes));
        let batch = self.mirror.read_batch(&keys).await?;
        Entry::decode_batch(&self.codec, keys, batch)
    }

    /// Like [`Mirror::scan`]. The result is a [`TypedPage`].
    ///
    /// # Errors
    /// As for [`TypedMirror::get`].
    pub fn scan(&self, range: Range) -> Typed<MirrorScan<'_>, C> {
        Typed::new(self.mirror.scan(range), &self.codec)
    }

    /// See [`Mirror::close`].
    pub fn close(&self) {
        self.mirror.close();
    }
}

impl<C: Codec> Typed<MirrorScan<'_>, C> {
    forward!(request: MirrorScan, reverse(), limit(rows: u64), after_key(key: impl IntoBytes));

    /// See [`MirrorScan::count`].
    ///
    /// # Errors
    /// As for [`MirrorScan::count`].
    pub async fn count(self) -> Result<u64, Error> {
        self.request.count().await
    }
}

impl<'a, C: Codec> IntoFuture for Typed<MirrorScan<'a>, C> {
    type Output = Result<TypedPage<C::Value>, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { TypedPage::decode(&self.codec, self.request.await?) })
    }
}

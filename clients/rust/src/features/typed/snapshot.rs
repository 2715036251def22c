//! Reads of a snapshot that decode their values.

use super::{Typed, TypedKeyspace};
use crate::features::snapshot::Snapshot;
use crate::requests::get::{BatchGet, Get};
use crate::requests::scan::{Range, Scan};
use crate::values::codec::Codec;
use fulcrum_keys::IntoBytes;

/// A [`SnapshotKeyspace`](crate::SnapshotKeyspace) that decodes its values.
#[derive(Clone)]
pub struct TypedSnapshotKeyspace<C>(TypedKeyspace<C>);

impl Snapshot {
    /// Like [`Snapshot::keyspace`], with the name and the codec of a handle.
    #[must_use]
    pub fn typed<C: Codec>(&self, keyspace: &TypedKeyspace<C>) -> TypedSnapshotKeyspace<C> {
        TypedSnapshotKeyspace(self.keyspace(keyspace.name()).0.with_codec(keyspace.codec.clone()))
    }
}

impl<C: Codec> TypedSnapshotKeyspace<C> {
    /// Like [`TypedKeyspace::get`].
    pub fn get(&self, key: impl IntoBytes) -> Typed<Get<'_>, C> {
        self.0.get(key)
    }

    /// Like [`TypedKeyspace::batch_get`].
    pub fn batch_get<K: IntoBytes>(&self, keys: impl IntoIterator<Item = K>) -> Typed<BatchGet<'_>, C> {
        self.0.batch_get(keys)
    }

    /// Like [`TypedKeyspace::scan`].
    pub fn scan(&self, range: Range) -> Typed<Scan, C> {
        self.0.scan(range)
    }
}

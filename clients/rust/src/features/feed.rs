//! Feeds: values under a prefix, whose keys the group numbers in the order of their commits.

use crate::features::typed::{Entry, TypedKeyspace, encode};
use crate::features::watch::WatchEvent;
use crate::handles::keyspace::Keyspace;
use crate::requests::scan::Row;
use crate::requests::write::Write;
use crate::requests::write::append::{Append, key_and_version};
use crate::values::codec::Codec;
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_keys::{IntoBytes, validate_within_prefix};
use fulcrum_types::append::SUFFIX_BYTES;
use fulcrum_types::{Change, ChangeKind, Mutation, RequestError, WriteOp};
use futures::stream::{self, BoxStream, StreamExt};
use std::time::Duration;

const NO_FEED: &str =
    "the prefix has keys of other feeds, which have no common order; follow the prefix of the appends, or watch";

impl Keyspace {
    /// Stores a value under the prefix and one more integer part, which the group chooses. A reader that has seen an
    /// appended key never finds a new one before it. The prefix must contain a whole partition key.
    ///
    /// ```no_run
    /// # async fn example(chat: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
    /// use futures::TryStreamExt;
    ///
    /// let room = ("posts", fulcrum_client::Partition("lobby"));
    /// let first = chat.append(room, "hello").await?.key;
    /// let mut later = chat.follow(room, first);
    /// while let Some(row) = later.try_next().await? {
    ///     println!("{:?}", row.value.value);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`Write::send`]. The keyspace must be ordered.
    pub fn append(&self, prefix: impl IntoBytes, value: impl IntoBytes) -> Append<'_> {
        let append = Mutation::Append { value: value.into_bytes(), ttl: None };
        Append(Write::new(self, WriteOp::new(prefix.into_bytes(), append)))
    }

    /// Appends values in their order, and returns their keys. With a `ttl`, each expires after that time.
    ///
    /// # Errors
    /// See [`Keyspace::batch_write`].
    pub async fn append_many(
        &self,
        prefix: impl IntoBytes,
        values: impl IntoIterator<Item = impl IntoBytes>,
        ttl: Option<Duration>,
    ) -> Result<Vec<Bytes>, Error> {
        let prefix = prefix.into_bytes();
        let append = |value| WriteOp::new(prefix.clone(), Mutation::Append { value, ttl });
        let batch = self.batch_write(values.into_iter().map(IntoBytes::into_bytes).map(append));
        let outcomes = batch.await?.items.into_iter();
        outcomes.map(|outcome| Ok(key_and_version(&prefix, &outcome.map_err(Error::Request)?)?.0)).collect()
    }

    /// Streams the stored rows of a feed after a key, and then each new row. An empty key is the start of the feed.
    ///
    /// # Errors
    /// The stream ends only with an error of [`Watch::events`](crate::Watch::events), but not with `COMPACTED`. It is
    /// `INVALID` if `after` lies outside the prefix, or at a key that is longer than those of the prefix's appends.
    pub fn follow(&self, prefix: impl IntoBytes, after: impl IntoBytes) -> BoxStream<'static, Result<Row, Error>> {
        let (prefix, after) = (prefix.into_bytes(), after.into_bytes());
        if !after.is_empty()
            && let Err(error) = validate_within_prefix("last key", &after, &prefix)
        {
            return stream::iter([Err(Error::Request(error))]).boxed();
        }

        let key_bytes_max = prefix.len() + SUFFIX_BYTES;
        let watch = self.watch().prefix(prefix);
        let events = watch.clone().with_current_after(after.clone()).events();
        let rows = stream::try_unfold((watch, events, after), move |(watch, mut events, last)| async move {
            while let Some(event) = events.next().await {
                let row = match event {
                    Ok(WatchEvent::Current { row, .. }) => row,
                    Ok(WatchEvent::Change { change: Change { key, kind: ChangeKind::Put(value), .. }, .. }) => {
                        Row { key, value, written_at_ms: 0, siblings: 1, context: Bytes::new() }
                    }
                    Ok(_) => continue,
                    Err(Error::Request(RequestError::Compacted { .. })) => {
                        events = watch.clone().with_current_after(last.clone()).events();
                        continue;
                    }
                    Err(error) => return Err(error),
                };
                if row.key.len() > key_bytes_max {
                    return Err(Error::invalid(NO_FEED));
                }
                // Older keys belong to edits, or to a page that a resumed watch repeats.
                if row.key > last {
                    let last = row.key.clone();
                    return Ok(Some((row, (watch, events, last))));
                }
            }
            Ok(None)
        });
        rows.boxed()
    }
}

impl<C: Codec> TypedKeyspace<C> {
    /// See [`Keyspace::append`].
    ///
    /// # Errors
    /// [`Error::Codec`], or as for that method.
    pub fn append(&self, prefix: impl IntoBytes, value: &C::Input) -> Append<'_> {
        let prefix = prefix.into_bytes();
        match encode(&self.codec, &prefix, value) {
            Ok(value) => Keyspace::append(self, prefix, value),
            Err(error) => Append(Keyspace::append(self, prefix, "").0.failing_with(error)),
        }
    }

    /// See [`Keyspace::append_many`].
    ///
    /// # Errors
    /// [`Error::Codec`], or as for that method.
    pub async fn append_many<'v>(
        &self,
        prefix: impl IntoBytes,
        values: impl IntoIterator<Item = &'v C::Input>,
        ttl: Option<Duration>,
    ) -> Result<Vec<Bytes>, Error> {
        let prefix = prefix.into_bytes();
        let values: Result<Vec<_>, _> = values.into_iter().map(|value| encode(&self.codec, &prefix, value)).collect();
        Keyspace::append_many(self, prefix, values?, ttl).await
    }

    /// See [`Keyspace::follow`].
    ///
    /// # Errors
    /// [`Error::Codec`] for a row, or as for that method.
    pub fn follow(
        &self,
        prefix: impl IntoBytes,
        after: impl IntoBytes,
    ) -> BoxStream<'static, Result<Entry<C::Value>, Error>> {
        let codec = self.codec.clone();
        let decode = move |row: Result<Row, Error>| row.and_then(|row| Entry::decode(&codec, row.key, &row.value));
        Keyspace::follow(self, prefix, after).map(decode).boxed()
    }
}

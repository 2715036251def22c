//! Gets, scans and watches that decode their values.

use super::{Entry, decode_all, forward};
use crate::features::snapshot::Snapshot;
use crate::features::watch::{Watch, WatchEvent, WatchEvents, WatchProgress};
use crate::requests::get::{BatchGet, Get};
use crate::requests::scan::{Page, Row, Scan};
use crate::values::codec::Codec;
use crate::values::error::Error;
use crate::values::siblings::SiblingsResult;
use bytes::Bytes;
use fulcrum_api::watch_token::WatchToken;
use fulcrum_api::wire::Malformed;
use fulcrum_keys::IntoBytes;
use fulcrum_types::{Change, ChangeKind, Level, Receipt, Version};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// A read of a [`TypedKeyspace`](super::TypedKeyspace). It has the options of the request `R`, and decodes its values.
#[derive(Clone)]
#[must_use = "a request does nothing until it is awaited or read"]
pub struct Typed<R, C> {
    pub(crate) request: R,
    pub(crate) codec: C,
}

impl<R, C: Codec> Typed<R, C> {
    pub(crate) fn new(request: R, codec: &C) -> Self {
        Self { request, codec: codec.clone() }
    }
}

macro_rules! forward_read_options {
    ($type:ident) => {
        forward!(request: $type, at(level: Level), or_at(level: Level), latency_target(target: Duration));
        forward!(request: $type, quorum(replicas: u32), within(deadline: Duration));
    };
}

impl<C: Codec> Typed<Get<'_>, C> {
    forward_read_options!(Get);

    /// Like awaiting the request, and also returns the receipt.
    ///
    /// # Errors
    /// [`Error::Codec`], or as for [`Get::send`].
    pub async fn with_receipt(self) -> Result<(Option<Entry<C::Value>>, Receipt), Error> {
        Entry::decode_result(&self.codec, self.request.send().await?)
    }

    /// Returns all values of the key, and the read for [`Write::replacing`](crate::Write::replacing).
    ///
    /// # Errors
    /// [`Error::Codec`], or as for [`GetSiblings::send`](crate::GetSiblings::send).
    pub async fn siblings(self) -> Result<(Vec<C::Value>, SiblingsResult), Error> {
        let read = self.request.siblings().send().await?;
        Ok((decode_all(&self.codec, &read.key, &read.values)?, read))
    }
}

impl<'a, C: Codec> IntoFuture for Typed<Get<'a>, C> {
    type Output = Result<Option<Entry<C::Value>>, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.with_receipt().await?.0) })
    }
}

impl<C: Codec> Typed<BatchGet<'_>, C> {
    forward_read_options!(BatchGet);
    forward!(request: BatchGet, allow_torn());
}

impl<'a, C: Codec> IntoFuture for Typed<BatchGet<'a>, C> {
    type Output = Result<Vec<Option<Entry<C::Value>>>, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let keys = self.request.keys().to_vec();
            Entry::decode_batch(&self.codec, keys, self.request.await?)
        })
    }
}

impl<C: Codec> Typed<Scan, C> {
    forward_read_options!(Scan);
    forward!(request: Scan, allow_torn());
    forward!(request: Scan, reverse(), limit(rows: u64), after(resume: Bytes), after_key(key: impl IntoBytes));

    /// See [`Scan::count`].
    ///
    /// # Errors
    /// As for [`Scan::count`].
    pub async fn count(self) -> Result<u64, Error> {
        self.request.count().await
    }

    /// Returns the entries in order. A key with siblings has one entry for each.
    ///
    /// # Errors
    /// [`Error::Codec`] in place of an entry. Otherwise as for [`Scan::pages`].
    pub fn rows(self) -> impl Stream<Item = Result<Entry<C::Value>, Error>> + Send + 'static {
        let Self { request, codec } = self;
        request.rows().map(move |row| decode_row(&codec, &row?))
    }

    /// Returns the pages, with their receipts and resume tokens.
    ///
    /// # Errors
    /// [`Error::Codec`] in place of a page. Otherwise as for [`Scan::pages`].
    pub fn pages(self) -> impl Stream<Item = Result<TypedPage<C::Value>, Error>> + Send + 'static {
        let Self { request, codec } = self;
        request.pages().map(move |page| TypedPage::decode(&codec, page?))
    }
}

/// A page of a typed scan. See [`Page`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TypedPage<T> {
    /// The entries, in the order of the scan.
    pub entries: Vec<Entry<T>>,
    /// Token for [`Scan::after`]. `None` at the end of the range.
    pub resume: Option<Bytes>,
    /// One receipt per group.
    pub receipts: Vec<Receipt>,
}

impl<T> TypedPage<T> {
    pub(super) fn decode(codec: &impl Codec<Value = T>, page: Page) -> Result<Self, Error> {
        let entries = page.rows.iter().map(|row| decode_row(codec, row)).collect::<Result<_, _>>()?;
        Ok(Self { entries, resume: page.resume, receipts: page.receipts })
    }
}

fn decode_row<C: Codec>(codec: &C, row: &Row) -> Result<Entry<C::Value>, Error> {
    Entry::decode(codec, row.key.clone(), &row.value)
}

impl<C: Codec> Typed<Watch, C> {
    forward!(request: Watch, key(key: impl IntoBytes), prefix(prefix: impl IntoBytes), from(token: WatchToken));
    forward!(request: Watch, after(snapshot: &Snapshot), until(snapshot: &Snapshot));
    forward!(request: Watch, with_current(), stall_timeout(stall_timeout: Duration));

    /// Returns the events. The watch is opened when the stream is first polled.
    ///
    /// # Errors
    /// See [`TypedEvents`].
    #[must_use]
    pub fn events(self) -> TypedEvents<C> {
        TypedEvents { events: self.request.events(), codec: self.codec, last_change: None }
    }
}

/// An event of a typed watch. See [`WatchEvent`]. [`TypedEvents::last_change`] has the time of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TypedEvent<T> {
    /// A current value.
    Current(Entry<T>),
    /// All current values have been reported.
    CurrentComplete,
    /// A key was set.
    Put(Entry<T>),
    /// A key was deleted.
    Delete {
        /// The key.
        key: Bytes,
        /// Version of the delete.
        version: Version,
    },
    /// A value has expired.
    Expire {
        /// The key.
        key: Bytes,
        /// Version of the expired value.
        version: Version,
    },
    /// The watch has reported all changes of a group up to this position.
    Progress(WatchProgress),
}

/// The event stream of a typed watch. A value that the codec rejects yields [`Error::Codec`] in place of its event, and
/// the stream can continue after it. The errors of [`Watch::events`] end the stream.
pub struct TypedEvents<C> {
    events: WatchEvents,
    codec: C,
    last_change: Option<Change>,
}

// The stream never pins its codec.
impl<C> Unpin for TypedEvents<C> {}

impl<C: Codec> TypedEvents<C> {
    /// See [`WatchEvents::token`].
    #[must_use]
    pub fn token(&self) -> Option<WatchToken> {
        self.events.token()
    }

    /// The last event before decoding, if it was a change. It has the time, transaction and log position.
    #[must_use]
    pub fn last_change(&self) -> Option<&Change> {
        self.last_change.as_ref()
    }

    fn decode(&mut self, event: WatchEvent) -> Result<TypedEvent<C::Value>, Error> {
        self.last_change = if let WatchEvent::Change { change, .. } = &event { Some(change.clone()) } else { None };
        Ok(match event {
            WatchEvent::Current { row, .. } => TypedEvent::Current(decode_row(&self.codec, &row)?),
            WatchEvent::CurrentComplete => TypedEvent::CurrentComplete,
            WatchEvent::Progress(progress) => TypedEvent::Progress(progress),
            WatchEvent::Change { change: Change { key, kind, .. }, .. } => match kind {
                ChangeKind::Put(stored) => TypedEvent::Put(Entry::decode(&self.codec, key, &stored)?),
                ChangeKind::Delete { version } => TypedEvent::Delete { key, version },
                ChangeKind::Expire { version } => TypedEvent::Expire { key, version },
                ChangeKind::Renew { .. } => return Err(Malformed("the watch has not asked for renewals".into()).into()),
            },
        })
    }
}

impl<C: Codec> Stream for TypedEvents<C> {
    type Item = Result<TypedEvent<C::Value>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.events.poll_next_unpin(context).map(|next| next.map(|event| self.decode(event?)))
    }
}

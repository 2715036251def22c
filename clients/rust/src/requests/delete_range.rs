//! Range deletes: a router deletes the keys of a range page by page, and reports its progress.
//!
//! If the stream breaks, the client continues after the last reported page, at any router.

use crate::connection::rpc::{self, Telemetry};
use crate::dispatch::mirrors::WriteNotice;
use crate::dispatch::pages::Pages;
use crate::handles::keyspace::Keyspace;
use crate::handles::options::RequestOptions;
use crate::requests::outside::check_outside_transaction;
use crate::requests::scan::Range;
use crate::timers::TIME_LIMIT_MAX;
use crate::values::answer::receipts;
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_keys::IntoBytes;
use fulcrum_types::{GroupId, KeyRange, Receipt, RequestError};
use futures::future::BoxFuture;
use futures::stream::{self, Stream};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

impl Keyspace {
    /// Deletes the keys of a range. See [`DeleteRange`].
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if the range has no prefix or bound, or an empty one. See [`DeleteRange::send`].
    pub fn delete_range(&self, range: Range) -> DeleteRange {
        DeleteRange { keyspace: self.clone(), options: self.options.clone(), range, all: false, resume: Bytes::new() }
    }

    /// Deletes the keys with a prefix, which must not be empty. See [`DeleteRange`].
    ///
    /// # Errors
    /// As for [`Keyspace::delete_range`].
    pub fn delete_prefix(&self, prefix: impl IntoBytes) -> DeleteRange {
        self.delete_range(Range::prefix(prefix))
    }

    /// Deletes every key of the keyspace. See [`DeleteRange`].
    ///
    /// # Errors
    /// See [`DeleteRange::send`].
    pub fn delete_all(&self) -> DeleteRange {
        DeleteRange { all: true, ..self.delete_range(Range::all()) }
    }
}

/// What a range delete has done so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteProgress {
    /// Number of deleted keys. See [`Self::is_lower_bound`].
    pub deleted: u64,
    /// Number of keys that remain, because they were written after the start.
    pub skipped: u64,
    /// Whether the counts can be too low, because a router or a connection failed before it reported a page.
    pub is_lower_bound: bool,
    /// Token for [`DeleteRange::after`]. `None` at the end of the range.
    pub resume: Option<Bytes>,
    /// The receipt of each group's latest deletes.
    pub receipts: BTreeMap<GroupId, Receipt>,
}

/// A range delete. Await it, or read its [`progress`](DeleteRange::progress).
///
/// It deletes every key that existed at its start and was not written since. It is not atomic. Except in
/// `leaderless`, it spares every write that began after its first progress, also with [`DeleteRange::after`]. It needs
/// the rights `read` and `write`. Dropping it stops the router, which may already have deleted further pages.
///
/// ```no_run
/// # async fn example(shop: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
/// let done = shop.delete_prefix("tenant/{acme}/").await?;
/// println!("deleted {} keys", done.deleted);
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use = "await it, or read its `progress`"]
pub struct DeleteRange {
    keyspace: Keyspace,
    options: RequestOptions,
    range: Range,
    /// Confirms that a range without bounds is intended.
    all: bool,
    resume: Bytes,
}

impl DeleteRange {
    /// Sets the time limit for each page of up to 1,024 keys, including its retries.
    pub fn within(mut self, deadline: Duration) -> Self {
        self.options.deadline = Some(deadline);
        self
    }

    /// Continues an earlier delete of the same range. `resume` is [`DeleteProgress::resume`].
    pub fn after(mut self, resume: Bytes) -> Self {
        self.resume = resume;
        self
    }

    /// Starts the delete, and returns the totals after each page. An error concerns only the keys that no earlier item
    /// has reported.
    ///
    /// # Errors
    /// As for [`Keyspace::delete_range`] and [`Write::send`](crate::Write::send). An error ends the stream.
    pub fn progress(self) -> impl Stream<Item = Result<DeleteProgress, Error>> + Send + 'static {
        stream::try_unfold(ActiveDelete::new(self), |mut active| async move {
            if active.is_finished() {
                return Ok(None);
            }
            active.advance().await?;
            Ok(Some((active.total.clone(), active)))
        })
    }

    /// Deletes the whole range, and returns the totals. Same as awaiting it, but without boxing the future.
    ///
    /// # Errors
    /// [`RequestError::Unknown`] if the delete fails after it has deleted keys. Repeating the call is safe.
    pub async fn send(self) -> Result<DeleteProgress, Error> {
        let mut active = ActiveDelete::new(self);
        while !active.is_finished() {
            if let Err(error) = active.advance().await {
                return Err(active.explain(error));
            }
        }
        Ok(active.total)
    }
}

impl IntoFuture for DeleteRange {
    type Output = Result<DeleteProgress, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// A running range delete. `total.resume` is its position.
struct ActiveDelete {
    delete: DeleteRange,
    total: DeleteProgress,
    pages: Pages<v1::DeleteRangeProgress>,
}

impl ActiveDelete {
    fn new(delete: DeleteRange) -> Self {
        let inner = &delete.keyspace.client.inner;
        let span = inner.start_span("fulcrum.v1.Kv/DeleteRange");
        let pages = Pages::of_writes(inner.until(delete.options.deadline)).with_span(span);
        Self {
            total: DeleteProgress { resume: Some(delete.resume.clone()), ..DeleteProgress::default() },
            delete,
            pages,
        }
    }

    fn is_finished(&self) -> bool {
        self.total.resume.is_none()
    }

    /// Converts the error of a page to that of the whole delete, which must not claim that nothing was applied.
    fn explain(&self, error: Error) -> Error {
        let deleted = self.total.deleted;
        if deleted == 0 && !self.total.is_lower_bound {
            return error;
        }

        let cause = match error {
            Error::Request(error) => error.why(),
            Error::Unreachable { reason } => reason,
            other => other.to_string(),
        };
        let reason = format!("the range delete stopped after at least {deleted} keys, and can be repeated: {cause}");
        Error::Request(RequestError::Unknown { reason })
    }

    /// Adds the next page to the totals.
    async fn advance(&mut self) -> Result<(), Error> {
        check_outside_transaction()?;
        let DeleteRange { keyspace, options, range, all, .. } = &self.delete;
        if range.has_empty_bound {
            return Err(Error::invalid(
                "the range has an empty prefix or bound, which would not limit it; nothing was deleted; omit that \
                 bound, or use `delete_all`",
            ));
        }

        let inner = &keyspace.client.inner;
        let resume_token = self.total.resume.clone().unwrap_or_default();
        let page_time = options.deadline.unwrap_or(inner.config.default_deadline()).min(TIME_LIMIT_MAX);

        // A new stream continues from the last reported page.
        let open = |router, _: Instant, telemetry: Telemetry| {
            let mut request = telemetry.request(v1::DeleteRangeRequest {
                keyspace: keyspace.name.clone(),
                start: range.start.clone(),
                end: range.end.clone(),
                prefix: range.prefix.clone(),
                all: *all,
                resume_token: resume_token.clone(),
                session: options.session_token(),
            });
            // The router applies this limit to each page.
            request.set_timeout(page_time);
            async move { rpc::kv(router).delete_range(request).await }
        };

        self.pages.begin_page(Instant::now() + page_time);
        let notice = WriteNotice::new(|| {
            let keys = KeyRange::prefix(&range.prefix).intersect(KeyRange::new(range.start.clone(), range.end.clone()));
            inner.mirrors.note_range_write(Some(&keyspace.name), &keys);
        });
        let page = self.pages.next(inner, open).await;
        notice.end(!matches!(page, Err(Error::Unreachable { .. })));
        self.add_to_totals(page?)
    }

    /// Records a page. An empty resume token marks the last one.
    fn add_to_totals(&mut self, page: v1::DeleteRangeProgress) -> Result<(), Error> {
        for receipt in receipts(page.receipts)? {
            self.delete.options.observe(&receipt);
            self.total.receipts.insert(receipt.group, receipt);
        }

        self.total.is_lower_bound |= self.pages.is_in_doubt();
        self.total.deleted += page.deleted;
        self.total.skipped += page.skipped;
        self.total.resume = Some(page.resume_token).filter(|token| !token.is_empty());

        if self.is_finished() {
            self.pages.end_span();
        }
        Ok(())
    }
}

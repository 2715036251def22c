//! Scans: read the keys of a keyspace in order, across all its groups, page by page.
//!
//! Each page carries a resume token, which is valid at any router. If a stream breaks, the client resumes the scan
//! with it. A caller can also store the token and resume in another process.
//!
//! At `linearizable`, a scan is whole: it has exactly the transactions of one moment. That moment ends with the
//! scan, or after 10 minutes in which the caller takes no row or page. A token then needs [`Scan::allow_torn`].

use crate::connection::rpc::{self, Telemetry};
use crate::dispatch::pages::Pages;
use crate::dispatch::read_snapshot::ReadSnapshot;
use crate::handles::keyspace::Keyspace;
use crate::handles::options::{RequestOptions, allow_torn_method, deadline_method, level_methods};
use crate::requests::outside::{is_in_transaction, note_plain_read};
use crate::values::answer::receipts;
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_api::trace::Span;
use fulcrum_api::wire::{Malformed, v1};
use fulcrum_keys::{IntoBytes, TupleKey, validate_bounds, validate_within_prefix};
use fulcrum_types::{Direction, KeyRange, Level, Receipt, VersionedValue};
use futures::stream::{self, Stream, TryStreamExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A scan of at most this many rows asks for its first page on the shared stream. That page is usually the only one.
const SHORT_ROWS: u64 = 256;

/// Removes the keys up to `last_key` from the bounds of a scan. An empty key removes none.
pub(crate) fn bounds_after(
    prefix: &[u8],
    bounds: KeyRange,
    last_key: &[u8],
    direction: Direction,
) -> Result<KeyRange, Error> {
    if last_key.is_empty() {
        return Ok(bounds);
    }

    validate_bounds(prefix, &bounds.start, &bounds.end).map_err(Error::Request)?;
    validate_within_prefix("last key", last_key, prefix).map_err(Error::Request)?;
    Ok(bounds.rest(direction, direction.after(last_key)))
}

/// A range of keys. A prefix with a whole partition key, such as `order/{1001}/`, needs only one group.
///
/// The bounds are whole keys. A request with a bound outside its prefix is `INVALID`.
///
/// ```
/// use fulcrum_client::{Partition, Range};
///
/// let recent = Range::prefix(("order", Partition(1001))).starting_at(("order", Partition(1001), 2026));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Range {
    pub(crate) start: Bytes,
    pub(crate) end: Bytes,
    pub(crate) prefix: Bytes,
    /// Whether the caller has passed an empty prefix or bound. It limits nothing, so a range delete rejects it.
    pub(crate) has_empty_bound: bool,
}

impl Range {
    /// All keys.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// All keys from `start` on.
    #[must_use]
    pub fn from(start: impl IntoBytes) -> Self {
        Self::all().starting_at(start)
    }

    /// All keys from `start` (inclusive) to `end` (exclusive).
    #[must_use]
    pub fn between(start: impl IntoBytes, end: impl IntoBytes) -> Self {
        Self::from(start).ending_before(end)
    }

    /// All keys with this prefix.
    #[must_use]
    pub fn prefix(prefix: impl IntoBytes) -> Self {
        let prefix = prefix.into_bytes();
        Self { has_empty_bound: prefix.is_empty(), prefix, ..Self::default() }
    }

    /// Leaves out the keys below `start`.
    #[must_use]
    pub fn starting_at(self, start: impl IntoBytes) -> Self {
        let start = start.into_bytes();
        Self { has_empty_bound: self.has_empty_bound || start.is_empty(), start, ..self }
    }

    /// Leaves out `end` and the keys above it.
    #[must_use]
    pub fn ending_before(self, end: impl IntoBytes) -> Self {
        let end = end.into_bytes();
        Self { has_empty_bound: self.has_empty_bound || end.is_empty(), end, ..self }
    }
}

/// A key and its value. A key with siblings has one row for each of them, consecutively and on one page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: VersionedValue,
    /// Wall clock of the leaderless replica that accepted the value, in milliseconds since the Unix epoch. Otherwise 0.
    pub written_at_ms: u64,
    /// Number of rows with this key. It exceeds 1 only in a leaderless keyspace.
    pub siblings: u32,
    /// The causal context that covers all siblings of the key. Empty in an ordered keyspace.
    pub context: Bytes,
}

impl Row {
    /// The parts of the key. `None` if it is not a tuple key.
    #[must_use]
    pub fn parts(&self) -> Option<TupleKey> {
        TupleKey::decode(&self.key)
    }

    pub(crate) fn from_wire(key: Bytes, value: Option<v1::Value>) -> Result<Self, Malformed> {
        let value = value.ok_or_else(|| Malformed::missing("row.value"))?;
        Ok(Self { key, written_at_ms: value.written_at_ms, value: value.into(), siblings: 1, context: Bytes::new() })
    }
}

/// A page of rows, with a token to resume after it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The rows, in the order of the scan.
    pub rows: Vec<Row>,
    /// Number of keys in the page.
    pub keys: u64,
    /// Token for [`Scan::after`], to continue after this page. `None` at the end of the range.
    pub resume: Option<Bytes>,
    /// One receipt per group.
    pub receipts: Vec<Receipt>,
}

impl Page {
    fn from_wire(wire: v1::ScanPage) -> Result<Self, Malformed> {
        // On the wire, a key with siblings is one row. Here each sibling becomes a row of its own.
        let mut rows = Vec::with_capacity(wire.rows.len());
        for row in wire.rows {
            let siblings = u32::try_from(row.siblings.len()).unwrap_or(u32::MAX);
            if siblings == 0 {
                let context = row.context;
                rows.push(Row { context, ..Row::from_wire(row.key, row.value)? });
                continue;
            }

            for value in row.siblings {
                rows.push(Row {
                    siblings,
                    context: row.context.clone(),
                    ..Row::from_wire(row.key.clone(), Some(value))?
                });
            }
        }

        Ok(Self {
            rows,
            keys: wire.count,
            resume: Some(wire.resume_token).filter(|token| !token.is_empty()),
            receipts: receipts(wire.receipts)?,
        })
    }
}

/// A scan. Read it with [`rows`](Scan::rows), [`pages`](Scan::pages) or [`count`](Scan::count).
///
/// ```no_run
/// use fulcrum_client::{Client, Config, Range};
/// use futures::TryStreamExt;
///
/// # async fn example(client: Client) -> Result<(), fulcrum_client::Error> {
/// let orders = client.keyspace("orders").scan(Range::prefix("order/{alice}/"));
/// println!("{} orders, and the last 20 are:", orders.clone().count().await?);
/// let mut rows = std::pin::pin!(orders.reverse().limit(20).rows());
/// while let Some(row) = rows.try_next().await? {
///     println!("{:?} = {:?}", row.key, row.value.value);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use = "call `rows` or `pages` to read it"]
pub struct Scan {
    keyspace: Keyspace,
    range: Range,
    options: RequestOptions,
    limit: Option<u64>,
    /// The token of the last page. Empty at the start of the range.
    resume: Bytes,
    /// The key after which the scan begins, or empty.
    after_key: Bytes,
    reverse: bool,
    keys_only: bool,
    count_only: bool,
}

impl Scan {
    level_methods!();
    deadline_method!();
    allow_torn_method!();

    pub(crate) fn new(keyspace: Keyspace, range: Range) -> Self {
        Self {
            options: keyspace.options.clone(),
            keyspace,
            range,
            limit: None,
            resume: Bytes::new(),
            after_key: Bytes::new(),
            reverse: false,
            keys_only: false,
            count_only: false,
        }
    }

    /// Returns the keys in descending order.
    pub fn reverse(mut self) -> Self {
        self.reverse = true;
        self
    }

    /// Returns empty values, which saves their transfer. The rows keep their versions, expiries and contexts.
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Returns the rows of at most this many keys.
    pub fn limit(mut self, rows: u64) -> Self {
        self.limit = Some(rows);
        self
    }

    /// Continues after an earlier page of the same range. `resume` is [`Page::resume`].
    pub fn after(mut self, resume: Bytes) -> Self {
        self.resume = resume;
        self
    }

    /// Continues after the last key of an earlier page, in the direction of the scan. An empty key is the first page.
    ///
    /// The key only narrows the range, so it can come from a browser. One outside the prefix is `INVALID`.
    pub fn after_key(mut self, key: impl IntoBytes) -> Self {
        self.after_key = key.into_bytes();
        self
    }

    /// Returns the bounds of the range, without the keys up to `after_key`.
    fn bounds(&self) -> Result<KeyRange, Error> {
        let bounds = KeyRange::new(self.range.start.clone(), self.range.end.clone());
        bounds_after(&self.range.prefix, bounds, &self.after_key, Direction::reverse_if(self.reverse))
    }

    /// Counts the keys, up to the [`limit`](Scan::limit). The deadline applies to each page.
    ///
    /// # Errors
    /// [`Error::Request`] if the keyspace does not exist, or if a group does not answer before the deadline.
    pub async fn count(mut self) -> Result<u64, Error> {
        self.count_only = true;
        self.pages_without_resuming().try_fold(0, |keys, page| std::future::ready(Ok(keys + page.keys))).await
    }

    /// Returns the rows in order. The deadline applies to each page, not to the whole scan.
    ///
    /// # Errors
    /// As for [`Scan::pages`].
    pub fn rows(self) -> impl Stream<Item = Result<Row, Error>> + Send + 'static {
        let rows_of = |CoveredPage { page, coverage, snapshot }| {
            let mut rows = page.rows.into_iter();
            stream::iter(std::iter::from_fn(move || {
                let row = rows.next();
                snapshot.keep();
                if let Some(coverage) = &coverage {
                    coverage.note(row.as_ref());
                }
                row.map(Ok)
            }))
        };
        self.covered_pages(Tokens::Hidden).map_ok(rows_of).try_flatten()
    }

    /// Returns the pages, with their receipts and resume tokens. The deadline applies to each page, not to the whole
    /// scan. If the caller stops before the end of the range, the scan's moment stays for the token.
    ///
    /// # Errors
    /// As for [`Scan::count`]. [`RequestError::HistoryLost`](crate::RequestError::HistoryLost) if the resume token
    /// belongs to another cluster or keyspace. An error ends the stream.
    pub fn pages(self) -> impl Stream<Item = Result<Page, Error>> + Send + 'static {
        self.covered_pages(Tokens::Returned).map_ok(CoveredPage::take)
    }

    /// Like [`Scan::pages`], for a caller that passes no token on.
    pub(crate) fn pages_without_resuming(self) -> impl Stream<Item = Result<Page, Error>> + Send + 'static {
        self.covered_pages(Tokens::Hidden).map_ok(CoveredPage::take)
    }

    fn covered_pages(self, tokens: Tokens) -> impl Stream<Item = Result<CoveredPage, Error>> + Send + 'static {
        let inner = &self.keyspace.client.inner;
        let span = match self.limit {
            Some(0) => Span::none(),
            _ => inner.start_span("fulcrum.v1.Kv/Scan"),
        };
        let cursor = ScanCursor {
            keys_left: self.limit,
            tries_shared_stream: self.limit.is_some_and(|rows| rows <= SHORT_ROWS),
            is_finished: self.limit == Some(0),
            pages: Pages::new(inner.until(self.options.deadline)).with_span(span),
            snapshot: Arc::new(ReadSnapshot::new(inner.clone())),
            tokens,
            may_be_resumed: !self.resume.is_empty(),
            scan: self,
        };

        stream::try_unfold(cursor, |mut cursor| async move {
            let Some(page) = cursor.next().await? else { return Ok(None) };
            let coverage = if is_in_transaction() { Some(cursor.coverage(&page)?) } else { None };
            Ok(Some((CoveredPage { page, coverage, snapshot: cursor.snapshot.clone() }, cursor)))
        })
    }
}

/// Whether the application gets the resume tokens of the pages.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tokens {
    Returned,
    Hidden,
}

/// A page that the caller has not received yet.
struct CoveredPage {
    page: Page,
    /// Set inside the closure of a transaction.
    coverage: Option<Coverage>,
    snapshot: Arc<ReadSnapshot>,
}

impl CoveredPage {
    /// Returns the whole page to the caller.
    fn take(self) -> Page {
        if let Some(coverage) = self.coverage {
            coverage.note(self.page.rows.last());
            coverage.note(None);
        }
        self.page
    }
}

/// Tells the transaction in whose closure a page is read how far the scan has come.
struct Coverage {
    keyspace: String,
    range: KeyRange,
    direction: Direction,
    /// Whether the page also tells about the keys after its last row.
    reaches_end: bool,
}

impl Coverage {
    /// Notes the range through a row that the caller receives. `None` is the end of the page.
    fn note(&self, row: Option<&Row>) {
        if row.is_none() && !self.reaches_end {
            return;
        }
        let next_key = row.map(|row| self.direction.after(&row.key));
        note_plain_read(|reads| reads.add_range(&self.keyspace, self.range.covered(self.direction, next_key.as_ref())));
    }
}

/// A running scan. `scan.resume` is its position.
struct ScanCursor {
    scan: Scan,
    /// What remains of the limit.
    keys_left: Option<u64>,
    /// Whether the next page is the first one of a short scan.
    tries_shared_stream: bool,
    is_finished: bool,
    pages: Pages<v1::ScanPage>,
    snapshot: Arc<ReadSnapshot>,
    tokens: Tokens,
    /// Whether the application has a token, with which it may continue at the same snapshot.
    may_be_resumed: bool,
}

impl Drop for ScanCursor {
    fn drop(&mut self) {
        if self.may_be_resumed {
            self.snapshot.leave();
        }
    }
}

impl ScanCursor {
    /// Fetches the next page. Returns `None` at the end of the range or of the limit.
    async fn next(&mut self) -> Result<Option<Page>, Error> {
        if self.is_finished {
            return Ok(None);
        }
        self.snapshot.keep();
        let scan = &self.scan;
        let request = self.request()?;
        // Each page gets the whole deadline. The time that the caller has spent on the previous one does not count.
        self.pages.begin_page(scan.keyspace.client.inner.until(scan.options.deadline));

        if self.tries_shared_stream {
            self.tries_shared_stream = false;
            if let Some(wire) = self.pages.try_shared_stream(&scan.keyspace.client.inner, &request).await? {
                return self.advance(wire).map(Some);
            }
        }

        // Other pages arrive on a stream of their own. `Pages` calls `open` whenever it needs a new one.
        let open = |router, until: Instant, telemetry: Telemetry| {
            let mut request = telemetry.request(request.clone());
            request.set_timeout(until.saturating_duration_since(Instant::now()));
            async move { rpc::kv(router).scan(request).await }
        };
        let wire = self.pages.next(&scan.keyspace.client.inner, open).await?;
        self.advance(wire).map(Some)
    }

    fn coverage(&self, page: &Page) -> Result<Coverage, Error> {
        let scan = &self.scan;
        Ok(Coverage {
            keyspace: scan.keyspace.name.clone(),
            range: KeyRange::prefix(&scan.range.prefix).intersect(scan.bounds()?),
            direction: Direction::reverse_if(scan.reverse),
            // A count has no rows that show where it has stopped.
            reaches_end: scan.count_only || (page.resume.is_none() && self.keys_left != Some(0)),
        })
    }

    /// The request for all remaining rows.
    fn request(&self) -> Result<v1::ScanRequest, Error> {
        let scan = &self.scan;
        let KeyRange { start, end } = scan.bounds()?;
        Ok(v1::ScanRequest {
            keyspace: scan.keyspace.name.clone(),
            start,
            end,
            prefix: scan.range.prefix.clone(),
            limit: self.keys_left.unwrap_or(0),
            resume_token: scan.resume.clone(),
            options: scan.options.read_options(),
            reverse: scan.reverse,
            keys_only: scan.keys_only,
            count_only: scan.count_only,
        })
    }

    /// Moves the cursor behind a page that has arrived.
    fn advance(&mut self, wire: v1::ScanPage) -> Result<Page, Error> {
        self.snapshot.observe(&wire.snapshot);
        // A cached causal context is outdated if the scan has seen another one.
        for row in &wire.rows {
            self.scan.options.contexts.forget_if_different(&row.key, &row.context);
        }
        let page = Page::from_wire(wire)?;
        self.scan.options.observe_all(&page.receipts);

        // The scan ends with the range or with the limit.
        if let Some(keys_left) = &mut self.keys_left {
            *keys_left = keys_left.saturating_sub(page.keys);
        }
        match &page.resume {
            Some(token) => self.scan.resume = token.clone(),
            None => self.is_finished = true,
        }
        self.is_finished |= self.keys_left == Some(0);
        self.may_be_resumed = page.resume.is_some() && (self.may_be_resumed || self.tokens == Tokens::Returned);
        if self.is_finished && !self.may_be_resumed {
            self.snapshot.end();
        }
        if self.is_finished {
            self.pages.end_span();
        }
        Ok(page)
    }
}

//! Scans: read the keys of a keyspace in order, across all its groups, page by page.
//!
//! Each page carries a resume token, which is valid at any router and at any time. If a stream breaks, the client
//! resumes the scan with it. A caller can also store the token and resume in another process.
//!
//! Each group is read at the requested consistency level. A scan is not a snapshot.

use crate::answer::receipts;
use crate::error::Error;
use crate::keyspace::{IntoBytes, Keyspace, RequestOptions, deadline, levels};
use crate::pages::Pages;
use crate::rpc;
use bytes::Bytes;
use fulcrum_api::trace::Span;
use fulcrum_api::wire::trace::into_metadata;
use fulcrum_api::wire::{Malformed, v1};
use fulcrum_types::{Level, Receipt, Versioned};
use futures::stream::{self, Stream, TryStreamExt};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Request;

/// The keys to scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Range {
    start: Bytes,
    end: Bytes,
    prefix: Bytes,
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
        Self { start: start.into_bytes(), ..Self::default() }
    }

    /// All keys from `start` (inclusive) to `end` (exclusive).
    #[must_use]
    pub fn between(start: impl IntoBytes, end: impl IntoBytes) -> Self {
        Self { start: start.into_bytes(), end: end.into_bytes(), prefix: Bytes::new() }
    }

    /// All keys with this prefix.
    #[must_use]
    pub fn prefix(prefix: impl IntoBytes) -> Self {
        Self { prefix: prefix.into_bytes(), ..Self::default() }
    }
}

/// A key and its value. A key with siblings has one row for each of them, consecutively and on one page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Versioned,
    /// Number of rows with this key. It exceeds 1 only in a leaderless keyspace.
    pub siblings: u32,
    /// The causal context that covers all siblings of the key. Empty in an ordered keyspace.
    pub context: Bytes,
}

impl Row {
    pub(crate) fn from_wire(key: Bytes, value: Option<v1::Value>) -> Result<Self, Malformed> {
        let value = value.ok_or_else(|| Malformed::missing("row.value"))?.into();
        Ok(Self { key, value, siblings: 1, context: Bytes::new() })
    }
}

/// A page of rows, with a token to resume after it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The rows, in key order.
    pub rows: Vec<Row>,
    /// Token for [`Scan::after`], to continue after this page. `None` at the end of the range.
    pub resume: Option<Bytes>,
    /// One receipt per group.
    pub receipts: Vec<Receipt>,
}

impl Page {
    fn from_wire(wire: v1::ScanPage) -> Result<Self, Malformed> {
        let mut rows = Vec::with_capacity(wire.rows.len());
        for row in wire.rows {
            let siblings = u32::try_from(row.siblings.len()).unwrap_or(u32::MAX);
            if siblings == 0 {
                let context = row.context;
                rows.push(Row { context, ..Row::from_wire(row.key, row.value)? });
                continue;
            }
            rows.extend(row.siblings.into_iter().map(|value| Row {
                key: row.key.clone(),
                value: value.into(),
                siblings,
                context: row.context.clone(),
            }));
        }
        Ok(Self {
            rows,
            resume: Some(wire.resume_token).filter(|token| !token.is_empty()),
            receipts: receipts(wire.receipts)?,
        })
    }
}

/// A scan. Read it with [`rows`](Scan::rows) or [`pages`](Scan::pages).
///
/// ```no_run
/// use fulcrum_client::{Client, Config, Range};
/// use futures::TryStreamExt;
///
/// # async fn example(client: Client) -> Result<(), fulcrum_client::Error> {
/// let mut rows = std::pin::pin!(client.keyspace("orders").scan(Range::prefix("order:")).limit(100).rows());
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
    resume: Bytes,
}

impl Scan {
    levels!();
    deadline!();

    pub(crate) fn new(keyspace: Keyspace, range: Range) -> Self {
        Self { options: keyspace.options.clone(), keyspace, range, limit: None, resume: Bytes::new() }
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

    /// Returns the rows in key order. The deadline applies to each page, not to the whole scan.
    pub fn rows(self) -> impl Stream<Item = Result<Row, Error>> + Send + 'static {
        self.pages().map_ok(|page| stream::iter(page.rows.into_iter().map(Ok))).try_flatten()
    }

    /// Returns the pages, with their receipts and resume tokens. The deadline applies to each page, not to the whole
    /// scan.
    pub fn pages(self) -> impl Stream<Item = Result<Page, Error>> + Send + 'static {
        let inner = &self.keyspace.client.inner;
        let span = match self.limit {
            Some(0) => Span::none(),
            _ => inner.begin(Some("fulcrum.v1.Kv/Scan")),
        };
        let cursor = ScanCursor {
            left: self.limit,
            finished: self.limit == Some(0),
            pages: Pages::new(inner.until(self.options.deadline)).under(span),
            scan: self,
        };
        stream::try_unfold(cursor, |mut cursor| async move {
            let page = cursor.next().await?;
            Ok(page.map(|page| (page, cursor)))
        })
    }
}

struct ScanCursor {
    scan: Scan,
    left: Option<u64>,
    finished: bool,
    pages: Pages<v1::ScanPage>,
}

impl ScanCursor {
    async fn next(&mut self) -> Result<Option<Page>, Error> {
        if self.finished {
            return Ok(None);
        }
        let scan = &self.scan;
        let request = v1::ScanRequest {
            keyspace: scan.keyspace.name.clone(),
            start: scan.range.start.clone(),
            end: scan.range.end.clone(),
            prefix: scan.range.prefix.clone(),
            limit: self.left.unwrap_or(0),
            resume_token: scan.resume.clone(),
            options: scan.options.read_options(),
        };
        let trace = self.pages.context();
        let open = |router, until: Instant| {
            let mut request = Request::new(request.clone());
            into_metadata(trace, request.metadata_mut());
            request.set_timeout(until.saturating_duration_since(Instant::now()));
            async move { rpc::kv(router).scan(request).await }
        };
        let wire = self.pages.next(&scan.keyspace.client.inner, open).await?;
        self.take(wire).map(Some)
    }

    fn take(&mut self, wire: v1::ScanPage) -> Result<Page, Error> {
        let keys = wire.rows.len() as u64;
        for row in &wire.rows {
            self.scan.options.contexts.forget_other(&row.key, &row.context);
        }
        let page = Page::from_wire(wire)?;
        for receipt in &page.receipts {
            self.scan.options.observe(receipt);
        }
        if let Some(left) = &mut self.left {
            *left = left.saturating_sub(keys);
        }
        match &page.resume {
            Some(token) => self.scan.resume = token.clone(),
            None => self.finished = true,
        }
        self.finished |= self.left == Some(0);
        if self.finished {
            self.pages.end();
        }
        let deadline = self.scan.options.deadline;
        self.pages.renew(self.scan.keyspace.client.inner.until(deadline));
        Ok(page)
    }
}

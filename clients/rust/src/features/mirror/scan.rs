//! Scans and counts of a mirror.

use super::Mirror;
use crate::handles::keyspace::Keyspace;
use crate::handles::options::into_future;
use crate::requests::outside::note_plain_read;
use crate::requests::scan::{Page, Range, Row, Scan, bounds_after};
use crate::values::client_id;
use crate::values::error::Error;
use crate::values::mirror_state::{MirrorState, ReadKeys};
use bytes::Bytes;
use fulcrum_keys::{IntoBytes, validate_bounds, validate_within_prefix};
use fulcrum_types::{Direction, KeyRange, VersionedValue};
use futures::TryStreamExt;
use futures::future::BoxFuture;

/// A scan of a mirror. Awaiting it returns all rows as one [`Page`] without a resume token.
///
/// ```no_run
/// # async fn example(flags: fulcrum_client::Mirror) -> Result<(), fulcrum_client::Error> {
/// use fulcrum_client::Range;
///
/// let first = flags.scan(Range::all()).limit(20).await?.rows;
/// println!("{} of {}", first.len(), flags.scan(Range::all()).count().await?);
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use = "await it, or call `count`"]
pub struct MirrorScan<'a> {
    mirror: &'a Mirror,
    range: Range,
    direction: Direction,
    limit: Option<u64>,
    after_key: Bytes,
}

impl<'a> MirrorScan<'a> {
    pub(super) fn new(mirror: &'a Mirror, mut range: Range) -> Self {
        if range.prefix.is_empty() {
            range.prefix = mirror.shared().prefix.clone();
        }
        Self { mirror, range, direction: Direction::Forward, limit: None, after_key: Bytes::new() }
    }

    /// See [`Scan::reverse`].
    pub fn reverse(mut self) -> Self {
        self.direction = Direction::Reverse;
        self
    }

    /// See [`Scan::limit`].
    pub fn limit(mut self, rows: u64) -> Self {
        self.limit = Some(rows);
        self
    }

    /// See [`Scan::after_key`].
    pub fn after_key(mut self, key: impl IntoBytes) -> Self {
        self.after_key = key.into_bytes();
        self
    }

    /// Counts the keys, up to the limit.
    ///
    /// # Errors
    /// As for [`Mirror::get`].
    pub async fn count(self) -> Result<u64, Error> {
        let keys = self.keys()?;
        let from_copy = |state: &MirrorState, _| self.entries(state, &keys).count() as u64;
        let from_router = |keyspace, _| -> BoxFuture<'_, _> { Box::pin(self.at_router(&keyspace).count()) };
        let count = self.mirror.read(ReadKeys::Range(&keys), from_copy, from_router).await?;
        self.note_plain_read(keys);
        Ok(count)
    }

    async fn send(self) -> Result<Page, Error> {
        let (scan, keys) = (&self, &self.keys()?);
        let from_copy = |state: &MirrorState, receipt| {
            let rows = Vec::from_iter(scan.entries(state, keys).map(|(key, value)| Row {
                key: key.clone(),
                value: value.clone(),
                written_at_ms: 0,
                siblings: 1,
                context: Bytes::new(),
            }));
            Page { keys: rows.len() as u64, rows, resume: None, receipts: vec![receipt] }
        };
        let from_router = |keyspace, began| -> BoxFuture<'_, _> {
            Box::pin(async move {
                let page = scan.read_at_router(&keyspace).await?;
                let rows = page.rows.iter().map(|row| (&row.key, &row.value)).collect();
                let mut state = scan.mirror.shared().state.write();
                state.note_scan(&scan.covered(keys, &page), &rows, began, client_id::now());
                Ok(page)
            })
        };
        let page = self.mirror.read(ReadKeys::Range(keys), from_copy, from_router).await?;
        self.note_plain_read(self.covered(keys, &page));
        Ok(page)
    }

    /// Returns the range of the keys that the scan may return.
    fn keys(&self) -> Result<KeyRange, Error> {
        let Range { prefix, start, end, .. } = &self.range;
        validate_within_prefix("prefix", prefix, &self.mirror.shared().prefix).map_err(Error::Request)?;
        validate_bounds(prefix, start, end).map_err(Error::Request)?;
        let bounds = bounds_after(prefix, KeyRange::new(start.clone(), end.clone()), &self.after_key, self.direction)?;
        Ok(KeyRange::prefix(prefix).intersect(bounds))
    }

    fn entries<'s>(
        &self,
        state: &'s MirrorState,
        keys: &KeyRange,
    ) -> impl Iterator<Item = (&'s Bytes, &'s VersionedValue)> {
        let limit = self.limit.and_then(|rows| usize::try_from(rows).ok()).unwrap_or(usize::MAX);
        self.direction.order(state.copy().range::<Bytes, _>(keys.bounds())).take(limit)
    }

    /// Returns the part of `keys` about which a result tells.
    fn covered(&self, keys: &KeyRange, page: &Page) -> KeyRange {
        match page.rows.last() {
            _ if self.limit != Some(page.keys) => keys.clone(),
            Some(last) => keys.covered(self.direction, Some(&self.direction.after(&last.key))),
            None => KeyRange::new(&b"\0"[..], &b"\0"[..]),
        }
    }

    fn note_plain_read(&self, covered: KeyRange) {
        note_plain_read(|reads| reads.add_range(&self.mirror.shared().keyspace, covered));
    }

    fn at_router(&self, keyspace: &Keyspace) -> Scan {
        let mut scan = keyspace.scan(self.range.clone()).after_key(&self.after_key);
        if self.direction == Direction::Reverse {
            scan = scan.reverse();
        }
        match self.limit {
            Some(rows) => scan.limit(rows),
            None => scan,
        }
    }

    async fn read_at_router(&self, keyspace: &Keyspace) -> Result<Page, Error> {
        let mut all = Page { rows: Vec::new(), keys: 0, resume: None, receipts: Vec::new() };
        let mut pages = Box::pin(self.at_router(keyspace).pages_without_resuming());
        while let Some(page) = pages.try_next().await? {
            all.keys += page.keys;
            all.rows.extend(page.rows);
            all.receipts.extend(page.receipts);
        }
        Ok(all)
    }
}
into_future!(MirrorScan -> Page);

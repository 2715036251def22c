//! Scans and range deletes in transactions. The client adds the transaction's buffered writes to the rows that the
//! servers return.

use super::answer::TransactionSnapshot;
use super::attempt::Attempt;
use super::contents::AttemptContents;
use super::handle::Transaction;
use super::reader::ReadSet;
use super::scanned::Rows;
use crate::requests::scan::{Range, bounds_after};
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_cluster::key::LimitError;
use fulcrum_cluster::limits::MAX_TRANSACTION_KEYS;
use fulcrum_keys::IntoBytes;
use fulcrum_types::{Direction, InKeyspace, KeyRange, RangeRead};
use futures::future::BoxFuture;
use parking_lot::MutexGuard;

/// A scan in a transaction. Await it to receive the keys with their values. See [`Transaction::scan`].
#[must_use = "a request is sent when awaited"]
pub struct TransactionScan<'a> {
    attempt: &'a Attempt,
    keyspace: String,
    read: RangeRead,
    limit: Option<u32>,
    /// The key after which the scan begins, or empty.
    after_key: Bytes,
}

impl From<Range> for RangeRead {
    fn from(Range { start, end, prefix, .. }: Range) -> Self {
        Self { prefix, within: KeyRange { start, end }, ..Self::default() }
    }
}

impl Transaction {
    /// Returns the keys of a range with their values, in key order. The rows include this transaction's writes.
    ///
    /// The transaction commits only if the range still has the same rows, so a key that another client adds makes it
    /// run again. A prefix with a whole partition key needs one group, and any other range all groups of its keyspace.
    ///
    /// ```no_run
    /// use fulcrum_client::{Client, Error, Range};
    ///
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let placed = client.transaction(async |t| -> Result<_, Error> {
    ///     let has_room = t.scan("shop", Range::prefix("open/{alice}/")).limit(3).await?.len() < 3;
    ///     if has_room {
    ///         t.put("shop", "open/{alice}/7", "tea");
    ///     }
    ///     Ok(has_room)
    /// });
    /// println!("placed: {:?}", placed.await?.outcome);
    /// # Ok(()) }
    /// ```
    ///
    /// A transaction has at most 16 ranges with 10,000 rows in all, and a scan reads at most 8 MiB. A larger result is
    /// an error, and is never truncated. Keys that an earlier scan has covered count towards no limit.
    ///
    /// # Errors
    /// [`Error::Request`] if the range or the result is too large. See [`Transaction::get`] for the other errors.
    pub fn scan(&self, keyspace: &str, range: Range) -> TransactionScan<'_> {
        let keyspace = keyspace.to_owned();
        TransactionScan { attempt: &self.attempt, keyspace, read: range.into(), limit: None, after_key: Bytes::new() }
    }

    /// Deletes the keys of a range when the transaction commits, and returns their number. It reads the keys like a
    /// scan, so the range is empty after the commit. They count towards the transaction's limit of 1,024 keys.
    ///
    /// # Errors
    /// [`Error::Request`] if there are more keys, or if the range has no prefix or bound, or an empty one. See
    /// [`Transaction::get`] for the other errors.
    pub async fn delete_range(&self, keyspace: &str, range: Range) -> Result<u64, Error> {
        let result = if range.has_empty_bound || range == Range::all() {
            Err(Error::invalid(
                "the range has no prefix or bound, or an empty one; nothing was applied; limit the range",
            ))
        } else {
            self.scan(keyspace, range).delete_rows().await
        };
        result.inspect_err(|error| self.attempt.contents().fail(error))
    }

    /// Reads a snapshot as a part of this transaction, whose commit validates it.
    pub(super) async fn snapshot(&self, wanted: ReadSet) -> Result<TransactionSnapshot, Error> {
        let mut snapshot = TransactionSnapshot { values: Vec::new(), ranges: Vec::new(), receipts: Vec::new() };

        self.attempt.read_keys(&wanted.keys).await?;
        for key in &wanted.keys {
            snapshot.values.push(self.attempt.contents().versioned_or_fail(key)?);
        }

        for InKeyspace { keyspace, what: read } in wanted.ranges {
            let limit = if read.limit == 0 { None } else { Some(read.limit) };
            // Later scans need the values of these rows.
            let read = RangeRead { keys_only: false, ..read };
            let scan = TransactionScan { attempt: &self.attempt, keyspace, read, limit, after_key: Bytes::new() };
            snapshot.ranges.push(scan.run().await?);
        }
        Ok(snapshot)
    }
}

impl TransactionScan<'_> {
    /// Returns at most this many rows. The commit then checks only the part of the range that the scan has read.
    pub fn limit(mut self, rows: u32) -> Self {
        self.limit = Some(rows);
        self
    }

    /// Returns the keys in descending order.
    pub fn reverse(mut self) -> Self {
        self.read.direction = Direction::Reverse;
        self
    }

    /// Continues after the last key of an earlier page. See [`Scan::after_key`](crate::Scan::after_key).
    pub fn after_key(mut self, key: impl IntoBytes) -> Self {
        self.after_key = key.into_bytes();
        self
    }

    /// Returns the rows. After an error, the attempt cannot commit.
    async fn run(self) -> Result<Rows, Error> {
        let attempt = self.attempt;
        let result = self.read_rows().await;
        if let Err(error) = &result {
            attempt.contents().fail(error);
        }
        result
    }

    /// Reads the unread parts of the range in its direction, until it has enough rows before the next one.
    async fn read_rows(mut self) -> Result<Rows, Error> {
        let within = self.read.within.clone();
        self.read.within = bounds_after(&self.read.prefix, within, &self.after_key, self.read.direction)?;

        let wanted = self.limit.map_or(usize::MAX, |limit| limit as usize);
        let range = self.read.range();
        let direction = self.read.direction;
        let mut unread = self.first_part();

        loop {
            let rows = match &unread {
                Some(unread) if direction == Direction::Forward => self.rows_in(&range.start, &unread.start)?,
                Some(unread) => self.rows_in(&unread.end, &range.end)?,
                None => self.attempt.contents().rows_or_fail(&self.keyspace, &range)?,
            };
            let part = match unread {
                Some(part) if rows.len() < wanted => part,
                _ => return Ok(direction.order(rows.into_iter()).take(wanted).collect()),
            };

            // Each buffered delete can hide one row.
            let needed =
                (wanted - rows.len()).saturating_add(self.attempt.contents().deletes_in(&self.keyspace, &part));
            let limit = u32::try_from(needed).unwrap_or(0);
            unread = self.read_part(&part, limit).await?.scanned(&self.keyspace).first_unread(&range, direction);
        }
    }

    /// Deletes the rows. It reads no values, so each delete must hide its row before another scan can see it.
    async fn delete_rows(mut self) -> Result<u64, Error> {
        self.read.keys_only = true;
        let range = self.read.range();
        let mut unread = self.first_part();
        let mut deleted = self.attempt.contents().delete_known(&self.keyspace, &range);

        while self.attempt.contents().written_keys() <= MAX_TRANSACTION_KEYS {
            let Some(part) = unread else { return Ok(deleted) };
            let mut contents = self.read_part(&part, MAX_TRANSACTION_KEYS as u32 + 1).await?;
            if contents.has_values_in(&self.keyspace, &range) {
                let reason = "the transaction wrote into a running range delete; nothing was applied; await it first";
                return Err(Error::invalid(reason));
            }
            deleted += contents.delete_known(&self.keyspace, &range);
            unread = contents.scanned(&self.keyspace).first_unread(&range, Direction::Forward);
        }
        Err(Error::Request(LimitError::TooManyDeletes.into()))
    }

    /// Returns the first part of the range to read. Unusual bounds always reach the servers, which can reject them.
    fn first_part(&self) -> Option<KeyRange> {
        let RangeRead { prefix, within, direction, .. } = &self.read;
        let range = self.read.range();
        let is_usual = |bound: &Bytes| bound.is_empty() || bound.starts_with(prefix);
        if range.is_empty() || !is_usual(&within.start) || !is_usual(&within.end) {
            return Some(range);
        }
        self.attempt.contents().scanned(&self.keyspace).first_unread(&range, *direction)
    }

    /// Returns the rows from `start` to `end`, which have all been read. Equal bounds have none.
    fn rows_in(&self, start: &Bytes, end: &Bytes) -> Result<Rows, Error> {
        if start == end {
            return Ok(Vec::new());
        }
        self.attempt.contents().rows_or_fail(&self.keyspace, &KeyRange::new(start.clone(), end.clone()))
    }

    /// Reads the first rows of a part of the range, and records them for the commit's check and for later scans.
    async fn read_part(&self, part: &KeyRange, limit: u32) -> Result<MutexGuard<'_, AttemptContents>, Error> {
        let range = self.read.range();
        let mut read = RangeRead { limit, ..self.read.clone() };
        if part.start != range.start {
            read.within.start = part.start.clone();
        }
        if part.end != range.end {
            read.within.end = part.end.clone();
        }

        let request = InKeyspace { keyspace: self.keyspace.clone(), what: read };
        let mut values =
            self.attempt.reader().read(ReadSet { keys: Vec::new(), ranges: vec![request.clone()] }).await?;
        let found = values.ranges.pop().unwrap_or_default();

        // A full page covers the range only up to its last key.
        let direction = self.read.direction;
        let is_full = found.rows.len() == limit as usize;
        let next_key = match found.rows.last() {
            Some((last_key, _)) if is_full => Some(direction.after(last_key)),
            _ => None,
        };

        let mut contents = self.attempt.contents();
        contents.add_range_read(request, found.check, values.receipts);
        contents.scanned(&self.keyspace).add(&part.covered(direction, next_key.as_ref()), found.rows);
        Ok(contents)
    }
}

impl<'a> IntoFuture for TransactionScan<'a> {
    type Output = Result<Vec<(Bytes, Bytes)>, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.run().await?.into_iter().map(|(key, row)| (key, row.value)).collect()) })
    }
}

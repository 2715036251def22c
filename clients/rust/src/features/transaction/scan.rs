//! Scans in transactions. The client adds the transaction's buffered writes to the rows that the servers return.

use super::answer::TransactionSnapshot;
use super::attempt::Attempt;
use super::contents::Rows;
use super::handle::Transaction;
use super::reader::ReadSet;
use crate::requests::scan::Range;
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_cluster::limits::MAX_RANGE_ROWS;
use fulcrum_types::{Direction, InKeyspace, KeyRange, RangeRead};
use futures::future::BoxFuture;

/// A scan in a transaction. Await it to receive the keys with their values. See [`Transaction::scan`].
#[must_use = "a request is sent when awaited"]
pub struct TransactionScan<'a> {
    attempt: &'a Attempt,
    keyspace: String,
    read: RangeRead,
    limit: Option<u32>,
}

impl From<Range> for RangeRead {
    fn from(Range { start, end, prefix, .. }: Range) -> Self {
        Self { prefix, within: KeyRange { start, end }, ..Self::default() }
    }
}

impl Transaction {
    /// Returns the keys of a range with their values, in key order. The rows include this transaction's writes.
    ///
    /// The range needs a prefix with a whole partition key. The transaction commits only if the range still has the
    /// same rows, so a key that another client adds makes it run again.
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
    /// A transaction has at most 16 scans. Each returns at most 1,024 rows and 8 MiB. A larger result is an error, and
    /// is never truncated.
    ///
    /// # Errors
    /// [`Error::Request`] if the range or the result is too large. See [`Transaction::get`] for the other errors.
    pub fn scan(&self, keyspace: &str, range: Range) -> TransactionScan<'_> {
        TransactionScan { attempt: &self.attempt, keyspace: keyspace.to_owned(), read: range.into(), limit: None }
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
            let scan = TransactionScan { attempt: &self.attempt, keyspace, read, limit };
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

    /// Returns the rows. After an error, the attempt cannot commit.
    async fn run(self) -> Result<Rows, Error> {
        let attempt = self.attempt;
        let result = self.read_rows().await;
        if let Err(error) = &result {
            attempt.contents().fail(error);
        }
        result
    }

    /// Reads until it has enough rows. One read is enough, unless the limit and the buffered deletes together exceed
    /// the rows of one response.
    async fn read_rows(mut self) -> Result<Rows, Error> {
        let wanted = self.limit.map_or(usize::MAX, |limit| limit as usize);
        let mut rows = Vec::new();

        while rows.len() < wanted {
            let range = self.read.query().range;
            if self.limit.is_some() {
                // Each buffered delete can hide one row. The servers reject a limit that is too high.
                let deletes = self.attempt.contents().deletes_in(&self.keyspace, &range);
                let needed = (wanted - rows.len()).saturating_add(deletes);
                self.read.limit = needed.min(MAX_RANGE_ROWS.max(wanted)) as u32;
            }

            let Some(next_key) = self.read_page(&range, &mut rows).await? else { break };
            self.read.within = range.rest(self.read.direction, next_key);
        }

        rows.truncate(wanted);
        Ok(rows)
    }

    /// Appends the first rows of `range` to `rows`. Returns where the range continues, if the page was full.
    async fn read_page(&self, range: &KeyRange, rows: &mut Rows) -> Result<Option<Bytes>, Error> {
        let request = InKeyspace { keyspace: self.keyspace.clone(), what: self.read.clone() };
        let mut values =
            self.attempt.reader().read(ReadSet { keys: Vec::new(), ranges: vec![request.clone()] }).await?;
        let found = values.ranges.pop().unwrap_or_default();

        // A full page covers the range only up to its last key.
        let direction = self.read.direction;
        let is_full = found.rows.len() == self.read.limit as usize;
        let next_key = match found.rows.last() {
            Some((last_key, _)) if is_full => Some(direction.after(last_key)),
            _ => None,
        };
        let covered = range.covered(direction, next_key.as_ref());

        // Record the read for the commit's check, and merge the buffered writes into the rows.
        let mut contents = self.attempt.contents();
        contents.add_range_read(request, found.check, values.receipts);
        let page = contents.rows_or_fail(&self.keyspace, &covered, found.rows)?;
        rows.extend(direction.order(page.into_iter()));
        Ok(next_key)
    }
}

impl<'a> IntoFuture for TransactionScan<'a> {
    type Output = Result<Vec<(Bytes, Bytes)>, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.run().await?.into_iter().map(|(key, row)| (key, row.value)).collect()) })
    }
}

//! Scans in transactions. The client adds the transaction's buffered writes to the rows that the servers return.

use super::{Attempt, AttemptContents, Transaction};
use crate::error::Error;
use crate::scan::Range;
use crate::transaction::Snapshot;
use crate::transaction::reader::ReadSet;
use bytes::Bytes;
use fulcrum_cluster::limits::MAX_RANGE_ROWS;
use fulcrum_types::{Direction, InKeyspace, KeyRange, Mutation, NamedKey, RangeRead, RangeRows, Versioned};
use futures::future::BoxFuture;
use std::collections::BTreeMap;

/// Keys with their values.
type Rows = Vec<(Bytes, Versioned)>;

/// A scan in a transaction. Await it to receive the keys with their values. See [`Transaction::scan`].
#[must_use = "a request is sent when awaited"]
pub struct TransactionScan<'a> {
    attempt: &'a Attempt,
    keyspace: String,
    read: RangeRead,
    limit: Option<u32>,
}

impl From<Range> for RangeRead {
    fn from(Range { start, end, prefix }: Range) -> Self {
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
    /// is never truncated. See [`Transaction::get`] for the other errors.
    pub fn scan(&self, keyspace: &str, range: Range) -> TransactionScan<'_> {
        TransactionScan { attempt: &self.attempt, keyspace: keyspace.to_owned(), read: range.into(), limit: None }
    }

    /// Reads a snapshot as a part of this transaction, whose commit validates it.
    pub(in crate::transaction) async fn snapshot(&self, wanted: ReadSet) -> Result<Snapshot, Error> {
        let keys: Vec<_> = wanted.keys.iter().map(|key| (key.keyspace.clone(), key.what.clone())).collect();
        self.get_many(keys).await?;
        let mut snapshot = Snapshot { values: Vec::new(), ranges: Vec::new(), receipts: Vec::new() };
        for key in &wanted.keys {
            let stored = self.attempt.with(|contents| contents.reads.get(key)?.value.clone());
            snapshot.values.push(self.attempt.with(|contents| contents.versioned_over(key, stored))?);
        }
        for InKeyspace { keyspace, what: read } in wanted.ranges {
            let limit = (read.limit > 0).then_some(read.limit);
            snapshot.ranges.push(TransactionScan { attempt: &self.attempt, keyspace, read, limit }.run().await?);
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
        self.rows().await.inspect_err(|error| attempt.with(|contents| contents.fail(error)))
    }

    /// Reads until it has enough rows. One read is enough, unless the limit and the buffered deletes together exceed
    /// the rows of one response.
    async fn rows(self) -> Result<Rows, Error> {
        let Self { attempt, keyspace, mut read, limit } = self;
        let (mut rows, wanted, direction) =
            (Vec::new(), limit.map_or(usize::MAX, |rows| rows as usize), read.direction);
        while rows.len() < wanted {
            let range = read.query().range;
            if limit.is_some() {
                let deletes = attempt.with(|contents| contents.deletes_in(&keyspace, &range));
                // The servers reject a limit that is too high.
                read.limit = (wanted - rows.len()).saturating_add(deletes).min(MAX_RANGE_ROWS.max(wanted)) as u32;
            }
            let named = InKeyspace { keyspace: keyspace.clone(), what: read.clone() };
            let mut values = attempt.reader.read(ReadSet { keys: Vec::new(), ranges: vec![named.clone()] }).await?;
            let found = values.ranges.pop().unwrap_or_default();
            let last = found.rows.last().filter(|_| found.rows.len() == read.limit as usize);
            let next = last.map(|(key, _)| direction.after(key));
            let covered = range.covered(direction, next.as_ref());
            let page = attempt.with(|contents| {
                contents.receipts.extend(values.receipts);
                contents.range_reads.push(named);
                contents.take_range(&keyspace, &covered, found)
            })?;
            rows.extend(direction.order(page.into_iter()));
            let Some(next) = next else { break };
            read.within = range.rest(direction, next);
        }
        rows.truncate(wanted);
        Ok(rows)
    }
}

impl<'a> IntoFuture for TransactionScan<'a> {
    type Output = Result<Vec<(Bytes, Bytes)>, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.run().await?.into_iter().map(|(key, row)| (key, row.value)).collect()) })
    }
}

impl AttemptContents {
    /// Returns the keys of a range that the transaction has written.
    fn written_in(&self, keyspace: &str, range: &KeyRange) -> Vec<NamedKey> {
        let first = InKeyspace { keyspace: keyspace.to_owned(), what: range.start.clone() };
        let keys = self.written.range(first..).map(|(key, _)| key);
        keys.take_while(|key| key.keyspace == keyspace && range.contains(&key.what)).cloned().collect()
    }

    fn deletes_in(&self, keyspace: &str, range: &KeyRange) -> usize {
        self.written_in(keyspace, range).iter().filter(|key| self.mutation(key) == Some(&Mutation::Delete)).count()
    }

    /// Stores the check of a range read. Returns the rows that the transaction sees in the covered range, in key order.
    fn take_range(&mut self, keyspace: &str, covered: &KeyRange, found: RangeRows) -> Result<Rows, Error> {
        self.ranges.push(InKeyspace { keyspace: keyspace.to_owned(), what: found.check });
        let mut rows: BTreeMap<Bytes, Versioned> = found.rows.into_iter().collect();
        for key in self.written_in(keyspace, covered) {
            if let Some(value) = self.versioned_over(&key, rows.remove(&key.what))? {
                rows.insert(key.what, value);
            }
        }
        Ok(rows.into_iter().collect())
    }
}

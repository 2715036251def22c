//! Allowances: memory that a server reserves for the response to a read, before it asks a shard-node.
//!
//! The first attempt guesses the size. If the response is larger, the node names its size instead of sending it, and
//! the next attempt waits for that much memory.

use super::{Account, Awaits, Charge, Pool};
use bytes::Bytes;
use fulcrum_cluster::limits::{LARGE_BYTES, MAX_RANGE_PAGE_ROWS};
use fulcrum_types::{CutOperation, Operation, Query, RequestError, TransactionOperation};

/// A response may have this size, and `UNRESERVED_PER_KEY` more for each key, without a reservation.
pub const UNRESERVED_BYTES: usize = 4 * 1024;
const UNRESERVED_PER_KEY: usize = 128;
/// The least size that a guess assumes for the value of a key.
const GUESS_PER_KEY: usize = 1024;
/// The least size that a guess assumes for a row of a page.
const GUESS_PER_ROW: usize = 4 * 1024;
/// Memory of a decoded row, without its key and value.
const ROW_BYTES: usize = 192;
/// Largest reservation for a response whose size is only a guess.
const GUESS_MAX: usize = 10 * 1024 * 1024;
/// The least size that an estimate assumes for an encoded row.
const ENCODED_ROW_BYTES_MIN: usize = 16;

impl Account {
    /// Returns an allowance for the response to `operation` without waiting. Its size is a guess from the connection's
    /// recent responses. Returns `None` if the operation reads no values for a client.
    #[must_use]
    pub fn guess_allowance(&self, operation: &Operation) -> Option<Allowance> {
        let connection = &self.call()?.connection;
        let recent = connection.recent_bytes_per_key();
        let shape = ResponseShape::of(operation)?;
        let per_key = GUESS_PER_KEY.max(recent + recent / 2);
        // Whole pages for a few dozen short scans would fill the pool, and the nodes would throttle all further reads.
        let per_row = GUESS_PER_ROW.max(4 * connection.recent_bytes_per_row());
        let page_bytes = shape.page_bytes.min(shape.page_rows.saturating_mul(per_row));
        let guess = GUESS_MAX.min(page_bytes + shape.keys.saturating_mul(per_key));

        // If the pool is tight, the read still gets the size that needs no reservation.
        let unreserved = UNRESERVED_BYTES + shape.keys * UNRESERVED_PER_KEY;
        let charge = if guess > unreserved { self.try_reserve_response(guess) } else { None };
        let bytes = charge.as_ref().map_or(unreserved, Charge::bytes);
        Some(Allowance { bytes, charge, account: self.clone(), shape })
    }

    /// Waits for an allowance of `bytes`, which a shard-node has named as the size of its response to `operation`.
    ///
    /// # Errors
    /// The connection was evicted.
    pub async fn allowance(&self, operation: &Operation, bytes: usize) -> Result<Option<Allowance>, RequestError> {
        if self.call().is_none() {
            return Ok(None);
        }
        let Some(shape) = ResponseShape::of(operation) else {
            return Ok(None);
        };

        // The response can grow until the next attempt.
        let bytes = bytes + bytes / 16 + UNRESERVED_BYTES;
        let charge = self.reserve_response(bytes).await?;
        Ok(Some(Allowance { bytes, charge: Some(charge), account: self.clone(), shape }))
    }
}

/// What a read says about the size of its response.
#[derive(Clone, Copy, Debug)]
struct ResponseShape {
    keys: usize,
    /// Size of a full page. A large last row can exceed it.
    page_bytes: usize,
    page_rows: usize,
}

impl ResponseShape {
    fn of(operation: &Operation) -> Option<Self> {
        match operation {
            Operation::Read(read) => Some(Self::of_query(&read.query)),
            Operation::Transaction(TransactionOperation::Read { keys, ranges, .. }) => {
                let rows: usize = ranges.iter().map(|query| query.limit as usize).sum();
                Some(Self { keys: keys.len() + ranges.len(), page_bytes: 0, page_rows: rows.min(MAX_RANGE_PAGE_ROWS) })
            }
            Operation::Scan(scan) => {
                Some(Self::of_page(scan.total_limit, scan.query.max_bytes.saturating_mul(scan.groups.len() as u32)))
            }
            Operation::Cut(CutOperation::Read(read)) => Some(Self::of_query(&read.query)),
            _ => None,
        }
    }

    fn of_query(query: &Query) -> Self {
        match query {
            Query::Get { keys, .. } => Self::of_keys(keys.len()),
            Query::Scan(scan) | Query::Current(scan) => Self::of_page(scan.limit, scan.max_bytes),
            // Most polls of a watch wait long and find nothing, so they must not reserve a page.
            Query::Changes(_) => Self::of_keys(1),
            Query::Count(_) => Self::of_keys(1),
        }
    }

    fn of_keys(keys: usize) -> Self {
        Self { keys, page_bytes: 0, page_rows: 0 }
    }

    fn of_page(rows: u32, bytes: u32) -> Self {
        let page_rows = rows as usize;
        let bytes_with_margin = bytes as usize * 5 / 4;
        Self { keys: 1, page_bytes: page_rows * ROW_BYTES + bytes_with_margin, page_rows }
    }
}

/// The largest response that the sender of a read has memory for. A shard-node answers with
/// [`RequestError::Throttled`] instead of a larger one.
#[derive(Debug)]
pub struct Allowance {
    bytes: usize,
    charge: Option<Charge>,
    account: Account,
    shape: ResponseShape,
}

impl Allowance {
    /// The size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Turns the allowance into a charge for the response that has arrived.
    #[must_use]
    pub fn settle(self, response: Bytes) -> Bytes {
        if let Some(call) = self.account.call() {
            let bytes_per_key = response.len().saturating_sub(self.shape.page_bytes) / self.shape.keys.max(1);
            call.connection.record_response(bytes_per_key);
            if let Some(bytes_per_row) = response.len().checked_div(self.shape.page_rows) {
                call.connection.record_page(bytes_per_row);
            }
        }

        let rows = self.shape.page_rows.min(response.len() / ENCODED_ROW_BYTES_MIN);
        if rows == 0 && response.len() <= UNRESERVED_BYTES {
            return response;
        }

        let mut charge = self.charge.unwrap_or_else(|| self.account.take(Pool::Responses, 0));
        // The call may keep the response while it waits for other groups.
        charge.renew(response.len() + rows * ROW_BYTES, Awaits::Cluster);

        // Rows can stay for long, and a slice keeps the whole buffer of the node's stream in memory.
        if rows > 0 && response.len() < LARGE_BYTES {
            return charge.attach(Bytes::copy_from_slice(&response));
        }
        charge.attach(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pools::Pools;
    use fulcrum_types::{KeyRange, Level, ReadRequest, ScanQuery};

    #[tokio::test]
    async fn a_short_scan_reserves_memory_by_the_size_of_recent_rows() {
        let pools = Pools::new(256 << 20);
        let account = Account::open(&pools.connection(([127, 0, 0, 1], 1).into()));
        let query = Query::Scan(ScanQuery::new(KeyRange::default(), 10, 1 << 20));
        let scan = Operation::Read(ReadRequest::new(Level::Eventual, query));

        let first = account.guess_allowance(&scan).unwrap();
        assert!((40_000..50_000).contains(&first.bytes()), "{first:?}");
        drop(first.settle(vec![0; 500_000].into()));
        assert!(account.guess_allowance(&scan).unwrap().bytes() > 500_000);
    }
}

//! What a read asks of one shard group: keys, the rows of a range, or changes.

use crate::ids::Index;
use crate::range::{Direction, KeyRange};
use crate::watch::{Cursor, Selection};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// What to read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Values of these keys, in this order. The response ends before the first value that would take it above 8 MiB. A
    /// coalesced query fails instead.
    Get {
        /// The keys.
        #[serde(deserialize_with = "crate::codec::packed")]
        keys: Vec<Bytes>,
        /// Whether each key comes from a separate client request. Such requests must not delay each other. If one key
        /// would have to wait for a transaction's decision, the whole query therefore fails at once with
        /// [`Locked`](crate::RequestError::Locked).
        coalesced: bool,
    },
    /// The keys of a range, in order. A row above the byte limit is returned only if the range begins at its key.
    Scan(ScanQuery),
    /// Like [`Query::Scan`], but returns the exact state as of one log entry. A watch loads its initial state with this
    /// query and continues from the next entry, so it receives no change twice. The query waits until the group has
    /// resolved the committed transactions in the range. If a page has no rows, its `next` is the last key that it
    /// covers, followed by a zero byte.
    Current(ScanQuery),
    /// Changes made by applied log entries.
    Changes(ChangesQuery),
    /// The number of rows that [`Query::Scan`] would return.
    Count(ScanQuery),
}

impl Query {
    /// Reads these keys for one client request.
    #[must_use]
    pub fn get(keys: Vec<Bytes>) -> Self {
        Query::Get { keys, coalesced: false }
    }
}

/// Requests one page of the rows of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanQuery {
    /// The keys to read.
    pub range: KeyRange,
    /// The order of the rows.
    pub direction: Direction,
    /// Whether the rows have empty values. Versions, expiries and causal contexts remain.
    pub keys_only: bool,
    /// Maximum number of rows.
    pub limit: u32,
    /// Approximate limit in bytes.
    pub max_bytes: u32,
    /// Whether even the first row must fit into `max_bytes`. The page can then end where it has begun.
    pub has_hard_limit: bool,
}

impl ScanQuery {
    /// Reads keys and values in ascending order.
    #[must_use]
    pub fn new(range: KeyRange, limit: u32, max_bytes: u32) -> Self {
        Self { range, direction: Direction::Forward, keys_only: false, limit, max_bytes, has_hard_limit: false }
    }

    /// Whether the row of `key` may exceed `max_bytes`. No possible key of the range may come before it.
    #[must_use]
    pub fn allows_oversized(&self, key: &[u8]) -> bool {
        !self.has_hard_limit && self.range.covered(self.direction, Some(&self.direction.before(key))).is_empty()
    }
}

/// Requests one page of changes after a cursor. A watch requests the next page only after it has processed the previous
/// one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesQuery {
    /// The response contains the changes after this cursor. If `None`, the response contains no changes, only the
    /// position of the last applied entry.
    pub after: Option<Cursor>,
    /// Keys to report.
    pub selection: Selection,
    /// Approximate limit on the size of the returned changes, in bytes. The changes of one log entry are always
    /// returned together, even if they exceed the limit.
    pub max_bytes: u32,
    /// Maximum time to wait for a change. If none occurs, the response contains no changes, only the log position that
    /// was reached.
    pub wait: Duration,
    /// Set by a watch that ends at a cut. The search stops at this entry, does not wait, and also reports renewals and
    /// resolved transactions.
    pub through: Option<Index>,
}

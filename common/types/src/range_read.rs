//! Range reads in transactions. A range lies within one partition key, so one group serves it.
//!
//! The client's [`RangeRead`] reaches the group as a [`RangeQuery`]. The group's [`ObservedRange`] reaches the client
//! as [`RangeRows`]. Both results contain a [`RangeCheck`], by which the commit detects changed, deleted and new keys.

use crate::codec;
use crate::range::{Direction, KeyRange};
use crate::write::{Version, VersionedValue};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A range read as a client requests it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeRead {
    /// All keys begin with this prefix. It must contain a whole partition key.
    pub prefix: Bytes,
    /// Narrows the prefix further.
    pub within: KeyRange,
    /// The order of the rows.
    pub direction: Direction,
    /// Maximum number of rows. 0 means all rows.
    pub limit: u32,
}

impl RangeRead {
    /// Returns the request to the group. The start of its range begins with the prefix, even if the range is empty.
    #[must_use]
    pub fn query(&self) -> RangeQuery {
        let mut range = KeyRange::prefix(&self.prefix).intersect(self.within.clone());
        if range.is_empty() {
            range = KeyRange::new(self.prefix.clone(), self.prefix.clone());
        }
        RangeQuery { range, direction: self.direction, limit: self.limit }
    }
}

/// The result of a [`RangeRead`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeRows {
    /// The rows, in the requested direction.
    pub rows: Vec<(Bytes, VersionedValue)>,
    /// An encoded [`RangeCheck`]. The client returns it with the commit, and never decodes it.
    pub check: Bytes,
}

/// A range read as a group receives it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeQuery {
    /// The keys.
    pub range: KeyRange,
    /// The order of the rows.
    pub direction: Direction,
    /// Maximum number of rows. 0 means all rows.
    pub limit: u32,
}

/// The result of a [`RangeQuery`]. The rows are the state after one log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedRange {
    /// The rows, in the requested direction.
    pub rows: Vec<(Bytes, VersionedValue)>,
    /// Detects later changes.
    pub check: RangeCheck,
}

impl From<ObservedRange> for RangeRows {
    fn from(observed: ObservedRange) -> Self {
        Self { rows: observed.rows, check: codec::encode_versioned(&observed.check) }
    }
}

/// A range read that must still be valid when the transaction commits. It stays valid across a split, because the
/// child inherits versions and tombstones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeCheck {
    /// The keys that the read covered. If the limit ended the read, the range ends at the last row.
    pub range: KeyRange,
    /// Every write that enters the range after the read has a higher version. An intent keeps the version of its
    /// prepare, so this is below the version of every intent in the range.
    pub since: Version,
    /// A hash of the keys and versions of the rows. It does not depend on their order.
    #[serde(with = "codec::fixed")]
    pub digest: u128,
}

//! Range reads in transactions. A range belongs to each group that owns one of its slots.
//!
//! The client's [`RangeRead`] reaches each of these groups as a [`RangeQuery`], which it answers with an
//! [`ObservedRange`]. The client receives the merged [`RangeRows`] with an encoded [`RangeToken`]. The commit derives a
//! [`RangeCheck`] for each group from that token, by which the group detects changed, deleted and new keys.

use crate::codec;
use crate::ids::{GroupId, Slot};
use crate::range::{Direction, KeyRange};
use crate::slots::SlotSet;
use crate::write::{Version, VersionedValue};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// A range read as a client requests it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeRead {
    /// All keys begin with this prefix.
    pub prefix: Bytes,
    /// Narrows the prefix further.
    pub within: KeyRange,
    /// The order of the rows.
    pub direction: Direction,
    /// Maximum number of rows. 0 means all rows.
    pub limit: u32,
    /// Leaves the values of the rows empty.
    pub keys_only: bool,
}

impl RangeRead {
    /// Returns the keys that are both under the prefix and within the bounds.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        KeyRange::prefix(&self.prefix).intersect(self.within.clone())
    }
}

/// The result of a [`RangeRead`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeRows {
    /// The rows, in the requested direction.
    pub rows: Vec<(Bytes, VersionedValue)>,
    /// An encoded [`RangeToken`]. The client returns it with the commit, and never decodes it.
    pub check: Bytes,
}

/// Asks one group for the first page of its rows in a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeQuery {
    /// The keys.
    pub range: KeyRange,
    /// The slots whose rows the group returns. It must serve them all.
    pub slots: SlotSet,
    /// The order of the rows.
    pub direction: Direction,
    /// Maximum number of rows. The group can end the page sooner.
    pub limit: u32,
    /// Maximum size of the keys and values. The first row may exceed it.
    pub max_bytes: u32,
    /// Leaves the values of the rows empty.
    pub keys_only: bool,
}

impl RangeQuery {
    /// Asks for as many rows of these slots as a page can have, in ascending order.
    #[must_use]
    pub fn new(range: KeyRange, slots: SlotSet) -> Self {
        Self { range, slots, direction: Direction::Forward, limit: u32::MAX, max_bytes: u32::MAX, keys_only: false }
    }
}

/// The rows that one group has in a range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedRange {
    /// The rows, in the requested direction.
    pub rows: Vec<(Bytes, VersionedValue)>,
    /// The part of the requested range whose rows these are.
    pub covered: KeyRange,
    /// See [`RangeCheck::since`].
    pub since: Version,
}

impl ObservedRange {
    /// Returns a check that the rows of these slots have not changed since this read.
    #[must_use]
    pub fn check(&self, slots: SlotSet) -> RangeCheck {
        let mut digest = RowDigest::default();
        for (key, row) in &self.rows {
            digest.add_row(key, row.version);
        }
        RangeCheck { range: self.covered.clone(), slots, since: self.since, digest }
    }
}

/// Identifies a set of rows by their keys and versions, whatever their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowDigest {
    /// Number of rows.
    pub rows: u32,
    /// The sum of a hash of each row.
    #[serde(with = "codec::fixed")]
    pub hash: u128,
}

impl RowDigest {
    /// Adds one row.
    pub fn add_row(&mut self, key: &[u8], version: Version) {
        self.add_rows(Self { rows: 1, hash: xxh3_128_with_seed(key, version.0) });
    }

    /// Adds the rows of another digest.
    pub fn add_rows(&mut self, other: Self) {
        self.rows = self.rows.saturating_add(other.rows);
        self.hash = self.hash.wrapping_add(other.hash);
    }
}

/// What a client has read of a range, in all its groups. It stays valid across a split, because it lists the rows by
/// slot, and a child inherits versions and tombstones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeToken {
    /// The keys that the read covered. If the limit ended the read, the range ends at the last row.
    pub range: KeyRange,
    /// The [`RangeCheck::since`] of each group that was read.
    pub since: BTreeMap<GroupId, Version>,
    /// The rows of each slot that has any.
    pub digests: BTreeMap<Slot, RowDigest>,
}

/// One group's part of a range read, which must still be valid when the transaction commits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeCheck {
    /// The keys that the read covered.
    pub range: KeyRange,
    /// The slots whose rows the group checks. It must serve them all.
    pub slots: SlotSet,
    /// Every write that enters the range after the read has a higher version. An intent keeps the version of its
    /// prepare, so this is below the version of every intent in the range.
    pub since: Version,
    /// The rows that the read found in these slots.
    pub digest: RowDigest,
}

//! Limits the read locks of a range to the keys that its read covers.
//!
//! A limit ends a range at its last row, which is unknown before the read. The coordinator therefore finds that row
//! without locks, locks the range up to it, and then reads. If rows were deleted in between, the read reaches beyond the
//! locks. The coordinator then releases them, and tries a larger extent. The last one is the whole range, so no rate of
//! deletes can starve the read.

use fulcrum_two_phase::{PlannedRange, PlannedRead};
use fulcrum_types::{Observations, TransactionId};

/// The rows beyond the limit that the locks cover, for each extent but the last.
const EXTRA_ROWS: [u32; 3] = [0, 32, 1_024];
/// The position of the two bits that distinguish the ids of the extents. They lie below the bit of limited locks.
const ID_SHIFT: u32 = 61;

/// How far the read locks of the ranges with a limit reach. The default is their last row.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LockExtent(usize);

impl LockExtent {
    /// Returns the ids under which a read may hold the locks `id`. Its release can reach any coordinator.
    pub(crate) fn all_ids(id: TransactionId, has_ranges: bool) -> Vec<TransactionId> {
        let last = if has_ranges { EXTRA_ROWS.len() } else { 0 };
        (0..=last).map(|extent| Self(extent).id(id)).collect()
    }

    /// Returns the id of the locks with this extent. A group grants locks only once under each id.
    pub(crate) fn id(self, mut id: TransactionId) -> TransactionId {
        id.sequence.0 ^= (self.0 as u64) << ID_SHIFT;
        id
    }

    pub(crate) fn widen(&mut self) {
        self.0 += 1;
    }

    /// Returns the rows to lock beyond each limit, or `None` if the locks cover the whole ranges.
    pub(crate) fn extra_rows(self, parts: &[PlannedRead]) -> Option<u32> {
        if !parts.iter().flat_map(|part| &part.ranges).any(has_limit) {
            return None;
        }
        EXTRA_ROWS.get(self.0).copied()
    }
}

pub(crate) fn has_limit(range: &PlannedRange) -> bool {
    range.query.limit < u32::MAX
}

/// Whether the ranges of a read's result lie within the `locked` ones.
pub(crate) fn covers(locked: &[PlannedRead], result: &[Observations]) -> bool {
    let mut ranges = locked.iter().zip(result).flat_map(|(part, found)| part.ranges.iter().zip(&found.ranges));
    ranges.all(|(locked, found)| locked.query.range.clone().intersect(found.covered.clone()) == found.covered)
}

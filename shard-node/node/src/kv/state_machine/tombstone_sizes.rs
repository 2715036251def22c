//! Estimates the size of a group's tombstones, for the quota of its keyspace.
//!
//! Each tombstone has an entry in the index of due times, which is due within the retention of tombstones.
//! [`TombstoneSizes`] adds up all such entries. That includes the obsolete ones, which repeated puts and deletes of one
//! key leave, and those of values that expire soon. The sums end by time, so an error of the estimate ends too.

use crate::context::tombstone_bytes;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The retention is divided into this many periods. A tombstone counts until the end of its period.
const PERIODS: u64 = 10;

/// The end of each period in milliseconds, and the bytes that are due in it. The earliest period comes first.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct TombstoneSizes(VecDeque<(u64, u64)>);

impl TombstoneSizes {
    pub(super) fn add(&mut self, key: &[u8], due_ms: u64, retention_ms: u64) {
        let period_ms = retention_ms.div_ceil(PERIODS).max(1);
        let end_ms = (due_ms / period_ms).saturating_add(1).saturating_mul(period_ms);
        match self.0.binary_search_by_key(&end_ms, |(end_ms, _)| *end_ms) {
            Ok(index) => self.0[index].1 += tombstone_bytes(key),
            Err(index) => self.0.insert(index, (end_ms, tombstone_bytes(key))),
        }
    }

    /// Forgets the periods that have ended.
    pub(super) fn advance(&mut self, now_ms: u64) {
        while self.0.pop_front_if(|(end_ms, _)| *end_ms <= now_ms).is_some() {}
    }

    /// Keeps the share of one half of a split.
    pub(super) fn scale(&mut self, kept_slots: usize, slots: usize) {
        for (_, bytes) in &mut self.0 {
            *bytes = bytes.saturating_mul(kept_slots as u64) / slots.max(1) as u64;
        }
    }

    /// The size, if the index has no entry before `first_due_ms`.
    pub(super) fn bytes_from(&self, first_due_ms: u64) -> u64 {
        self.0.iter().filter(|(end_ms, _)| *end_ms > first_due_ms).map(|(_, bytes)| bytes).sum()
    }
}

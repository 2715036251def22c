//! Gaps: key ranges that are known to hold only dead records. A walk over the state jumps over them.
//!
//! A deleted key stays in memory and in the tables until a merge drops it. Without gaps, each scan of a queue would
//! read all keys that were ever deleted from it. A walk records one gap for each [`GAP_WORK`] that it spends on
//! consecutive dead records. A put removes the gap that contains its key, so a walk repeats only that much work.

use super::backend::{Record, RecordIter};
use super::error::StorageError;
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

/// The work that one gap saves. A small record counts 1.
const GAP_WORK: usize = 512;
/// Memory limit of one set of gaps. It is enough for about 15 million short keys.
const BYTES_MAX: usize = 4 * 1024 * 1024;
/// Estimated memory of a gap in addition to its keys.
const OVERHEAD_BYTES: usize = 96;

/// Disjoint gaps.
#[derive(Default)]
pub(super) struct Gaps {
    /// Maps the first key of a gap to the first key after it.
    ends: BTreeMap<Bytes, Bytes>,
    bytes: usize,
}

impl Gaps {
    fn containing(&self, key: &[u8]) -> Option<(&Bytes, &Bytes)> {
        let before = self.ends.range::<[u8], _>((Unbounded, Included(key))).next_back();
        before.filter(|(_, end)| key < &end[..])
    }

    /// Returns the start of the gap that contains `key`, and the end of the last gap that adjoins it.
    fn around(&self, key: &[u8]) -> Option<(Bytes, Bytes)> {
        let (start, mut end) = self.containing(key)?;
        for (next, next_end) in self.ends.range::<Bytes, _>((Excluded(start), Unbounded)) {
            if next != end {
                break;
            }
            end = next_end;
        }
        Some((start.clone(), end.clone()))
    }

    /// Removes the gap that contains `key`.
    pub(super) fn invalidate(&mut self, key: &[u8]) {
        if let Some(start) = self.containing(key).map(|(start, _)| start.clone()) {
            self.remove(&start);
        }
    }

    fn remove(&mut self, start: &Bytes) {
        if let Some(end) = self.ends.remove(start) {
            self.bytes -= start.len() + end.len() + OVERHEAD_BYTES;
        }
    }

    fn insert(&mut self, start: Bytes, end: Bytes) {
        if self.bytes > BYTES_MAX {
            // Most of the old gaps cover records that merges have dropped. Walks find the others again.
            *self = Self::default();
        }
        self.invalidate(&start);
        while let Some(overlap) = self.ends.range::<Bytes, _>(&start..&end).next() {
            self.remove(&overlap.0.clone());
        }
        self.bytes += start.len() + end.len() + OVERHEAD_BYTES;
        self.ends.insert(start, end);
    }
}

/// Records in key order. Dead records have no value. The walk returns only one dead record of adjoining gaps.
pub(super) struct Walk<'a, F> {
    gaps: &'a RefCell<Gaps>,
    /// Returns the records from a key on. A record must stay dead until its key is put again.
    seek: F,
    records: RecordIter<'a>,
    /// The key from which all records were dead, and the work of reading them.
    run: Option<(Bytes, usize)>,
}

impl<'a, F: Fn(&[u8]) -> RecordIter<'a>> Walk<'a, F> {
    pub(super) fn new(gaps: &'a RefCell<Gaps>, start: &[u8], seek: F) -> Self {
        Self { gaps, records: seek(start), seek, run: None }
    }

    fn pass_dead(&mut self, record: &Record) {
        let (key, mut gaps) = (&record.key, self.gaps.borrow_mut());
        let (from, work) = self.run.take().unwrap_or_else(|| (key.clone(), 0));
        self.run = Some(match gaps.around(key) {
            Some((start, end)) => {
                if from < start {
                    gaps.insert(from, start);
                }
                self.records = (self.seek)(&end);
                (end, 0)
            }
            None if work + record.work() >= GAP_WORK => {
                let end = Bytes::from([key, &[0][..]].concat());
                gaps.insert(from, end.clone());
                (end, 0)
            }
            None => (from, work + record.work()),
        });
    }
}

impl<'a, F: Fn(&[u8]) -> RecordIter<'a>> Iterator for Walk<'a, F> {
    type Item = Result<Record, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        let record = self.records.next()?;
        match &record {
            Ok(record) if record.value.is_none() => self.pass_dead(record),
            _ => self.run = None,
        }
        Some(record)
    }
}

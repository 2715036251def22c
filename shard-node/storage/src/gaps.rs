//! Gaps: key ranges that are known to hold only dead records. A walk over the state jumps over them.
//!
//! A deleted key stays in memory and in the tables until a merge drops it. Without gaps, each scan of a queue would
//! read all keys that were ever deleted from it. A walk records one gap for each [`GAP_WORK`] that it spends on
//! consecutive dead records. A put removes the gap that contains its key, so a walk repeats only that much work.
//!
//! Short runs between live records are rarely worth a gap. A walk records them only after it has spent
//! [`SCATTERED_WORK`] on dead records. The next walk over the same range then gets further with the same work.

use super::error::StorageError;
use super::reader::{Record, RecordIter};
use bytes::Bytes;
use fulcrum_types::{Direction, KeyRange, Version};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

/// The work that one gap saves. A small record counts 1.
const GAP_WORK: usize = 512;
/// The work on dead records after which a walk also records short runs.
const SCATTERED_WORK: usize = 4_096;
/// The work of the shortest run that a walk records.
const SHORT_GAP_WORK: usize = 4;
/// Memory limit of one set of gaps. It is enough for about 15 million short keys.
const BYTES_MAX: usize = 4 * 1024 * 1024;
/// Estimated memory of a gap in addition to its keys.
const OVERHEAD_BYTES: usize = 96;

/// Disjoint gaps.
#[derive(Default)]
pub(super) struct Gaps {
    /// Maps the first key of a gap to the first key after it, and to the highest [`Record::hidden`] in it.
    ends: BTreeMap<Bytes, (Bytes, Version)>,
    bytes: usize,
}

impl Gaps {
    fn containing(&self, key: &[u8]) -> Option<(&Bytes, &(Bytes, Version))> {
        let before = self.ends.range::<[u8], _>((Unbounded, Included(key))).next_back();
        before.filter(|(_, (end, _))| key < &end[..])
    }

    /// Returns the boundary at which a walk enters the gap that contains `key`, and the one at which it leaves the last
    /// gap that adjoins it. Also returns the highest version in these gaps.
    fn around(&self, key: &[u8], direction: Direction) -> Option<(Bytes, Bytes, Version)> {
        let (start, (end, hidden)) = self.containing(key)?;
        let mut highest = *hidden;
        let (entry, mut exit, further) = match direction {
            Direction::Forward => (start, end, (Excluded(start), Unbounded)),
            Direction::Reverse => (end, start, (Unbounded, Excluded(start))),
        };
        for (start, (end, hidden)) in direction.order(self.ends.range::<Bytes, _>(further)) {
            let (near, far) = if direction == Direction::Forward { (start, end) } else { (end, start) };
            if near != exit {
                break;
            }
            (exit, highest) = (far, highest.max(*hidden));
        }
        Some((entry.clone(), exit.clone(), highest))
    }

    /// Removes the gap that contains `key`.
    pub(super) fn invalidate(&mut self, key: &[u8]) {
        // Every put calls this method, and most stores have no gaps.
        if !self.ends.is_empty()
            && let Some(start) = self.containing(key).map(|(start, _)| start.clone())
        {
            self.remove(&start);
        }
    }

    fn remove(&mut self, start: &Bytes) {
        if let Some((end, _)) = self.ends.remove(start) {
            self.bytes -= start.len() + end.len() + OVERHEAD_BYTES;
        }
    }

    /// Adds the gap between two boundaries.
    fn insert(&mut self, from: Bytes, to: Bytes, hidden: Version) {
        let (start, end) = if from < to { (from, to) } else { (to, from) };
        if self.bytes > BYTES_MAX {
            // Most of the old gaps cover records that merges have dropped. Walks find the others again.
            *self = Self::default();
        }
        self.invalidate(&start);
        while let Some(overlap) = self.ends.range::<Bytes, _>(&start..&end).next() {
            self.remove(&overlap.0.clone());
        }
        self.bytes += start.len() + end.len() + OVERHEAD_BYTES;
        self.ends.insert(start, (end, hidden));
    }
}

/// The records of a range. Dead records have no value. The walk returns only one dead record of adjoining gaps.
pub(super) struct Walk<'a, F> {
    gaps: &'a RefCell<Gaps>,
    range: KeyRange,
    direction: Direction,
    /// Returns the records of a part of the range. A record must stay dead until its key is put again.
    seek: F,
    records: RecordIter<'a>,
    /// The boundary since which all records were dead, the work of reading them, and their highest version.
    run: Option<(Bytes, usize, Version)>,
    /// The work of all dead records so far.
    dead_work: usize,
}

impl<'a, F: Fn(&KeyRange) -> RecordIter<'a>> Walk<'a, F> {
    pub(super) fn new(gaps: &'a RefCell<Gaps>, range: KeyRange, direction: Direction, seek: F) -> Self {
        Self { gaps, records: seek(&range), range, direction, seek, run: None, dead_work: 0 }
    }

    fn pass_live(&mut self, key: &Bytes) {
        if let Some((from, work, hidden)) = self.run.take()
            && work >= SHORT_GAP_WORK
            && self.dead_work >= SCATTERED_WORK
        {
            self.gaps.borrow_mut().insert(from, self.direction.before(key), hidden);
        }
    }

    fn pass_dead(&mut self, record: &mut Record) {
        self.dead_work += record.work();
        let (key, direction, mut gaps) = (&record.key, self.direction, self.gaps.borrow_mut());
        let (from, work, hidden) = self.run.take().unwrap_or_else(|| (direction.before(key), 0, Version(0)));
        self.run = Some(match gaps.around(key, direction) {
            Some((entry, exit, skipped)) => {
                if direction.compare(&from, &entry).is_lt() {
                    gaps.insert(from, entry, hidden);
                }
                self.records = (self.seek)(&self.range.rest(direction, exit.clone()));
                record.hidden = skipped;
                (exit, 0, Version(0))
            }
            None if work + record.work() >= GAP_WORK => {
                let to = direction.after(key);
                gaps.insert(from, to.clone(), hidden.max(record.hidden));
                (to, 0, Version(0))
            }
            None => (from, work + record.work(), hidden.max(record.hidden)),
        });
    }
}

impl<'a, F: Fn(&KeyRange) -> RecordIter<'a>> Iterator for Walk<'a, F> {
    type Item = Result<Record, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut record = self.records.next()?;
        match &mut record {
            Ok(record) if record.value.is_none() => self.pass_dead(record),
            Ok(record) => self.pass_live(&record.key),
            Err(_) => self.run = None,
        }
        Some(record)
    }
}

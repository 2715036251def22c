//! Gaps: key ranges that are known to hold only dead records. A walk over the state jumps over them.
//!
//! A deleted key stays in memory and in the tables until a merge drops it. Without gaps, each scan of a queue would
//! read all keys that were ever deleted from it. A walk records one gap for each [`GAP_WORK`] that it spends on
//! consecutive dead records. A put removes the gap that contains its key, so a walk repeats only that much work.
//!
//! Short runs between live records are rarely worth a gap. A walk records them only after it has spent
//! [`SCATTERED_WORK`] on dead records. The next walk over the same range then gets further with the same work.
//!
//! A record is *dead* if the walk gets no value for it. *Work* is the cost of reading records: see [`Record::work`]. A
//! *boundary* lies between two keys, and is represented by the lowest key above it.
//!
//! ```text
//! records:      a  x x x x x x x x  k      x is dead
//! first walk:   reads all of them, and records the gaps [x x x x][x x x x]
//! later walks:  read a and the first x, and seek to k
//! ```

use super::cursor::{Cursor, RecordRef};
use super::error::StorageError;
use super::reader::Record;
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
/// Memory limit of one set of gaps. About 15 million short keys reach it, and the gaps then grow.
const BYTES_MAX: usize = 4 * 1024 * 1024;
/// Estimated memory of a gap in addition to its keys.
const OVERHEAD_BYTES: usize = 96;

/// A gap, without its first key.
struct Gap {
    /// The first key after the gap.
    end: Bytes,
    /// The highest [`Record::hidden`] in the gap.
    hidden: Version,
}

/// A jump over adjoining gaps, in the direction of a walk.
struct Jump {
    /// The boundary at which the walk enters the first gap.
    entry: Bytes,
    /// The boundary at which it leaves the last gap.
    exit: Bytes,
    /// The highest [`Record::hidden`] in these gaps.
    hidden: Version,
}

/// Consecutive dead records that a walk has read, and that no gap covers yet.
struct DeadRun {
    /// The boundary before the first record.
    from: Bytes,
    work: usize,
    /// The highest [`Record::hidden`] of the records.
    hidden: Version,
}

impl DeadRun {
    fn starting_at(from: Bytes) -> Self {
        Self { from, work: 0, hidden: Version(0) }
    }
}

/// Disjoint gaps.
#[derive(Default)]
pub(super) struct Gaps {
    by_start: BTreeMap<Bytes, Gap>,
    /// Estimated memory of all gaps.
    bytes: usize,
}

impl Gaps {
    /// Returns the gap that contains `key`, with its first key.
    fn containing(&self, key: &[u8]) -> Option<(&Bytes, &Gap)> {
        let (start, gap) = self.by_start.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        if key < &gap.end[..] { Some((start, gap)) } else { None }
    }

    /// Returns the jump over the gap that contains `key`, and over the gaps that follow it directly.
    fn jump_from(&self, key: &[u8], direction: Direction) -> Option<Jump> {
        let (start, gap) = self.containing(key)?;
        let (entry, mut exit) = in_walk_order(start, &gap.end, direction);
        let mut hidden = gap.hidden;

        // Extend the jump as long as the next gap begins where the last one ends.
        let further = match direction {
            Direction::Forward => (Excluded(start), Unbounded),
            Direction::Reverse => (Unbounded, Excluded(start)),
        };
        for (start, gap) in direction.order(self.by_start.range::<Bytes, _>(further)) {
            let (near, far) = in_walk_order(start, &gap.end, direction);
            if near != exit {
                break;
            }
            exit = far;
            hidden = hidden.max(gap.hidden);
        }

        Some(Jump { entry: entry.clone(), exit: exit.clone(), hidden })
    }

    /// Removes the gap that contains `key`.
    pub(super) fn invalidate(&mut self, key: &[u8]) {
        // Every put calls this method, and most stores have no gaps.
        if !self.by_start.is_empty()
            && let Some(start) = self.containing(key).map(|(start, _)| start.clone())
        {
            self.remove(&start);
        }
    }

    /// Removes the gaps that have keys from `start` to `end`.
    pub(super) fn invalidate_range(&mut self, start: &Bytes, end: &Bytes) {
        self.invalidate(start);
        while let Some((overlapping, _)) = self.by_start.range::<Bytes, _>(start..end).next() {
            self.remove(&overlapping.clone());
        }
    }

    fn remove(&mut self, start: &Bytes) {
        if let Some(Gap { end, .. }) = self.by_start.remove(start) {
            self.bytes -= start.len() + end.len() + OVERHEAD_BYTES;
        }
    }

    /// Adds the gap between two boundaries.
    fn insert(&mut self, from: Bytes, to: Bytes, hidden: Version) {
        let (start, end) = if from < to { (from, to) } else { (to, from) };
        if self.bytes > BYTES_MAX {
            self.join_pairs();
        }

        // The gaps must stay disjoint.
        self.invalidate_range(&start, &end);
        self.add(start, Gap { end, hidden });
    }

    fn add(&mut self, start: Bytes, gap: Gap) {
        self.bytes += start.len() + gap.end.len() + OVERHEAD_BYTES;
        self.by_start.insert(start, gap);
    }

    /// Halves the number of gaps at least. It joins adjoining ones in pairs, because walks over a run that exceeds the
    /// limit would otherwise begin again and again. It drops the others, which walks find again.
    fn join_pairs(&mut self) {
        let mut gaps = std::mem::take(self).by_start.into_iter().peekable();
        while let Some((start, gap)) = gaps.next() {
            if let Some((_, next)) = gaps.next_if(|(next_start, _)| *next_start == gap.end) {
                self.add(start, Gap { end: next.end, hidden: gap.hidden.max(next.hidden) });
            }
        }
    }
}

/// Returns the boundaries of a gap in the order in which a walk meets them.
fn in_walk_order<'a>(start: &'a Bytes, end: &'a Bytes, direction: Direction) -> (&'a Bytes, &'a Bytes) {
    match direction {
        Direction::Forward => (start, end),
        Direction::Reverse => (end, start),
    }
}

/// The records of a range. Dead records have no value. The walk returns only one dead record of adjoining gaps.
pub(super) struct Walk<'a, F, I> {
    gaps: &'a RefCell<Gaps>,
    range: KeyRange,
    direction: Direction,
    /// Returns the records of a part of the range. A record must stay dead until its key is put again.
    seek: F,
    records: I,
    /// The current record, if the walk has jumped behind it.
    skipped: Option<Record>,
    /// `None` after a live record.
    run: Option<DeadRun>,
    /// The work of all dead records so far.
    dead_work: usize,
}

impl<'a, F: Fn(&KeyRange) -> I, I: Cursor> Walk<'a, F, I> {
    pub(super) fn new(gaps: &'a RefCell<Gaps>, range: KeyRange, direction: Direction, seek: F) -> Self {
        Self { gaps, records: seek(&range), skipped: None, range, direction, seek, run: None, dead_work: 0 }
    }

    /// Ends the run of dead records, and records it if the walk has met many of them.
    fn pass_live(&mut self) {
        let Some(run) = self.run.take() else { return };
        if run.work >= SHORT_GAP_WORK && self.dead_work >= SCATTERED_WORK {
            self.gaps.borrow_mut().insert(run.from, self.direction.before(self.records.record().key), run.hidden);
        }
    }

    /// Jumps over the gaps at a dead record, or adds the record to the current run. After a jump, the record stands for
    /// all skipped ones, and gets their highest hidden version.
    fn pass_dead(&mut self) {
        let record = self.records.record();
        self.dead_work += record.work();
        let direction = self.direction;
        let mut gaps = self.gaps.borrow_mut();
        let mut run = self.run.take().unwrap_or_else(|| DeadRun::starting_at(direction.before(record.key)));

        // Within a known gap, continue behind it. The run before it becomes an adjoining gap.
        if let Some(jump) = gaps.jump_from(record.key, direction) {
            if direction.compare(&run.from, &jump.entry).is_lt() {
                gaps.insert(run.from, jump.entry, run.hidden);
            }
            self.skipped = Some(Record { hidden: jump.hidden, ..record.to_record() });
            self.records = (self.seek)(&self.range.rest(direction, jump.exit.clone()));
            self.run = Some(DeadRun::starting_at(jump.exit));
            return;
        }

        // Otherwise the run grows, until it is worth a gap.
        run.work += record.work();
        run.hidden = run.hidden.max(record.hidden);
        if run.work >= GAP_WORK {
            let to = direction.after(record.key);
            gaps.insert(run.from, to.clone(), run.hidden);
            run = DeadRun::starting_at(to);
        }
        self.run = Some(run);
    }
}

impl<F: Fn(&KeyRange) -> I, I: Cursor> Cursor for Walk<'_, F, I> {
    fn advance(&mut self) -> Result<bool, StorageError> {
        self.skipped = None;
        if !self.records.advance().inspect_err(|_| self.run = None)? {
            return Ok(false);
        }
        if self.records.record().value.is_some() {
            self.pass_live()
        } else {
            self.pass_dead()
        }
        Ok(true)
    }

    fn record(&self) -> RecordRef<'_> {
        self.skipped.as_ref().map_or_else(|| self.records.record(), Record::lend)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Long keys reach the limit with few gaps.
    fn key(number: u64) -> Bytes {
        [&number.to_be_bytes()[..], &[0; 2_000]].concat().into()
    }

    #[test]
    fn a_run_beyond_the_memory_limit_stays_one_jump() {
        let mut gaps = Gaps::default();
        let mut inserts = 0;
        // Like a walk, continue behind the known gaps.
        let known = |gaps: &Gaps| gaps.jump_from(&key(0), Direction::Forward);
        let end_of = |jump: Jump| u64::from_be_bytes(*jump.exit.first_chunk().unwrap());
        while let next @ ..2_500 = known(&gaps).map_or(0, end_of) {
            gaps.insert(key(next), key(next + 1), Version(if next == 7 { 9 } else { 1 }));
            inserts += 1;
            assert!(inserts < 2_600 && gaps.bytes < BYTES_MAX + 5_000, "{inserts} inserts have reached {next}");
        }
        assert_eq!(known(&gaps).unwrap().hidden, Version(9));

        gaps.invalidate(&key(100));
        assert!(known(&gaps).map(end_of).is_some_and(|end| (90..=100).contains(&end)));
    }

    #[test]
    fn separate_gaps_are_never_joined() {
        let mut gaps = Gaps::default();
        for number in (0..5_000).step_by(2) {
            gaps.insert(key(number), key(number + 1), Version(1));
        }
        assert!(gaps.bytes < BYTES_MAX + 5_000);
        assert!((1..5_000).step_by(2).all(|live| gaps.containing(&key(live)).is_none()));
    }
}

//! Walks over several runs at once, and finds the newest record of each key.

use super::Run;
use crate::cursor::{Cursor, RecordRef};
use crate::error::StorageError;
use crate::reader::BYTES_PER_WORK;
use crate::tables::files::{Access, TableFiles};
use crate::tables::table::RunCursor;
use fulcrum_types::{Direction, KeyRange};
use std::borrow::Borrow;

/// Returns the newest record of each key in a range, including tombstones. It ends after an error.
pub(crate) fn walk_runs<'a, R: Borrow<KeyRange> + Clone>(
    runs: &'a [Run],
    files: &'a TableFiles,
    range: R,
    direction: Direction,
    access: Access,
) -> MergeCursor<'a, R> {
    let open =
        |run: &'a Run| RunCursor::new(run.tables_within(range.borrow()), files, range.clone(), direction, access);
    let runs = Vec::from_iter(runs.iter().filter_map(open));
    MergeCursor { order: Vec::from_iter(0..runs.len()), passed: runs.len(), runs, overhead: 0, direction, failed: None }
}

/// Merges the records of several runs by key.
pub(crate) struct MergeCursor<'a, R> {
    /// Oldest first.
    runs: Vec<RunCursor<'a, R>>,
    /// The indexes of the runs that have not ended. The last one has the first key of the walk, and among equal keys the
    /// newest record.
    order: Vec<usize>,
    /// So many runs at the end of `order` have the current key. Advancing them late saves a block at the end of a walk.
    passed: usize,
    /// The work of reading the older versions of the current key.
    overhead: usize,
    direction: Direction,
    /// The run whose error has ended the walk.
    failed: Option<usize>,
}

impl<R: Borrow<KeyRange>> MergeCursor<'_, R> {
    /// The last key before the error. `None` without an error, or without a record before it.
    pub(crate) fn key_before_error(&self) -> Option<&[u8]> {
        Some(self.runs[self.failed?].key()).filter(|key| !key.is_empty())
    }

    /// Moves the run at `place` of the order down, past the runs whose records come earlier.
    fn sink(&mut self, mut place: usize) {
        while place > 0 {
            let (run, other) = (self.order[place], self.order[place - 1]);
            if self.direction.compare(self.runs[run].key(), self.runs[other].key()).then(other.cmp(&run)).is_lt() {
                return;
            }
            self.order.swap(place, place - 1);
            place -= 1;
        }
    }
}

impl<R: Borrow<KeyRange>> Cursor for MergeCursor<'_, R> {
    fn advance(&mut self) -> Result<bool, StorageError> {
        let mut place = self.order.len() - std::mem::take(&mut self.passed);
        while let Some(&run) = self.order.get(place) {
            match self.runs[run].advance() {
                Ok(true) => {
                    self.sink(place);
                    place += 1;
                }
                Ok(false) => drop(self.order.remove(place)),
                // A run that has failed could hide newer records, so the walk must not continue without it.
                Err(error) => {
                    self.order.clear();
                    self.failed = Some(run);
                    return Err(error);
                }
            }
        }

        // Skip the older versions of the key, and count the work of reading them.
        let Some((&newest, others)) = self.order.split_last() else { return Ok(false) };
        let key = self.runs[newest].key();
        self.passed = 1;
        self.overhead = 0;
        for older in others.iter().rev().map(|run| &self.runs[*run]).take_while(|run| run.key() == key) {
            self.passed += 1;
            self.overhead += older.record().value.map_or(0, |value| value.len() / BYTES_PER_WORK);
        }
        Ok(true)
    }

    fn record(&self) -> RecordRef<'_> {
        let newest = self.order.last().expect("the cursor must be at a record");
        RecordRef { overhead: self.overhead, ..self.runs[*newest].record() }
    }
}

//! The event loop's walk over one tree. If it misses a block, the pool loads the blocks from there on.
//!
//! Each attempt begins its walk again, so the pool should load all that the next one needs. It loads the rest of what
//! the read has [announced](crate::Fetch::announce), and at least twice as much as the walk has passed.

use super::tree::MergeCursor;
use super::{Access, Tables, Tree, walk_runs};
use crate::cursor::{Cursor, RecordRef};
use crate::error::StorageError;
use crate::fetch::{self, WalkSize};
use crate::space::Space;
use fulcrum_types::{Direction, KeyRange};
use std::rc::Rc;
use std::sync::Arc;

/// The pool reads at most this far ahead of a walk that has announced nothing.
///
/// A state has no minimum. The kernel takes adjacent blocks for the start of a long read, and then reads about 100 kB.
const READ_AHEAD_BYTES_MAX: usize = 1024 * 1024;
/// Readers of a log want whole pages, so their walks count as having come this far at their start.
const SEQUENTIAL_HEAD_START_BYTES: usize = 128 * 1024;

pub(super) struct TreeCursor<'a> {
    tables: &'a Tables,
    tree: &'a Arc<Tree>,
    range: Rc<KeyRange>,
    direction: Direction,
    records: MergeCursor<'a, Rc<KeyRange>>,
    passed: WalkSize,
}

impl<'a> TreeCursor<'a> {
    pub(super) fn new(
        tables: &'a Tables,
        space: Space,
        tree: &'a Arc<Tree>,
        range: KeyRange,
        direction: Direction,
    ) -> Self {
        let range = Rc::new(range);
        let records = walk_runs(tree.runs(), &tables.files, range.clone(), direction, Access::Request);
        let bytes = if space.is_sequential() { SEQUENTIAL_HEAD_START_BYTES } else { 0 };
        Self { tables, tree, range, direction, records, passed: WalkSize { records: 0, bytes } }
    }

    /// Makes the pool load the records after the last one, and at least the next record of each run.
    fn read_ahead(&self) {
        let Self { direction, passed, .. } = *self;
        let rest = match self.records.key_before_error() {
            Some(last_key) => self.range.rest(direction, direction.after(last_key)),
            None => KeyRange::clone(&self.range),
        };
        let least_bytes = passed.bytes + (2 * passed.bytes).min(READ_AHEAD_BYTES_MAX);
        let announced = fetch::announced();
        let tree = self.tree.clone();
        let files = self.tables.files.clone();

        self.tables.pool.fetch(move || {
            let mut loaded = passed;
            let mut records = walk_runs(tree.runs(), &files, &rest, direction, Access::Fetch);
            while let Ok(true) = records.advance() {
                loaded.add(&records.record());
                if loaded.bytes >= least_bytes && loaded.reaches(announced) {
                    return;
                }
            }
        });
    }
}

impl Cursor for TreeCursor<'_> {
    fn advance(&mut self) -> Result<bool, StorageError> {
        let result = self.records.advance();
        match result {
            Ok(true) => self.passed.add(&self.records.record()),
            Err(StorageError::NotInMemory) => self.read_ahead(),
            Ok(false) | Err(_) => {}
        }
        result
    }

    fn record(&self) -> RecordRef<'_> {
        self.records.record()
    }
}

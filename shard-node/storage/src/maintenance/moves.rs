//! Finds the tables that a merge can *move*: its output lists them with narrower bounds, and copies none of their blocks.
//!
//! The tables of sorted writes, such as those of a restore, overlap only at their edges. The edges hold the group's own
//! records, and the writes that arrived out of order. The merge copies just these, and leaves them behind as garbage.
//!
//! ```text
//! input 1   | edge |a......f| edge |
//! input 2   | edge |g......m| edge |
//! output    | copy |a......f|g......m| copy |
//! ```

use super::Maintenance;
use crate::cursor::Cursor;
use crate::error::StorageError;
use crate::keys::TreeId;
use crate::os::scaled;
use crate::space::Space;
use crate::tables::{Access, Run, Table, TableFiles, Tree, walk_runs};
use bytes::Bytes;
use fulcrum_types::range::successor;
use fulcrum_types::{Direction, KeyRange};

/// Each edge has at most this share of a moved table. Both together stay within the garbage of an idle tree.
const EDGE_PERCENT: u64 = 10;
/// A table is copied if a step has room for more than this many of its size. The manifest thus stays small.
const TABLES_PER_STEP: u64 = 16;
/// The copy of a smaller table costs little more than the search for its bounds.
const MOVED_BYTES_MIN: u64 = 256 * 1024;
/// A merge that has moved nothing searches only in one of this many steps, because each search reads some blocks.
const SEARCH_EVERY: usize = 16;

impl Maintenance {
    /// The size from which a merge may move a table.
    pub(super) fn movable_bytes(&self) -> u64 {
        (self.step_bytes() / TABLES_PER_STEP).max(scaled(MOVED_BYTES_MIN))
    }

    /// Returns the tables that the next step of a merge can move, in key order. No other input has a record within the
    /// bounds of such a table.
    pub(super) fn movable_tables(&self, id: TreeId, tree: &Tree, output: usize) -> Result<Vec<Table>, StorageError> {
        let must_free_space = self.engine.reserve.is_short() || (output == 0 && self.garbage_merges.contains(&id));
        if id.space != Space::State || must_free_space || !is_worth_searching(tree, output) {
            return Ok(Vec::new());
        }

        let inputs = tree.merge_inputs(output);
        let mut pacer = self.engine.merge_urgency.pacer();
        let mut movable = Vec::new();
        for (position, run) in inputs.iter().enumerate() {
            // The step ends before it has copied more. Earlier steps may have copied most of the first table.
            let reach = self.step_bytes() + run.tables.first().map_or(0, Table::bytes);
            let mut copied_bytes = 0;
            for table in &run.tables {
                self.pace(&mut pacer)?;
                let others = inputs[..position].iter().chain(&inputs[position + 1..]);
                if table.bytes() >= self.movable_bytes()
                    && let Some(narrowed) = without_edges(table, others, &self.engine.files)?
                {
                    movable.push(narrowed);
                    continue;
                }
                copied_bytes += table.bytes();
                if copied_bytes >= reach {
                    break;
                }
            }
        }
        movable.sort_by(|left, right| left.keys.start.cmp(&right.keys.start));
        Ok(movable)
    }
}

/// Whether the next step of a merge should look for tables to move.
fn is_worth_searching(tree: &Tree, output: usize) -> bool {
    // Each step without a move adds one table, whose file is newer than all inputs.
    let finished = &tree.runs()[output].tables;
    let newest_input = tree.merge_inputs(output).iter().flat_map(|run| &run.tables).map(|table| table.file).max();
    let has_moved = finished.iter().any(|table| Some(table.file) <= newest_input);
    has_moved || finished.len().is_multiple_of(SEARCH_EVERY)
}

/// Narrows a table until no other run has a record within its bounds. Returns `None` if it loses more than its edges.
fn without_edges<'a>(
    table: &Table,
    others: impl Iterator<Item = &'a Run>,
    files: &TableFiles,
) -> Result<Option<Table>, StorageError> {
    let edge_bytes = table.bytes() * EDGE_PERCENT / 100;
    let first = table.sample(files, edge_bytes)?.key;
    let last = table.sample(files, table.bytes() - edge_bytes)?.key;
    // In a table of one block, the samples can have any order.
    if first > last || !table.keys.contains(&first) || !table.keys.contains(&last) {
        return Ok(None);
    }

    let mut narrowed = table.clone();
    let keys = &mut narrowed.keys;
    for run in others {
        let nearest = |start: &Bytes, end: &Bytes, direction| {
            let range = KeyRange::new(start.clone(), end.clone());
            let mut records = walk_runs(std::slice::from_ref(run), files, &range, direction, Access::Maintenance);
            records.advance().map(|has_record| has_record.then(|| Bytes::copy_from_slice(records.record().key)))
        };
        if let Some(above) = nearest(&first, &keys.end, Direction::Forward)? {
            if above <= last {
                return Ok(None);
            }
            keys.end = above;
        }
        if let Some(below) = nearest(&keys.start, &first, Direction::Reverse)? {
            keys.start = successor(&below);
        }
    }
    Ok(Some(narrowed))
}

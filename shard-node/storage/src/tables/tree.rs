//! A log-structured merge tree: a stack of sorted runs, in which the newest record of a key counts.
//!
//! A checkpoint adds the newest run. A read checks the runs from the newest to the oldest.
//!
//! **Merges** take many steps, and the tree is readable after each of them. A merge inserts an empty *output* run
//! directly before its *input* runs. Each step moves the lowest keys of the inputs to the output:
//!
//! ```text
//!                   older run   output   input   input
//! before            a..z                 a..z    a..z
//! begin_merge(1, 2) a..z        empty    a..z    a..z
//! advance_merge     a..z        a..m     n..z    n..z
//! advance_merge     a..z        a..z     empty   empty
//! end_merge(1)      a..z        a..z
//! ```
//!
//! The output stores only the number of its inputs, so these runs must stay together. For that reason, only the methods
//! of [`Tree`] can add or remove runs.

mod merged_walk;

pub(crate) use merged_walk::{MergeCursor, walk_runs};

use super::files::{Access, TableFiles};
use super::table::{Lookup, Table};
use crate::error::StorageError;
use crate::kept_slots::KeptSlots;
use crate::keys::{TreeId, without};
use crate::os::scaled;
use fulcrum_types::KeyRange;
use serde::{Deserialize, Serialize};

/// A smaller table never extends a run. A run would otherwise collect many tiny tables that no merge combines.
const EXTENSION_BYTES_MIN: u64 = 256 * 1024;

/// In a sequential tree, that minimum is the tree's size divided by this number, so that the manifest stays small.
const SEQUENTIAL_TABLES: u64 = 64;
/// Larger tables of such a tree never need a merge.
const SEQUENTIAL_BYTES_MAX: u64 = 2 * 1024 * 1024;

/// The tables of one group in one space and generation.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Tree {
    /// Oldest first.
    runs: Vec<Run>,
    /// A copy of the record with the kept slots, as the tables hold it.
    pub(crate) kept: Option<KeptSlots>,
}

/// Tables with disjoint keys, in key order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) tables: Vec<Table>,
    /// How many of the following runs a merge is moving into this one. 0 if there is no such merge.
    inputs: usize,
}

impl Run {
    /// Creates a run of one table.
    pub(crate) fn new(table: Table) -> Self {
        Self { tables: vec![table], inputs: 0 }
    }

    fn is_merge_output(&self) -> bool {
        self.inputs > 0
    }

    /// Size on disk, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.tables.iter().map(Table::bytes).sum()
    }

    /// Removes the records of a range.
    fn clear(&mut self, range: &KeyRange) {
        let first = self.tables.len() - self.tables_from(&range.start).len();
        let overlapping = first..first + self.tables_within(range).len();

        let mut parts = Vec::new();
        for table in &self.tables[overlapping.clone()] {
            for keys in without(&table.keys, range) {
                let mut part = table.clone();
                part.keys = keys;
                parts.push(part);
            }
        }
        self.tables.splice(overlapping, parts);
    }

    /// Returns the tables from the first one that ends after `key`.
    fn tables_from(&self, key: &[u8]) -> &[Table] {
        &self.tables[self.tables.partition_point(|table| &table.keys.end[..] <= key)..]
    }

    /// Returns the tables that can have keys of a range.
    fn tables_within(&self, range: &KeyRange) -> &[Table] {
        let tables = self.tables_from(&range.start);
        let count = tables.partition_point(|table| range.end.is_empty() || table.keys.start < range.end);
        &tables[..count]
    }

    /// Whether the run has tables, and all of them end before `table` begins.
    fn precedes(&self, table: &Table) -> bool {
        self.tables.last().is_some_and(|last| last.keys.end <= table.keys.start)
    }
}

impl Tree {
    /// The runs, oldest first. A *position* is an index into this slice.
    pub(crate) fn runs(&self) -> &[Run] {
        &self.runs
    }

    /// Whether a decoded tree has the inputs of all its merges, and only valid tables. The other methods rely on that.
    pub(super) fn is_valid(&self) -> bool {
        let has_inputs = |output: usize| self.runs[output].inputs < self.runs.len() - output;
        self.merges().all(has_inputs) && self.tables().all(Table::is_valid)
    }

    /// The tables of each run, for the encoding of the manifest.
    pub(super) fn tables_by_run(&mut self) -> impl Iterator<Item = &mut Vec<Table>> {
        self.runs.iter_mut().map(|run| &mut run.tables)
    }

    pub(crate) fn tables(&self) -> impl Iterator<Item = &Table> {
        self.runs.iter().flat_map(|run| &run.tables)
    }

    /// Size on disk, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.runs.iter().map(Run::bytes).sum()
    }

    /// The most runs that a read of one key checks. A key is either in the output of a merge or in its inputs, so
    /// outputs do not count.
    pub(crate) fn depth(&self) -> usize {
        self.runs.iter().filter(|run| !run.is_merge_output()).count()
    }

    pub(crate) fn is_merging(&self) -> bool {
        self.runs.iter().any(Run::is_merge_output)
    }

    /// Adds the newest records. A table that follows all keys of the newest run extends it, so that sorted data such as
    /// a snapshot needs no merge.
    pub(crate) fn add(&mut self, table: Table) {
        let may_extend = !self.is_merging() && table.bytes() >= scaled(EXTENSION_BYTES_MIN);
        match self.runs.last_mut() {
            Some(run) if may_extend && run.precedes(&table) => run.tables.push(table),
            _ => self.runs.push(Run::new(table)),
        }
    }

    /// Like [`Tree::add`] for a log. Each large table that overlaps no older one moves to the oldest run. The other runs
    /// thus stay small, and no merge rewrites the bulk of a long log.
    pub(crate) fn add_sequential(&mut self, table: Table) {
        self.runs.push(Run::new(table));
        if self.is_merging() {
            return;
        }

        let large = (self.bytes() / SEQUENTIAL_TABLES).clamp(scaled(EXTENSION_BYTES_MIN), scaled(SEQUENTIAL_BYTES_MAX));
        for position in 1..self.runs.len() {
            for table in std::mem::take(&mut self.runs[position].tables) {
                let overlaps = self.runs[..position].iter().any(|run| !run.tables_within(&table.keys).is_empty());
                let run = &mut self.runs[if overlaps || table.bytes() < large { position } else { 0 }];
                let place = run.tables.len() - run.tables_from(&table.keys.start).len();
                run.tables.insert(place, table);
            }
        }
        self.remove_empty_runs();
    }

    /// Like [`Tree::add`], but a table of any size can extend the newest run.
    pub(crate) fn append(&mut self, table: Table) {
        match self.runs.last_mut().filter(|newest| newest.precedes(&table)) {
            Some(newest) => newest.tables.push(table),
            None => self.add(table),
        }
    }

    /// Whether the tree is one run that ends before `key`. A table from that key on probably needs no merge.
    pub(crate) fn is_sorted_before(&self, key: &[u8]) -> bool {
        matches!(&self.runs[..], [run] if run.tables_from(key).is_empty())
    }

    /// Removes the records of a range.
    pub(crate) fn clear(&mut self, range: &KeyRange) {
        for run in &mut self.runs {
            run.clear(range);
        }
        self.remove_empty_runs();
    }

    /// Replaces each table with the result of `replace`. `None` removes the table.
    pub(crate) fn replace_tables(&mut self, mut replace: impl FnMut(Table) -> Option<Table>) {
        for run in &mut self.runs {
            run.tables = std::mem::take(&mut run.tables).into_iter().filter_map(&mut replace).collect();
        }
        self.remove_empty_runs();
    }

    /// Returns a tree for `child` that lists the same tables, and has no merges.
    pub(crate) fn fork(&self, child: TreeId) -> Self {
        let mut fork = self.clone();
        for output in self.merges() {
            fork.abandon_merge(output);
        }
        fork.replace_tables(|table| Some(table.listed_by(child)));
        fork
    }

    /// Estimates the size of the orphaned records, which lie outside `kept`. It is 0 only without any.
    pub(crate) fn orphaned_bytes(&self, kept: &KeptSlots) -> u64 {
        let kept_slots = kept.slots.len();
        self.tables().map(|table| table.orphaned_bytes(kept_slots)).sum()
    }

    /// The tables that can have orphaned keys.
    pub(crate) fn tables_with_orphaned_keys(&self) -> impl Iterator<Item = &Table> {
        let kept_slots = self.kept.iter().map(|kept| kept.slots.len());
        kept_slots.flat_map(|slots| self.tables().filter(move |table| table.orphaned_bytes(slots) > 0))
    }

    /// Returns the position from which no run takes part in a merge or has an excluded table.
    pub(crate) fn first_mergeable_run(&self, is_excluded: impl Fn(&Table) -> bool) -> usize {
        let mut first = 0;
        for (position, run) in self.runs.iter().enumerate() {
            if run.is_merge_output() || run.tables.iter().any(&is_excluded) {
                first = first.max(position + run.inputs + 1);
            }
        }
        first
    }

    /// Begins to merge the run at `first` with the newer runs, up to `inputs_max` runs in all.
    pub(crate) fn begin_merge(&mut self, first: usize, inputs_max: usize) {
        let inputs = inputs_max.min(self.runs.len() - first);
        self.runs.insert(first, Run { tables: Vec::new(), inputs });
    }

    /// Returns the positions of the outputs of the unfinished merges, newest first.
    pub(crate) fn merges(&self) -> impl Iterator<Item = usize> {
        (0..self.runs.len()).rev().filter(|position| self.runs[*position].is_merge_output())
    }

    /// Returns the inputs of the merge into the run at `output`.
    pub(crate) fn merge_inputs(&self, output: usize) -> &[Run] {
        &self.runs[output + 1..][..self.runs[output].inputs]
    }

    /// Moves the keys in `copied` from the inputs to the run at `output`. `table` has their records, if any remain.
    pub(crate) fn advance_merge(&mut self, output: usize, table: Option<Table>, copied: &KeyRange) {
        self.runs[output].tables.extend(table);
        let inputs = self.runs[output].inputs;
        for run in &mut self.runs[output + 1..][..inputs] {
            run.clear(copied);
        }
    }

    /// Appends a narrowed table of the inputs to the run at `output`. The inputs must have no other record below its end.
    pub(crate) fn move_table(&mut self, output: usize, mut table: Table) {
        // The bounds of two moved tables can overlap where neither has a record.
        if let Some(previous) = self.runs[output].tables.last() {
            table.keys.start = table.keys.start.max(previous.keys.end.clone());
        }
        debug_assert!(!table.keys.is_empty(), "tables must move in key order");
        let moved = KeyRange { end: table.keys.end.clone(), ..KeyRange::default() };
        self.advance_merge(output, Some(table), &moved);
    }

    /// Ends the merge into the run at `output`, even if its inputs still have keys. Removes its empty runs.
    pub(crate) fn end_merge(&mut self, output: usize) {
        let inputs = std::mem::take(&mut self.runs[output].inputs);
        self.runs.extract_if(output..=output + inputs, |run| run.tables.is_empty()).for_each(drop);
    }

    /// Ends a merge early without adding a run. The output ends before its inputs begin, so one input joins it.
    pub(crate) fn abandon_merge(&mut self, output: usize) {
        let oldest_input = std::mem::take(&mut self.runs[output + 1].tables);
        self.runs[output].tables.extend(oldest_input);
        self.end_merge(output);
    }

    /// Removes the empty runs. During a merge they stay, because [`Run::inputs`] counts them.
    fn remove_empty_runs(&mut self) {
        if !self.is_merging() {
            self.runs.retain(|run| !run.tables.is_empty());
        }
    }

    /// Whether a run that is newer than the one at `position` has a value or a tombstone for this key.
    pub(crate) fn has_newer_record(
        &self,
        position: usize,
        files: &TableFiles,
        key: &[u8],
    ) -> Result<bool, StorageError> {
        let lookup = find(&self.runs[position + 1..], files, key, Access::Maintenance)?;
        Ok(!matches!(lookup, Lookup::Absent))
    }
}

/// Returns the newest record of a key.
pub(crate) fn find(runs: &[Run], files: &TableFiles, key: &[u8], access: Access) -> Result<Lookup, StorageError> {
    for run in runs.iter().rev() {
        let Some(table) = run.tables_from(key).first() else { continue };
        if key < &table.keys.start[..] {
            continue;
        }
        match table.find(files, key, access)? {
            Lookup::Absent => {}
            record => return Ok(record),
        }
    }
    Ok(Lookup::Absent)
}

//! Merges the runs of a tree, in size tiers.
//!
//! A merge puts an empty run below its inputs. Each step moves the lowest keys of the inputs into a new table of that
//! run. The tree is valid after every step, and its newer runs can be merged meanwhile.

use super::{Maintenance, unless_damaged};
use crate::error::StorageError;
use crate::health::Fullness;
use crate::reader::BYTES_PER_WORK;
use crate::space::Space;
use crate::tables::{Access, FileWriter, Run, TableWriter, Tree, TreeId, merged};
use bytes::Bytes;
use fulcrum_types::range::successor;
use fulcrum_types::{Direction, KeyRange};
use std::cmp::Reverse;
use std::sync::Arc;

/// A run is merged with the newer runs once they are this many times as large together.
const SIZE_RATIO: u64 = 4;
/// Smaller runs count with this size, so that a small tree also keeps few runs.
const RUN_BYTES_MIN: u64 = 32 * 1024;
/// A log is merged only above this many runs. Compaction usually clears its runs before that.
const LOG_RUNS: usize = 12;
/// Merges run at full speed once a tree has this many runs. Each run makes reads slower.
const RUNS_URGENT: usize = 16;
/// A checkpoint waits while a tree with this many runs needs a merge.
const RUNS_MAX: usize = 24;

impl Maintenance {
    /// Whether a tree has so many runs that merges must come before the next checkpoint.
    pub(super) fn merges_lag(&self) -> bool {
        let lags = |(id, tree): (&TreeId, &Arc<Tree>)| tree.runs.len() >= RUNS_MAX && self.due(*id, tree).is_some();
        self.manifest.trees.iter().any(lags)
    }

    /// Runs one step of the merges that are due, for the trees with the most runs first. Returns whether any was due.
    pub(super) fn merge(&mut self) -> Result<bool, StorageError> {
        if !self.may_merge {
            return Ok(false);
        }
        let trees = self.manifest.trees.iter();
        let is_due = |(id, tree): &(&TreeId, &Arc<Tree>)| tree.is_merging() || self.due(**id, tree).is_some();
        let mut due: Vec<_> = trees.filter(is_due).map(|(id, tree)| (Reverse(tree.runs.len()), *id)).collect();
        due.sort_unstable();
        let Some((Reverse(most_runs), _)) = due.first() else {
            self.may_merge = false;
            return Ok(false);
        };
        if *most_runs >= RUNS_URGENT || self.engine.reserve.fullness() != Fullness::Normal {
            self.engine.merge_urgency.raise();
        }
        let merged = self.edit(|this, edit| {
            let mut budget = this.step_bytes();
            for (_, id) in due {
                let Some(tree) = edit.manifest.trees.get_mut(&id).filter(|_| budget > 0) else { break };
                let tree = Arc::make_mut(tree);
                if let Some(first) = this.due(id, tree) {
                    begin(tree, first);
                }
                budget = budget.saturating_sub(this.step(tree, &mut edit.file)?);
            }
            Ok(())
        });
        self.engine.merge_urgency.clear();
        merged.map(|()| true)
    }

    /// Returns the position of the first run that is neither part of a merge, nor below a damaged table.
    pub(super) fn first_free(&self, tree: &Tree) -> usize {
        let damage = self.engine.files.damage.lock();
        let is_damaged = |run: &Run| run.tables.iter().any(|table| damage.tables.contains(&table.id()));
        let taken = tree.runs.iter().enumerate().filter(|(_, run)| run.inputs > 0 || is_damaged(run));
        taken.map(|(at, run)| at + run.inputs + 1).max().unwrap_or(0)
    }

    /// Returns the oldest run that is due to be merged with all newer runs.
    fn due(&self, id: TreeId, tree: &Tree) -> Option<usize> {
        if id.space == Space::Log && tree.runs.len() <= LOG_RUNS {
            return None;
        }
        let (mut newer, mut oldest) = (0, None);
        for (at, run) in tree.runs.iter().enumerate().skip(self.first_free(tree)).rev() {
            let bytes = run.bytes().max(RUN_BYTES_MIN);
            if bytes * SIZE_RATIO <= newer {
                oldest = Some(at);
            }
            newer += bytes;
        }
        oldest
    }

    /// Continues the newest merge of a tree. Returns about how many bytes it has read.
    fn step(&self, tree: &mut Tree, file: &mut FileWriter) -> Result<u64, StorageError> {
        let Some(at) = tree.runs.iter().rposition(|run| run.inputs > 0) else {
            return Ok(0);
        };
        let (older, newer) = tree.runs.split_at_mut(at + 1);
        let (output, mut table) = (&mut older[at], TableWriter::new(file, true));
        let inputs = &mut newer[..output.inputs];
        // A tombstone is needed only while an older run can have its key.
        let moved = unless_damaged(self.copy(inputs, &mut table, at > 0, self.step_bytes()))?;
        let (bytes, end) = moved.clone().unwrap_or_default();
        if moved.is_some() {
            output.tables.extend(table.finish().map_err(|error| self.engine.directory().io_error(error))?);
            inputs.iter_mut().for_each(|run| run.clear(&KeyRange::new(Bytes::new(), end.clone())));
        }
        if end.is_empty() {
            // Damage ends the merge too. The runs that it has emptied must go, or they would count as inputs again.
            let ended = at..at + 1 + std::mem::take(&mut output.inputs);
            tree.runs.extract_if(ended, |run| run.tables.is_empty()).for_each(drop);
        }
        Ok(bytes)
    }

    /// Copies the newest records of `runs` to a table, until it has read `most` bytes. Returns the bytes that it has
    /// read, and the key at which to continue. That key is empty if no record is left.
    pub(super) fn copy(
        &self,
        runs: &[Run],
        table: &mut TableWriter<'_>,
        keeps_tombstones: bool,
        most: u64,
    ) -> Result<(u64, Bytes), StorageError> {
        let (mut bytes, mut pacer) = (0, self.engine.merge_urgency.pacer());
        for record in merged(runs, &self.engine.files, &KeyRange::default(), Direction::Forward, Access::Maintenance) {
            let record = record?;
            pacer.pace();
            if record.value.is_some() || keeps_tombstones {
                table.add(&record).map_err(|error| self.engine.directory().io_error(error))?;
            }
            bytes += (record.bytes() + record.overhead * BYTES_PER_WORK) as u64;
            if bytes >= most {
                return Ok((bytes, successor(&record.key)));
            }
        }
        Ok((bytes, Bytes::new()))
    }
}

/// Begins to merge the run `first` with all newer runs.
pub(super) fn begin(tree: &mut Tree, first: usize) {
    tree.runs.insert(first, Run { tables: Vec::new(), inputs: tree.runs.len() - first });
}

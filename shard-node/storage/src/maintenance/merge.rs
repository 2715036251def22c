//! Merges the runs of a tree, in size tiers.
//!
//! A merge puts an empty run below its inputs. Each step moves the lowest keys of the inputs into a new table of that
//! run. The tree is valid after every step, and its newer runs can be merged meanwhile.
//!
//! A run is *due* once the newer runs are together 4 times as large. With runs of 100, 1, 1, 1, 1 and 1 MiB, oldest
//! first, the five small runs are merged and the large one stays.

use super::{Edit, Maintenance, unless_damaged};
use crate::error::StorageError;
use crate::health::Fullness;
use crate::os::scaled;
use crate::space::Space;
use crate::tables::{Access, Compression, FileWriter, Run, TableWriter, Tree, TreeId, walk_runs};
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

/// What a copy does with the records of deleted keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tombstones {
    Keep,
    Drop,
}

/// How far a copy has come.
pub(super) struct CopyProgress {
    read_bytes: u64,
    /// The key at which to continue. `None` if no record is left.
    next_key: Option<Bytes>,
}

impl Maintenance {
    /// Whether a tree has so many runs that merges must come before the next checkpoint.
    pub(super) fn merges_lag(&self) -> bool {
        self.manifest
            .trees
            .iter()
            .any(|(id, tree)| tree.runs().len() >= RUNS_MAX && self.oldest_due_run(*id, tree).is_some())
    }

    /// Runs one step of the merges that are due, for the trees with the most runs first. Returns whether any was due.
    pub(super) fn merge_step(&mut self) -> Result<bool, StorageError> {
        if !self.may_merge {
            return Ok(false);
        }

        let due = self.due_trees();
        let Some(first) = due.first() else {
            self.may_merge = false;
            return Ok(false);
        };
        let most_runs = self.manifest.trees[first].runs().len();
        if most_runs >= RUNS_URGENT || self.engine.reserve.fullness() != Fullness::Normal {
            self.engine.merge_urgency.raise();
        }

        let result = self.edit(|this, edit| this.merge_trees(&due, edit));
        self.engine.merge_urgency.clear();
        result.map(|()| true)
    }

    /// Begins or continues a merge in each of these trees, until the step has read its share of bytes.
    fn merge_trees(&self, due: &[TreeId], edit: &mut Edit) -> Result<(), StorageError> {
        let mut budget = self.step_bytes();
        for id in due {
            let Some(tree) = edit.manifest.trees.get_mut(id) else { break };
            let tree = Arc::make_mut(tree);
            if let Some(first) = self.oldest_due_run(*id, tree) {
                tree.begin_merge(first);
            }

            let read_bytes = self.continue_merge(tree, &mut edit.file)?;
            if read_bytes >= budget {
                break;
            }
            budget -= read_bytes;
        }
        Ok(())
    }

    /// Returns the trees that have or need a merge, those with the most runs first.
    fn due_trees(&self) -> Vec<TreeId> {
        let mut due = Vec::new();
        for (id, tree) in &self.manifest.trees {
            if tree.is_merging() || self.oldest_due_run(*id, tree).is_some() {
                due.push(*id);
            }
        }
        due.sort_by_cached_key(|id| Reverse(self.manifest.trees[id].runs().len()));
        due
    }

    /// Returns the position of the oldest run that a new merge may include.
    pub(super) fn first_mergeable_run(&self, tree: &Tree) -> usize {
        let damage = self.engine.files.damage.lock();
        tree.first_mergeable_run(|table| damage.tables.contains(&table.id()))
    }

    /// Returns the oldest run that is due to be merged with all newer runs.
    fn oldest_due_run(&self, id: TreeId, tree: &Tree) -> Option<usize> {
        if id.space == Space::Log && tree.runs().len() <= LOG_RUNS {
            return None;
        }

        let mut newer_bytes = 0;
        let mut oldest = None;
        for (position, run) in tree.runs().iter().enumerate().skip(self.first_mergeable_run(tree)).rev() {
            let bytes = run.bytes().max(scaled(RUN_BYTES_MIN));
            if bytes * SIZE_RATIO <= newer_bytes {
                oldest = Some(position);
            }
            newer_bytes += bytes;
        }
        oldest
    }

    /// Continues the newest merge of a tree. Returns about how many bytes it has read.
    fn continue_merge(&self, tree: &mut Tree, file: &mut FileWriter) -> Result<u64, StorageError> {
        let Some(output) = tree.newest_merge() else { return Ok(0) };

        // A tombstone is needed only while an older run can have its key.
        let tombstones = if output > 0 { Tombstones::Keep } else { Tombstones::Drop };
        let mut writer = TableWriter::new(file, Compression::Lz4);
        let copied = self.copy_records(tree.merge_inputs(output), &mut writer, tombstones, self.step_bytes());
        let Some(progress) = unless_damaged(copied)? else {
            // Give up the merge. The inputs keep the keys that it has not moved.
            tree.end_merge(output);
            return Ok(0);
        };

        let table = writer.finish().map_err(|error| self.engine.directory().io_error(error))?;
        match progress.next_key {
            Some(next_key) => tree.advance_merge(output, table, &KeyRange::new(Bytes::new(), next_key)),
            None => {
                let all_keys = KeyRange::default();
                tree.advance_merge(output, table, &all_keys);
                tree.end_merge(output);
            }
        }
        Ok(progress.read_bytes)
    }

    /// Copies the newest records of `runs` to a table, until it has read `limit_bytes`.
    pub(super) fn copy_records(
        &self,
        runs: &[Run],
        table: &mut TableWriter<'_>,
        tombstones: Tombstones,
        limit_bytes: u64,
    ) -> Result<CopyProgress, StorageError> {
        let mut read_bytes = 0;
        let mut pacer = self.engine.merge_urgency.pacer();
        let all_keys = KeyRange::default();
        for record in walk_runs(runs, &self.engine.files, &all_keys, Direction::Forward, Access::Maintenance) {
            let record = record?;
            pacer.pace();
            if record.value.is_some() || tombstones == Tombstones::Keep {
                table.add(&record).map_err(|error| self.engine.directory().io_error(error))?;
            }

            read_bytes += record.read_bytes() as u64;
            if read_bytes >= limit_bytes {
                return Ok(CopyProgress { read_bytes, next_key: Some(successor(&record.key)) });
            }
        }
        Ok(CopyProgress { read_bytes, next_key: None })
    }
}

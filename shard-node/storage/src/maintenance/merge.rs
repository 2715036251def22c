//! Merges the runs of a tree, in size tiers.
//!
//! A merge puts an empty run below its inputs. Each step moves the lowest keys of the inputs into a new table of that
//! run. The tree is valid after every step, and its newer runs can be merged meanwhile. Tables of sorted writes
//! [need no copy](super::moves).
//!
//! A run is *due* once the newer runs are together 4 times as large. With runs of 100, 1, 1, 1, 1 and 1 MiB, oldest
//! first, the five small runs are merged and the large one stays.
//!
//! An idle tree merges a run once the newer runs are as large. That leaves few runs for a scan, which reads them all.
//!
//! A step serves the newest merges of the trees with the most runs, because they help reads soonest. Steady writes
//! keep adding such merges, so every second step instead continues all running merges in turn.

use super::{Edit, Maintenance, unless_damaged};
use crate::cursor::Cursor;
use crate::error::StorageError;
use crate::keys::TreeId;
use crate::os::scaled;
use crate::reserve::Claim;
use crate::tables::{Access, Compression, FileWriter, Run, TableWriter, Tree, walk_runs};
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
pub(super) const RUNS_URGENT: usize = 16;
/// Each run above that puts this many merge steps before a checkpoint.
const STEPS_PER_EXCESS_RUN: usize = 2;
/// A checkpoint waits while a tree has this many runs, unless damage or a full disk prevents its merges.
pub(super) const RUNS_MAX: usize = 24;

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

/// Names a running merge. Within a tree, newer merges sort first, because the end of a merge moves the newer runs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MergeId {
    tree: TreeId,
    output: Reverse<usize>,
}

/// Begins to merge the runs from `first` on. The merge leaves a quarter of the room below [`RUNS_MAX`] to newer runs.
/// Checkpoints would otherwise wait for its end, which can take many minutes.
pub(super) fn begin_merge(tree: &mut Tree, first: usize) {
    let older_runs = first - tree.merges().count();
    let room = RUNS_MAX.saturating_sub(older_runs);
    tree.begin_merge(first, (room * 3 / 4).max(2));
}

impl Maintenance {
    /// Whether a tree has so many runs that merges must come before the next checkpoint.
    pub(super) fn merges_lag(&self) -> bool {
        let mut deep_trees = self.manifest.trees.iter().filter(|(_, tree)| tree.depth() >= RUNS_MAX);
        deep_trees.any(|(id, tree)| self.has_merge_work(*id, tree) || self.has_shared_tables(tree.runs()))
    }

    pub(super) fn has_shared_tables(&self, runs: &[Run]) -> bool {
        runs.iter().flat_map(|run| &run.tables).any(|table| self.shared_tables.contains(&table.id()))
    }

    /// How many steps the running merges should take before the next checkpoint.
    pub(super) fn overdue_merge_steps(&self) -> usize {
        let merging = self.manifest.trees.values().filter(|tree| tree.is_merging());
        let most_runs = merging.map(|tree| tree.depth()).max().unwrap_or(0);
        most_runs.saturating_sub(RUNS_URGENT) * STEPS_PER_EXCESS_RUN
    }

    /// Runs one step of the merges that are due. Returns whether any was due.
    pub(super) fn merge_step(&mut self) -> Result<bool, StorageError> {
        if !self.may_merge {
            return Ok(false);
        }

        // Stop looking for merges until a tree changes, and wait while the disk has no room for a step.
        let due = self.due_trees();
        let Some(first) = due.first() else {
            self.may_merge = false;
            return Ok(false);
        };
        let most_runs = self.manifest.trees[first].depth();
        let reserve = &self.engine.reserve;
        if reserve.room_for(Claim::Merge) < self.step_bytes() {
            return Ok(false);
        }

        // Many runs slow down reads, and a short disk needs the space.
        if most_runs >= RUNS_URGENT || reserve.is_short() {
            self.engine.merge_urgency.raise();
        }

        let mut last_turn = self.last_turn;
        let is_any_running = self.manifest.trees.values().any(|tree| tree.is_merging());
        // Each unfinished merge holds some data twice, so a full disk finishes one after the other.
        self.is_step_in_turn = is_any_running && !self.is_step_in_turn && !reserve.is_full();
        let result = self.edit(Claim::Merge, |this, edit| {
            if this.is_step_in_turn { this.merge_in_turn(&mut last_turn, edit) } else { this.merge_trees(&due, edit) }
        });
        self.last_turn = last_turn;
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
                begin_merge(tree, first);
            }

            let Some(output) = tree.merges().next() else { continue };
            let read_bytes = self.continue_merge(*id, tree, output, &mut edit.file)?;
            if read_bytes >= budget {
                break;
            }
            budget -= read_bytes;
        }
        Ok(())
    }

    /// Continues the running merges after `last_turn`, until the step has read its share of bytes.
    fn merge_in_turn(&self, last_turn: &mut Option<MergeId>, edit: &mut Edit) -> Result<(), StorageError> {
        let mut merges = Vec::new();
        for (id, tree) in &edit.manifest.trees {
            merges.extend(tree.merges().map(|output| MergeId { tree: *id, output: Reverse(output) }));
        }
        // After the last merge, the next round begins.
        if merges.last() > last_turn.as_ref() {
            merges.retain(|merge| Some(*merge) > *last_turn);
        }

        let mut read_bytes = 0;
        for merge in merges {
            *last_turn = Some(merge);
            let Some(tree) = edit.manifest.trees.get_mut(&merge.tree) else { continue };
            read_bytes += self.continue_merge(merge.tree, Arc::make_mut(tree), merge.output.0, &mut edit.file)?;
            if read_bytes >= self.step_bytes() {
                break;
            }
        }
        Ok(())
    }

    /// Size of the runs that the running and due merges of a tree must still read.
    pub(super) fn merge_debt_bytes(&self, id: TreeId, tree: &Tree) -> u64 {
        let first_due = self.oldest_due_run(id, tree).unwrap_or(tree.runs().len());
        let inputs = tree.merges().flat_map(|output| tree.merge_inputs(output));
        inputs.chain(&tree.runs()[first_due..]).map(Run::bytes).sum()
    }

    fn has_merge_work(&self, id: TreeId, tree: &Tree) -> bool {
        tree.is_merging() || self.oldest_due_run(id, tree).is_some()
    }

    /// Returns the trees that have or need a merge, those with the most runs first.
    fn due_trees(&self) -> Vec<TreeId> {
        let mut due = Vec::new();
        for (id, tree) in &self.manifest.trees {
            if self.has_merge_work(*id, tree) {
                due.push(*id);
            }
        }
        due.sort_by_cached_key(|id| Reverse(self.manifest.trees[id].depth()));
        due
    }

    /// Returns the position of the oldest run that a new merge may include.
    pub(super) fn first_mergeable_run(&self, tree: &Tree) -> usize {
        let damage = self.engine.files.damage.lock();
        tree.first_mergeable_run(|table| {
            damage.tables.contains(&table.id()) || self.shared_tables.contains(&table.id())
        })
    }

    /// Returns the oldest run that is due to be merged with all newer runs.
    fn oldest_due_run(&self, id: TreeId, tree: &Tree) -> Option<usize> {
        if id.space.is_sequential() && tree.runs().len() <= LOG_RUNS {
            return None;
        }

        let due = self.oldest_outgrown_run(tree, SIZE_RATIO);
        if due.is_some() || tree.depth() < RUNS_MAX {
            return due;
        }

        // At the limit, a less efficient merge must make room. The last resort is the two newest runs.
        let second_newest = tree.runs().len() - 2;
        if second_newest < self.first_mergeable_run(tree) {
            return None;
        }
        Some(self.oldest_outgrown_run(tree, 1).unwrap_or(second_newest))
    }

    /// Returns the oldest mergeable run whose newer runs are together `ratio` times as large.
    pub(super) fn oldest_outgrown_run(&self, tree: &Tree, ratio: u64) -> Option<usize> {
        let mut newer_bytes = 0;
        let mut oldest = None;
        for (position, run) in tree.runs().iter().enumerate().skip(self.first_mergeable_run(tree)).rev() {
            let bytes = run.bytes().max(scaled(RUN_BYTES_MIN));
            if bytes * ratio <= newer_bytes {
                oldest = Some(position);
            }
            newer_bytes += bytes;
        }
        oldest
    }

    /// Continues the merge into the run at `output`. Returns about how many bytes it has read.
    fn continue_merge(
        &self,
        id: TreeId,
        tree: &mut Tree,
        output: usize,
        file: &mut FileWriter,
    ) -> Result<u64, StorageError> {
        // After a fork, the merge would free none of its inputs.
        if self.has_shared_tables(tree.merge_inputs(output)) {
            tree.abandon_merge(output);
            return Ok(0);
        }

        let read_bytes = unless_damaged(self.copy_and_move(id, tree, output, file))?;
        if read_bytes.is_none() {
            // Give up the merge. The inputs keep the keys that it has not moved.
            tree.end_merge(output);
        }
        Ok(read_bytes.unwrap_or(0))
    }

    /// Moves the tables that allow it, and copies the records between them, until it has read the bytes of a step.
    fn copy_and_move(
        &self,
        id: TreeId,
        tree: &mut Tree,
        output: usize,
        file: &mut FileWriter,
    ) -> Result<u64, StorageError> {
        // A tombstone is needed only while an older run can have its key.
        let tombstones = if output > 0 { Tombstones::Keep } else { Tombstones::Drop };
        let mut movable = self.movable_tables(id, tree, output)?.into_iter();
        let mut read_bytes = 0;
        loop {
            let moved = movable.next();
            let end = moved.as_ref().map(|table| table.keys.start.clone()).unwrap_or_default();
            let keys = KeyRange::new(Bytes::new(), end);
            let limit_bytes = self.step_bytes().saturating_sub(read_bytes);
            let mut writer = TableWriter::new(&mut *file, Compression::Lz4, id.space, tree.kept);
            let progress = self.copy_records(tree.merge_inputs(output), &keys, &mut writer, tombstones, limit_bytes)?;
            let copy = writer.finish().map_err(|error| self.engine.directory().io_error(error))?;
            read_bytes += progress.read_bytes;
            if let Some(next_key) = progress.next_key {
                tree.advance_merge(output, copy, &KeyRange::new(Bytes::new(), next_key));
                return Ok(read_bytes);
            }

            tree.advance_merge(output, copy, &keys);
            let Some(moved) = moved else {
                tree.end_merge(output);
                return Ok(read_bytes);
            };
            tree.move_table(output, moved);
        }
    }

    /// Copies the newest records of a range of `runs` to a table, until it has read `limit_bytes`.
    pub(super) fn copy_records(
        &self,
        runs: &[Run],
        keys: &KeyRange,
        table: &mut TableWriter<&mut FileWriter>,
        tombstones: Tombstones,
        limit_bytes: u64,
    ) -> Result<CopyProgress, StorageError> {
        let mut read_bytes = 0;
        let mut pacer = self.engine.merge_urgency.pacer();
        let mut records = walk_runs(runs, &self.engine.files, keys, Direction::Forward, Access::Maintenance);
        while records.advance()? {
            let record = records.record();
            self.pace(&mut pacer)?;
            if record.value.is_some() || tombstones == Tombstones::Keep {
                table.add(record).map_err(|error| self.engine.directory().io_error(error))?;
            }

            read_bytes += record.read_bytes() as u64;
            if read_bytes >= limit_bytes {
                return Ok(CopyProgress { read_bytes, next_key: Some(successor(record.key)) });
            }
        }
        Ok(CopyProgress { read_bytes, next_key: None })
    }
}

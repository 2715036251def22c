//! Makes the disk space follow the live data, also on an idle node.
//!
//! **Within a tree,** garbage is replaced records, tombstones and cleared records. Their number says little about their
//! size, so the thread samples the tree at evenly spaced bytes. It merges the whole tree if too many samples are dead.
//!
//! **Within a file,** garbage is the tables that no tree uses. The thread copies the other tables to a new file.

use super::{Maintenance, merge, unless_damaged};
use crate::error::StorageError;
use crate::health::Fullness;
use crate::space::Space;
use crate::tables::{FileWriter, Run, Table, TableWriter, Tree, TreeId};
use fulcrum_types::Mono;
use std::collections::BTreeSet;
use std::sync::Arc;

const SAMPLES: u64 = 32;
/// Maximum number of trees that one step samples.
const TREES_PER_STEP: usize = 32;
/// A tree is merged at this share of garbage, in percent: while it changes, once it is idle, and on a full disk.
const GARBAGE_PERCENT: [u64; 3] = [40, 20, 3];
/// Less garbage than this is not worth a merge.
const GARBAGE_BYTES_MIN: u64 = 16 * 1024;
/// A tree that is not idle is sampled whenever it has grown by a quarter, and by at least this many bytes.
const GROWTH_BYTES_MIN: u64 = 256 * 1024;
/// A file is rewritten below this used share, in percent: while it is young, once it is old, and on a full disk.
const USED_PERCENT: [u64; 3] = [30, 75, 88];
/// A file is old after this many times `idle_after`. Most tables of a checkpoint are merged before that.
const FILE_AGE: u32 = 3;

/// The changes of a tree since it was last sampled.
pub(super) struct Growth {
    pub(super) changed: Mono,
    /// The lowest size of the tree since then.
    from_bytes: u64,
}

impl Growth {
    pub(super) fn new(changed: Mono, from_bytes: u64) -> Self {
        Self { changed, from_bytes }
    }
}

impl Maintenance {
    /// Samples the trees that have grown or become idle, and begins to merge those with much garbage. Returns whether
    /// more trees are due.
    pub(super) fn estimate_garbage(&mut self, now: Mono) -> Result<bool, StorageError> {
        let due = self.due_for_sampling(now);
        for (id, percent) in &due {
            let Some(tree) = self.manifest.trees.get(id).filter(|tree| self.first_free(tree) == 0) else { continue };
            let garbage = unless_damaged(self.garbage_bytes(tree))?.unwrap_or(0);
            if garbage >= GARBAGE_BYTES_MIN && 100 * garbage >= percent * tree.bytes() {
                self.manifest.trees.entry(*id).and_modify(|tree| merge::begin(Arc::make_mut(tree), 0));
                self.may_merge = true;
            }
        }
        Ok(due.len() == TREES_PER_STEP)
    }

    /// Returns trees to sample, each with the share of garbage that it may keep.
    fn due_for_sampling(&mut self, now: Mono) -> Vec<(TreeId, u64)> {
        let is_full = self.engine.reserve.fullness() != Fullness::Normal;
        let mut due = Vec::new();
        self.growth.retain(|id, growth| {
            let Some(tree) = self.manifest.trees.get(id).filter(|tree| tree.bytes() >= GARBAGE_BYTES_MIN) else {
                return false;
            };
            if tree.is_merging() || due.len() == TREES_PER_STEP {
                return true;
            }
            if is_full || now.since(growth.changed) >= self.engine.idle_after {
                due.push((*id, GARBAGE_PERCENT[1 + usize::from(is_full)]));
                return false;
            }
            let (bytes, from) = (tree.bytes(), growth.from_bytes);
            let has_grown = id.space != Space::Log && bytes >= from + GROWTH_BYTES_MIN.max(from / 4);
            due.extend(has_grown.then_some((*id, GARBAGE_PERCENT[0])));
            growth.from_bytes = if has_grown { bytes } else { from.min(bytes) };
            true
        });
        due
    }

    fn garbage_bytes(&self, tree: &Tree) -> Result<u64, StorageError> {
        let (files, mut pacer) = (&*self.engine.files, self.engine.merge_urgency.pacer());
        let stride = tree.bytes().div_ceil(SAMPLES);
        let (mut offset, mut garbage) = (stride / 2, 0);
        for (at, run) in tree.runs.iter().enumerate() {
            for table in &run.tables {
                while offset < table.bytes() {
                    let record = table.sample(files, offset)?;
                    let is_live = record.value.is_some() && table.keys.contains(&record.key);
                    if !is_live || tree.replaces(at, files, &record.key)? {
                        garbage += stride;
                    }
                    offset += stride;
                    pacer.pace();
                }
                offset -= table.bytes();
            }
        }
        Ok(garbage)
    }

    /// Copies the tables out of files that are damaged or mostly unused. Returns whether there were any.
    pub(super) fn rewrite_files(&mut self, now: Mono) -> Result<bool, StorageError> {
        let victims = self.victims(now);
        if victims.is_empty() {
            return Ok(false);
        }
        let is_moved = |table: &Table| victims.contains(&table.file);
        self.edit(|this, edit| {
            for tree in edit.manifest.trees.values_mut().filter(|tree| tree.tables().any(is_moved)) {
                let tree = Arc::make_mut(tree);
                for run in &mut tree.runs {
                    let move_table =
                        |old| if is_moved(&old) { this.rewrite(old, &mut edit.file) } else { Ok(Some(old)) };
                    let tables = std::mem::take(&mut run.tables).into_iter().map(move_table);
                    run.tables = tables.filter_map(Result::transpose).collect::<Result<_, _>>()?;
                }
                tree.prune();
            }
            Ok(())
        })?;
        Ok(true)
    }

    /// Chooses the files that one edit rewrites.
    fn victims(&self, now: Mono) -> BTreeSet<u64> {
        let is_full = self.engine.reserve.fullness() != Fullness::Normal;
        let mut damage = self.engine.files.damage.lock();
        damage.files.retain(|file| self.usage.contains_key(file));
        damage.tables.retain(|(file, _)| self.usage.contains_key(file));
        let is_victim = |(file, (written, used)): &(&u64, &(Mono, u64))| {
            let size = self.manifest.files.get(file).map_or(0, |summary| summary.bytes);
            let is_old = now.since(*written) >= self.engine.idle_after * FILE_AGE;
            let is_sparse = 100 * *used < size * USED_PERCENT[if is_full { 2 } else { usize::from(is_old) }];
            // A file with an unreadable table stays until the replica is rebuilt.
            (is_sparse || damage.files.contains(file)) && damage.tables.range((**file, 0)..(**file + 1, 0)).count() == 0
        };
        let mut bytes = 0;
        let fits = |(_, (_, used)): &(&u64, &(Mono, u64))| {
            bytes += used;
            bytes - used < self.step_bytes()
        };
        self.usage.iter().filter(is_victim).take_while(fits).map(|(file, _)| *file).collect()
    }

    /// Returns a copy of a table, or the table itself if it is unreadable.
    fn rewrite(&self, old: Table, file: &mut FileWriter) -> Result<Option<Table>, StorageError> {
        let (run, mut table) = (Run { tables: vec![old.clone()], inputs: 0 }, TableWriter::new(file, true));
        match unless_damaged(self.copy(&[run], &mut table, true, u64::MAX))? {
            Some(_) => table.finish().map_err(|error| self.engine.directory().io_error(error)),
            None => Ok(Some(old)),
        }
    }
}

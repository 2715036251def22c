//! Makes the disk space follow the live data, on an idle node as on a busy one.
//!
//! **Within a tree,** garbage is replaced records, tombstones and cleared records. Their number says little about their
//! size, so the thread samples the tree at evenly spaced bytes. It merges the whole tree if too many samples are dead.
//!
//! **Within a file,** garbage is the tables that no tree uses. The thread copies the other tables to a new file.
//!
//! The [`Thresholds`] tolerate much garbage in recent data, less in settled data, and very little on a full disk. An
//! exhausted disk rejects deletes until it has more room, so it tolerates almost none.

use super::merge::begin_merge;
use super::rewrite::Rewrite;
use super::{FileUsage, Growth, Maintenance, unless_damaged};
use crate::error::StorageError;
use crate::keys::TreeId;
use crate::os::scaled;
use crate::reserve::Claim;
use crate::space::Space;
use crate::tables::{Run, Tree};
use fulcrum_types::Mono;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Number of records that one estimate reads.
const SAMPLES: u64 = 32;
/// Maximum number of trees that one step samples.
const TREES_PER_STEP: usize = 32;
/// A tree is merged at this share of garbage.
const GARBAGE_PERCENT: Thresholds = Thresholds { recent: 40, settled: 20, full_disk: 3 };
/// Less garbage than this is not worth a merge.
const GARBAGE_BYTES_MIN: u64 = 16 * 1024;
/// A tree that is not idle is sampled whenever it has grown by a quarter, and by at least this many bytes.
const GROWTH_BYTES_MIN: u64 = 256 * 1024;
/// A busy tree of that size is also sampled after this many times `idle_after`, because deletes hardly make it grow.
const RESAMPLE_IDLE_PERIODS: u32 = 3;
/// An idle tree with so few runs is merged only for its garbage.
const SETTLED_RUNS: usize = 2;
/// A file is rewritten below this used share.
const USED_PERCENT: Thresholds = Thresholds { recent: 30, settled: 75, full_disk: 88 };
/// On an exhausted disk without other work, a file is rewritten below this used share.
const EXHAUSTED_USED_PERCENT: u64 = 98;
/// A file is old after this many times `idle_after`. Most tables of a checkpoint are merged before that.
const OLD_FILE_IDLE_PERIODS: u32 = 3;

/// Percentages that decide when garbage is worth the work of removing it.
struct Thresholds {
    /// For a tree that still changes, or a young file.
    recent: u64,
    /// For an idle tree, or an old file.
    settled: u64,
    full_disk: u64,
}

/// A tree that is due for sampling.
struct DueTree {
    id: TreeId,
    /// The share of garbage from which the tree is merged.
    merge_percent: u64,
    is_idle: bool,
}

/// Whether a short disk rewrites a file of which the live trees use this much.
pub(super) fn is_sparse_on_short_disk(used_bytes: u64, size: u64) -> bool {
    100 * used_bytes < size * USED_PERCENT.full_disk
}

impl Maintenance {
    /// Samples the trees that are due, and begins to merge those with much garbage. Returns whether
    /// more trees are due.
    pub(super) fn begin_garbage_merges(&mut self, now: Mono) -> Result<bool, StorageError> {
        let due = self.take_due_for_sampling(now);
        for tree in &due {
            // The samples of many trees take too long for a waiting fork.
            self.store_forks()?;
            self.sample(tree, now)?;
        }
        Ok(due.len() == TREES_PER_STEP)
    }

    /// Samples a tree, and begins or postpones the merge that it needs.
    fn sample(&mut self, due: &DueTree, now: Mono) -> Result<(), StorageError> {
        let DueTree { id, merge_percent, is_idle } = *due;
        self.pinned.forget_postponed_merge(id);
        let Some(tree) = self.manifest.trees.get(&id) else { return Ok(()) };
        // Only a merge of all runs drops the garbage. The rewrite of shared tables comes first, and can wait for a pin.
        if self.first_mergeable_run(tree) > 0 {
            if let Some(file) = self.pinned.protected_file(tree.runs()) {
                let garbage = unless_damaged(self.garbage_bytes(tree))?.unwrap_or(0);
                self.pinned.postpone_merge(id, file, garbage);
            }
            return Ok(());
        }

        // Merge the whole tree if it has much garbage. Otherwise an idle tree merges some runs, for faster reads.
        let garbage = unless_damaged(self.garbage_bytes(tree))?.unwrap_or(0);
        let reaches = |percent: u64| garbage >= scaled(GARBAGE_BYTES_MIN) && 100 * garbage >= percent * tree.bytes();
        let has_much_garbage = reaches(merge_percent);
        let first = match self.oldest_run_to_settle(id, tree) {
            _ if has_much_garbage => 0,
            Some(first) if is_idle => first,
            _ => return Ok(()),
        };

        // A merge is optional if a busy tree would do without it.
        if !reaches(GARBAGE_PERCENT.recent) {
            if let Some(file) = self.pinned.protected_file(&tree.runs()[first..]) {
                self.pinned.postpone_merge(id, file, if has_much_garbage { garbage } else { 0 });
                return Ok(());
            }
            self.optional_merges.insert(id);
        }
        if has_much_garbage {
            self.garbage_merges.insert(id);
            // The merge may leave out the newest runs, so the tree needs another sample afterwards.
            self.growth.entry(id).or_insert_with(|| Growth::new(now, tree.bytes()));
        }
        self.begin_merge_of(id, first);
        Ok(())
    }

    /// Makes a tree due for sampling, as an idle one.
    pub(super) fn sample_soon(&mut self, id: TreeId) {
        self.growth.insert(id, Growth::new(Mono::default(), 0));
    }

    /// Ends the optional merges whose inputs a pin has protected since their start. They keep their progress.
    pub(super) fn abandon_optional_merges(&mut self) {
        for id in std::mem::take(&mut self.optional_merges) {
            let Some(tree) = self.manifest.trees.get_mut(&id) else { continue };
            let Some(output) = tree.merges().last() else { continue };
            if self.pinned.protected_file(tree.merge_inputs(output)).is_some() {
                Arc::make_mut(tree).abandon_merge(output);
                self.sample_soon(id);
            } else {
                self.optional_merges.insert(id);
            }
        }
    }

    /// Returns the oldest run that an idle tree merges only to make reads cheaper.
    fn oldest_run_to_settle(&self, id: TreeId, tree: &Tree) -> Option<usize> {
        if id.space != Space::State || tree.depth() <= SETTLED_RUNS || self.engine.reserve.is_short() {
            return None;
        }
        self.oldest_outgrown_run(tree, 1)
    }

    /// Returns the trees to sample, and restarts or ends the tracking of their [`Growth`].
    fn take_due_for_sampling(&mut self, now: Mono) -> Vec<DueTree> {
        let is_full = self.engine.reserve.is_full();
        if is_full && !self.was_full {
            // Earlier samples have tolerated more garbage.
            for (id, tree) in &self.manifest.trees {
                self.growth.entry(*id).or_insert_with(|| Growth::new(now, tree.bytes()));
            }
        }
        self.was_full = is_full;

        let mut due = Vec::new();
        let mut finished = Vec::new();

        // The trees that have waited longest come first, so that each gets its turn.
        let mut waiting = Vec::from_iter(&mut self.growth);
        waiting.sort_by_key(|(_, growth)| growth.sampled_at);
        for (id, growth) in waiting {
            let Some(tree) = self.manifest.trees.get(id).filter(|tree| tree.bytes() >= scaled(GARBAGE_BYTES_MIN))
            else {
                finished.push(*id);
                continue;
            };
            if tree.is_merging() || due.len() == TREES_PER_STEP {
                continue;
            }

            // After this sample, the tree needs no other until it changes again.
            let is_idle = now.since(growth.changed_at) >= self.engine.idle_after;
            if is_full || is_idle {
                let merge_percent = if is_full { GARBAGE_PERCENT.full_disk } else { GARBAGE_PERCENT.settled };
                due.push(DueTree { id: *id, merge_percent, is_idle });
                finished.push(*id);
                continue;
            }

            // A busy tree is sampled when it has grown by a quarter, or after a long time.
            let bytes = tree.bytes();
            let has_grown = bytes >= growth.lowest_bytes + scaled(GROWTH_BYTES_MIN).max(growth.lowest_bytes / 4);
            let is_overdue = bytes >= scaled(GROWTH_BYTES_MIN)
                && now.since(growth.sampled_at) >= self.engine.idle_after * RESAMPLE_IDLE_PERIODS;
            if (has_grown || is_overdue) && !id.space.is_sequential() {
                due.push(DueTree { id: *id, merge_percent: GARBAGE_PERCENT.recent, is_idle });
                growth.sampled_at = now;
                growth.lowest_bytes = bytes;
            } else {
                growth.lowest_bytes = growth.lowest_bytes.min(bytes);
            }
        }

        for id in finished {
            self.growth.remove(&id);
        }
        due
    }

    /// Estimates the size of the dead records in a tree, without those of other slots.
    fn garbage_bytes(&self, tree: &Tree) -> Result<u64, StorageError> {
        let files = &*self.engine.files;
        let mut pacer = self.engine.merge_urgency.pacer();

        // Each sample stands for `stride` bytes. `offset` counts from the start of the current table.
        let stride = tree.bytes().div_ceil(SAMPLES);
        let mut offset = stride / 2;
        let mut garbage = 0;
        for (position, run) in tree.runs().iter().enumerate() {
            for table in &run.tables {
                while offset < table.bytes() {
                    let record = table.sample(files, offset)?;
                    let is_live = record.value.is_some() && table.keys.contains(&record.key);
                    let is_orphaned = tree.kept.is_some_and(|kept| kept.is_orphaned(&record.key));
                    if !is_orphaned && (!is_live || tree.has_newer_record(position, files, &record.key)?) {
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

    /// The last resort on an exhausted disk. Rewrites files with little garbage, or begins to merge the tree whose newer
    /// runs are largest in relation to it. Samples miss their deletes in a large tree. Returns whether it found work.
    pub(super) fn remove_any_garbage(&mut self) -> Result<bool, StorageError> {
        if self.rewrite_files(|_| EXHAUSTED_USED_PERCENT)? {
            return Ok(true);
        }
        if self.may_merge {
            return Ok(false);
        }

        // Choose the tree with the largest share of newer runs, because they hold its deletes.
        let newer_bytes = |tree: &Tree| tree.runs().iter().skip(1).map(Run::bytes).sum::<u64>();
        let candidates = self.manifest.trees.iter().filter(|(id, tree)| {
            id.space == Space::State
                && newer_bytes(tree) >= scaled(GARBAGE_BYTES_MIN)
                && self.first_mergeable_run(tree) == 0
        });
        let Some((&id, _)) = candidates.min_by_key(|(_, tree)| tree.bytes() / newer_bytes(tree)) else {
            return Ok(false);
        };
        self.begin_merge_of(id, 0);
        Ok(true)
    }

    fn begin_merge_of(&mut self, id: TreeId, first_run: usize) {
        self.manifest.trees.entry(id).and_modify(|tree| begin_merge(Arc::make_mut(tree), first_run));
        self.may_merge = true;
    }

    /// Copies the tables out of files that are damaged or mostly unused. Returns whether there were any.
    pub(super) fn rewrite_sparse_files(&mut self, now: Mono) -> Result<bool, StorageError> {
        let is_short = self.engine.reserve.is_short();
        let old_after = self.engine.idle_after * OLD_FILE_IDLE_PERIODS;
        self.rewrite_files(|usage| {
            if is_short {
                USED_PERCENT.full_disk
            } else if now.since(usage.written_at) >= old_after {
                USED_PERCENT.settled
            } else {
                USED_PERCENT.recent
            }
        })
    }

    /// Rewrites files that are damaged, or used to less than `percent`. Returns whether there were any.
    fn rewrite_files(&mut self, percent: impl Fn(&FileUsage) -> u64) -> Result<bool, StorageError> {
        let files_to_rewrite = self.files_to_rewrite(percent)?;
        if files_to_rewrite.is_empty() {
            return Ok(false);
        }
        let rewrites = Rewrite::plan(&self.manifest.trees, |table| files_to_rewrite.contains(&table.file));
        self.rewrite_tables(Claim::Rewrite, &rewrites)
    }

    /// Chooses the files that one edit rewrites. Those that need the least space come first.
    fn files_to_rewrite(&self, percent: impl Fn(&FileUsage) -> u64) -> Result<BTreeSet<u64>, StorageError> {
        let merged_bytes = if self.engine.reserve.is_full() { self.merged_bytes()? } else { BTreeMap::new() };
        let mut damage = self.engine.files.damage.lock();
        // Forget the damage of files that no tree uses any more.
        damage.files.retain(|file| self.usage.contains_key(file));
        damage.tables.retain(|table| self.usage.contains_key(&table.file));

        // Find the files that are damaged or mostly unused.
        let mut due = Vec::new();
        for (&file, usage) in &self.usage {
            let used_bytes = usage.used_bytes.saturating_sub(merged_bytes.get(&file).copied().unwrap_or(0));
            let size = self.manifest.files.get(&file).map_or(0, |summary| summary.bytes);
            let is_sparse = 100 * used_bytes < size * percent(usage);
            let needs_rewrite = (is_sparse && !self.pinned.is_protected(file)) || damage.files.contains(&file);
            // A file with an unreadable table stays until the replica is rebuilt.
            if needs_rewrite && !damage.has_unreadable_table(file) {
                due.push((used_bytes, file));
            }
        }
        due.sort_unstable();

        // Take as many as one step and the free space allow.
        let room = self.engine.reserve.room_for(Claim::Rewrite);
        let mut files = BTreeSet::new();
        let mut bytes = 0;
        for (used_bytes, file) in due {
            if bytes >= self.step_bytes() || bytes + used_bytes > room {
                break;
            }
            files.insert(file);
            bytes += used_bytes;
        }
        Ok(files)
    }

    /// Returns how many bytes the running merges have copied from the tables that each file still holds for them.
    fn merged_bytes(&self) -> Result<BTreeMap<u64, u64>, StorageError> {
        let mut merged = BTreeMap::new();
        for tree in self.manifest.trees.values() {
            let inputs = tree.merges().flat_map(|output| tree.merge_inputs(output));
            for table in inputs.filter_map(|run| run.tables.first()) {
                let bytes = unless_damaged(table.skipped_bytes(&self.engine.files))?;
                *merged.entry(table.file).or_default() += bytes.unwrap_or(0);
            }
        }
        Ok(merged)
    }
}

//! Checkpoints: the changes in memory become one new table in each tree that they concern.
//!
//! A checkpoint first removes the cleared ranges from the existing tables, and then writes the new records. One edit
//! commits both, together with the number of the last batch. The journal may then overwrite the batches up to it.
//!
//! The same edit lists the [pins](super::pin_tables) that were taken among these changes. After it, a restart no longer
//! replays the log entries that created them.

use super::{Edit, Growth, Maintenance, unless_full};
use crate::batch::Batch;
use crate::engine::WaitingPin;
use crate::error::StorageError;
use crate::kept_slots::KeptSlots;
use crate::keys::{StateKind, TreeId, state_key};
use crate::layers::{NoRecords, records_through};
use crate::os::{os, scaled};
use crate::reserve::Claim;
use crate::space::Space;
use crate::tables::{Compression, FileWriter, TableWriter, Tree, Trees, apply_clears};
use bytes::Bytes;
use fulcrum_types::Direction;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The logs get a file of their own once they are as large as this many checkpoints.
const LONG_LOG_CHECKPOINTS: u64 = 4;
/// Fewer new entries are not worth another file.
const LOG_FILE_BYTES_MIN: u64 = 1024 * 1024;
/// Reserved keys, such as the progress of a restore, begin with these bytes. Almost all others sort before them.
const RESERVED_KEYS_START: &[u8] = b"\xff\xff";

impl Maintenance {
    /// Writes the changes of the batches up to `through`. `changes` is ordered newest first.
    pub(super) fn checkpoint(&mut self, changes: &[Arc<Batch>], through: u64) -> Result<(), StorageError> {
        self.delete_obsolete();
        self.catch_up_on_merges()?;

        let number = self.engine.checkpoints_finished.load(Ordering::Relaxed) + 1;
        let mut pins = self.engine.pins.lock().waiting_for(number);
        pins.sort_by_key(|pin| pin.id.group);
        match self.write_checkpoint(changes, through, &pins) {
            // All writes depend on the checkpoint, and the pins stay readable in memory.
            Err(StorageError::Full { .. }) if !pins.is_empty() => {
                self.delete_obsolete();
                self.write_checkpoint(changes, through, &[])?;
            }
            result => result?,
        }

        for pin in &pins {
            let replaced = self.engine.pins.lock().end_wait(pin, self.manifest.pins().get(&pin.id));
            // Freeing is slow, and the event loop shares the lock. The lock is already released here.
            drop(replaced);
        }
        Ok(())
    }

    /// One edit holds the clears, the new tables, the pins and the number of the last batch.
    fn write_checkpoint(
        &mut self,
        changes: &[Arc<Batch>],
        through: u64,
        pins: &[WaitingPin],
    ) -> Result<(), StorageError> {
        let mut changed_trees = Vec::new();
        self.edit_without_released_pins(|this, edit| {
            edit.manifest.through = through;
            let left = this.write_pins(pins, changes, edit)?;
            let trees = &mut edit.manifest.trees;
            changed_trees = apply_clears(trees, &left);
            let pinned = pins.iter().flat_map(|pin| trees.range(TreeId::of_state(pin.id.group)));
            changed_trees.extend(pinned.map(|(id, _)| *id));

            let has_log_file = this.needs_log_file(trees, changes);
            if has_log_file {
                changed_trees.extend(this.write_log_file(trees, changes)?);
            }
            for space in Space::ALL.into_iter().filter(|space| !has_log_file || !space.is_sequential()) {
                changed_trees.extend(this.write_space(trees, &mut edit.file, space, &left)?);
            }
            Ok(())
        })?;

        // The changed trees may have new garbage.
        let now = os().now();
        for id in changed_trees {
            self.growth.entry(id).or_insert_with(|| Growth::new(now, 0)).note_change(now);
        }
        self.may_merge = true;
        Ok(())
    }

    /// Whether the new entries may outlast the new state tables, or the reverse. A common file would then need a rewrite.
    fn needs_log_file(&self, trees: &Trees, changes: &[Arc<Batch>]) -> bool {
        let reserve = &self.engine.reserve;
        let stored: u64 = trees.iter().filter(|(id, _)| id.space.is_sequential()).map(|(_, tree)| tree.bytes()).sum();
        let added: u64 = changes.iter().map(|batch| batch.bytes_in(Space::Log) as u64).sum();
        let is_long = stored / LONG_LOG_CHECKPOINTS >= reserve.checkpoint_bytes();
        let mut states = trees.keys().filter(|id| id.space == Space::State);
        let has_other_lifetime = is_long || states.any(|id| self.may_be_moved(*id, changes));
        has_other_lifetime && added >= scaled(LOG_FILE_BYTES_MIN) && !reserve.is_full()
    }

    /// Whether the new table of a state is so large that merges may [move](super::moves) it as it is.
    fn may_be_moved(&self, id: TreeId, changes: &[Arc<Batch>]) -> bool {
        changes.iter().map(|batch| batch.state_bytes(id.group)).sum::<u64>() >= self.movable_bytes()
    }

    /// Writes the sequential spaces to a new file, which the edit lists like that of a snapshot. Returns their trees.
    fn write_log_file(&self, trees: &mut Trees, changes: &[Arc<Batch>]) -> Result<Vec<TreeId>, StorageError> {
        let engine = &self.engine;
        let number = engine.next_file.fetch_add(1, Ordering::Relaxed);
        let failed = |error| engine.directory().io_error(error);
        let mut write = || -> Result<Vec<TreeId>, StorageError> {
            let path = engine.files.path(number);
            let mut file =
                FileWriter::create(&path, number, engine.reserve.clone(), Claim::Checkpoint).map_err(failed)?;
            let mut changed_trees = Vec::new();
            for space in Space::SEQUENTIAL {
                changed_trees.extend(self.write_space(trees, &mut file, space, changes)?);
            }

            let (file, summary) = file.finish().map_err(failed)?;
            engine.directory().sync_tables().map_err(failed)?;
            engine.written_bytes.fetch_add(summary.bytes, Ordering::Relaxed);
            engine.files.keep_open(number, file);
            engine.received_files.lock().push((number, summary));
            Ok(changed_trees)
        };
        write().inspect_err(|_| engine.files.delete(number))
    }

    /// Delays a checkpoint by some merge steps if the merges fall behind. Many short delays cost less than one long
    /// wait at the limit of runs.
    pub(super) fn yield_to_merges(&mut self) -> Result<(), StorageError> {
        for _ in 0..self.overdue_merge_steps() {
            if self.engine.is_stopping.load(Ordering::Relaxed) || !self.merge_before_checkpoint()? {
                break;
            }
        }
        Ok(())
    }

    /// Merges while a tree has too many runs. A checkpoint adds runs, and each run makes reads slower.
    fn catch_up_on_merges(&mut self) -> Result<(), StorageError> {
        while self.merges_lag() {
            if !self.merge_before_checkpoint()? {
                break;
            }
        }
        Ok(())
    }

    /// Takes a merge step while a checkpoint waits. Returns whether it has made progress.
    fn merge_before_checkpoint(&mut self) -> Result<bool, StorageError> {
        // The last free bytes belong to the checkpoint, whose clears may free space.
        if self.engine.reserve.is_exhausted() {
            return Ok(false);
        }

        // Shared runs can be merged only after their rewrite.
        let has_rewritten = !self.shared_tables.is_empty() && self.rewrite_step(os().now())?;
        let has_merged = unless_full(self.merge_step())?;
        self.delete_obsolete();
        self.scrub.step(&self.engine, &self.manifest, os().now());
        Ok(has_rewritten || has_merged)
    }

    /// Removes the released pins from the manifest. That visits all pins, so it is as rare as their measurement.
    pub(super) fn unlist_released_pins(&mut self) -> Result<(), StorageError> {
        if self.engine.pins.lock().released.is_empty() || !self.is_pin_measurement_due() {
            return Ok(());
        }
        unless_full(self.edit_without_released_pins(|_, _| Ok(())).map(|()| true)).map(drop)
    }

    fn edit_without_released_pins(
        &mut self,
        mut change: impl FnMut(&Self, &mut Edit) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let released = self.engine.pins.lock().released.clone();
        self.edit_between_forks(|this, edit| {
            released.iter().for_each(|id| drop(edit.manifest.pins_mut().remove(id)));
            change(this, edit)
        })?;
        self.engine.pins.lock().released.drain(..released.len());
        Ok(())
    }

    /// Returns the key at which the new records of a tree continue in a second table.
    fn second_table_start(&self, id: TreeId, tree: &Tree, changes: &[Arc<Batch>]) -> Option<Bytes> {
        // Backfilled entries get a table of their own. With the new entries, it would overlap all others.
        if id.space.is_sequential() {
            return tree.tables().map(|table| &table.keys.start).max().cloned();
        }
        // The next keys of sorted writes then lie between the two tables, and their lookups need no filter.
        let is_large = id.space == Space::State && self.may_be_moved(id, changes);
        is_large.then(|| state_key(id.group, id.generation(), StateKind::Value, RESERVED_KEYS_START))
    }

    /// Adds a table to each tree of `space` that has changes. Returns these trees.
    pub(super) fn write_space(
        &self,
        trees: &mut Trees,
        file: &mut FileWriter,
        space: Space,
        changes: &[Arc<Batch>],
    ) -> Result<Vec<TreeId>, StorageError> {
        let layers = changes.iter().map(|batch| &**batch);
        let mut records = records_through(layers, &NoRecords, space, &[], &[], Direction::Forward);
        let mut has_record = records.advance()?;
        let mut pacer = self.engine.checkpoint_urgency.pacer();
        let directory = self.engine.directory();

        let mut changed_trees = Vec::new();
        // The keys of a tree are consecutive, so each round writes the table of one tree.
        while has_record {
            let first = records.record();
            let id = TreeId::of(space, first.key);
            // A merge soon rewrites small tables, so compressing them would waste CPU time. Sorted data such as a small
            // snapshot stays as it is, and must not take more space than at its sender.
            let is_sorted = trees.get(&id).is_some_and(|tree| tree.is_sorted_before(first.key));
            let may_stay = space == Space::State && (is_sorted || self.may_be_moved(id, changes));
            let compression = if may_stay { Compression::Lz4 } else { Compression::None };

            // The kept slots are the first record of a state.
            let tree = Arc::make_mut(trees.entry(id).or_default());
            if let (Space::State, Some(value)) = (space, first.value) {
                tree.kept = KeptSlots::from_record(first.key, value).or(tree.kept);
            }

            let is_continued = changed_trees.last() == Some(&id);
            let end = if is_continued { None } else { self.second_table_start(id, tree, changes) };
            let end = end.filter(|end| first.key < &end[..]);
            let belongs = |key: &[u8]| TreeId::of(space, key) == id && end.as_deref().is_none_or(|end| key < end);

            let mut table = TableWriter::new(&mut *file, compression, space, tree.kept);
            while has_record && belongs(records.record().key) {
                self.pace(&mut pacer)?;
                table.add(records.record()).map_err(|error| directory.io_error(error))?;
                has_record = records.advance()?;
            }

            match table.finish().map_err(|error| directory.io_error(error))? {
                Some(table) if space.is_sequential() => tree.add_sequential(table),
                Some(table) if is_continued => tree.append(table),
                Some(table) => tree.add(table),
                None => {}
            }
            changed_trees.push(id);
        }
        Ok(changed_trees)
    }
}

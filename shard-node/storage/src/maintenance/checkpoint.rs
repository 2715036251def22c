//! Checkpoints: the changes in memory become one new table in each tree that they concern.

use super::Maintenance;
use super::garbage::Growth;
use crate::batch::Batch;
use crate::error::StorageError;
use crate::layers::records_through;
use crate::pins::Pin;
use crate::reader::{Reader, Record, RecordIter};
use crate::space::Space;
use crate::tables::{Compression, FileWriter, TableWriter, TreeId, Trees};
use bytes::Bytes;
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_types::Direction;
use std::sync::Arc;

impl Maintenance {
    /// Writes the changes of the batches up to `through`. `changes` is ordered newest first.
    pub(crate) fn checkpoint(&mut self, changes: &[Arc<Batch>], through: u64) -> Result<(), StorageError> {
        self.store_pins()?;
        self.delete_obsolete();

        // A checkpoint adds runs, and each run makes reads slower.
        while self.merges_lag() {
            let Ok(true) = self.merge() else { break };
            self.delete_obsolete();
        }

        let mut changed = Vec::new();
        self.edit(|this, edit| {
            edit.manifest.through = through;
            let trees = &mut edit.manifest.trees;
            changed = apply_clears(trees, changes);
            for space in Space::ALL {
                changed.extend(this.write_space(trees, &mut edit.file, space, changes)?);
            }
            Ok(())
        })?;

        // The changed trees may have new garbage.
        let now = SystemClock.now().mono;
        for id in changed {
            self.growth.entry(id).or_insert_with(|| Growth::new(now, 0)).note_change(now);
        }
        self.may_merge = true;
        Ok(())
    }

    /// Adds new pins to the manifest and removes released ones, in one edit. On a full disk, a later call does it.
    pub(super) fn store_pins(&mut self) -> Result<(), StorageError> {
        if self.engine.pins.lock().keys().eq(self.manifest.pins.keys()) {
            return Ok(());
        }

        let wanted = self.engine.pins.lock().clone();
        let stored = self.edit(|this, edit| {
            edit.manifest.pins.clear();
            for (id, Pin { layers, mut trees }) in wanted {
                apply_clears(&mut trees, &layers);
                this.write_space(&mut trees, &mut edit.file, Space::State, &layers)?;
                edit.manifest.pins.insert(id, trees);
            }
            Ok(())
        });

        // A durable pin needs no changes in memory.
        for (id, trees) in &self.manifest.pins {
            let mut pins = self.engine.pins.lock();
            let Some(pin) = pins.get_mut(id) else { continue };
            let replaced = std::mem::replace(pin, Pin::durable(trees));
            // The event loop shares the lock, so free the layers outside it.
            drop(pins);
            drop(replaced);
        }

        match stored {
            Err(StorageError::Full { .. }) => Ok(()),
            other => other,
        }
    }

    /// Adds a table to each tree of `space` that has changes. Returns these trees.
    fn write_space(
        &self,
        trees: &mut Trees,
        file: &mut FileWriter,
        space: Space,
        changes: &[Arc<Batch>],
    ) -> Result<Vec<TreeId>, StorageError> {
        let layers = changes.iter().map(|batch| &**batch);
        let mut records = records_through(layers, &NoRecords, space, &[], &[], Direction::Forward).flatten().peekable();
        let mut pacer = self.engine.checkpoint_urgency.pacer();
        let directory = self.engine.directory();

        let mut changed = Vec::new();
        while let Some(first) = records.peek() {
            let id = TreeId::of(space, &first.key);
            // A later merge rewrites these tables soon, so compressing them would waste CPU time.
            let mut table = TableWriter::new(file, Compression::None);
            while let Some(record) = records.next_if(|record: &Record| TreeId::of(space, &record.key) == id) {
                pacer.pace();
                table.add(&record).map_err(|error| directory.io_error(error))?;
            }

            if let Some(table) = table.finish().map_err(|error| directory.io_error(error))? {
                Arc::make_mut(trees.entry(id).or_default()).add(table);
            }
            changed.push(id);
        }
        Ok(changed)
    }
}

/// Removes the cleared ranges from the tables. Returns the trees that they concern.
fn apply_clears(trees: &mut Trees, changes: &[Arc<Batch>]) -> Vec<TreeId> {
    let mut changed = Vec::new();
    for (space, range) in changes.iter().flat_map(|batch| batch.clears()) {
        for (id, tree) in trees.range_mut(TreeId::within(space, &range.start, &range.end)) {
            Arc::make_mut(tree).clear(range);
            changed.push(*id);
        }
    }
    changed
}

/// An empty bottom layer. A walk above it returns only the changes.
struct NoRecords;

impl Reader for NoRecords {
    fn get(&self, _: Space, _: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Ok(None)
    }

    fn walk<'a>(&'a self, _: Space, _: &[u8], _: &[u8], _: Direction) -> RecordIter<'a> {
        Box::new(std::iter::empty())
    }
}

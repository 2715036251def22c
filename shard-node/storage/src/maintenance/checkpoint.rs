//! Checkpoints: the changes in memory become one new table in each tree that they concern.

use super::Maintenance;
use super::garbage::Growth;
use crate::batch::{Batch, records_through};
use crate::error::StorageError;
use crate::pins::Pin;
use crate::reader::{Reader, Record, RecordIter};
use crate::space::Space;
use crate::tables::{FileWriter, TableWriter, TreeId, Trees};
use bytes::Bytes;
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_types::Direction;
use std::sync::Arc;

impl Maintenance {
    /// Writes the changes of the batches up to `through`. `changes` is ordered newest first.
    pub(crate) fn checkpoint(&mut self, changes: &[Arc<Batch>], through: u64) -> Result<(), StorageError> {
        self.store_pins()?;
        self.delete_obsolete();
        while self.merges_lag() && self.merge() == Ok(true) {
            self.delete_obsolete();
        }
        let mut changed = Vec::new();
        self.edit(|this, edit| {
            edit.manifest.through = through;
            let trees = &mut edit.manifest.trees;
            clear(trees, changes, &mut changed);
            Space::ALL
                .into_iter()
                .try_for_each(|space| this.write_space(trees, &mut edit.file, space, changes, &mut changed))
        })?;
        let now = SystemClock.now().mono;
        for id in changed {
            self.growth.entry(id).or_insert_with(|| Growth::new(now, 0)).changed = now;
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
                clear(&mut trees, &layers, &mut Vec::new());
                this.write_space(&mut trees, &mut edit.file, Space::State, &layers, &mut Vec::new())?;
                edit.manifest.pins.insert(id, trees);
            }
            Ok(())
        });
        for (id, trees) in &self.manifest.pins {
            // The event loop shares the lock, so free the layers outside it.
            let replaced = self.engine.pins.lock().get_mut(id).map(|pin| std::mem::replace(pin, Pin::durable(trees)));
            drop(replaced);
        }
        match stored {
            Err(StorageError::Full { .. }) => Ok(()),
            other => other,
        }
    }

    fn write_space(
        &self,
        trees: &mut Trees,
        file: &mut FileWriter,
        space: Space,
        changes: &[Arc<Batch>],
        changed: &mut Vec<TreeId>,
    ) -> Result<(), StorageError> {
        let layers = changes.iter().map(|batch| &**batch);
        let mut records = records_through(layers, &NoRecords, space, &[], &[], Direction::Forward).flatten().peekable();
        let (mut pacer, directory) = (self.engine.checkpoint_urgency.pacer(), self.engine.directory());
        while let Some(id) = records.peek().map(|first| TreeId::of(space, &first.key)) {
            // A later merge rewrites these tables soon, so compressing them would waste CPU time.
            let mut table = TableWriter::new(file, false);
            while let Some(record) = records.next_if(|record: &Record| TreeId::of(space, &record.key) == id) {
                pacer.pace();
                table.add(&record).map_err(|error| directory.io_error(error))?;
            }
            if let Some(table) = table.finish().map_err(|error| directory.io_error(error))? {
                Arc::make_mut(trees.entry(id).or_default()).add(table);
            }
            changed.push(id);
        }
        Ok(())
    }
}

/// Removes the cleared ranges from the tables.
fn clear(trees: &mut Trees, changes: &[Arc<Batch>], changed: &mut Vec<TreeId>) {
    for (space, range) in changes.iter().flat_map(|batch| batch.clears()) {
        for (id, tree) in trees.range_mut(TreeId::within(space, &range.start, &range.end)) {
            let tree = Arc::make_mut(tree);
            tree.runs.iter_mut().for_each(|run| run.clear(range));
            tree.prune();
            changed.push(*id);
        }
    }
}

struct NoRecords;

impl Reader for NoRecords {
    fn get(&self, _: Space, _: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Ok(None)
    }

    fn walk<'a>(&'a self, _: Space, _: &[u8], _: &[u8], _: Direction) -> RecordIter<'a> {
        Box::new(std::iter::empty())
    }
}

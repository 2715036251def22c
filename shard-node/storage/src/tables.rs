//! The sorted tables of a data directory. Each replica has its own log-structured merge trees.
//!
//! A [`Tree`] is a stack of runs, and a run is a sequence of immutable [`Table`]s. One file holds the tables that one
//! checkpoint or one round of merges has written, for any number of trees. The number of files and fsyncs therefore
//! does not depend on the number of groups. The [`Manifest`] lists the tables of all trees.
//!
//! Clearing a key range narrows or drops tables, and writes no tombstones.
//!
//! The event loop reads through [`Tables`]. A read that would wait for the disk can fail with
//! [`StorageError::NotInMemory`]. A [`Pool`] of threads then repeats it, which fills the block cache for the retry.

mod block;
mod cache;
mod descriptors;
mod file;
mod files;
#[cfg(feature = "simulation")]
pub(super) mod fuzz;
mod manifest;
mod read_ahead;
mod table;
mod tree;

pub(super) use block::Compression;
pub(super) use file::{FileSummary, FileWriter};
pub(super) use files::{Access, TableFiles};
pub(super) use manifest::{Manifest, ManifestWriter};
pub(super) use table::{BlockCursor, Lookup, ReceivedBlock, Table, TablePiece, TableWriter};
pub(super) use tree::{Run, Tree, walk_runs};

use super::batch::Batch;
use super::cursor::cursor_over;
use super::error::StorageError;
use super::fetch::Pool;
use super::kept_slots::SlotFilters;
use super::keys::TreeId;
use super::reader::{Reader, RecordIter};
use super::space::Space;
use bytes::Bytes;
use fulcrum_types::{Direction, GroupId, KeyRange};
use read_ahead::TreeCursor;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The trees that have tables.
pub(super) type Trees = BTreeMap<TreeId, Arc<Tree>>;

/// Trees as they were at one moment, for the event loop. Their files stay on disk while this value exists.
pub(super) struct Tables {
    pub(super) trees: Trees,
    pub(super) files: Arc<TableFiles>,
    pub(super) pool: Arc<Pool>,
}

impl Tables {
    /// Returns the trees of one group's state, or all trees.
    pub(super) fn snapshot(&self, group: Option<GroupId>) -> Self {
        let trees = match group {
            Some(group) => self.trees.range(TreeId::of_state(group)),
            None => self.trees.range(..),
        };
        let trees = trees.map(|(id, tree)| (*id, tree.clone())).collect();
        Self { trees, files: self.files.clone(), pool: self.pool.clone() }
    }

    /// Size of the tables of one group's state, in bytes.
    pub(super) fn state_bytes(&self, group: GroupId) -> u64 {
        self.trees.range(TreeId::of_state(group)).map(|(_, tree)| tree.bytes()).sum()
    }

    /// Returns the records of one tree.
    fn walk_tree<'a>(
        &'a self,
        space: Space,
        tree: &'a Arc<Tree>,
        range: KeyRange,
        direction: Direction,
    ) -> RecordIter<'a> {
        Box::new(TreeCursor::new(self, space, tree, range, direction))
    }
}

impl Reader for Tables {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let Some(tree) = self.trees.get(&TreeId::of(space, key)) else {
            return Ok(None);
        };

        let found = tree::find(tree.runs(), &self.files, key, Access::Request);
        if let Err(StorageError::NotInMemory) = found {
            // The same lookup in the pool loads the blocks for the next attempt.
            let tree = tree.clone();
            let files = self.files.clone();
            let key = key.to_vec();
            self.pool.fetch(move || drop(tree::find(tree.runs(), &files, &key, Access::Fetch)));
        }

        match found? {
            Lookup::Value(value) => Ok(Some(value)),
            Lookup::Tombstone | Lookup::Absent => Ok(None),
        }
    }

    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        let mut trees = direction.order(self.trees.range(TreeId::within(space, start, end))).peekable();
        let Some((_, first)) = trees.next() else { return cursor_over(std::iter::empty()) };
        let range = KeyRange::new(Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
        if trees.peek().is_none() {
            return self.walk_tree(space, first, range, direction);
        }

        let trees = std::iter::once(first).chain(trees.map(|(_, tree)| tree));
        cursor_over(trees.flat_map(move |tree| self.walk_tree(space, tree, range.clone(), direction)))
    }
}

/// Returns the numbers of the files in which these trees have tables.
pub(super) fn files_of(trees: &Trees) -> BTreeSet<u64> {
    trees.values().flat_map(|tree| tree.tables()).map(|table| table.file).collect()
}

/// Removes the cleared ranges from the tables. Returns the trees that they concern.
pub(crate) fn apply_clears(trees: &mut Trees, changes: &[Arc<Batch>]) -> Vec<TreeId> {
    let mut changed_trees = Vec::new();
    for (space, range) in changes.iter().flat_map(|batch| batch.clears()) {
        for (id, tree) in trees.range_mut(TreeId::within(space, &range.start, &range.end)) {
            let tree = Arc::make_mut(tree);
            tree.clear(range);
            tree.kept.take_if(|_| range.contains(&id.kept_slots_key()));
            changed_trees.push(*id);
        }
    }
    changed_trees
}

/// Returns the filters of trees with the changes in `layers` above them, newest first.
pub(super) fn slot_filters<'a>(trees: &Trees, layers: impl DoubleEndedIterator<Item = &'a Batch>) -> SlotFilters {
    let mut filters = SlotFilters::default();
    for (id, kept) in trees.iter().filter_map(|(id, tree)| Some((*id, tree.kept?))) {
        filters.insert(id, kept);
    }
    layers.rev().for_each(|layer| filters.note_batch(layer));
    filters
}

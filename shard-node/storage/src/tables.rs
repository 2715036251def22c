//! The sorted tables of a data directory. Each replica has its own log-structured merge trees.
//!
//! A [`Tree`] is a stack of runs, and a run is a sequence of immutable [`Table`]s. One file holds the tables that one
//! checkpoint or one round of merges has written, for any number of trees. The number of files and fsyncs therefore
//! does not depend on the number of groups. The [`Manifest`] lists the tables of all trees.
//!
//! Clearing a key range narrows or drops tables, and writes no tombstones.

mod block;
mod file;
mod files;
mod manifest;
mod table;
mod tree;

pub(super) use file::{FileSummary, FileWriter};
pub(super) use files::{Access, TableFiles};
pub(super) use manifest::Manifest;
pub(super) use table::{Table, TableWriter};
pub(super) use tree::{Run, Tree, merged};

use super::changes::group_of;
use super::error::StorageError;
use super::fetch::Pool;
use super::reader::{BYTES_PER_WORK, Reader, RecordIter};
use super::space::Space;
use bytes::Bytes;
use fulcrum_types::{Direction, GroupId, KeyRange};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// After a miss, the pool reads twice as far ahead as the walk has come, within these limits in bytes.
const READ_AHEAD_BYTES: RangeInclusive<usize> = 8 * 1024..=1024 * 1024;

/// Names the tree that holds a key. The ids have the order of their keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct TreeId {
    pub(super) space: Space,
    pub(super) group: GroupId,
    /// The generation in [`Space::State`], else 0.
    generation: u32,
}

impl TreeId {
    pub(super) fn of(space: Space, key: &[u8]) -> Self {
        let after_group = key.get(8..).filter(|_| space == Space::State).unwrap_or_default();
        Self { space, group: GroupId(group_of(key)), generation: (group_of(after_group) >> 32) as u32 }
    }

    /// Returns the ids of all trees that can have keys from `start` to `end`. An empty `end` means no end.
    pub(super) fn within(space: Space, start: &[u8], end: &[u8]) -> RangeInclusive<Self> {
        Self::of(space, start)..=Self::of(space, if end.is_empty() { &[u8::MAX; 12] } else { end.max(start) })
    }
}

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
    pub(super) fn of(&self, group: Option<GroupId>) -> Self {
        let id = |group, generation| TreeId { space: Space::State, group, generation };
        let trees = group.map_or(self.trees.range(..), |group| self.trees.range(id(group, 0)..=id(group, u32::MAX)));
        let trees = trees.map(|(id, tree)| (*id, tree.clone())).collect();
        Self { trees, files: self.files.clone(), pool: self.pool.clone() }
    }

    /// Returns the space of the table with this id and this key, if a tree still uses the table.
    pub(super) fn space_of(&self, table: (u64, u64), key: &[u8]) -> Option<Space> {
        let tables = |space| self.trees.get(&TreeId::of(space, key)).into_iter().flat_map(|tree| tree.tables());
        Space::ALL.into_iter().find(|space| tables(*space).any(|used| used.id() == table))
    }

    fn walk_tree<'a>(&'a self, tree: &'a Arc<Tree>, range: KeyRange, direction: Direction) -> RecordIter<'a> {
        let mut records = merged(&tree.runs, &self.files, &range, direction, Access::Request);
        let (mut last, mut bytes) = (None::<Bytes>, 0);
        Box::new(std::iter::from_fn(move || {
            let record = records.next()?;
            match &record {
                Ok(record) => {
                    bytes += record.bytes() + record.overhead * BYTES_PER_WORK;
                    last = Some(record.key.clone());
                }
                Err(StorageError::NotInMemory) => {
                    let rest = last.as_ref().map(|last| range.rest(direction, direction.after(last)));
                    self.read_ahead(tree, rest.unwrap_or_else(|| range.clone()), direction, 2 * bytes);
                }
                Err(_) => {}
            }
            Some(record)
        }))
    }

    fn read_ahead(&self, tree: &Arc<Tree>, range: KeyRange, direction: Direction, bytes: usize) {
        let (tree, files) = (tree.clone(), self.files.clone());
        let mut left = bytes.clamp(*READ_AHEAD_BYTES.start(), *READ_AHEAD_BYTES.end());
        self.pool.fetch(move || {
            for record in merged(&tree.runs, &files, &range, direction, Access::Fetch).map_while(Result::ok) {
                left = left.saturating_sub(record.bytes() + record.overhead * BYTES_PER_WORK);
                if left == 0 {
                    return;
                }
            }
        });
    }
}

impl Reader for Tables {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let Some(tree) = self.trees.get(&TreeId::of(space, key)) else {
            return Ok(None);
        };
        let found = tree::find(&tree.runs, &self.files, key, Access::Request);
        if let Err(StorageError::NotInMemory) = found {
            let (tree, files, key) = (tree.clone(), self.files.clone(), key.to_vec());
            self.pool.fetch(move || drop(tree::find(&tree.runs, &files, &key, Access::Fetch)));
        }
        Ok(found?.flatten())
    }

    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        let trees = direction.order(self.trees.range(TreeId::within(space, start, end)));
        let range = KeyRange::new(Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
        Box::new(trees.flat_map(move |(_, tree)| self.walk_tree(tree, range.clone(), direction)))
    }
}

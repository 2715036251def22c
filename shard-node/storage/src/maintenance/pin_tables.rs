//! Writes the pins of a checkpoint, so that they share their tables with each other and with the live trees.
//!
//! All pins of a checkpoint lie between the live tree before it and after it. Each pin takes the tree of the previous
//! one, and adds a table with the changes in between:
//!
//! ```text
//! before   [old runs]
//! pin 1    [old runs] [changes before pin 1]
//! pin 2    [old runs] [changes before pin 1] [between 1 and 2]
//! after    [old runs] [changes before pin 1] [between 1 and 2] [after pin 2]
//! ```
//!
//! Each table is a run, and runs make reads slower. With many pins, the checkpoint therefore writes what a merge of
//! these tables would, straight from memory.

use super::merge::RUNS_URGENT;
use super::{Edit, Maintenance};
use crate::batch::Batch;
use crate::engine::WaitingPin;
use crate::error::StorageError;
use crate::keys::TreeId;
use crate::space::Space;
use crate::tables::{Trees, apply_clears};
use fulcrum_types::GroupId;
use std::sync::Arc;

/// A live tree takes at most this many tables from the pins of a checkpoint. One more would make a merge due at once.
const SHARED_TABLES_MAX: usize = 3;
/// Every 16th table of a group's pins replaces the 15 before it. Among 256 pins, none adds more than 31 runs.
const TABLES_PER_MERGE: usize = 16;

/// A state of a group between two checkpoints, and the trees that store it.
struct StoredPin<'a> {
    layers: &'a [Arc<Batch>],
    trees: Trees,
}

impl Maintenance {
    /// Lists `pins`, which are ordered by group and age. Returns the part of `changes` that the live trees still lack.
    pub(super) fn write_pins(
        &self,
        pins: &[WaitingPin],
        changes: &[Arc<Batch>],
        edit: &mut Edit,
    ) -> Result<Vec<Arc<Batch>>, StorageError> {
        let mut left = changes.to_vec();
        let mut after_pins = Batch::default();
        for pins in pins.chunk_by(|one, other| one.id.group == other.id.group) {
            let group = pins[0].id.group;
            let mut stored = self.write_pins_of(group, pins, edit)?;

            let depth = stored[0].trees.values().map(|tree| tree.depth()).max().unwrap_or(0);
            let shared_tables = SHARED_TABLES_MAX.min(RUNS_URGENT.saturating_sub(depth + 1));
            stored.truncate(shared_tables.saturating_add(1));
            if let [_, .., shared] = &stored[..] {
                edit.manifest.trees.extend(shared.trees.clone());
                after_pins.absorb(Batch::state_difference(group, shared.layers, changes));
                left.iter_mut().for_each(|batch| Arc::make_mut(batch).remove_state(group));
            }
        }
        left.push(Arc::new(after_pins));
        Ok(left)
    }

    /// Returns the group's state before the checkpoint, and then each different state of its pins.
    fn write_pins_of<'a>(
        &self,
        group: GroupId,
        pins: &'a [WaitingPin],
        edit: &mut Edit,
    ) -> Result<Vec<StoredPin<'a>>, StorageError> {
        let live = edit.manifest.trees.range(TreeId::of_state(group)).map(|(id, tree)| (*id, tree.clone()));
        let mut stored = vec![StoredPin { layers: &[], trees: live.collect() }];
        for WaitingPin { id, layers, .. } in pins {
            let base = &stored[base_of(stored.len())];
            let added = match base.layers {
                [] => layers.clone(),
                earlier => vec![Arc::new(Batch::state_difference(group, earlier, layers))],
            };

            let mut trees = base.trees.clone();
            if added.iter().any(|batch| !batch.is_empty()) {
                apply_clears(&mut trees, &added);
                self.write_space(&mut trees, &mut edit.file, Space::State, &added)?;
                stored.push(StoredPin { layers, trees: trees.clone() });
            }
            edit.manifest.pins_mut().insert(id.clone(), trees);
        }
        Ok(stored)
    }
}

/// Returns the state to which the state at `position` adds its table. All keep the first table, usually the largest.
fn base_of(position: usize) -> usize {
    match position - 1 {
        0 => 0,
        later => position - TABLES_PER_MERGE.pow(later.trailing_zeros() / TABLES_PER_MERGE.ilog2()),
    }
}

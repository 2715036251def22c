//! Measures what pins cost, and makes optional work wait for them.
//!
//! A pin keeps each file in which it has a table. A copy out of such a file frees nothing, and stores the data twice.
//! Unless the node has room for a copy of all pinned data, these files are *protected* from optional work.
//!
//! The cost of a file is the space that the release of its pins would free. That includes the garbage which the waiting
//! work would remove. Otherwise a pin could fill the disk, and never give way.

use super::Maintenance;
use super::garbage::is_sparse_on_short_disk;
use crate::keys::TreeId;
use crate::os::os;
use crate::pins::{PinCosts, PinId};
use crate::tables::{Run, Trees, files_of};
use fulcrum_types::Mono;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// After its last pin, a file counts as being freed for at most this many times `idle_after`.
const FREED_WITHIN_IDLE_PERIODS: u32 = 3;
/// The event loop shares the lock of the pins, so a measurement copies only this many at a time.
const PINS_PER_LOCK: usize = 256;
/// The work of measuring a pin. Each of its tables adds 1.
const WORK_PER_PIN: usize = 16;
/// This much work delays the next measurement by 1 ms.
const WORK_PER_PAUSE_MS: usize = 500;

/// The files that pins hold or have just released, and the merges that wait for them.
#[derive(Default)]
pub(super) struct PinnedFiles {
    protected: BTreeSet<u64>,
    costs: BTreeMap<u64, FileCost>,
    postponed: BTreeMap<TreeId, PostponedMerge>,
    next_measurement: Mono,
    /// Whether the files have changed since the last measurement.
    is_outdated: bool,
}

struct FileCost {
    bytes: u64,
    /// When a measurement first found the file without a pin.
    released_at: Option<Mono>,
}

struct PostponedMerge {
    /// The protected file for which the merge waits.
    file: u64,
    garbage_bytes: u64,
}

impl PinnedFiles {
    pub(super) fn note_file_change(&mut self) {
        self.is_outdated = true;
    }

    pub(super) fn is_protected(&self, file: u64) -> bool {
        self.protected.contains(&file)
    }

    /// Returns the oldest protected file of these runs.
    pub(super) fn protected_file(&self, runs: &[Run]) -> Option<u64> {
        runs.iter().flat_map(|run| &run.tables).map(|table| table.file).find(|file| self.is_protected(*file))
    }

    /// Whether the last report has a cost for this file.
    pub(super) fn has_cost(&self, file: u64) -> bool {
        self.costs.contains_key(&file)
    }

    /// Charges the garbage of a tree to the pins of `file`, until that file is no longer protected.
    pub(super) fn postpone_merge(&mut self, tree: TreeId, file: u64, garbage_bytes: u64) {
        self.postponed.insert(tree, PostponedMerge { file, garbage_bytes });
    }

    pub(super) fn forget_postponed_merge(&mut self, tree: TreeId) {
        self.postponed.remove(&tree);
    }
}

impl Maintenance {
    /// A filling disk needs a measurement after each change of the files, or a history would give way to a cost that is
    /// not reported.
    pub(super) fn is_pin_measurement_due(&self) -> bool {
        os().now() >= self.pinned.next_measurement || (self.pinned.is_outdated && !self.engine.reserve.is_ample())
    }

    /// Decides which files are protected, and reports the costs of the pins, if a measurement is due.
    pub(super) fn measure_pins(&mut self) {
        if !self.is_pin_measurement_due() {
            return;
        }
        let pins = self.pin_trees();
        let tables = pins.iter().flat_map(|(_, trees)| trees.values()).flat_map(|tree| tree.tables());
        let work = WORK_PER_PIN * pins.len() + tables.count();
        self.pinned.next_measurement = os().now() + Duration::from_millis((work / WORK_PER_PAUSE_MS) as u64);
        self.pinned.is_outdated = false;

        let files_by_pin = Vec::from_iter(pins.iter().map(|(_, trees)| files_of(trees)));
        let pinned: BTreeSet<u64> = files_by_pin.iter().flatten().copied().collect();
        self.protect(&pinned);
        self.update_file_costs(&pinned);

        let files = Vec::from_iter(self.pinned.costs.keys().copied());
        let mut costs =
            PinCosts { spaces: self.pinned.costs.values().map(|cost| cost.bytes).collect(), ..PinCosts::default() };
        for ((id, _), own_files) in pins.into_iter().zip(files_by_pin) {
            let spaces = Vec::from_iter(own_files.iter().filter_map(|file| files.binary_search(file).ok()));
            if !spaces.is_empty() {
                costs.by_pin.insert(id, spaces);
            }
        }

        // The event loop shares the lock, so free the previous report outside it.
        let previous = std::mem::replace(&mut *self.engine.pin_costs.lock(), Arc::new(costs));
        drop(previous);
    }

    fn pin_trees(&self) -> Vec<(PinId, Trees)> {
        let mut pins: Vec<(PinId, Trees)> = Vec::new();
        loop {
            let table = self.engine.pins.lock();
            let more = table.trees(pins.last().map(|(id, _)| id), PINS_PER_LOCK);
            // After a plain unlock, this thread would take the lock again before the event loop wakes.
            parking_lot::MutexGuard::unlock_fair(table);
            if more.is_empty() {
                return pins;
            }
            pins.extend(more);
        }
    }

    fn protect(&mut self, pinned: &BTreeSet<u64>) {
        let PinnedFiles { protected, postponed, .. } = &mut self.pinned;
        *protected = pinned.iter().copied().filter(|file| self.usage.contains_key(file)).collect();
        let live_bytes: u64 = protected.iter().map(|file| self.usage[file].used_bytes).sum();
        if live_bytes <= self.engine.pinned_copy_bytes.load(Ordering::Relaxed) {
            protected.clear();
        }

        let is_over = |id: &TreeId, merge: &mut PostponedMerge| {
            !protected.contains(&merge.file) || !self.manifest.trees.contains_key(id)
        };
        for (id, _) in Vec::from_iter(postponed.extract_if(.., is_over)) {
            self.sample_soon(id);
        }
    }

    /// A released file keeps its cost until it is deleted, so that nothing else gives way for the same space.
    fn update_file_costs(&mut self, pinned: &BTreeSet<u64>) {
        if pinned.is_empty() && self.pinned.costs.is_empty() {
            return;
        }
        let now = os().now();
        let listed = self.manifest.files.iter().map(|(file, summary)| (*file, summary.bytes));
        let obsolete = self.obsolete.iter().map(|(file, summary)| (*file, summary.bytes));
        let sizes: BTreeMap<u64, u64> = listed.chain(obsolete).collect();

        let garbage = self.waiting_garbage();
        for (&file, &size) in sizes.iter().filter(|(file, _)| pinned.contains(file)) {
            let used_bytes = self.usage.get(&file).map_or(0, |usage| usage.used_bytes);
            let unused_bytes = if is_sparse_on_short_disk(used_bytes, size) { size - used_bytes } else { 0 };
            let bytes = unused_bytes + garbage.get(&file).copied().unwrap_or(0);
            self.pinned.costs.insert(file, FileCost { bytes, released_at: None });
        }

        let freed_within = self.engine.idle_after * FREED_WITHIN_IDLE_PERIODS;
        self.pinned.costs.retain(|file, cost| {
            let counts = pinned.contains(file) || now.since(*cost.released_at.get_or_insert(now)) < freed_within;
            counts && cost.bytes > 0 && sizes.contains_key(file)
        });
    }

    /// Returns the size of the garbage that stays because of each protected file.
    fn waiting_garbage(&self) -> BTreeMap<u64, u64> {
        let mut garbage = BTreeMap::new();
        for merge in self.pinned.postponed.values() {
            *garbage.entry(merge.file).or_default() += merge.garbage_bytes;
        }

        // Orphaned keys are garbage once no other group of the node shares their table.
        for tree in self.manifest.trees.values() {
            let Some(kept) = tree.kept else { continue };
            let unshared = tree.tables().filter(|table| !self.shared_tables.contains(&table.id()));
            for table in unshared.filter(|table| self.pinned.is_protected(table.file)) {
                *garbage.entry(table.file).or_default() += table.orphaned_bytes(kept.slots.len());
            }
        }
        garbage
    }
}

//! Splits on the simulated disk. A fork copies the records when the next batch completes, and fails on an exhausted
//! disk. By default, orphaned keys vanish when the disk writes the kept slots.

use super::{Disk, MemoryBackend, MemoryDisk, MemorySnapshot, Undo, UnreadableKey, bounds};
use crate::backend::BatchId;
use crate::batch::Batch;
use crate::health::Fullness;
use crate::kept_slots::{KeptSlots, SlotFilters};
use crate::keys::{GENERATION_END, Generation, StateKind, TreeId, generation_range, group_of, group_range};
use crate::layers::records_through;
use crate::space::Space;
use crate::splits::{Fork, ForkProgress, Splits};
use bytes::Bytes;
use fulcrum_types::{Direction, GroupId, KeyRange};
use std::sync::Arc;

pub(super) struct MemoryFork {
    /// The child's state, until it is written.
    records: Vec<(Bytes, Bytes)>,
    /// The child's keys that are unreadable in the parent.
    unreadable: Vec<Bytes>,
    /// The first batch that was submitted after the fork.
    batch: Option<BatchId>,
    progress: ForkProgress,
}

impl MemoryDisk {
    /// Keeps the orphaned keys of later splits, like a disk whose merges have not reached them.
    pub fn keep_orphaned_keys(&self) {
        self.lock().keeps_orphaned_keys = true;
    }
}

impl Disk {
    /// Makes the new forks wait for this batch.
    pub(super) fn attach_forks(&mut self, batch: BatchId) {
        for fork in self.forks.values_mut() {
            fork.batch.get_or_insert(batch);
        }
    }

    /// Writes the forks that have waited for this batch.
    pub(super) fn complete_forks(&mut self, batch: BatchId) {
        let mut forks = std::mem::take(&mut self.forks);
        for fork in forks.values_mut().filter(|fork| fork.batch == Some(batch)) {
            let records = std::mem::take(&mut fork.records);
            if self.fullness() == Fullness::Exhausted {
                fork.progress = ForkProgress::Failed;
                continue;
            }

            for key in fork.unreadable.drain(..) {
                let is_found = Arc::default();
                self.unreadable.push(UnreadableKey { space: Space::State, key, is_found, is_reported: false });
            }
            let mut batch = Batch::default();
            for (key, value) in &records {
                batch.set(Space::State, key.clone(), Some(value.clone()));
            }
            self.write(&[Arc::new(batch)]);
            self.share_values(records);
            fork.progress = ForkProgress::Durable;
        }
        self.forks = forks;
    }

    /// Removes the orphaned keys of the state to which `key` belongs.
    pub(super) fn drop_orphaned_keys(&mut self, key: &[u8], kept: &KeptSlots) -> Vec<Undo> {
        if self.keeps_orphaned_keys {
            return Vec::new();
        }
        self.pins.note_split(GroupId(group_of(key)));
        let map = Arc::make_mut(&mut self.spaces[Space::State as usize]);
        let state = KeyRange::prefix(&key[..GENERATION_END]);
        // Each half gets its own copy of the records that belong to no slot.
        for (_, value) in map.range_mut(bounds(&state)).filter(|(key, _)| StateKind::user_key(key).is_none()) {
            *value = Bytes::copy_from_slice(value);
        }
        let orphaned = map.extract_if(bounds(&state), |key, _| kept.is_orphaned(key));
        orphaned.map(|(key, old)| Undo { space: Space::State, key, old: Some(old) }).collect()
    }
}

impl Splits for MemoryBackend {
    fn slot_filters(&self) -> SlotFilters {
        let mut filters = SlotFilters::default();
        for (key, value) in self.disk.lock().spaces[Space::State as usize].iter() {
            filters.note_put(key, value);
        }
        filters
    }

    fn expect_orphaned_keys(&mut self) {
        self.expects_orphaned_keys = true;
    }

    fn orphaned_bytes(&self, group: GroupId, generation: Generation, kept: &KeptSlots) -> u64 {
        let disk = self.disk.lock();
        let map = &disk.spaces[Space::State as usize];
        let key = TreeId::of_generation(group, generation).kept_slots_key();
        let is_stored = map.get(&key[..]).and_then(|value| KeptSlots::from_record(&key, value)) == Some(*kept);
        if is_stored && !disk.keeps_orphaned_keys {
            return 0;
        }

        let orphaned = map.range(bounds(&generation_range(group, generation))).filter(|(key, _)| kept.is_orphaned(key));
        orphaned.map(|(key, value)| (key.len() + value.len()) as u64).sum::<u64>().max(u64::from(!is_stored))
    }

    fn bookkeeping_bytes(&self, group: GroupId) -> u64 {
        let disk = self.disk.lock();
        let records = disk.spaces[Space::State as usize].range(bounds(&group_range(group)));
        let copied = records.filter(|(key, _)| key.get(GENERATION_END).copied().is_some_and(StateKind::is_bookkeeping));
        copied.map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }

    fn prepare_fork(&mut self, _: GroupId, _: u64) -> bool {
        true
    }

    fn fork(&mut self, fork: Fork) {
        let mut disk = self.disk.lock();
        if disk.incarnation != self.incarnation {
            return;
        }

        // The copy ignores damage, so `flatten` discards no error.
        let child = TreeId::of_generation(fork.child, Generation(0));
        let range = generation_range(fork.parent, fork.generation);
        let intact = MemorySnapshot { spaces: disk.spaces.clone(), unreadable: Vec::new() };
        let state =
            records_through(fork.newer.iter(), &intact, Space::State, &range.start, &range.end, Direction::Forward);
        let records =
            state.flatten().filter_map(|record| Some((child.adopt_key(&record.key), record.value?))).collect();

        let damaged = disk.unreadable.iter().filter(|found| found.space == Space::State && range.contains(&found.key));
        let unreadable = damaged.map(|found| child.adopt_key(&found.key)).collect();
        disk.forks.insert(fork.child, MemoryFork { records, unreadable, batch: None, progress: ForkProgress::Pending });
    }

    fn fork_progress(&self, child: GroupId) -> ForkProgress {
        self.disk.lock().forks.get(&child).map_or(ForkProgress::Failed, |fork| fork.progress)
    }

    fn cancel_fork(&mut self, child: GroupId) {
        let mut disk = self.disk.lock();
        if disk.incarnation == self.incarnation {
            disk.forks.remove(&child);
        }
    }
}

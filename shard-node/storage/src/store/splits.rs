//! The methods of a [`Store`] that split a group in place.

use super::Store;
use crate::backend::Durability;
use crate::kept_slots::KeptSlots;
use crate::keys::{Generation, TreeId, generation_range, group_of};
use crate::splits::{Fork, ForkProgress};
use fulcrum_types::{GroupId, KeyRange, codec};

impl Store {
    /// Deletes the keys of all other slots from a state, at the cost of one put. All later reads treat these *orphaned*
    /// keys as deleted, and the backend drops them in the background. A slot never returns to a state.
    ///
    /// Call it for a parent only once its fork is durable. A crash could otherwise keep this change and lose the fork.
    pub fn retain_slots(&mut self, group: GroupId, generation: Generation, mut kept: KeptSlots) {
        let state = TreeId::of_generation(group, generation);
        let earlier = self.filters.get(state);
        if let Some(earlier) = earlier {
            kept.slots = kept.slots & earlier.slots;
        }
        if earlier == Some(kept) {
            return;
        }

        self.put_encoded(state.kept_slots_key(), &[], |value| codec::put(value, &kept));
        self.backend.splits_mut().expect_orphaned_keys();

        // The gaps would otherwise report the versions of orphaned records.
        let range = generation_range(group, generation);
        self.hidden_gaps.get_mut().invalidate_range(&range.start, &range.end);
    }

    /// Whether the backend must still drop orphaned keys of a group. It reads nothing from the disk.
    #[must_use]
    pub fn has_orphaned_keys(&self, group: GroupId) -> bool {
        self.orphaned_bytes(group) > 0
    }

    pub(super) fn orphaned_bytes(&self, group: GroupId) -> u64 {
        let splits = self.backend.splits();
        self.filters.of_group(group).map(|(state, kept)| splits.orphaned_bytes(group, state.generation(), &kept)).sum()
    }

    /// Estimates the size of the records that a split of the group would store twice, such as those of retries and
    /// transactions. It includes their garbage, and reads nothing from the disk.
    #[must_use]
    pub fn bookkeeping_bytes(&self, group: GroupId) -> u64 {
        let unsubmitted = self.deferred.bookkeeping_bytes(group) + self.open.bookkeeping_bytes(group);
        self.backend.splits().bookkeeping_bytes(group) + unsubmitted
    }

    /// Returns whether a fork of `parent` would be quick now. Hurries a checkpoint if the parent has many changes only
    /// in memory. Call it on each tick until it returns true, which takes at most 3 s with the default options.
    pub fn prepare_fork(&mut self, parent: GroupId) -> bool {
        let newer_bytes = self.unsubmitted_bytes(parent);
        self.backend.splits_mut().prepare_fork(parent, newer_bytes)
    }

    /// Makes the current state of `parent` generation 0 of `child`, which must have no state. Nothing may read or write
    /// the child's state until the fork is [durable](Store::fork_progress). Removing the child cancels the fork.
    ///
    /// A crash leaves the whole fork or none. The open batch is synced first, so it survives whenever the fork does.
    /// If the child was removed since the last checkpoint, the fork also waits for a checkpoint.
    pub fn fork(&mut self, parent: GroupId, generation: Generation, child: GroupId) {
        let newer = self.layers().map(|layer| layer.state_of(parent)).collect();
        self.backend.splits_mut().fork(Fork { parent, generation, child, newer });
        let batch = self.require(Durability::Synced);
        self.forks.insert(child, batch);

        // The child's records appear without a put.
        if let Some(kept) = self.filters.get(TreeId::of_generation(parent, generation)) {
            self.filters.insert(TreeId::of_generation(child, Generation(0)), kept);
        }
        self.note_new_tables(TreeId::of_generation(child, Generation(0)));
    }

    /// How far the fork into `child` has come. A fork that was cancelled, or begun before a restart, counts as failed.
    #[must_use]
    pub fn fork_progress(&self, child: GroupId) -> ForkProgress {
        let first_incomplete = self.in_flight.as_ref().map_or(self.open_id, |in_flight| in_flight.id);
        match self.forks.get(&child) {
            Some(batch) if *batch >= first_incomplete => ForkProgress::Pending,
            Some(_) => self.backend.splits().fork_progress(child),
            None => ForkProgress::Failed,
        }
    }

    /// Cancels the fork whose whole state lies within a cleared range.
    pub(super) fn cancel_fork_within(&mut self, cleared: &KeyRange) {
        let child = GroupId(group_of(&cleared.start));
        let state = generation_range(child, Generation(0));
        if state.clone().intersect(cleared.clone()) == state && self.forks.remove(&child).is_some() {
            self.backend.splits_mut().cancel_fork(child);
        }
    }
}
